"""Spread the voters over the machines again after a drain.

A drained member whose volume can follow it moves to a machine that may have a voter already, and
Kubernetes never moves it back. A restart lets the scheduler choose again.

The operator restarts only a member that it has seen run on two machines, and only while a machine
with fewer voters would take it: otherwise another pod could get its place. The scheduler may still
choose differently, so the attempts have growing delays. An operator that may not read Nodes relies
on these delays alone.
"""

from collections import Counter
from collections.abc import Collection

from msgspec import structs

from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.machines import Finding
from raftkv_operator.model.objects import time_text
from raftkv_operator.model.observed import NodeMember, Observed, PodView
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.status import MemberPlacement, PlacementStatus, ReplacementRecord
from raftkv_operator.planner import attempts
from raftkv_operator.planner.actions import RecordSpreading
from raftkv_operator.planner.led_cluster import LedCluster
from raftkv_operator.planner.rolling import await_others, restart
from raftkv_operator.planner.step import Operation, Step, StepName, acting

_KIND = Reason.SPREAD_MEMBERS


def fatal_machine(machines: Collection[str], voters: int) -> tuple[str, int] | None:
    """Return a machine whose loss would leave no majority, and the number of its voters."""
    for machine, count in Counter(machines).most_common(1):
        if voters > 2 and voters - count <= voters // 2:
            return machine, count
    return None


def is_movable(cluster: Cluster, member_id: str) -> bool:
    members = (cluster.status.placement or PlacementStatus()).members
    return any(item.member_id == member_id and item.movable for item in members)


def awaiting_machine(cluster: Cluster) -> list[str]:
    """Return the pods for which this pass needs to know whether another machine would take them."""
    placement = cluster.status.placement or PlacementStatus()
    if placement.restarting is not None:
        return [placement.restarting.pod]
    crowded = _crowded(placement) if placement.attempts and placement.attempts.next_at else []
    return [member.name for member in cluster.status.members if member.id in crowded]


def _may_move(pod: PodView | None) -> bool:
    fact = None if pod is None else pod.facts.can_spread
    return fact is not None and fact.finding in (Finding.YES, Finding.HIDDEN)


# ---- the record -----------------------------------------------------------------------------


def placement_status(
    cluster: Cluster, observed: Observed, led: LedCluster | None
) -> PlacementStatus | None:
    """Update the record with the machines on which the voters respond."""
    if led is None:
        return cluster.status.placement
    known = cluster.status.placement or PlacementStatus()
    before = {item.member_id: item for item in known.members}
    members, in_use = [], set()
    restarting, tried = None, known.attempts
    for voter in led.voters:
        last, pod = before.get(voter.id), led.pod_of(voter)
        is_ours = known.restarting is not None and known.restarting.member_id == voter.id
        if is_ours and _is_restarting(led, voter, known):
            restarting = known.restarting
        if pod is None or pod.machine is None:
            members += [] if last is None else [last]
            continue
        # The member ID is stored on the volume, so the volume has come along.
        has_moved = last is not None and last.machine != pod.machine
        movable = has_moved or is_movable(cluster, voter.id)
        members.append(MemberPlacement(member_id=voter.id, machine=pod.machine, movable=movable))
        in_use.add(pod.machine)
        if has_moved and not is_ours:
            tried = None  # another drain
    if not members:
        return None
    machines = min(max(known.machines, len(in_use)), len(led.voters))
    placement = PlacementStatus(members=tuple(members), machines=machines, restarting=restarting)
    if not _crowded(placement):
        return placement
    return structs.replace(placement, attempts=tried or attempts.after(0, observed.now_seconds))


def _is_restarting(led: LedCluster, voter: NodeMember, known: PlacementStatus) -> bool:
    """Return whether the recorded restart is still to come, or the new pod does not serve yet."""
    pod = led.observed.pod(voter.name)
    if known.restarting is not None and pod is not None and pod.uid == known.restarting.pod_uid:
        return pod.is_deleting or (voter.id in _crowded(known) and _may_move(pod))
    return not led.serves(voter)


def _crowded(placement: PlacementStatus) -> list[str]:
    """Return the movable members on the fullest machines, unless the voters are spread well.

    Five voters on three machines are spread well, if they have never had more.
    """
    machines = [item.machine for item in placement.members]
    counts = Counter(machines)
    is_reduced = len(machines) > 2 and len(counts) < placement.machines
    if not is_reduced and fatal_machine(machines, len(machines)) is None:
        return []
    fullest = max(2, *counts.values())
    return [
        item.member_id
        for item in placement.members
        if item.movable and counts[item.machine] == fullest
    ]


# ---- the restart ----------------------------------------------------------------------------


def spread(led: LedCluster) -> Step | None:
    """Return the next step of an attempt that is due or in progress."""
    placement = placement_status(led.cluster, led.observed, led)
    if placement is None:
        return None
    if placement.restarting is None:
        return _start_attempt(led, placement)
    record = placement.restarting
    (target,) = [member for member in led.voters if member.id == record.member_id]
    pod = led.observed.pod(target.name)
    is_stopped = pod is None or pod.is_deleting or pod.uid != record.pod_uid
    if (wait := await_others(led, None if is_stopped else target, ())) is not None:
        return structs.replace(wait, is_stuck=True).part_of(_KIND)
    if led.observed.is_claim_terminating(target.name):
        return None
    return restart(led, target, ()).part_of(_KIND)


def _start_attempt(led: LedCluster, placement: PlacementStatus) -> Step | None:
    now, crowded = led.observed.now_seconds, _crowded(placement)
    if not attempts.is_due(placement.attempts, now) or not all(map(led.serves, led.voters)):
        return None
    assert placement.attempts is not None
    candidates = [
        member
        for member in sorted(led.voters, key=lambda member: member.id == led.view.leader)
        if member.id in crowded
        and _may_move(led.pod_of(member))
        and not led.observed.is_claim_terminating(member.name)
        and led.lacking_space(member) is None
    ]
    if not candidates:
        return None
    # They take turns, because a volume may be able to move only within its zone.
    target = candidates[placement.attempts.count % len(candidates)]
    pod = led.pod_of(target)
    assert pod is not None
    record = structs.replace(
        placement,
        attempts=attempts.after(placement.attempts.count + 1, now),
        restarting=ReplacementRecord(
            pod=target.name, member_id=target.id, pod_uid=pod.uid, at=time_text(now)
        ),
    )
    operation = Operation(_KIND, StepName.RECORD, target.name)
    return acting(operation, RecordSpreading(record), ahead=(f"restart {target.name}",))
