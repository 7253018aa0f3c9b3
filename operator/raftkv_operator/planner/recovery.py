"""A majority that is lost for good: what a survivor could bring back, at what cost, and doing it.

Called by the planner and the status. Pure. Nobody but the user can know that machines never come
back, so nothing happens until `spec.acceptLoss` repeats what `status.recovery` says:

    offered     no leader for a minute, and members are left: the one with the newest log is named
    accepted    a new cluster is recorded, with the uids of all that belongs to the other members
                -> the survivor begins it with everything on its disk, and serves
                -> claims and pods of the others are deleted, and they join as new members

The new cluster has another id, so members of the old one that come back cannot take part in it, and
a consent that stays in a manifest never counts twice.
"""

from msgspec import Struct

from raftkv_operator.model import names
from raftkv_operator.model.api import (
    BootstrapMember,
    BootstrapRecord,
    Cluster,
    RecoveryStatus,
    ReplacementRecord,
)
from raftkv_operator.model.objects import is_deleting, time_text
from raftkv_operator.model.observed import NodeCluster, NodeMember, NodeStatus, Observed, PodView
from raftkv_operator.planner.actions import (
    Action,
    DeleteClaim,
    DiscardPod,
    RecordBootstrap,
    Recover,
)
from raftkv_operator.planner.bootstrap import is_quorum, newest_view
from raftkv_operator.planner.led_cluster import (
    Change,
    LedCluster,
    Operation,
    acting,
    confirmed_view,
)

RECOVER_QUORUM = "RecoverQuorum"
_LEADERLESS_SECONDS_MIN = 60.0


class Offer(Struct, frozen=True):
    """The survivor that knows most, and who is lost."""

    pod: PodView
    node: NodeStatus
    lost: tuple[NodeMember, ...]
    others: tuple[NodeMember, ...]  # that answer too: they join the new cluster without their data
    consent: str  # names the cluster and the end of the survivor's log


# ---- what could be done ---------------------------------------------------------------------


def find_offer(cluster: Cluster, observed: Observed) -> Offer | None:
    """What is left of a cluster without a majority; None: it has one, or may have it again."""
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
            alive.append((member, pod, node))
        elif pod is not None and pod.node is None and pod.is_ready:
            return None  # by its probe it serves, and only the operator does not reach it
        else:
            lost.append(member)
    present = [member.id for member, _, _ in alive]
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
    """The same for people, with the command. It says the same for as long as it is true."""
    offer = None if is_led else find_offer(cluster, observed)
    if offer is None:
        return None
    before = cluster.status.recovery
    lost = tuple(member.name for member in offer.lost)
    told = None if before is None else (before.source, before.lost, before.accept)
    if told == (offer.pod.name, lost, offer.consent):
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
        unknown = f"what was acknowledged before {name} started and never reached it"
    else:
        heard_at = time_text(observed.now_seconds - node.seconds_since_leader)
        unknown = f"what was acknowledged after {heard_at}, when {name} last heard of a leader"
    backup = None if cluster.status.backup is None else cluster.status.backup.last_verified
    newest = "" if backup is None else f" The newest backup has revision {backup.revision}."
    return (
        f"The majority is lost: {', '.join(lost)}. If it comes back, nothing is lost: wait. If it "
        "never will, first switch off its machines for good, for a majority of them would go on "
        f"without you. Then: kubectl -n {cluster.namespace} patch rkv {cluster.name} --type merge "
        f"-p '{patch}' This begins a new cluster with all that {name} has, which is revision "
        f"{node.revision} or later. {known}. Not known: {unknown}.{newest}"
    )


# ---- doing it -------------------------------------------------------------------------------


def recover(cluster: Cluster, observed: Observed, new_cluster_id: str) -> Change | None:
    """The steps without a leader: record the new cluster, and let the survivor begin it."""
    record = cluster.status.bootstrap
    assert record is not None
    founder = record.members[0]
    pod = observed.pod(founder.pod)
    if record.recovered_from is not None and pod is not None and pod.node is not None:
        is_left = (pod.node.member_id, pod.node.cluster_id)
        if is_left == (founder.member_id, record.recovered_from):
            back = confirmed_view(observed, record.recovered_from)
            if back is not None:
                operation = Operation(RECOVER_QUORUM, "Return", pod.name)
                return acting(operation, RecordBootstrap(_return(record, back)))
            assert pod.ip is not None
            operation = Operation(RECOVER_QUORUM, "BeginCluster", pod.name)
            return acting(operation, Recover(record, pod.name, pod.ip))
    offer = find_offer(cluster, observed)
    if offer is None or cluster.spec.accept_loss != offer.consent:
        return None
    operation = Operation(RECOVER_QUORUM, "Record", offer.pod.name)
    ahead = (
        f"let {offer.pod.name} begin a new cluster with all it has",
        *(f"add {member.name} anew" for member in (*offer.lost, *offer.others)),
    )
    return acting(operation, RecordBootstrap(_record(observed, offer, new_cluster_id)), ahead=ahead)


def _return(record: BootstrapRecord, view: NodeCluster) -> BootstrapRecord:
    """The majority came back before anybody left it: its cluster is the recorded one again."""
    assert view.cluster_id is not None
    voters = (member for member in view.members if member.id in view.voters)
    return BootstrapRecord(
        cluster_id=view.cluster_id,
        members=tuple(BootstrapMember(pod=item.name, member_id=item.id) for item in voters),
        adopted=True,
        recovered_from=record.cluster_id,
    )


def _record(observed: Observed, offer: Offer, new_cluster_id: str) -> BootstrapRecord:
    """What will be deleted is written down before anything is."""
    given_up = []
    for member in (*offer.lost, *offer.others):
        pod = observed.pod(member.name)
        if pod is not None and pod.node is not None and pod.node.cluster_id is None:
            continue  # its volume is empty already
        claim = observed.claims.get(names.claim(member.name))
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


def discard_rest(led: LedCluster) -> Change | None:
    """With the new cluster serving: what was recorded of the old one goes.

    The claim first, then the pod: the other order brings the old disk back.
    """
    record = led.cluster.status.bootstrap
    assert record is not None
    actions: list[Action] = []
    for item in record.given_up:
        claim = led.observed.claims.get(names.claim(item.pod))
        is_old = claim is not None and claim["metadata"]["uid"] == item.claim_uid
        if claim is not None and is_old and not is_deleting(claim):
            why = f"its cluster {record.recovered_from} is given up"
            name, uid = claim["metadata"]["name"], claim["metadata"]["uid"]
            actions.append(DeleteClaim(name=name, uid=uid, why=why))
        pod = led.observed.pod(item.pod)
        if pod is not None and (pod.uid == item.pod_uid or _is_left(record, pod)):
            actions.append(DiscardPod(name=pod.name, uid=pod.uid))
    return acting(Operation(RECOVER_QUORUM, "DiscardRest"), *actions) if actions else None


def _is_left(record: BootstrapRecord, pod: PodView) -> bool:
    """Whether a member of the cluster that was given up answers there."""
    return (
        record.recovered_from is not None
        and pod.node is not None
        and pod.node.cluster_id == record.recovered_from
    )
