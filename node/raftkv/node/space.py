"""Keeps a node within its volume: sets the quota in force, and starts snapshots and rewrites.

Two limits stop the writes that need space:

- **The quota** is lowered until the store's pages fit their share of every voter's volume
  (`raftkv.node.budget`). Only deleting data or enlarging the volume lifts this limit.
- **A volume is short** if the next snapshot would not fit. The log or the store's free pages have
  then outgrown their share, so writes wait for a snapshot or a rewrite to give that space back.

Neither stops deletes, sweeps or the entries that a follower has yet to apply. While a snapshot
copies the store, all of those enlarge its file, so applying waits if the volume is nearly full. The
leader does not stop writes for a learner, so a learner also ignores new entries until its snapshot
has freed the space. The leader sends them again.

The host measures the volume and sends `VolumeMeasured`. Without that, only the configured quota
applies.
"""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

from raftkv.kv.commands import LEVEL_3
from raftkv.node import budget
from raftkv.node.events import Defragmented, DefragmentRequest, Result, VolumeMeasured
from raftkv.node.messages import (
    Failure,
    FailureCode,
    PeerMessage,
    RequestId,
    SpaceReport,
    SpaceTurn,
)
from raftkv.node.opening import Core
from raftkv.node.problems import NodeProblem, ProblemCode, Severity
from raftkv.node.reclaiming import Reclaiming
from raftkv.node.settings import NodeSettings
from raftkv.node.snapshots import RETRY_SECONDS, Snapshots
from raftkv.node.space_reports import SpaceReports
from raftkv.raft import NodeId

# A snapshot is due once the log has grown by half the last snapshot's size, and by at least
# `snapshot_bytes_min`. This bounds the replay when a restart has to rebuild the engine. The current
# database size would not do: LMDB needs more space per key than the log, so it could outgrow the
# log forever and no snapshot would be taken. The cost is that a constantly overwritten store is
# written to disk twice as often.
_GROWTH_DIVISOR: Final = 2
# A member stops waiting for its turn when its log is this many times as long.
_OVERDUE_FACTOR: Final = 2
# A store is rewritten when most of its file has been free for this long. A busy store frees and
# refills pages all the time, and rewriting it would gain nothing.
_SPARSE_SECONDS: Final = 15.0
# A requested rewrite waits this long for the sweep, which frees the pages of compacted history.
_SWEEP_SECONDS_MAX: Final = 10.0
# A file system may count a removed file as used for a few seconds, so the usable space is the
# largest of this many measurements.
_MEASUREMENTS_KEPT: Final = 25
# A volume that is short for less than this is just waiting for a snapshot, which is no problem.
_SHORT_SECONDS_MAX: Final = 5.0
_NEARLY_FULL_SHARE: Final = 0.9
# Checking the limits costs as much as the rest of a tick. While nothing is due, it is done only at
# this interval, or when the files have grown by this fraction of a segment.
_QUIET_SECONDS: Final = 0.2
_QUIET_GROWTH_DIVISOR: Final = 64


