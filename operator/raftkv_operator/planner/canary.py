"""Try a new pod template on one pod, the canary, before any other pod can get it.

Kubernetes recreates any deleted pod from the StatefulSet's current template. So the StatefulSet
holds the last working template, which `status.template` records, in every `Stage` in which the new
one must not spread.

The update is withdrawn if Kubernetes refuses to create the canary, or if the canary fails and the
cluster needs it back. It is tried again when the spec's pod settings change. A refusal may have a
cause outside the spec, so a refused update is also tried again after growing delays.
"""

import re
from collections.abc import Mapping
from enum import Enum, auto

from msgspec import Struct, structs

from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.observed import DISK_FULL, Observed, PodView
from raftkv_operator.model.pod_status import LASTING_SECONDS
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.status import TemplateStatus, UpgradeState
from raftkv_operator.planner import attempts, moves, pod_settings
from raftkv_operator.planner.led_cluster import LedCluster
from raftkv_operator.planner.pinning import pinned_pods, pinning_problem
from raftkv_operator.planner.pods import (
    has_failed,
    is_current,
    is_free_to_replace,
    is_lost,
    is_voting,
    restarting,
    voter_names,
    why_failed,
)
from raftkv_operator.planner.refusals import find_refusal
from raftkv_operator.planner.step import Fault
from raftkv_operator.resources import override
from raftkv_operator.resources.stateful_set import (
    live_template_hash,
    template_hash,
)

# One exit pauses an update. This many are a crash loop, even if the pod is ready in between.
_CRASH_LOOP_EXITS = 3
# Why a pod is missing if Kubernetes has not objected to it: a controller or a webhook is away.
_NO_OBJECTION = re.compile(
    r"was not created|failed calling webhook|internal error|timeout", re.IGNORECASE
)


class Stage(Enum):
    """How far the spec's pod template has come."""

    # The StatefulSet has the working template:
    WAITING = auto()  # no pod can be spared to try the new one
    TRYING = auto()  # the canary is starting, or has to show that it stays up
    HELD = auto()  # the canary has failed, and stays so that it can be examined
    STOPPED = auto()  # the update was withdrawn, or is invalid
    # The StatefulSet has the new template:
    OFFERED = auto()  # one pod may get it
    SPREADING = auto()  # it works on a pod, and the rolling restart continues
    SETTLING = auto()  # all pods have it, but they have not stayed up for long yet
    DONE = auto()  # it is the working template


class Rollout(Struct, frozen=True, kw_only=True):
    """The state of the spec's pod template in this pass."""

    stage: Stage
    working: Cluster  # with the pod settings to fall back to; backups use them too
    candidate: PodView | None = None  # a pod that is unready anyway, and should be the canary
    canaries: tuple[PodView, ...] = ()  # updated pods that have yet to work, the worst first
    pinned: Mapping[str, str] = {}  # why these pods must not restart with the new template
    is_needed_early: bool = False  # the StatefulSet has the new template for a lost member
    problem: Fault | None = None
    record: TemplateStatus | None = None  # for the status

    @property
    def is_proven(self) -> bool:
        """Whether any pod may get the new template."""
        return self.stage in (Stage.SPREADING, Stage.SETTLING, Stage.DONE)

    @property
    def offers_update(self) -> bool:
        """Whether the StatefulSet has the new template."""
        return self.is_proven or self.stage is Stage.OFFERED or self.is_needed_early


def assess_rollout(cluster: Cluster, observed: Observed, led: LedCluster | None) -> Rollout:
    pinned = pinned_pods(cluster, observed)
    rollout = _assess(cluster, observed, led, pinned)
    problem = rollout.problem or (None if rollout.is_proven else _withdrawal(cluster, observed))
    return structs.replace(
        rollout,
        pinned=pinned,
        is_needed_early=_is_needed_early(cluster, observed, led, rollout, pinned),
        problem=problem or pinning_problem(cluster, observed, pinned),
        record=_record(cluster, observed, led, rollout),
    )


