"""A cluster with a confirmed leader, and the questions that operations ask about it.

Nothing is kept between passes. The progress of an operation is derived from the pods, the claims
and the leader's configuration.
"""

from collections.abc import Collection

from msgspec import Struct

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.observed import RUNNING, NodeCluster, NodeMember, Observed, PodView
from raftkv_operator.planner.actions import (
    AddLearner,
    Call,
    RemoveMember,
    SetDrain,
    TransferLeader,
)
from raftkv_operator.planner.bootstrap import is_quorum

# The largest lag at which a member counts as caught up.
CAUGHT_UP_LAG_ENTRIES = 1000
# Time for an EndpointSlice change to reach kube-proxy on every machine.
ENDPOINTS_SECONDS = 3.0


class LedCluster(Struct, frozen=True, kw_only=True):
    """A cluster whose leader is followed by a majority of the voters."""

    cluster: Cluster
    observed: Observed
    view: NodeCluster  # the leader's configuration
    leader_ip: str

    @property
    def cluster_id(self) -> str:
        assert self.view.cluster_id is not None
        return self.view.cluster_id

    @property
    def call(self) -> Call:
        """A membership request that is conditional on the observed configuration."""
        return Call(
            ip=self.leader_ip, cluster_id=self.cluster_id, config_index=self.view.config_index
        )

    @property
    def voters(self) -> list[NodeMember]:
        """The current voters, by ordinal."""
        return [member for member in self._by_ordinal() if member.id in self.view.voters]

    @property
    def learners(self) -> list[NodeMember]:
        """The non-voting members, by ordinal."""
        voting = {*self.view.voters, *self.view.voters_outgoing}
        return [member for member in self._by_ordinal() if member.id not in voting]

    def _by_ordinal(self) -> list[NodeMember]:
        def place(member: NodeMember) -> tuple[int, str]:
            ordinal = names.ordinal_of(self.cluster.name, member.name)
            return (-1 if ordinal is None else ordinal, member.id)

        return sorted(self.view.members, key=place)

    def pod_of(self, member: NodeMember) -> PodView | None:
        """Return the member's pod, if the node in it reports the member's ID."""
        pod = self.observed.pod(member.name)
        is_it = pod is not None and pod.node is not None and pod.node.member_id == member.id
        return pod if is_it else None

    def is_healthy(self, member: NodeMember) -> bool:
        return self.view.is_healthy(member)

    def has_caught_up(self, member: NodeMember) -> bool:
        """Return whether the member can do a voter's job. The leader may object to a learner."""
        lag = 0 if member.id == self.view.leader else member.lag_entries
        is_close = lag is not None and lag <= CAUGHT_UP_LAG_ENTRIES
        return is_close and self.is_healthy(member) and not member.problem

    def serves(self, member: NodeMember) -> bool:
        """Return whether the member is healthy, caught up, and has been receiving traffic."""
        pod = self.pod_of(member)
        return (
            pod is not None
            and pod.node is not None
            and pod.is_ready
            and not pod.is_deleting
            and pod.node.state == RUNNING
            and pod.is_routed
            and pod.routing_seconds >= ENDPOINTS_SECONDS
            and self.has_caught_up(member)
        )

    def can_lose(self, leaving: NodeMember) -> bool:
        """Return whether the remaining voters would still have a healthy quorum."""
        left = [member for member in self.voters if member.id != leaving.id]
        healthy = [member.id for member in left if self.is_healthy(member)]
        return is_quorum(healthy, tuple(member.id for member in left))

    def lacking_space(self, leaving: NodeMember, *, is_removed: bool = False) -> str | None:
        """Explain why writes would be refused while ``leaving`` is away. Return None if not.

        If they are refused already, the change costs nothing more, and may be the remedy. So it is
        if the other voters are too few in any case.
        """
        writing = {member.id for member in self.voters if self.view.takes_writes(member)}
        others = {member.id for member in self.voters if member.id != leaving.id}
        voters = tuple(others) if is_removed else self.view.voters
        is_served = is_quorum(writing, self.view.voters) and is_quorum(others, voters)
        short = [item.name for item in self.voters if item.id in others and not item.has_space]
        if not short or not is_served or is_quorum(writing & others, voters):
            return None
        return (
            f"writes would be refused without {leaving.name}, because of a lack of space on "
            f"{', '.join(short)}: enlarge the volumes, or delete keys"
        )

    def keeps_data_without(self, leaving: Collection[NodeMember]) -> bool:
        """Return whether a quorum of the remaining voters has claims that survive a restart.

        A deleted claim exists only until its pod stops.
        """
        left = [member for member in self.voters if member not in leaving]
        lasting = [
            member.id for member in left if not self.observed.is_claim_terminating(member.name)
        ]
        return is_quorum(lasting, tuple(member.id for member in left))

    # ---- actions that several changes share -------------------------------------------------

    def add_learner(self, pod: PodView) -> AddLearner:
        """Add the pod's node as a learner, under its old ID if it kept its volume."""
        assert pod.node is not None
        member_id = pod.node.member_id
        return AddLearner(
            call=self.call,
            pod=pod.name,
            member_id=member_id,
            rejoins=member_id in self.view.removed and pod.node.cluster_id == self.cluster_id,
        )

    def remove(self, member: NodeMember) -> RemoveMember:
        return RemoveMember(call=self.call, pod=member.name, member_id=member.id)

    def drain(self, pod: PodView, *, is_draining: bool = True) -> SetDrain:
        assert pod.node is not None
        assert pod.ip is not None
        return SetDrain(
            ip=pod.ip,
            cluster_id=self.cluster_id,
            pod=pod.name,
            member_id=pod.node.member_id,
            is_draining=is_draining,
        )

    def transfer_leadership(self, leader: NodeMember) -> TransferLeader | None:
        """Transfer leadership to the serving voter with the lowest ordinal, if any."""
        # A scale-down removes the lowest ordinal last.
        for member in sorted(self.voters, key=lambda member: not member.has_space):
            if member.id != leader.id and self.serves(member):
                return TransferLeader(
                    ip=self.leader_ip,
                    cluster_id=self.cluster_id,
                    pod=member.name,
                    member_id=member.id,
                )
        return None