class Space:
    def __init__(
        self,
        settings: NodeSettings,
        snapshots: Snapshots,
        reclaiming: Reclaiming,
        *,
        respond: Callable[[RequestId, Result], None],
        send: Callable[[NodeId, PeerMessage], None],
    ) -> None:
        #: The limits of this node or, if it leads, of the voter with the least space.
        self.quota_bytes = settings.quota_bytes
        self.is_short = False
        #: Whether this node's own volume is short, or nearly so.
        self.is_tight = False
        #: Whether no entry may be applied until the snapshot has copied the store.
        self.holds_entries = False
        #: Whether this node is a learner that has no space for more entries.
        self.ignores_entries = False
        #: The last measurement, or None if there is none.
        self.volume: VolumeMeasured | None = None
        self.reports = SpaceReports(send)
        self.reclaiming = reclaiming
        self._settings = settings
        self._snapshots = snapshots
        self._respond = respond
        self._usable: deque[int] = deque(maxlen=_MEASUREMENTS_KEPT)
        self._keep_free_bytes = 0
        self._written_when_measured = 0
        self._used = (-1, 0)  # an applied index, and the bytes of pages in use at that index
        self._dense_at = float("inf")  # when the store's file was last mostly in use
        self._rewrite_not_before = float("-inf")
        self._requests: list[RequestId] = []  # for the next rewrite
        self._requested_at = 0.0
        self._served: list[RequestId] = []  # by the running rewrite
        self._is_snapshot_pending = False  # the last one is from before a rewrite
        self._has_started = False  # this member has used its turn
        self._not_short_at = 0.0
        self._configured_bytes = settings.quota_bytes
        self._now = 0.0
        self._quiet_until = float("-inf")
        self._written_when_checked = 0
        self._position = (0, 0)  # of the log and the store, at the last `_has_grown`

    # ---- events --------------------------------------------------------------------------------

    def on_measured(self, core: Core, volume: VolumeMeasured) -> None:
        self.volume, self._quiet_until = volume, float("-inf")
        self._keep_free_bytes = budget.keep_free_bytes(volume.total_bytes)
        self._usable.append(volume.free_bytes + volume.own_bytes)
        self._written_when_measured = _written_bytes(core)

    def on_report(self, sender: NodeId, message: SpaceReport | SpaceTurn, now: float) -> None:
        self.reports.received(sender, message, now)
        self._quiet_until = float("-inf")

    def on_request(self, request: DefragmentRequest, now: float) -> None:
        if not self._requests:
            self._requested_at = now
        self._requests.append(request.id)

    def on_cancel(self, request: RequestId) -> None:
        """Discard an abandoned request. A rewrite that has started continues."""
        for requests in (self._requests, self._served):
            if request in requests:
                requests.remove(request)

    def tick(self, core: Core, now: float) -> None:
        self._now = now
        store, snapshots = core.store, self._snapshots
        is_busy = snapshots.is_creating or snapshots.is_installing or self.reclaiming.is_running
        if now < self._quiet_until and not (is_busy or self._requests or self._has_grown(core)):
            return
        self._written_when_checked = _written_bytes(core)
        if store.is_paused or self._used[0] != store.applied_index:
            self._used = store.applied_index, store.engine.used_bytes()
        if self.volume is not None:
            # Writes wait while the volume is short, so two segments are enough for the log. A
            # small store may use even those, or deleting keys could never free a full volume.
            snapshots.keep_free_bytes = min(2 * self._settings.segment_bytes, self._used[1])
        spare_bytes = self._spare_bytes(core)
        self.is_tight = is_tight = spare_bytes < self._keep_free_bytes
        if is_tight and self._fits(core, self._used[1]):
            snapshots.retry_soon()
        snapshots.may_keep_log = not is_tight
        is_nearly_full = snapshots.is_creating and self._free_bytes(core) < self._keep_free_bytes
        self.holds_entries = is_nearly_full and snapshots.is_copying
        self.ignores_entries = is_nearly_full and core.raft.id in core.raft.conf_state.learners
        if store.rewrite is not None and self._free_bytes(core) < snapshots.keep_free_bytes // 2:
            self.reclaiming.cancel(store)

        log_share = core.wal.bytes_since_snapshot / self._log_bytes_max()
        is_outdated = (
            is_tight and self._snapshot_bytes > self._used[1] + 2 * self._settings.segment_bytes
        )
        # A snapshot that is only meant to free space is smaller after the sweep.
        is_snapshot_due = snapshots.may_create and (
            log_share > 1 or ((is_outdated or self._is_snapshot_pending) and store.is_swept)
        )
        is_rewrite_due = self._is_rewrite_due(core)
        # After its turn, a member goes to the end of the queue even if more work is due.
        wants_turn = is_busy or (not self._has_started and (is_snapshot_due or is_rewrite_due))
        self._has_started = self._has_started and is_busy
        self._exchange_reports(core, is_short=spare_bytes < 0, wants_turn=wants_turn)
        is_due = is_busy or is_snapshot_due or is_rewrite_due or is_tight or self.is_short
        self._quiet_until = now if is_due else now + _QUIET_SECONDS

        if is_busy or not (self.reports.has_turn or is_tight or log_share > _OVERDUE_FACTOR):
            return
        # If both are due, start with the one that frees more. A client must not starve.
        frees_more = store.engine.size_bytes() - self._used[1] > core.wal.bytes_since_snapshot
        if is_rewrite_due and (frees_more or self._requests or not is_snapshot_due):
            self._start_rewrite(core)
        elif is_snapshot_due:
            snapshots.create(core)
            self._has_started = not store.is_paused
            self._is_snapshot_pending = self._is_snapshot_pending and store.is_paused

    def continue_rewrite(self, core: Core, *, is_ticking: bool, is_writing: bool) -> bool:
        """Take a step of the running rewrite if one is due. Return whether to ask for another turn.

        One step per tick copies up to 25 MB a second. If a client is waiting or space is tight,
        the rewrite also gets the turns in which the log is idle.
        """
        rewrite = core.store.rewrite
        assert rewrite is not None
        if self._snapshots.is_creating:
            return False  # a backup or a follower needed it, and it reads the current engine
        is_hurried = bool(self._served or self.is_tight) and not is_writing
        if is_ticking or is_hurried or rewrite.is_falling_behind:
            self.reclaiming.step(core.store)
        return is_hurried

    def problems(self, logical_bytes: int) -> Iterator[NodeProblem]:
        """Yield the problems of this node's volume or, if it leads, of any voter's."""
        advice = "enlarge it, remove other files from it, or delete keys"
        is_limited = self.quota_bytes < self._configured_bytes
        if self._now - self._not_short_at > _SHORT_SECONDS_MAX:
            message = f"a member's volume is too full for writes: {advice}"
            yield NodeProblem(ProblemCode.DISK_FULL, Severity.ERROR, message)
        elif is_limited and logical_bytes > _NEARLY_FULL_SHARE * self.quota_bytes:
            message = (
                f"a member's volume limits the store to {self.quota_bytes >> 20} MiB, of which "
                f"{logical_bytes >> 20} MiB are used: {advice}"
            )
            yield NodeProblem(ProblemCode.DISK_NEARLY_FULL, Severity.WARNING, message)

    # ---- limits --------------------------------------------------------------------------------

    def _has_grown(self, core: Core) -> bool:
        """Return whether the files have changed enough to check the limits early."""
        position = core.wal.bytes_written, core.store.applied_index
        if position == self._position and not core.store.is_paused:
            return False  # without asking the engine for its size
        self._position = position
        grown_bytes = abs(_written_bytes(core) - self._written_when_checked)
        return grown_bytes * _QUIET_GROWTH_DIVISOR > self._settings.segment_bytes

    def _free_bytes(self, core: Core) -> float:
        """Estimate the free space, which may have fallen by megabytes since the measurement."""
        if self.volume is None:
            return float("inf")
        return self.volume.free_bytes - max(0, _written_bytes(core) - self._written_when_measured)

    def _spare_bytes(self, core: Core) -> float:
        """Return how much more the files may grow before the next snapshot would not fit."""
        if self.volume is None:
            return float("inf")
        needed_bytes = self._used[1]
        if core.store.rewrite is not None:
            needed_bytes = max(0, needed_bytes - core.store.rewrite.target.size_bytes())
        elif self._snapshots.has_allocated:
            # The one after it can use the space of the last one, which is about to be removed.
            needed_bytes = max(0, needed_bytes - self._snapshot_bytes)
        return self._free_bytes(core) - needed_bytes - self._keep_free_bytes

    def _fits(self, core: Core, size_bytes: int) -> bool:
        """Return whether a new file would leave enough space for the log."""
        return self._free_bytes(core) - size_bytes > self._snapshots.keep_free_bytes

    def _exchange_reports(self, core: Core, *, is_short: bool, wants_turn: bool) -> None:
        store, fitting_bytes = core.store, None
        if self.volume is not None:
            share_bytes = budget.store_share_bytes(
                max(self._usable), self.volume.total_bytes, self._settings.segment_bytes
            )
            fitting_bytes = budget.fitting_quota_bytes(
                share_bytes, self._used[1], store.logical_bytes
            )
            if self._settings.quota_follows_volume:
                self._configured_bytes = budget.default_quota_bytes(self.volume.total_bytes)
        own = SpaceReport(fitting_bytes, is_short, wants_turn)
        self.reports.tick(core.raft, own, self._now, can_send=store.command_level >= LEVEL_3)
        reports = (own, *self.reports.of_voters(core.raft))
        self.is_short = any(report.is_short for report in reports)
        if not self.is_short or not self._not_short_at:
            self._not_short_at = self._now
        self.quota_bytes = min(
            [self._configured_bytes, *(each.quota_bytes for each in reports if each.quota_bytes)]
        )

    # ---- snapshots and rewrites ----------------------------------------------------------------

    @property
    def _snapshot_bytes(self) -> int:
        newest = self._snapshots.newest
        return 0 if newest is None else newest.size_bytes

    def _log_bytes_max(self) -> int:
        """Return by how much the log may grow before a snapshot is due."""
        least_bytes = self._settings.snapshot_bytes_min
        if self._usable:
            least_bytes = min(least_bytes, budget.log_bytes_max(max(self._usable)))
        usual = max(1, least_bytes, self._snapshot_bytes // _GROWTH_DIVISOR)
        # If space is tight, a snapshot is worth its cost as soon as it frees a segment.
        return min(usual, self._settings.segment_bytes) if self.is_tight else usual

    def _is_rewrite_due(self, core: Core) -> bool:
        store, now, used_bytes = core.store, self._now, self._used[1]
        if self._requests:
            return store.is_swept or now - self._requested_at > _SWEEP_SECONDS_MAX
        if self.volume is None:
            return False
        # Less than a segment is not worth a rewrite.
        gain_bytes = store.engine.size_bytes() - used_bytes - self._settings.segment_bytes
        self._dense_at = now if gain_bytes < used_bytes else min(self._dense_at, now)
        if now < self._rewrite_not_before or not self._fits(core, used_bytes):
            return False
        return now - self._dense_at > _SPARSE_SECONDS or (
            self.is_tight and gain_bytes > used_bytes // 8
        )

    def _start_rewrite(self, core: Core) -> None:
        self._served, self._requests = self._requests, []
        if self._fits(core, self._used[1]):
            self._has_started = True
            self.reclaiming.start(core.store, self._on_rewritten)
        else:
            detail = f"the volume has no space for a copy of the store ({self._used[1]} bytes)"
            self._respond_to_served(Failure(FailureCode.QUOTA, detail))

    def _on_rewritten(self, is_complete: bool) -> None:
        self._used, self._dense_at = (-1, self._used[1]), self._now
        if is_complete:
            # The last snapshot and the log still hold the data that was removed.
            self._is_snapshot_pending = True
            self._respond_to_served(Defragmented())
        elif self._snapshots.is_installing:
            self._requests += self._served
            self._served = []
        else:
            self._rewrite_not_before = self._now + RETRY_SECONDS
            self._respond_to_served(Failure(FailureCode.QUOTA, "the volume filled up meanwhile"))

    def _respond_to_served(self, result: Result) -> None:
        served, self._served = self._served, []
        for request in served:
            self._respond(request, result)


def _written_bytes(core: Core) -> int:
    """Return a number that grows with the log and the store's files."""
    store = core.store
    copied_bytes = 0 if store.rewrite is None else store.rewrite.target.size_bytes()
    return core.wal.bytes_written + store.engine.size_bytes() + copied_bytes
