"""The work that runs alongside any operation: on claims, their template, and idle pods."""

from msgspec import structs

from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.observed import Observed
from raftkv_operator.model.reasons import Reason
from raftkv_operator.planner.actions import (
    Action,
    Apply,
    SetDrain,
    are_resizes,
)
from raftkv_operator.planner.led_cluster import LedCluster
from raftkv_operator.planner.rolling import (
    replace_broken_pods,
)
from raftkv_operator.planner.state import State
from raftkv_operator.planner.step import Operation, Step, StepName
from raftkv_operator.planner.storage import (
    leftover,
    new_template,
    ownership,
    resizes,
)
from raftkv_operator.planner.storage_class import template_class

# The steps during which the operation's target stays drained.
_LEAVING = (
    StepName.TRANSFER_LEADER,
    StepName.DRAIN,
    StepName.REMOVE_MEMBER,
    StepName.RESTART_POD,
    StepName.REPLACE_POD,
)


def with_upkeep(state: State, step: Step) -> Step:
    """Add the upkeep to the actions of the chosen step."""
    cluster, observed, led = state.cluster, state.observed, state.led
    actions = (*step.actions, *_claim_actions(cluster, observed, led))
    if cluster.spec.replicas > 0:
        broken = replace_broken_pods(cluster, observed, led, state.rollout)
        if broken and led is not None and step.operation is None:
            operation = Operation(Reason.ROLLING_RESTART, StepName.REPLACE_POD, broken[0].name)
            step = structs.replace(step, operation=operation)
        actions = (*(() if led is None else _undrain(led, step)), *broken, *actions)
    step = structs.replace(step, actions=actions)
    template = new_template(cluster, observed, state.targets)
    if template is None or not _yields_to_template(state, step):
        return step
    # If a policy refuses the new template, the step proceeds with the old one. A new claim can be
    # grown afterwards, but its class cannot change.
    if template_class(cluster, observed) != (cluster.spec.storage.storage_class_name or ""):
        actions = tuple(item for item in actions if not (isinstance(item, Apply) and item.starts))
    return structs.replace(step, actions=(structs.replace(template, otherwise=actions),))


def _yields_to_template(state: State, step: Step) -> bool:
    """Return whether the StatefulSet may be recreated now, instead of taking this step."""
    is_idle = are_resizes(step.actions)
    if state.cluster.spec.replicas == 0:
        return is_idle and step.operation is None
    if state.led is None:
        return False
    if step.operation is not None and step.operation.step is StepName.START_POD:
        return True  # the new member must not get its claim from the old template
    if state.cluster.status.storage_class_change is not None and not step.is_healing:
        return True  # the change waits for the template, even if a restart has overtaken it
    # A replacement may be waiting for a claim that the old template cannot provide.
    return is_idle and (step.operation is None or step.is_stuck or step.is_healing)


def _undrain(led: LedCluster, change: Step) -> tuple[SetDrain, ...]:
    """Undrain members that no longer have to leave because the spec changed.

    This includes a learner that was drained, removed and added again in the same pod.
    """
    operation = change.operation
    is_leaving = operation is not None and operation.step in _LEAVING and not change.is_stuck
    target = operation.target if operation is not None and is_leaving else None
    return tuple(
        led.drain(pod, is_draining=False)
        for member in (*led.voters, *led.learners)
        if (pod := led.pod_of(member)) is not None
        and pod.is_draining
        and not pod.is_deleting
        and pod.name != target
    )


def _claim_actions(
    cluster: Cluster, observed: Observed, led: LedCluster | None
) -> tuple[Action, ...]:
    """Return the claim actions. Resizes come last, so that a rejected one blocks nothing."""
    if observed.stateful_set(cluster.name) is None:
        return ()
    spare = None if led is None else leftover(led)
    claims = () if spare is None else (spare,)
    return (*ownership(cluster, observed), *claims, *resizes(cluster, observed, led))
