"""Recover from a permanent loss of quorum.

Only the user can know that machines will not return, so nothing happens until `spec.acceptLoss`
matches `status.recovery.accept`.

    offered     after a minute without a leader, name the member with the most recent log
    accepted    record a new cluster, with the UIDs of the other members' pods and claims
                -> the survivor starts it from its own data
                -> the other claims and pods are deleted, and rejoin as new members

The new cluster has a different ID. Old members that return therefore cannot join it, and an
`acceptLoss` value left in a manifest never applies twice.
"""

from msgspec import Struct

from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import is_deleting, time_text
from raftkv_operator.model.observed import NodeCluster, NodeMember, NodeStatus, Observed, PodView
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.status import (
    BootstrapMember,
    BootstrapRecord,
    RecoveryStatus,
    ReplacementRecord,
)
from raftkv_operator.planner.actions import (
    Action,
    DeleteClaim,
    DiscardPod,
    RecordBootstrap,
    Recover,
)
from raftkv_operator.planner.bootstrap import is_quorum, newest_view
from raftkv_operator.planner.led_cluster import LedCluster, confirmed_view
from raftkv_operator.planner.step import Operation, Step, StepName, acting

_LEADERLESS_SECONDS_MIN = 60.0


class Offer(Struct, frozen=True):
    """A possible recovery: the survivor with the most recent log, and the lost members."""

    pod: PodView
    node: NodeStatus
    lost: tuple[NodeMember, ...]
    others: tuple[NodeMember, ...]  # other survivors, which rejoin without their data
    consent: str  # identifies the cluster and the survivor's last log index


# ---- the offer ------------------------------------------------------------------------------


def find_offer(cluster: Cluster, observed: Observed) -> Offer | None:
    """Return the possible recovery, or None if the cluster has or may regain a quorum."""
    record = cluster.status.bootstrap
    view = None if record is None else newest_view(observed, record.cluster_id)
    if view is None or view.cluster_id is None or cluster.spec.replicas == 0:
        return None
    alive: list[tuple[NodeMember, PodView, NodeStatus]] = []
    lost: list[NodeMember] = []
    for member in view.members:
        pod = observed.pod(member.name)
        node = None if pod is None else pod.node
        if pod is not None and node is not None and node.member_id == member.id:
            if node.leaderless_seconds < _LEADERLESS_SECONDS_MIN:
                return None
            if node.has_lost_files:  # a new cluster starts with a restart
                lost.append(member)
            else:
                alive.append((member, pod, node))
        elif pod is not None and pod.node is None and pod.is_ready:
            return None  # the pod is ready, so only the operator cannot reach it
        else:
            lost.append(member)
    present = [member.id for member, _, node in alive if not node.is_quarantined]
    halves = (view.voters, view.voters_outgoing)
    if not alive or all(is_quorum(present, half) for half in halves if half):
        return None
    best, pod, node = max(alive, key=lambda item: (item[2].last_log_term, item[2].last_log_index))
    return Offer(
        pod=pod,
        node=node,
        lost=tuple(lost),
        others=tuple(member for member, _, _ in alive if member is not best),
        consent=f"{view.cluster_id[:8]}-{node.last_log_index}",
    )


def recovery_status(cluster: Cluster, observed: Observed, *, is_led: bool) -> RecoveryStatus | None:
    """Describe the available recovery option. The text changes only when that option does."""
    offer = None if is_led else find_offer(cluster, observed)
    if offer is None:
        return None
    before = cluster.status.recovery
    lost = tuple(sorted({member.name for member in offer.lost} | observed.quarantined))
    previous = None if before is None else (before.source, before.lost, before.accept)
    if previous == (offer.pod.name, lost, offer.consent):
        return before
    return RecoveryStatus(
        source=offer.pod.name,
        lost=lost,
        accept=offer.consent,
        message=_explain(cluster, observed, offer, lost),
    )


def _explain(cluster: Cluster, observed: Observed, offer: Offer, lost: tuple[str, ...]) -> str:
    name, node = offer.pod.name, offer.node
    patch = f'{{"spec":{{"acceptLoss":"{offer.consent}"}}}}'
    missing = node.known_commit_index - node.last_log_index
    known = f"{missing} entries are known to be lost" if missing > 0 else "No loss is known"
    if node.seconds_since_leader is None:
        unknown = f"writes acknowledged before {name} started that never reached it"
    else:
        contact = time_text(observed.now_seconds - node.seconds_since_leader)
        unknown = f"writes acknowledged after {contact}, the last leader contact of {name}"
    backup = None if cluster.status.backup is None else cluster.status.backup.last_verified
    newest = "" if backup is None else f" The newest backup has revision {backup.revision}."
    return (
        f"The majority is lost: {', '.join(lost)}. If these members can return, wait: no data is "
        "lost. Otherwise shut their machines down permanently, or they could form a second "
        f"cluster, and run: kubectl -n {cluster.namespace} patch rkv {cluster.name} --type merge "
        f"-p '{patch}' This deletes the claims of all other members and starts a new cluster from "
        f"{name}, at revision {node.revision} or later. {known}. Possibly lost: {unknown}.{newest}"
    )


