"""What the operator does next with a cluster: see the tables at the end of this file.

One operation runs at a time. In every pass, the first of the `RULES` that has a step is chosen.
The step:

    acts        It has actions. Nothing overtakes it.
    waits       It expects something soon, such as a learner that catches up. The rules in its
                `while_waiting` may overtake it.
    is stuck    It waits for something that may never come: a pod that Kubernetes cannot start,
                space on a volume, or a deletion. The cause decides this, not the time. The rules
                in its `while_stuck` may overtake it too.
    is blocked  Its operation cannot even start. The reason is reported, and the search continues.

A step that is stuck itself overtakes nothing. An overtaken operation resumes in the first pass in
which it can act.

Each entry of `ADJUSTMENTS` then adds to that step, or holds it back. `plan.py` repairs the
cluster's objects and performs the result, without changing it.

A pod is outdated if the spec has other pod settings, or asks for a restart. New settings are tried
on one pod first. A node votes if it runs, and any leader counts it as a responding voter.
"""

from collections.abc import Callable

from msgspec import Struct, structs

from raftkv_operator.model.reasons import Reason
from raftkv_operator.planner import (
    encryption,
    healing,
    hibernation,
    lost_machines,
    recovery,
    rolling,
    scaling,
    spreading,
    storage_class,
    upgrades,
    upkeep,
)
from raftkv_operator.planner.actions import describe
from raftkv_operator.planner.state import State
from raftkv_operator.planner.step import Operation, Step, StepName, waiting

NextStep = Callable[[State], Step | None]


class Rule(Struct, frozen=True):
    next_step: NextStep  # returns None if the rule has nothing to do
    while_waiting: tuple[NextStep, ...] = ()
    while_stuck: tuple[NextStep, ...] = ()


def choose_step(state: State) -> Step:
    step = _first_step(state)
    if step.runs_alone:
        return step
    for adjust in ADJUSTMENTS:
        if _applies(adjust, state):
            step = adjust(state, step)
    return step


def _applies(entry: object, state: State) -> bool:
    if state.is_refused and entry not in DESPITE_REFUSAL:
        return False
    return state.is_formed or entry in BEFORE_BOOTSTRAP


def _first_step(state: State) -> Step:
    problem = None
    for rule in RULES:
        step = rule.next_step(state) if _applies(rule.next_step, state) else None
        if step is None:
            continue
        problem = step.problem or problem
        if not step.is_blocked:
            step = _overtake(rule, step, state) or step
            return structs.replace(step, problem=step.problem or problem)
    return Step(problem=problem)


def _overtake(rule: Rule, step: Step, state: State) -> Step | None:
    if step.actions:
        return None
    for next_step in rule.while_waiting + (rule.while_stuck if step.is_stuck else ()):
        other = next_step(state) if _applies(next_step, state) else None
        if other is not None and not other.is_stuck:
            return other
    return None


# ---- the rules ------------------------------------------------------------------------------


def record_tls(state: State) -> Step | None:
    """Record the next stage of a change of TLS. `roll` then brings it to the pods."""
    step = _tls_step(state)
    return structs.replace(step, runs_alone=True) if step is not None and step.actions else None


def _tls_step(state: State) -> Step | None:
    facts = (state.cluster, state.observed, state.led, state.new_ca)
    return encryption.next_step(*facts, is_formed=state.is_formed)


def record_class_change(state: State) -> Step | None:
    """Record that the spec has another storage class, which `change_class` then acts on."""
    record = storage_class.start_class_change(state.cluster, state.observed)
    return None if record is None else Step(actions=(record,), runs_alone=True)


def hibernate(state: State) -> Step | None:
    """Stop all pods. This is stuck while so many claims are deleted that the data would be lost."""
    if state.cluster.spec.replicas > 0:
        return None
    return hibernation.hibernate(state.cluster, state.observed, state.led)


def recover_quorum(state: State) -> Step | None:
    """Start a new cluster from a survivor's data, if the user has accepted the loss."""
    if state.led is not None:
        return None
    return recovery.recover(state.cluster, state.observed, state.new_cluster_id)


def finish_joint_change(state: State) -> Step | None:
    """Wait while the leader swaps one voter for another."""
    if state.led is None or not state.led.view.voters_outgoing:
        return None
    operation = Operation(Reason.REPLACE_MEMBER, StepName.LEAVE_JOINT)
    return waiting(operation, "waiting for a member replacement to finish")


def heal(state: State) -> Step | None:
    """Replace the members that a recovery gave up, or that lost their volume or their machine."""
    if state.led is None:
        return None
    return recovery.discard_old_members(state.led) or healing.replace_lost_members(state.led)


def delete_old_volume(state: State) -> Step | None:
    """Delete the claim and the pod of a member that `change_class` has removed."""
    return None if state.led is None else storage_class.empty_former_member(state.led)


