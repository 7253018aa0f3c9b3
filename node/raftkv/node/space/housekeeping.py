"""Measures a node's files against its volume, and starts its snapshots and rewrites.

`raftkv.node.space.verdict` says what the measurement means. The host sends it in `VolumeMeasured`;
without that, only the quota applies.

A snapshot or a rewrite slows a member's log. That delays no commit while the other members are
fast, so they take turns: each announces its `Chore`, and starts when no other one is running, in
the order of their ids. This is only an optimization. A member does not wait if a client has asked
for the work, if its space is tight, or if the work is overdue.
"""

from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from math import inf
from typing import Final, override

from msgspec.structs import replace

from raftkv.node.core import Core
from raftkv.node.events import Defragmented, DefragmentRequest, Result, VolumeMeasured
from raftkv.node.messages import (
    NO_CLUSTER,
    Chore,
    Condition,
    Failure,
    FailureCode,
    Pressure,
    RequestId,
    Volume,
)
from raftkv.node.part import Part
from raftkv.node.settings import NodeSettings
from raftkv.node.snapshots.lifecycle import Snapshots
from raftkv.node.space import budget
from raftkv.node.space.reclaiming import Reclaiming
from raftkv.node.space.retention import NEARLY_FULL_SHARE
from raftkv.node.space.verdict import Usage, volume_of
from raftkv.node.tuning import REQUEST_SECONDS, RETRY_SECONDS
from raftkv.raft import NodeId

# A store is rewritten when most of its file has been free for this long. A busy store frees and
# refills pages all the time, and rewriting it would gain nothing.
_SPARSE_SECONDS: Final = 15.0
# A file system may count a removed file as used for a few seconds, so the usable space is the
# largest of this many measurements.
_MEASUREMENTS_KEPT: Final = 25
# A snapshot postpones the next one for this many times its duration; see `Space._log_bytes_max`.
_PAUSE_FACTOR: Final = 9