def _assess(
    cluster: Cluster, observed: Observed, led: LedCluster | None, pinned: Mapping[str, str]
) -> Rollout:
    working = pod_settings.working_cluster(cluster)
    if template_hash(working) == template_hash(cluster):
        return Rollout(stage=Stage.DONE, working=cluster)
    updated = [pod for pod in observed.pods if is_current(cluster, pod) and not pod.is_deleting]
    good = [pod for pod in updated if _works(cluster, observed, led, pod)]
    if good and not any(map(_is_crashing, updated)):
        if all(is_current(cluster, pod) for pod in observed.pods):
            return Rollout(stage=Stage.SETTLING, working=cluster)
        is_calm = not any(pod.recent_exits for pod in updated)
        if is_calm and not all(_is_on_probation(cluster, working, observed, pod) for pod in good):
            return Rollout(stage=Stage.SPREADING, working=working)
    tried = moves.fair_trials(cluster, observed, led, pinned, updated)
    canaries = tuple(sorted(tried, key=lambda pod: (not pod.recent_exits, -pod.unready_seconds)))
    stage, problem = _stage_of(cluster, observed, led, canaries)
    if canaries or stage is Stage.STOPPED:
        return Rollout(stage=stage, working=working, canaries=canaries, problem=problem)
    return _offer(cluster, working, observed, led, pinned)


def _offer(
    cluster: Cluster,
    working: Cluster,
    observed: Observed,
    led: LedCluster | None,
    pinned: Mapping[str, str],
) -> Rollout:
    """Offer a template that no pod is trying yet, if a pod can be spared for it."""
    voters = voter_names(cluster, led)
    away = restarting(observed, voters)
    if len(away) == 1 and _is_offered(cluster, observed):
        return Rollout(stage=Stage.OFFERED, working=working)  # the canary is on its way
    # If Kubernetes refuses the working template, the new one may be the correction.
    is_refused = any(name in observed.refused for name in voters)
    is_tried = is_refused and _is_offered(cluster, observed)
    candidate = None if away else _candidate(cluster, working, observed, led, pinned)
    if is_tried and candidate is not None and is_voting(led, candidate):
        candidate = None  # the refused pod is the canary, and this one would not return either
    has_canary = candidate is not None or (moves.is_moving(led, pinned) and not away)
    if has_canary or is_refused or (led is not None and _can_spare_a_voter(led)):
        return Rollout(stage=Stage.OFFERED, working=working, candidate=candidate)
    return Rollout(stage=Stage.WAITING, working=working)


def _is_needed_early(
    cluster: Cluster,
    observed: Observed,
    led: LedCluster | None,
    rollout: Rollout,
    pinned: Mapping[str, str],
) -> bool:
    """Return whether the working template would put a lost member's volume on an old machine."""
    if not pinned or rollout.stage is Stage.STOPPED:
        return False
    if moves.is_moving(led, pinned):
        members = (*voter_names(cluster, led), *(pod.name for pod in rollout.canaries))
        is_at_risk = any(moves.may_lose_volume(observed, name) for name in members)
        return is_at_risk and rollout.stage is Stage.TRYING
    return any(moves.awaits_new_volume(observed, pod) for pod in rollout.canaries)


# ---- judging the canary ---------------------------------------------------------------------


def _stage_of(
    cluster: Cluster, observed: Observed, led: LedCluster | None, canaries: tuple[PodView, ...]
) -> tuple[Stage, Fault | None]:
    """Return the stage of an update that has not proven itself, and what is wrong with it."""
    if _is_withdrawn(cluster, observed):
        return Stage.STOPPED, None
    if "StatefulSet" in override.errors(cluster):
        return Stage.STOPPED, None  # reported as an invalid spec
    for pod in canaries:
        errors = _new_errors(cluster, observed, pod)
        if errors or is_broken(cluster, led, pod):
            why = f"{pod.name} reports: {errors[0]}" if errors else _describe_failure(pod)
            text = f"the update is held at one pod until the spec is corrected: {why}"
            return Stage.HELD, Fault(Reason.UPDATE_STALLED, text)
    return Stage.TRYING, None


def _is_withdrawn(cluster: Cluster, observed: Observed) -> bool:
    record = cluster.status.template
    if record is None or record.withdrawn != pod_settings.digest(cluster):
        return False
    return not attempts.is_due(record.retry, observed.now_seconds)


