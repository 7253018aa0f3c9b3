"""Bootstrapping a new cluster, and joining an existing one."""

from collections.abc import Callable

import msgspec

from raftkv.node.core import Core
from raftkv.node.events import Bootstrapped, BootstrapRequest, IdAssigned, Result
from raftkv.node.messages import STARTING, Failure, FailureCode, RequestId
from raftkv.node.replica.disk_tasks import DiskTasks
from raftkv.node.settings import NodeSettings
from raftkv.raft import EntryId, HardState, RawNode, Rng
from raftkv.raft.configuration import initial_configuration
from raftkv.raft.messages import ConfState, Member
from raftkv.storage.disk import DiskQueue, DiskTask
from raftkv.storage.identity import Identity, adopt_cluster


def check_bootstrap(
    identity: Identity, cluster_id: str, members: tuple[Member, ...]
) -> Bootstrapped | Failure | None:
    """Return the response to a bootstrap request, or None if it should be carried out.

    Repeating a successful request succeeds again. Any other request to a member is refused.
    """
    ids = [member.id for member in members]
    if not cluster_id or not members:
        return Failure(FailureCode.INVALID, "a cluster needs an id and at least one member")
    if len(set(ids)) != len(ids) or 0 in ids:
        return Failure(FailureCode.INVALID, "the member ids are not distinct non-zero ids")
    if len({member.name for member in members}) != len(members):
        return Failure(FailureCode.INVALID, "the member names are not distinct")
    if identity.member_id not in ids:
        detail = f"this node's id {identity.member_id:016x} is not in the list"
        return Failure(FailureCode.INVALID, detail)
    if identity.cluster_id is None:
        return None
    if identity.cluster_id != cluster_id:
        detail = f"this node already belongs to cluster {identity.cluster_id}"
        return Failure(FailureCode.CONFLICT, detail)
    if identity.founding not in (None, initial_configuration(members)):
        detail = "this node bootstrapped the cluster with a different member list"
        return Failure(FailureCode.CONFLICT, detail)
    return Bootstrapped(cluster_id, repeated=True)


class Joining:
    """Binds a node to a cluster, by bootstrap or by joining.

    Either way the cluster id is on disk before the node responds to anything. A node that lost it
    in a crash might bootstrap or join a second cluster.
    """

    def __init__(
        self,
        settings: NodeSettings,
        disk: DiskTasks,
        rng: Rng,
        respond: Callable[[RequestId, Result], None],
        announce_peers: Callable[[Core], None],
    ) -> None:
        self._announce_peers = announce_peers
        self._settings = settings
        self._rng = rng
        self._disk = disk
        self._respond = respond
        # True while the identity file is being rewritten. Until then the node is in no cluster.
        self.is_in_progress = False
        self.bootstraps: list[BootstrapRequest] = []  # waiting for the first entry's fsync

    def on_bootstrap(self, core: Core, request: BootstrapRequest, _now: float) -> None:
        if self.is_in_progress:
            self._respond(request.id, STARTING)
            return
        response = check_bootstrap(core.identity, request.cluster_id, request.members)
        if response is not None:
            self._respond(request.id, response)
            return
        conf = initial_configuration(request.members)
        self.bootstraps.append(request)

        def start_core(core: Core) -> None:
            core.raft.bootstrap(conf)
            self._announce_peers(core)

        self._join(core, adopt_cluster(core.identity, request.cluster_id, conf), start_core)

    def durable(self, core: Core) -> None:
        """Respond to the bootstrap requests once the first entry is on disk."""
        if self.bootstraps and core.raft.durable_index >= 1:
            for request in self.bootstraps:
                self._respond(request.id, Bootstrapped(request.cluster_id, repeated=False))
            self.bootstraps.clear()

    def on_id_assigned(self, core: Core, assigned: IdAssigned, _now: float) -> None:
        """Join a cluster under the id that it reserved, if this node is still in none."""
        own = core.identity
        if self.is_in_progress or own.cluster_id is not None or assigned.disk_id != own.disk_id:
            return
        renamed = msgspec.structs.replace(own, member_id=assigned.member_id, first_id=own.disk_id)
        self._join(core, adopt_cluster(renamed, assigned.cluster_id, None), self._restart_empty)

    def _restart_empty(self, core: Core) -> None:
        """Replace the consensus core, which has no state yet, after the node's id has changed."""
        assert (core.raft.term, core.raft.last_index) == (0, 0), "only an empty node changes its id"
        core.raft = RawNode(
            self._settings.raft_config(core.identity.member_id),
            hard_state=HardState(),
            base=EntryId(0, 0),
            base_conf=ConfState(),
            entries=(),
            applied=0,
            rng=self._rng,
        )

    def adopt(self, core: Core, cluster_id: str, on_joined: Callable[[Core], None]) -> None:
        """Join the cluster that sent a frame addressed to this node's random id."""
        self._join(core, adopt_cluster(core.identity, cluster_id, None), on_joined)

    def _join(self, core: Core, saving: DiskTask[Identity], done: Callable[[Core], None]) -> None:
        def saved(identity: Identity) -> None:
            self.is_in_progress, core.identity = False, identity
            done(core)

        self.is_in_progress = True
        self._disk.start(saving, saved, queue=DiskQueue.WAL)
