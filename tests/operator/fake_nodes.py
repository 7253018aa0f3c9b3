"""In-memory nodes: their volumes and the cluster configuration.

Membership changes are validated as real nodes do. A request that would break the quorum raises
AssertionError, because the operator must never send one.
"""

from collections.abc import Callable, Sequence

from msgspec import structs

from raftkv_operator.model.errors import NodeError, NodeRefusedError
from raftkv_operator.model.observed import (
    Anonymous,
    NodeCluster,
    NodeMember,
    NodeProblem,
    NodeStatus,
    NodeUpgrade,
)
from raftkv_operator.nodes.client import BootstrapTarget, Channel
from tests.operator.fake_tls import FakeTls

_SUPPORTED = {"version": "2.0.0", "anonymous": Anonymous.LOCAL}


class Volume:
    """The contents of one claim."""

    def __init__(self, member_id: str) -> None:
        self.member_id = member_id
        self.cluster_id: str | None = None
        self.is_removed = False
        self.draining_pod: str | None = None  # uid of the pod whose process drains


class FakeCluster:
    """The leader's configuration of one cluster."""

    def __init__(self, members: Sequence[BootstrapTarget]) -> None:
        self.voters = {member.id: member.name for member in members}
        self.learners: dict[str, str] = {}
        self.removed: set[str] = set()
        self.config_index = 1
        self.leader: str | None = None
        self.term = 1