def scale(state: State) -> Step | None:
    """Add or remove one member, for `spec.replicas` or for a change of the storage class.

    A new `spec.replicas` is postponed while it depends on a volume that this change replaces. A new
    member whose machine is lost gets another volume, as a voter does in `heal`.
    """
    if state.led is None:
        return None
    removal = None if scaling.newcomers(state.led) else scaling.scale_down(state.led)
    step = (
        removal
        or lost_machines.give_up_newcomer(state.led)
        or scaling.scale_up(state.led, state.targets)
    )
    if step is not None and state.cluster.extra_member is not None:
        return step.part_of(Reason.CHANGE_STORAGE_CLASS)
    return step


def change_class(state: State) -> Step | None:
    """Ask for an extra member on the new class, then remove the members of the old one in turn.

    The start is blocked while a member is down.
    """
    return None if state.led is None else storage_class.change_class(state.led, state.rollout)


def restart_unready_voter(state: State) -> Step | None:
    """Restart an outdated, unready voter, if the others are a healthy majority or none is ready."""
    facts = (state.cluster, state.observed, state.led, state.rollout)
    if rolling.replace_broken_pods(*facts):
        return None  # the pods that do not even vote go first
    return rolling.replace_unready_voter(*facts)


def await_leader(state: State) -> Step | None:
    """Wait for the election after a hibernation, or after a restart of one or two voters."""
    if state.led is not None:
        return None
    cluster, observed = state.cluster, state.observed
    return hibernation.wake(cluster, observed) or rolling.await_restart(cluster, observed)


def roll(state: State) -> Step | None:
    """Restart the outdated pods in turn, each while all other voters serve. The leader is last.

    A member is left out if the update selects machines to which its volume cannot follow.
    """
    return None if state.led is None else rolling.roll(state.led, state.rollout)


def spread(state: State) -> Step | None:
    """Restart a member that shares its machine since a drain, once another one would take it."""
    return None if state.led is None else spreading.spread(state.led)


# ---- the adjustments ------------------------------------------------------------------------


def report_tls(state: State, step: Step) -> Step:
    """Report what a change of TLS waits for, unless there is an operation to report."""
    waits = _tls_step(state) if step.operation is None else None
    if waits is None:
        return step
    return structs.replace(step, operation=waits.operation, wait=waits.wait, ahead=waits.ahead)


def await_stateful_set(state: State, step: Step) -> Step:
    """Postpone the actions until the StatefulSet is repaired, unless they restore lost voters."""
    if not state.awaits_stateful_set or step.is_healing:
        return step
    return structs.replace(step, actions=(), ahead=(*map(describe, step.actions), *step.ahead))


def control_upgrade(state: State, step: Step) -> Step:
    """Hold an upgrade at any time, but resume or finalize it only once the spec is reached."""
    if state.led is None:
        return step
    is_settled = step.operation is None and not (state.has_repairs or state.is_refused)
    request = upgrades.control_upgrade(state.led, is_settled=is_settled)
    return step if request is None else structs.replace(step, afterward=(request,))


# ---- the tables -----------------------------------------------------------------------------

RULES = (
    # The cluster's objects are built from these records, so each has a pass of its own.
    Rule(record_tls),
    Rule(record_class_change),
    # Nothing else is worth doing for pods that are to stop, unless their data must be saved first.
    # Then a requested restart gives the members new claims in turn, and `heal` fills each of them.
    Rule(hibernate, while_stuck=(heal, restart_unready_voter, roll)),
    # No member can be added or removed without a quorum, or during another such change.
    Rule(recover_quorum),
    Rule(finish_joint_change, while_waiting=(restart_unready_voter,)),
    # Lost copies of the data come before anything that the spec asks for.
    Rule(heal, while_waiting=(restart_unready_voter,), while_stuck=(roll,)),
    # Before `scale`, which would add the member again with its old volume.
    Rule(delete_old_volume, while_waiting=(restart_unready_voter,), while_stuck=(roll,)),
    # Before `change_class`, so that each member is back before the next one leaves.
    Rule(scale, while_waiting=(restart_unready_voter,), while_stuck=(roll,)),
    Rule(change_class, while_waiting=(restart_unready_voter,), while_stuck=(roll,)),
    # Before `await_leader`, because the pod's new settings may be what the election needs.
    Rule(restart_unready_voter),
    Rule(await_leader),
    # After the changes of members: a pod that leaves needs no restart, and a new one is up to date.
    Rule(roll),
    # Last, because any other restart lets the scheduler choose a machine too.
    Rule(spread),
)

ADJUSTMENTS = (
    # Alongside any operation: grow claims, and replace outdated pods whose nodes do not vote.
    upkeep.with_upkeep,
    # This is no rule, because waiting for TLS blocks nothing else.
    report_tls,
    # A pod that is deleted now would be recreated from the wrong StatefulSet.
    await_stateful_set,
    # Last, because it has to know whether any operation is left.
    control_upgrade,
)

# All entries apply, except in two situations, in which only these do.
BEFORE_BOOTSTRAP = (record_tls, control_upgrade)
DESPITE_REFUSAL = (recover_quorum, heal, control_upgrade)