def confirmed_view(observed: Observed, cluster_id: str) -> NodeCluster | None:
    """Return the leader's configuration if a majority of voters confirmed it in this pass.

    A partitioned leader can briefly believe that it still leads.
    """
    view = observed.leader_view(cluster_id)
    if view is None:
        return None
    following = [
        pod.node.member_id
        for pod in observed.pods
        if pod.node is not None
        and pod.node.cluster_id == cluster_id
        and (pod.node.leader, pod.node.term) == (view.leader, view.term)
    ]
    halves = (view.voters, view.voters_outgoing)
    return view if all(is_quorum(following, half) for half in halves if half) else None


def find_leader(cluster: Cluster, observed: Observed) -> LedCluster | None:
    """Return the recorded cluster, or None if it has no confirmed leader."""
    record = cluster.status.bootstrap
    view = None if record is None else confirmed_view(observed, record.cluster_id)
    if view is None:
        return None
    for pod in observed.pods:
        if pod.node is not None and pod.node.member_id == view.leader and pod.ip is not None:
            return LedCluster(cluster=cluster, observed=observed, view=view, leader_ip=pod.ip)
    return None


def why_not_serving(observed: Observed, name: str) -> str:
    """Explain why a pod is not serving clients."""
    silent = observed.why_unresponsive(name)
    if silent is not None:
        return silent
    pod = observed.pod(name)
    assert pod is not None
    assert pod.node is not None
    if pod.node.errors:
        return pod.node.errors[0].code
    if not pod.is_ready:
        return pod.held_by or f"not ready ({pod.node.state})"
    if not pod.is_routed:
        return "not in the EndpointSlices yet"
    if pod.routing_seconds < ENDPOINTS_SECONDS:
        return "just added to the EndpointSlices"
    return "not caught up"