class FakeNodes:
    """The `Nodes` of the cluster `demo`. Pod `demo-N` has the address 10.0.0.(N+1)."""

    def __init__(self, pod_uid: Callable[[str], str | None], tls: FakeTls | None = None) -> None:
        self.tls = tls
        self._channel: Channel | None = None
        self.volumes: dict[str, Volume] = {}
        self.formed: dict[str, FakeCluster] = {}
        self.silent: set[str] = set()
        self.broken: set[str] = set()  # UIDs of pods that never start
        self.lagging: set[str] = set()  # pods of learners that do not catch up
        self.unfit: dict[str, str] = {}  # why the leader does not promote these learners
        self.short: set[str] = set()  # pods that are healthy, but short of space
        self.held: set[str] = set()  # pods that a sidecar or a readiness gate keeps unready
        self.impaired: dict[str, str] = {}  # the error of nodes that respond but are unhealthy
        self.are_isolated: Callable[[str], bool] = lambda _pod: False  # from their peers
        self.uptime_seconds: Callable[[str], float] = lambda _pod: 0.0
        self.starting: set[str] = set()  # pods whose nodes have not read their volumes yet
        self.bootstraps: list[tuple[str, str]] = []  # pod, cluster id
        self.leaderless_seconds = 0.0  # of every node that has no leader
        self.log_ends: dict[str, int] = {}  # the last index, by pod; else 0
        self.problems: Callable[[str], tuple[NodeProblem, ...]] = lambda _pod: ()
        self.upgrade: NodeUpgrade | None = None
        self.asked = 0  # number of status and configuration requests
        self.calls: list[str] = []  # log of all changes
        self._pod_uid = pod_uid
        self._made = 0

    def lose_volume(self, pod: str) -> None:
        """Give the pod an empty volume."""
        self.volumes.pop(pod, None)

    def clusters(self) -> set[str]:
        """Return the cluster IDs on all volumes."""
        return {volume.cluster_id for volume in self.volumes.values() if volume.cluster_id}

    def voters(self) -> list[str]:
        """Return the voters' pod names."""
        (cluster,) = self.formed.values()
        return sorted(cluster.voters.values())

    def has_quorum(self) -> bool:
        (cluster,) = self.formed.values()
        return self._has_quorum(list(cluster.voters))

    def accepts_writes(self) -> bool:
        (cluster,) = self.formed.values()
        with_space = [voter for voter, pod in cluster.voters.items() if pod not in self.short]
        return sum(map(self._is_alive, with_space)) > len(cluster.voters) // 2

    def is_well(self) -> bool:
        """Return whether all voters are alive and there are no learners."""
        (cluster,) = self.formed.values()
        return not cluster.learners and all(map(self._is_alive, cluster.voters))

    def is_ready(self, pod: str) -> bool:
        """Return the result of the pod's readiness probe."""
        volume = self.volumes.get(pod)
        uid = self._pod_uid(pod)
        if volume is None or uid is None or pod in self.silent | self.starting:
            return False
        if uid in self.broken or pod in {*self.held, *self.impaired} or self.are_isolated(pod):
            return False
        cluster = self.formed.get(volume.cluster_id or "")
        is_member = cluster is not None and volume.member_id in {
            **cluster.voters,
            **cluster.learners,
        }
        return is_member and volume.draining_pod != uid

    # ---- Nodes ------------------------------------------------------------------------------

    def through(self, channel: Channel | None) -> FakeNodes:
        """Storing the channel is safe because passes never overlap."""
        self._channel = channel
        return self

    async def status(self, ip: str) -> NodeStatus:
        self.asked += 1
        pod, volume = self._at(ip)
        if pod in self.starting:
            return NodeStatus(
                name=pod,
                member_id="0" * 16,
                cluster_id=None,
                state="joining",
                role="follower",
                term=0,
                leader=None,
                anonymous=Anonymous.NONE,
            )
        cluster = self._led(volume)
        leader = None if cluster is None else cluster.leader
        state = "uninitialised" if volume.cluster_id is None else "running"
        if volume.draining_pod == self._pod_uid(pod):
            state = "draining"
        return NodeStatus(
            name=pod,
            member_id=volume.member_id,
            cluster_id=volume.cluster_id,
            state=state,
            role="leader" if leader == volume.member_id else "follower",
            term=1 if cluster is None else cluster.term,
            leader=leader,
            removed=volume.is_removed,
            seconds_since_leader=self.leaderless_seconds if leader is None else 0.0,
            last_log_index=self.log_ends.get(pod, 0),
            tls=None if self.tls is None else self.tls.status_of(pod),
            uptime_seconds=self.uptime_seconds(pod),
            problems=(*self.problems(pod), *self._impairment(pod)),
            upgrade=self.upgrade,
            **(_SUPPORTED if self.tls is None else self.tls.release_of(pod)),
        )

    async def cluster(self, ip: str) -> NodeCluster:
        self.asked += 1
        _, volume = self._at(ip)
        cluster = self._led(volume)
        members = {} if cluster is None else {**cluster.voters, **cluster.learners}
        return NodeCluster(
            cluster_id=volume.cluster_id,
            leader=None if cluster is None else cluster.leader,
            term=1 if cluster is None else cluster.term,
            config_index=0 if cluster is None else cluster.config_index,
            voters=() if cluster is None else tuple(cluster.voters),
            removed=() if cluster is None else tuple(sorted(cluster.removed)),
            members=tuple(
                NodeMember(
                    id=member_id,
                    name=name,
                    role=self._role(cluster, member_id),
                    voter=cluster is not None and member_id in cluster.voters,
                    healthy=self._is_alive(member_id) and name not in self.impaired,
                    problem=self.impaired.get(name) or self.unfit.get(name, ""),
                    has_space=name not in self.short,
                    last_contact_seconds=0.1 if self._is_alive(member_id) else None,
                    lag_entries=99_999 if name in self.lagging else 0,
                )
                for member_id, name in members.items()
            ),
        )

    def _impairment(self, pod: str) -> list[NodeProblem]:
        code = self.impaired.get(pod)
        return [NodeProblem(code=code, severity="error", message=f"it is {code}")] if code else []

    @staticmethod
    def _role(cluster: FakeCluster | None, member_id: str) -> str:
        if cluster is None or member_id in cluster.learners:
            return "learner"
        return "leader" if member_id == cluster.leader else "follower"

    async def bootstrap(self, ip: str, cluster_id: str, members: Sequence[BootstrapTarget]) -> None:
        """Bootstrap the cluster on all listed members."""
        pod, volume = self._at(ip)
        ids = {member.id for member in members}
        if volume.member_id not in ids:
            raise NodeError("409: not in the list")
        if volume.cluster_id not in (None, cluster_id):
            raise NodeError("409: already a member of another cluster")
        self.bootstraps.append((pod, cluster_id))
        self.formed.setdefault(cluster_id, FakeCluster(members))
        for other in self.volumes.values():
            if other.member_id in ids:
                other.cluster_id = cluster_id

    async def add_learner(
        self,
        ip: str,
        cluster_id: str,
        config_index: int,
        member: BootstrapTarget,
        *,
        rejoins: bool = False,
    ) -> None:
        cluster = self._change(ip, cluster_id, config_index)
        assert rejoins is (member.id in cluster.removed)
        if member.id in cluster.removed and not rejoins:
            raise NodeRefusedError("409: used before", status=409, reason="id_reused")
        known = {**cluster.voters, **cluster.learners}
        for known_id, name in known.items():
            if name == member.name and (known_id == member.id or self._is_alive(known_id)):
                raise NodeRefusedError("409: a member", status=409, reason="already_member")
        cluster.removed.discard(member.id)
        cluster.learners[member.id] = member.name
        self._changed(cluster, f"add {member.name}")
        for volume in self.volumes.values():
            if volume.member_id == member.id:
                volume.cluster_id = cluster_id
                volume.is_removed = False

    async def recover(self, ip: str, cluster_id: str, new_cluster_id: str) -> None:
        """Restart the node immediately in a new cluster, with a new member ID."""
        pod, volume = self._at(ip)
        if volume.cluster_id != cluster_id:
            raise NodeRefusedError("421: another cluster", status=421)
        old = self._led(volume)
        assert old is not None
        assert old.leader is None, "it is not lost"
        self._made += 1
        volume.member_id, volume.cluster_id = f"{self._made:016x}", new_cluster_id
        target = BootstrapTarget(id=volume.member_id, name=pod, peer_url="", client_url="")
        self.formed[new_cluster_id] = FakeCluster([target])
        self.calls.append(f"recover {pod}")

    async def promote(self, ip: str, cluster_id: str, config_index: int, member_id: str) -> None:
        cluster = self._change(ip, cluster_id, config_index)
        name = self._take_learner(cluster, member_id)
        assert name not in cluster.voters.values()
        cluster.voters[member_id] = name
        assert self._has_quorum(list(cluster.voters))
        self._changed(cluster, f"promote {name}")

    async def replace(
        self, ip: str, cluster_id: str, config_index: int, member_id: str, by: str
    ) -> None:
        """Replace a voter, completing the joint configuration immediately."""
        cluster = self._change(ip, cluster_id, config_index)
        assert self._has_quorum(list(cluster.voters))
        name = self._take_learner(cluster, by)
        del cluster.voters[member_id]
        cluster.voters[by] = name
        cluster.removed.add(member_id)
        assert self._has_quorum(list(cluster.voters))
        self._changed(cluster, f"replace {name}")

    async def remove(self, ip: str, cluster_id: str, config_index: int, member_id: str) -> None:
        cluster = self._change(ip, cluster_id, config_index)
        assert member_id != cluster.leader, "the leader cannot be removed"
        if member_id in cluster.learners:
            name = cluster.learners.pop(member_id)
        else:
            name = cluster.voters.pop(member_id)
            assert self._has_quorum(list(cluster.voters)), f"{name} was needed"
        cluster.removed.add(member_id)
        self._changed(cluster, f"remove {name}")
        for pod, volume in self.volumes.items():
            # A node that is down does not learn of its removal.
            volume.is_removed |= volume.member_id == member_id and pod not in self.silent

    async def transfer(self, ip: str, cluster_id: str, member_id: str) -> None:
        cluster = self._change(ip, cluster_id, None)
        assert self._is_alive(member_id)
        cluster.leader = member_id
        cluster.term += 1
        self.calls.append(f"transfer {cluster.voters[member_id]}")

    async def drain(self, ip: str, cluster_id: str, *, is_draining: bool) -> None:
        pod, volume = self._at(ip)
        assert volume.cluster_id == cluster_id
        volume.draining_pod = self._pod_uid(pod) if is_draining else None
        self.calls.append(f"{'drain' if is_draining else 'undrain'} {pod}")

    async def control_upgrade(self, ip: str, cluster_id: str, request: str) -> None:
        assert self._at(ip)[1].cluster_id == cluster_id
        assert self.upgrade is not None
        assert self.upgrade.rollback_possible
        changes = {
            "hold": {"state": "held", "held": True, "finalizes_at": None},
            "resume": {"state": "pending", "held": False, "finalizes_at": "2026-11-22T10:00:00Z"},
            "finalize": {"state": "finalized", "level": 5, "rollback_possible": False},
        }
        self.upgrade = structs.replace(self.upgrade, **changes[request])
        self.calls.append(request)

    # ---- helpers ----------------------------------------------------------------------------

    def _change(self, ip: str, cluster_id: str, config_index: int | None) -> FakeCluster:
        _, volume = self._at(ip)
        cluster = self._led(volume)
        if volume.cluster_id != cluster_id:
            raise NodeRefusedError("421: another cluster", status=421)
        if cluster is None or cluster.leader != volume.member_id:
            raise NodeRefusedError("409: not the leader", status=409, reason="not_leader")
        if config_index not in (None, cluster.config_index):
            raise NodeRefusedError("412: another configuration", status=412)
        return cluster

    def _take_learner(self, cluster: FakeCluster, member_id: str) -> str:
        name = cluster.learners[member_id]
        if name in {*self.lagging, *self.unfit} or not self._is_alive(member_id):
            raise NodeRefusedError("409: lags", status=409, reason="learner_lags")
        return cluster.learners.pop(member_id)

    def _changed(self, cluster: FakeCluster, text: str) -> None:
        cluster.config_index += 1
        self.calls.append(text)

    def _at(self, ip: str) -> tuple[str, Volume]:
        pod = f"demo-{int(ip.rpartition('.')[2]) - 1}"
        if pod in self.silent or self._pod_uid(pod) in self.broken | {None}:
            raise NodeError(f"{ip} does not answer")
        if self.tls is not None:
            self.tls.accept(pod, self._channel)
        if pod not in self.volumes:
            self._made += 1
            self.volumes[pod] = Volume(f"{self._made:016x}")
        return pod, self.volumes[pod]

    def _is_alive(self, member_id: str) -> bool:
        return any(
            volume.member_id == member_id
            and volume.cluster_id is not None
            and pod not in self.silent | self.starting
            and not self.are_isolated(pod)
            and self._pod_uid(pod) not in self.broken | {None}
            for pod, volume in self.volumes.items()
        )

    def _has_quorum(self, voters: list[str]) -> bool:
        return sum(map(self._is_alive, voters)) > len(voters) // 2

    def _led(self, volume: Volume) -> FakeCluster | None:
        """The volume's cluster after any election that is due; None without one."""
        cluster = self.formed.get(volume.cluster_id or "")
        if cluster is None or volume.is_removed:
            return None
        if not self._has_quorum(list(cluster.voters)):
            cluster.leader = None
        elif (
            cluster.leader is None
            or cluster.leader not in cluster.voters
            or not self._is_alive(cluster.leader)
        ):
            cluster.leader = next(voter for voter in cluster.voters if self._is_alive(voter))
            cluster.term += 1
        return cluster
