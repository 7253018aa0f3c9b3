"""What the rest of the server may read of the node's state."""

import asyncio

from raftkv.kv.restoring import read_origin
from raftkv.kv.users import Users
from raftkv.lmdb_store.page_cache import PageCache
from raftkv.node.cluster.versions import UpgradeStatus
from raftkv.node.node import Node
from raftkv.node.problems import NodeProblem
from raftkv.node.status import (
    ClusterStatus,
    Status,
    Vitals,
    alarms_of,
    cluster_of,
    problems_of,
    status_of,
    vitals_of,
)
from raftkv.node.waits import Wait
from raftkv.storage.identity import Identity


class NodeView:
    """A read-only view. Until the node has recovered, its numbers are zero."""

    __slots__ = ("_loop", "_node", "_page_cache", "users")

    def __init__(self, node: Node, page_cache: PageCache | None) -> None:
        self._loop = asyncio.get_running_loop()
        self._node = node
        self._page_cache = page_cache
        #: The users, roles and permissions of etcd's API; None during startup. Set by the driver.
        self.users: Users | None = None

    @property
    def identity(self) -> Identity | None:
        """The node's identity; None during recovery."""
        return self._node.identity

    def status(self) -> Status:
        """Return the status of this node."""
        return status_of(self._node, self._loop.time())

    def problems(self) -> tuple[NodeProblem, ...]:
        return tuple(problems_of(self._node))

    def vitals(self) -> Vitals:
        return vitals_of(self._node)

    def cluster(self) -> ClusterStatus:
        """Return the configuration and the status of its members."""
        return cluster_of(self._node, self._loop.time())

    @property
    def term(self) -> int:
        return 0 if self._node.core is None else self._node.core.raft.term

    @property
    def etcd_enabled(self) -> bool:
        """Whether the cluster accepts the commands of etcd's API."""
        return self._node.core is not None and self._node.core.store.etcd_enabled

    def knows_users(self) -> bool:
        """Return whether `users` is up to date, as far as local state can show."""
        return self.users is not None and self._node.parts.knows_users()

    def has_write_backlog(self) -> bool:
        """Return whether writes are held back because of the load of earlier writes."""
        return self._node.parts.writes.waits_for in (Wait.REPLICATION, Wait.WATCHERS)

    @property
    def is_caught_up(self) -> bool:
        """Whether the store has everything that was committed before this process started."""
        return self._node.parts.reads.is_caught_up

    @property
    def revision(self) -> int:
        return 0 if self._node.core is None else self._node.core.store.revision

    @property
    def why_unhealthy(self) -> str:
        """Why this member makes no progress, or an empty string."""
        problem = self._node.parts.health.problem
        return "" if problem is None else problem.message

    @property
    def is_quarantined(self) -> bool:
        return self._node.core is not None and self._node.core.raft.quarantine is not None

    @property
    def is_directory_deleted(self) -> bool:
        return self._node.parts.disk.is_deleted

    @property
    def leaderless_seconds(self) -> float:
        """How long this process has been in a cluster without knowing a leader."""
        timings = self._node.parts.timings
        seen_at = timings.leader_seen_at
        since = timings.in_cluster_since if seen_at is None else seen_at
        return 0.0 if since is None else self._loop.time() - since

    @property
    def is_warming(self) -> bool:
        """Whether the store is still being read into memory after the start."""
        return self._page_cache is not None and self._page_cache.is_warming

    @property
    def has_unstarted_members(self) -> bool:
        return self._node.core is not None and bool(self._node.core.raft.conf_state.reservations)

    @property
    def compacted_revision(self) -> int:
        return 0 if self._node.core is None else self._node.core.store.compacted_revision

    @property
    def client_compaction(self) -> int:
        """See `Store.client_compaction`."""
        return 0 if self._node.core is None else self._node.core.store.client_compaction

    @property
    def is_last_sweep_due(self) -> bool:
        """Whether the leader is about to free what the compacted revision itself has deleted."""
        core, retention = self._node.core, self._node.parts.writes.upkeep.retention
        return core is not None and retention.is_last_sweep_due(core.store)

    @property
    def is_swept(self) -> bool:
        """Whether the disk space of all compacted history has been freed."""
        return self._node.core is not None and self._node.core.store.is_swept

    @property
    def alarms(self) -> tuple[int, ...]:
        """The members with a NOSPACE alarm that was raised by hand."""
        return () if self._node.core is None else self._node.core.store.alarms

    def ancestors(self) -> tuple[str, ...]:
        """Return the IDs of the clusters from which this one was restored."""
        origin = self._node.core and read_origin(self._node.core.store.engine)
        return origin.ancestors if origin else ()

    def all_alarms(self) -> tuple[int, ...]:
        return alarms_of(self._node)

    def upgrade(self) -> UpgradeStatus | None:
        """Return the state of the upgrade, or None until the store has reached the floor."""
        core = self._node.core
        if core is None or core.store.command_level.is_below_floor:
            return None
        return self._node.parts.versions.status(core, self._loop.time())

    def is_hold_settled(self, *, needs_all_members: bool) -> bool:
        """Return whether the last `HoldUpgrade` is on disk and, if needed, known to all members."""
        core, versions = self._node.core, self._node.parts.versions
        if core is None or not versions.is_hold_saved():
            return False
        return not needs_all_members or versions.is_hold_shared(core.raft, self._loop.time())