def _withdrawal(cluster: Cluster, observed: Observed) -> Fault | None:
    """Report a withdrawn update, until it has worked on a pod."""
    record = cluster.status.template
    if record is None or record.withdrawn != pod_settings.digest(cluster):
        return None
    if record.retry is None or record.retry.next_at is None:
        remedy = "Correct the spec, or change spec.restartAt to try again"
    elif _is_withdrawn(cluster, observed):
        remedy = f"It is tried again at {record.retry.next_at}"
    else:
        remedy = "It is being tried again"
    text = "the update was withdrawn, and the pods keep their previous settings"
    return Fault(Reason.UPDATE_STALLED, f"{text}: {record.failure}. {remedy}")


def is_broken(cluster: Cluster, led: LedCluster | None, pod: PodView) -> bool:
    """Return whether an updated pod does not start, or does not stay up."""
    return has_failed(cluster, led, pod) or _is_crashing(pod)


def _is_crashing(pod: PodView) -> bool:
    return pod.recent_exits >= _CRASH_LOOP_EXITS and not pod.is_new


def _works(cluster: Cluster, observed: Observed, led: LedCluster | None, pod: PodView) -> bool:
    is_excused = pod.held_by is None and (led is None or pod.is_full)  # ready needs both
    is_up = pod.node is not None and (pod.is_ready or is_excused)
    return is_up and not _new_errors(cluster, observed, pod)


def _is_on_probation(cluster: Cluster, working: Cluster, observed: Observed, pod: PodView) -> bool:
    """Return whether the pod has changed sidecars, which have yet to stay up.

    The node's readiness shows that it works. Most sidecars count as ready as soon as they run.
    """
    is_patched = override.pod_patch(cluster) != override.pod_patch(working)
    is_injected = any(pod.sidecars - each.sidecars for each in observed.pods)
    is_changed = bool(pod.sidecars) and (is_patched or is_injected)
    return is_changed and pod.is_ready and pod.ready_seconds < LASTING_SECONDS


def _new_errors(cluster: Cluster, observed: Observed, pod: PodView) -> list[str]:
    """Return the node's errors that came with the template, unlike a quota that was full before."""
    others = [each for each in observed.pods if not is_current(cluster, each)]
    if pod.node is None or not others:
        return []
    known = {DISK_FULL, *(item.code for each in others if each.node for item in each.node.errors)}
    return [
        item.message for item in pod.node.errors if item.code not in known and not item.is_delay
    ]


def _describe_failure(pod: PodView) -> str:
    if _is_crashing(pod):
        return f"{pod.name} keeps restarting: {pod.recent_exit}"
    why = why_failed(pod)
    if "DataTooNew" in why:
        why += "; spec.image is too old for the data: a finalized upgrade cannot be rolled back"
    return f"{pod.name} does not start: {why}"


# ---- starting a trial -----------------------------------------------------------------------


def _candidate(
    cluster: Cluster,
    working: Cluster,
    observed: Observed,
    led: LedCluster | None,
    pinned: Mapping[str, str],
) -> PodView | None:
    """Return a pod on which the trial costs clients nothing, or no more than a restart would."""
    voters, down = voter_names(cluster, led), None if led is None else _down(led)
    unready = [
        pod
        for pod in observed.pods
        if not (pod.is_ready or pod.is_deleting or is_lost(pod) or is_current(cluster, pod))
        and pod.name not in pinned
    ]
    for pod in unready:
        if is_voting(led, pod):
            continue
        if observed.is_claim_terminating(pod.name) and led is None:
            continue  # its data goes with it
        is_expendable = pod.name not in voters or pod.template_hash != template_hash(working)
        if has_failed(cluster, led, pod) or (pod.is_stuck and is_expendable):
            return pod
        if pod.node is None and down == [pod.name]:
            return pod
    return first_to_replace(cluster, observed, led, unready)


def first_to_replace(
    cluster: Cluster, observed: Observed, led: LedCluster | None, pods: list[PodView]
) -> PodView | None:
    """Choose among the pods whose node votes although they are unready. The leader goes last."""
    free = [
        pod
        for pod in pods
        if is_voting(led, pod) and is_free_to_replace(cluster, observed, led, pod)
    ]
    return min(free, key=lambda pod: bool(pod.node and pod.node.role == "leader"), default=None)