# ---- recovery -------------------------------------------------------------------------------


def recover(cluster: Cluster, observed: Observed, new_cluster_id: str) -> Step | None:
    """Record the new cluster, then have the survivor start it."""
    record = cluster.status.bootstrap
    assert record is not None
    founder = record.members[0]
    pod = observed.pod(founder.pod)
    if record.recovered_from is not None and pod is not None and pod.node is not None:
        identity = (pod.node.member_id, pod.node.cluster_id)
        if identity == (founder.member_id, record.recovered_from):
            back = confirmed_view(observed, record.recovered_from)
            if back is not None:
                operation = Operation(Reason.RECOVER_QUORUM, StepName.RETURN, pod.name)
                return acting(operation, RecordBootstrap(_revert(record, back)))
            assert pod.ip is not None
            operation = Operation(Reason.RECOVER_QUORUM, StepName.BEGIN_CLUSTER, pod.name)
            return acting(operation, Recover(record, pod.name, pod.ip))
    offer = find_offer(cluster, observed)
    if offer is None or cluster.spec.accept_loss != offer.consent:
        return None
    operation = Operation(Reason.RECOVER_QUORUM, StepName.RECORD, offer.pod.name)
    ahead = (
        f"start a new cluster from the data of {offer.pod.name}",
        *(f"add {member.name} as a new member" for member in (*offer.lost, *offer.others)),
    )
    return acting(operation, RecordBootstrap(_record(observed, offer, new_cluster_id)), ahead=ahead)


def _revert(record: BootstrapRecord, view: NodeCluster) -> BootstrapRecord:
    """Record the old cluster again, because its quorum returned before the recovery."""
    assert view.cluster_id is not None
    voters = (member for member in view.members if member.id in view.voters)
    return BootstrapRecord(
        cluster_id=view.cluster_id,
        members=tuple(BootstrapMember(pod=item.name, member_id=item.id) for item in voters),
        adopted=True,
        recovered_from=record.cluster_id,
    )


def _record(observed: Observed, offer: Offer, new_cluster_id: str) -> BootstrapRecord:
    """Record the objects to delete before deleting any of them."""
    given_up = []
    for member in (*offer.lost, *offer.others):
        pod = observed.pod(member.name)
        if pod is not None and pod.node is not None and pod.node.cluster_id is None:
            continue  # the member's volume is already empty
        claim = observed.claim_of(member.name)
        given_up.append(
            ReplacementRecord(
                pod=member.name,
                member_id=member.id,
                pod_uid=None if pod is None else pod.uid,
                claim_uid=None if claim is None else claim["metadata"]["uid"],
                at=time_text(observed.now_seconds),
            )
        )
    return BootstrapRecord(
        cluster_id=new_cluster_id,
        members=(BootstrapMember(pod=offer.pod.name, member_id=offer.node.member_id),),
        recovered_from=offer.node.cluster_id,
        given_up=tuple(given_up),
    )


def discard_old_members(led: LedCluster) -> Step | None:
    """Delete the old members' claims and pods once the new cluster is serving.

    The claim is deleted first, because the new pod would otherwise reuse it.
    """
    record = led.cluster.status.bootstrap
    assert record is not None
    actions: list[Action] = []
    for item in record.given_up:
        claim = led.observed.claim_of(item.pod)
        is_old = claim is not None and claim["metadata"]["uid"] == item.claim_uid
        if claim is not None and is_old and not is_deleting(claim):
            why = f"its cluster {record.recovered_from} was replaced by a recovery"
            actions.append(DeleteClaim.of(claim, why))
        pod = led.observed.pod(item.pod)
        if pod is not None and (pod.uid == item.pod_uid or _is_old_member(record, pod)):
            actions.append(DiscardPod(name=pod.name, uid=pod.uid))
    return (
        acting(Operation(Reason.RECOVER_QUORUM, StepName.DISCARD_REST), *actions)
        if actions
        else None
    )


def _is_old_member(record: BootstrapRecord, pod: PodView) -> bool:
    """Return whether the pod runs a member of the old cluster."""
    return (
        record.recovered_from is not None
        and pod.node is not None
        and pod.node.cluster_id == record.recovered_from
    )