class Space(Part):
    def __init__(
        self,
        settings: NodeSettings,
        snapshots: Snapshots,
        reclaiming: Reclaiming,
        respond: Callable[[RequestId, Result], None],
    ) -> None:
        self.quota_bytes = settings.quota_bytes
        self.volume = Volume()
        self.measured: VolumeMeasured | None = None
        #: The free space now, which may have fallen by megabytes since the measurement.
        self.free_bytes = inf
        self.margin_bytes = 0
        #: The free space that the store's next commit may take, besides new records.
        self.commit_bytes = 0
        self.is_lagging = False
        self.reclaiming = reclaiming
        self._settings = settings
        self._snapshots = snapshots
        self._respond = respond
        self._usable: deque[int] = deque(maxlen=_MEASUREMENTS_KEPT)
        self._written_when_measured = self._written_when_checked = self._snapshots_when_measured = 0
        self._newest_when_measured = snapshots.newest
        self._used_bytes = self._logical_bytes = 0  # the store's sizes at the last check
        self._changed_bytes = 0  # how much those have changed, up or down, since the last rewrite
        self._dense_at = inf  # when the store's file was last mostly in use
        self._due_at = inf  # since when this member has been waiting for the others
        self._rewrite_not_before = -inf
        self._requests: list[RequestId] = []  # for the next rewrite
        self._requested_at = 0.0
        self._served: list[RequestId] = []  # by the running rewrite
        self._is_snapshot_pending = False  # the last one failed, or is from before a rewrite
        self._now = 0.0

    # ---- events --------------------------------------------------------------------------------

    def on_measured(self, core: Core, measured: VolumeMeasured) -> None:
        self.measured = measured
        self.margin_bytes = budget.margin_bytes(measured.total_bytes)
        # A download keeps its snapshot on the volume after a newer one has replaced it.
        removed_bytes = self._snapshots.backups.bytes_besides(self._snapshots.newest)
        self._usable.append(measured.free_bytes + measured.own_bytes + removed_bytes)
        self._written_when_measured = _written_bytes(core)
        self._snapshots_when_measured = self._snapshot_bytes + self._snapshots.allocated_bytes
        self._newest_when_measured = self._snapshots.newest
        if self._settings.quota_follows_volume:
            self.quota_bytes = budget.default_quota_bytes(measured.total_bytes)

    def on_request(self, core: Core, request: DefragmentRequest, now: float) -> None:
        if core.identity.cluster_id is None:
            self._respond(request.id, NO_CLUSTER)
            return
        if not self._requests:
            self._requested_at = now
        self._requests.append(request.id)

    @override
    def on_cancel(self, request_id: RequestId) -> None:
        """Discard an abandoned request. A rewrite that has started continues."""
        for requests in (self._requests, self._served):
            if request_id in requests:
                requests.remove(request_id)

    @override
    def is_idle(self, core: Core) -> bool:
        return core.store.rewrite is None

    def needs_check(self, core: Core) -> bool:
        """Return whether `check` cannot wait for the slow tick."""
        if self.volume.chore or self._requests or self._snapshots.is_creating:
            return True
        return self.is_notable(_written_bytes(core) - self._written_when_checked)

    def is_notable(self, changed_bytes: float) -> bool:
        return 64 * abs(changed_bytes) > self._settings.segment_bytes

    def check(self, core: Core, others: Mapping[NodeId, Condition], now: float) -> None:
        """Assess the volume, and start the snapshot or the rewrite that is due."""
        self._now = now
        self._measure(core)
        self.volume = replace(self.volume, chore=self._schedule(core, others))

    def continue_rewrite(self, core: Core, *, is_ticking: bool, is_writing: bool) -> bool:
        """Take a step of the running rewrite if one is due. Return whether to ask for another turn.

        One step per tick copies up to 25 MB a second. If a client or the leader is waiting, or
        space is tight, the rewrite also gets the turns in which the log is idle.
        """
        rewrite = core.store.rewrite
        assert rewrite is not None
        if self._snapshots.is_creating:
            return False  # a backup or a follower needed it, and it reads the current engine
        if core.store.is_paused:
            # Mirroring a large delete would double its time, for a copy that is sparse again.
            is_futile = 16 * core.store.paused_deletions > core.store.key_count and not self._served
            if is_futile or self.free_bytes < self.large_command_bytes:
                self.reclaiming.cancel(core.store)
            return False  # all writes and renewals wait for that entry
        is_needed = self._served or self._is_offered or self.is_tight or self.is_nearly_full
        is_hurried = bool(is_needed) and not is_writing
        if is_ticking or is_hurried or rewrite.is_falling_behind:
            self.reclaiming.step(core.store)
        return is_hurried

    # ---- the volume ----------------------------------------------------------------------------

    @property
    def is_tight(self) -> bool:
        return self.volume.pressure >= Pressure.TIGHT

    @property
    def is_nearly_full(self) -> bool:
        """Whether the store is near the size that this volume can hold."""
        capacity = self.volume.capacity_bytes
        return capacity is not None and self._logical_bytes >= NEARLY_FULL_SHARE * capacity

    @property
    def large_command_bytes(self) -> int:
        """What a large command or a backlog may write before a lack of space is noticed.

        A delete records each key, so the store may double before a sweep shrinks it. Free pages are
        no help for long records, which need adjacent ones.
        """
        return min(budget.LARGE_COMMAND_BYTES, self._used_bytes)

    def _measure(self, core: Core) -> None:
        store, snapshots, measured = core.store, self._snapshots, self.measured
        used_bytes, logical_bytes = store.engine.used_bytes(), store.logical_bytes
        self._changed_bytes += abs(used_bytes - self._used_bytes)
        self._changed_bytes += abs(logical_bytes - self._logical_bytes)
        self._used_bytes, self._logical_bytes = used_bytes, logical_bytes
        self._written_when_checked = _written_bytes(core)
        if measured is None:
            return
        grown_bytes = max(0, self._written_when_checked - self._written_when_measured)
        grown_bytes += self._replaced_bytes + self._snapshot_bytes + snapshots.allocated_bytes
        self.free_bytes = measured.free_bytes + self._snapshots_when_measured - grown_bytes
        needed_bytes = used_bytes - self._replaced_bytes  # for the next snapshot or rewrite
        if store.rewrite is not None:
            needed_bytes -= store.rewrite.target.size_bytes()
        elif snapshots.allocated_bytes:
            # The one after it can use the space of the last one, which is about to be removed.
            needed_bytes -= self._snapshot_bytes
        left_bytes = self.free_bytes - max(0, needed_bytes)
        segment_bytes, usable_bytes = self._settings.segment_bytes, max(self._usable)
        # A commit copies the pages that it changes. Those that the last one freed are not free yet.
        unused_bytes = store.engine.size_bytes() - used_bytes  # negative until growth is committed
        reusable_bytes = min(unused_bytes, unused_bytes // 2)
        self.commit_bytes = max(0, min(budget.COMMIT_BYTES, used_bytes) - reusable_bytes)
        # A member without space takes no writes, so it needs little for the log and a commit. A
        # small store may use even that, or deleting keys could never free a full volume.
        to_continue_bytes = segment_bytes + max(segment_bytes, self.commit_bytes)
        snapshots.keep_free_bytes = min(to_continue_bytes, used_bytes)
        has_copy = snapshots.is_creating or self._replaced_bytes or store.rewrite
        if not (has_copy or self._has_space_for_copy()):
            # Only a rewrite gives the free pages back, and the store must shrink before one fits.
            usable_bytes -= max(0, store.engine.size_bytes() - used_bytes)
        share_bytes = budget.store_share_bytes(usable_bytes, measured.total_bytes, segment_bytes)
        # A default quota is that of the largest volume, which may be another member's.
        is_default = self._settings.quota_follows_volume
        quota_bytes = budget.QUOTA_BYTES_DEFAULT if is_default else self.quota_bytes
        self.volume = volume_of(
            left_bytes - self.margin_bytes,
            self.margin_bytes,
            budget.capacity_bytes(share_bytes, used_bytes, logical_bytes),
            Usage(quota_bytes, logical_bytes),
        )
        if self.volume != Volume():
            missing_bytes = max(
                budget.missing_bytes(share_bytes, used_bytes),
                self.margin_bytes + self.margin_bytes // 2 - left_bytes,  # not to be SHORT
            )
            free_bytes = max(0, int(self.free_bytes))
            needed_bytes = max(1, free_bytes + int(missing_bytes))
            self.volume = replace(self.volume, free_bytes=free_bytes, needed_bytes=needed_bytes)
        snapshots.may_keep_log = not self.is_tight
        if self.is_tight and snapshots.last_refusal and store.applied_index:
            self._is_snapshot_pending = True  # only a success ends the problem `SnapshotFailed`
        if (self.is_tight or self._is_snapshot_pending) and self._has_space_for_copy():
            snapshots.retry_soon()
        if store.rewrite is not None and left_bytes < snapshots.keep_free_bytes // 2:
            self.reclaiming.cancel(store)  # it would fill the volume before it is complete

    def _has_space_for_copy(self) -> bool:
        return self.free_bytes - self._used_bytes > self._snapshots.keep_free_bytes

    # ---- snapshots and rewrites ----------------------------------------------------------------

    def _schedule(self, core: Core, others: Mapping[NodeId, Condition]) -> Chore:
        store, snapshots = core.store, self._snapshots
        is_receiving = self._is_offered or snapshots.is_installing or core.raft.installing
        is_creating = snapshots.is_creating or self._replaced_bytes
        if is_creating or is_receiving or self.reclaiming.is_running:
            self._due_at = inf
            return Chore.RUNNING
        log_bytes = self._log_bytes(core)
        log_share = log_bytes / self._log_bytes_max()
        saved_bytes = self._snapshot_bytes - self._used_bytes
        is_outdated = self.is_tight and saved_bytes > 2 * self._settings.segment_bytes
        # A snapshot that is only meant to free space is smaller after the sweep.
        is_snapshot_due = snapshots.may_create and (
            log_share > 1 or ((is_outdated or self._is_snapshot_pending) and store.is_swept)
        )
        is_rewrite_due = self._is_rewrite_due(core)
        if not (is_snapshot_due or is_rewrite_due):
            self._due_at = inf
            return Chore.NONE
        self._due_at = min(self._due_at, self._now)
        is_overdue = log_share > 2 or self._now - self._due_at > RETRY_SECONDS
        if not (self._requests or self.is_tight or is_overdue or self._is_next(core, others)):
            return Chore.DUE
        # If both are due, start with the one that frees more. A client must not starve.
        frees_more = store.engine.size_bytes() - self._used_bytes > log_bytes
        if is_rewrite_due and (frees_more or self._requests or not is_snapshot_due):
            self._start_rewrite(core)
        else:
            snapshots.create(core)
            self._is_snapshot_pending = self._is_snapshot_pending and store.is_paused
        return Chore.RUNNING

    def _is_next(self, core: Core, others: Mapping[NodeId, Condition]) -> bool:
        if core.raft.contacts and self._now - self._due_at < 1.5 * self._settings.tick_seconds:
            return False  # the others have the same log, so their announcements are on the way
        return not any(
            other.volume.chore is Chore.RUNNING or (other.volume.chore and member < core.raft.id)
            for member, other in others.items()
            if not other.problem
        )

    @property
    def _is_offered(self) -> bool:
        return self._now < self._snapshots.transfer_expires_at

    @property
    def _snapshot_bytes(self) -> int:
        newest = self._snapshots.newest
        return 0 if newest is None else newest.size_bytes

    @property
    def _replaced_bytes(self) -> int:
        """The size of a snapshot whose removal takes time, and has not been measured yet."""
        last = self._newest_when_measured
        return 0 if last is None or last == self._snapshots.newest else last.size_bytes

    def _log_bytes(self, core: Core) -> int:
        """Return how much of the log a new snapshot would replace."""
        wal = core.wal
        # The last snapshot may also have left older entries, which had not been applied yet.
        applied_bytes = wal.bytes_from(wal.base_index) - wal.bytes_from(core.store.applied_index)
        return max(wal.bytes_since_snapshot, applied_bytes - self._settings.segment_bytes)

    def _log_bytes_max(self) -> int:
        """Return by how much the log may grow before a snapshot is due.

        That is half the last snapshot's size, and at least `NodeSettings.snapshot_bytes_min`, which
        bounds the replay when a restart has to rebuild the engine. The current size of the store
        would not do: LMDB needs more space per key than the log, so it could outgrow the log
        forever.

        Each logged byte then costs two bytes of snapshots. If writes are so fast that snapshots
        would run for over a tenth of the time, the log may reach the snapshot's whole size.
        """
        least_bytes = self._settings.snapshot_bytes_min
        taken_at, seconds = self._snapshots.taken_at, self._snapshots.duration_seconds
        if taken_at is not None and self._now - taken_at < _PAUSE_FACTOR * (seconds or 0):
            least_bytes = max(least_bytes, self._snapshot_bytes)
        if self._usable:
            least_bytes = min(least_bytes, budget.log_bytes_max(max(self._usable)))
        usual = max(1, least_bytes, self._snapshot_bytes // 2)
        # If space is tight, a snapshot is worth its cost as soon as it frees a segment. It also
        # takes what the store has gained since the last one, such as the records of a large delete.
        grown_bytes = max(0, self._used_bytes - self._snapshot_bytes)
        return min(usual, self._settings.segment_bytes + grown_bytes) if self.is_tight else usual

    def _is_rewrite_due(self, core: Core) -> bool:
        store, now, used_bytes = core.store, self._now, self._used_bytes
        if self._requests:  # wait a while for the sweep, which frees the pages of compacted history
            return store.is_swept or now - self._requested_at > 2 * REQUEST_SECONDS
        if self.measured is None:
            return False
        # Less than a segment of free pages is not worth a rewrite.
        gain_bytes = store.engine.size_bytes() - used_bytes - self._settings.segment_bytes
        self._dense_at = now if gain_bytes < used_bytes else min(self._dense_at, now)
        if now < self._rewrite_not_before or not self._has_space_for_copy():
            return False
        is_sparse = now - self._dense_at > _SPARSE_SECONDS
        is_wasteful = self.is_tight and gain_bytes > used_bytes // 8
        is_useful = is_sparse or (self._may_be_fragmented() and store.is_swept)
        # During a rewrite, every entry is applied twice, and a lagging member would lose ground.
        return is_wasteful or (is_useful and not self.is_lagging)

    def _may_be_fragmented(self) -> bool:
        """Return whether half-empty pages may be what fills the volume.

        Only a rewrite can tell. The less capacity is left, the smaller is the change that justifies
        one: with a tenth left it takes the store's whole size, and with nothing left a sixteenth.
        """
        if not (self.is_nearly_full and self.volume.capacity_bytes):
            return False
        left_share = max(0.0, 1 - self._logical_bytes / self.volume.capacity_bytes)
        return self._changed_bytes > self._used_bytes * max(1 / 16, 10 * left_share)

    def _start_rewrite(self, core: Core) -> None:
        self._served, self._requests = self._requests, []
        if self._has_space_for_copy():
            is_needed = bool(self._served) or self.is_tight or self.is_nearly_full
            self.reclaiming.start(core.store, partial(self._on_rewritten, core, is_needed))
        else:
            detail = f"the volume has no space for a copy of the store ({self._used_bytes} bytes)"
            self._respond_to_served(Failure(FailureCode.QUOTA, detail))

    def _on_rewritten(self, core: Core, is_needed: bool, is_complete: bool) -> None:
        self._dense_at = self._now
        if is_complete:
            self._used_bytes, self._changed_bytes = core.store.engine.used_bytes(), 0
            # The last snapshot and the log still hold the data that was removed. But writes during
            # a needless snapshot would grow the file again, and cause one rewrite after another.
            held_bytes = self._snapshot_bytes + self._log_bytes(core)
            if is_needed or held_bytes > 2 * self._used_bytes:
                self._is_snapshot_pending = True
            self._respond_to_served(Defragmented())
        elif self._snapshots.is_installing:
            self._requests += self._served
            self._served = []
        else:
            self._rewrite_not_before = self._now + RETRY_SECONDS
            self._respond_to_served(Failure(FailureCode.QUOTA, "the volume has become full"))

    def _respond_to_served(self, result: Result) -> None:
        served, self._served = self._served, []
        for request in served:
            self._respond(request, result)


def _written_bytes(core: Core) -> int:
    """Return a number that grows with the log and the store's files."""
    store = core.store
    copied_bytes = 0 if store.rewrite is None else store.rewrite.target.size_bytes()
    return core.wal.bytes_written + store.engine.size_bytes() + copied_bytes