def _can_spare_a_voter(led: LedCluster) -> bool:
    down = _down(led)
    # The rolling restart starts with a member that runs but does not serve.
    running = [member.name for member in led.voters if led.pod_of(member) is not None]
    return not down or (len(down) == 1 and down[0] in running)


def _down(led: LedCluster) -> list[str]:
    return [
        member.name
        for member in led.voters
        if (pod := led.pod_of(member)) is None
        or not (pod.is_ready and led.is_healthy(member))
        or pod.is_deleting
    ]


def _is_offered(cluster: Cluster, observed: Observed) -> bool:
    """Return whether the StatefulSet has the spec's template."""
    live = observed.stateful_set(cluster.name)
    return live is not None and live_template_hash(live) == template_hash(cluster)


# ---- the record -----------------------------------------------------------------------------


def _record(
    cluster: Cluster, observed: Observed, led: LedCluster | None, rollout: Rollout
) -> TemplateStatus | None:
    """Record a template that has stayed up on all pods, or one that has to be withdrawn."""
    known = cluster.status.template
    if led is not None and _has_lasted(led, rollout):
        return TemplateStatus(working=pod_settings.encode(cluster))
    if known is None or (not rollout.is_proven and _is_withdrawn(cluster, observed)):
        return known
    cleared = TemplateStatus(working=known.working)
    if rollout.is_proven:
        return cleared
    is_retry = known.withdrawn == pod_settings.digest(cluster)
    refusal = _refusal(cluster, observed, led)
    failure = refusal or _needed_failure(cluster, led, rollout)
    if failure is None:
        return known if is_retry else cleared
    # With fewer than three voters, clients wait during each attempt.
    is_harmless = len(voter_names(cluster, led)) > 2
    retry = None
    if refusal is not None and (is_harmless or _NO_OBJECTION.search(refusal)):
        count = known.retry.count + 1 if is_retry and known.retry is not None else 0
        retry = attempts.after(count, observed.now_seconds)
    return structs.replace(
        cleared, withdrawn=pod_settings.digest(cluster), failure=failure, retry=retry
    )


def _has_lasted(led: LedCluster, rollout: Rollout) -> bool:
    cluster, pods = led.cluster, led.observed.pods
    ready = [pod for pod in pods if pod.is_ready]
    is_complete = all(is_current(cluster, pod) for pod in pods) and all(
        led.observed.pod(member.name) is not None for member in led.voters
    )
    is_valid = not (
        find_refusal(cluster, led.observed) or "StatefulSet" in override.errors(cluster)
    )
    if not (ready and is_complete and is_valid and rollout.is_proven):
        return False
    # The first template has no alternative, and pods that are told to stop cannot show more.
    if rollout.stage is Stage.DONE or cluster.spec.replicas == 0 or _is_finalizing(cluster):
        return True
    is_calm = not any(pod.recent_exits for pod in pods)
    return is_calm and all(pod.ready_seconds >= LASTING_SECONDS for pod in ready)


def _is_finalizing(cluster: Cluster) -> bool:
    """Return whether the previous image is about to become unable to read the data."""
    wanted, state = cluster.spec.upgrade, cluster.status.upgrade
    if wanted is None or state is None:
        return False
    is_open = state.state is not UpgradeState.FINALIZED
    return is_open and state.supported_level <= (wanted.finalize_level or 0)


def _refusal(cluster: Cluster, observed: Observed, led: LedCluster | None) -> str | None:
    for name in voter_names(cluster, led):
        if name in observed.refused and _is_offered(cluster, observed):
            return f"{name} could not be created: {observed.refused[name]}"
    return None


def _needed_failure(cluster: Cluster, led: LedCluster | None, rollout: Rollout) -> str | None:
    """Describe the failure of a canary that the cluster needs back."""
    voters = voter_names(cluster, led)
    for pod in rollout.canaries:
        is_needed = (
            led is None
            or (len(voters) < 3 and pod.name in voters)
            or any(member.name != pod.name and not led.is_healthy(member) for member in led.voters)
        )
        if is_needed and not pod.is_ready and is_broken(cluster, led, pod):
            return _describe_failure(pod)
    return None
