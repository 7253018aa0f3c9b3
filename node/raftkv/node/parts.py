"""The parts of a node, and how they are connected. `raftkv.node.node` decides when each one runs.

A part is given the parts below it that it needs, and methods of the `Turn` for its output. Where it
needs a fact from a part that is built later, it is given one of the methods at the end of `Parts`.
"""

from raftkv.kv.commands import EnableEtcd, RaiseLevel
from raftkv.kv.environment import EngineFactory
from raftkv.kv.users import Users
from raftkv.node.applying import Applying
from raftkv.node.cluster.bootstrap import Joining
from raftkv.node.cluster.floor import Floor
from raftkv.node.cluster.reports import Reports
from raftkv.node.cluster.versions import Versions
from raftkv.node.core import Core
from raftkv.node.messages import Level, UpgradeReport
from raftkv.node.part import Part
from raftkv.node.replica.disk_tasks import DiskTasks, WalWrites
from raftkv.node.replica.hash_check import HashCheck
from raftkv.node.replica.prefetches import Prefetches
from raftkv.node.replica.quarantine import QuarantineRecord
from raftkv.node.replica.scrubber import Scrubber
from raftkv.node.requests.admin import AdminRequests
from raftkv.node.requests.hand_over import HandOver
from raftkv.node.requests.reads import Reads
from raftkv.node.requests.writes import Writes
from raftkv.node.settings import NodeSettings
from raftkv.node.snapshots.lifecycle import Snapshots
from raftkv.node.space.housekeeping import Space
from raftkv.node.space.reclaiming import Reclaiming
from raftkv.node.supervisor import Supervisor
from raftkv.node.timings import Timings
from raftkv.node.tuning import SLOW_TICK_SECONDS
from raftkv.node.turn import Turn
from raftkv.raft import NodeId, Rng, Role


class Parts:
    def __init__(
        self, settings: NodeSettings, engine_factory: EngineFactory, rng: Rng, turn: Turn
    ) -> None:
        self._turn = turn
        #: The consensus core, the log and the store. None until recovery has finished.
        self.core: Core | None = None

        # The data directory.
        self.disk = DiskTasks(turn.submissions.append)
        self.wal_writes = WalWrites(self.disk, turn.clock)
        self.quarantine = QuarantineRecord(self.wal_writes)
        self.prefetches = Prefetches(turn.emit)
        self.snapshots = Snapshots(
            settings,
            self.disk,
            self.wal_writes,
            engine_factory,
            rng,
            clock=turn.clock,
            respond=turn.reply,
            send=turn.send,
        )
        reclaiming = Reclaiming(self.disk, engine_factory)
        self.space = Space(settings, self.snapshots, reclaiming, turn.reply)
        self.scrubber = Scrubber(
            settings.tick_seconds, self.snapshots.verify_newest, self.prefetches
        )

        # The clients' requests.
        incarnation = rng.getrandbits(48)
        self.reads = Reads(
            turn.reply,
            first_context=rng.getrandbits(48),
            count_max=settings.pending_requests_max,
            knows_users=self.knows_users,
            is_healthy=self._is_healthy,
            prefetches=self.prefetches,
        )
        self.writes = Writes(
            settings,
            incarnation=incarnation,
            respond=turn.reply,
            send=turn.send,
            read=self.reads.on_read,
            is_draining=self._is_draining,
            new_commands=self._new_commands,
        )
        self.applying = Applying(settings, self.reads, self.writes, self.prefetches)

        # The other members.
        self.joining = Joining(settings, self.disk, rng, turn.reply, turn.announce_peers)
        self.hash_check = HashCheck(turn.send, turn.emit)
        self.reports = Reports(turn.send, self._upgrade_report, self._quota_bytes)
        self.versions = Versions(
            settings.finalize_after_seconds, self.disk, self.reports, turn.send, self._has_space
        )

        # The decisions that depend on all of these.
        quota = self.writes.quota
        self.supervisor = Supervisor(
            settings, self.space, quota, self.snapshots, self.reports, applying=self.applying
        )
        self.health = self.supervisor.health
        self.hand_over = HandOver(self.health, turn.reply)
        self.admin = AdminRequests(
            settings,
            incarnation=incarnation,
            respond=turn.reply,
            send=turn.send,
            users_in_force=self._users_in_force,
            obstacle_to_voting=self._obstacle_to_voting,
            unfit_to_lead=self._unfit_to_lead,
        )
        self.timings = Timings(settings.tick_seconds, self.writes, self.applying)

        #: The parts that the node schedules, in the order in which it calls them.
        self.all: tuple[Part, ...] = (
            self.reads,
            self.writes,
            self.disk,
            self.quarantine,
            self.prefetches,
            self.applying,
            self.scrubber,
            self.hash_check,
            Floor(),
            self.versions,
            self.space,
            self.supervisor,
            self.snapshots,
            self.admin,
            self.hand_over,
            self.timings,
        )

    # ---- what one part asks of another ------------------------------------------------------

    def knows_users(self) -> bool:
        """Return whether the user table is up to date, as far as is known without a quorum."""
        core = self.core
        return core is not None and self.writes.user_tracker.are_known(
            core.raft, core.store, is_caught_up=self.reads.is_caught_up
        )

    def _users_in_force(self) -> Users | None:
        """Return the users that apply to the next entry, or None while a change is unapplied."""
        core = self.core
        if core is None:
            return None
        # A follower's user table may be stale: the leader checks its revision on forwarding.
        is_leader = core.raft.role.kind is Role.LEADER
        if self.writes.user_tracker.has_pending(core.raft, core.store, is_strict=is_leader):
            return None
        return core.store.users

    def _unfit_to_lead(self) -> tuple[NodeId, ...]:
        return self.health.unfit_to_lead(self._turn.now)

    def _obstacle_to_voting(self, learner: NodeId) -> tuple[str, bool]:
        assert self.core is not None
        self.reports.ask(learner, self._turn.now, SLOW_TICK_SECONDS / 2)
        return self.health.obstacle_to_voting(self.core, learner, self._turn.now)

    def _is_healthy(self) -> bool:
        return self.health.problem is None

    def _is_draining(self) -> bool:
        return self.hand_over.is_draining

    def _has_space(self) -> bool:
        return self.writes.quota.verdict.level is Level.OPEN

    def _new_commands(self) -> tuple[RaiseLevel | EnableEtcd, ...]:
        assert self.core is not None
        return self.versions.due(self.core, self._turn.now)

    def _upgrade_report(self) -> UpgradeReport:
        return self.versions.own_report()

    def _quota_bytes(self) -> int:
        return self.space.quota_bytes
