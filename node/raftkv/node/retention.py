"""When the leader compacts the history: by its age, by its size, and near the quota.

    age      History is kept for the retention time.
    size     By default, older history is kept too, as long as all of it fits a budget.
    quota    When the store is nearly full, history is compacted early, the older half first.

Every node samples the revision over log time, so that a new leader knows the age of the history.
History from before this process started has no samples, and is kept a little longer.
"""

from collections import deque
from typing import Final

from raftkv.kv.commands import Compact, Sweep
from raftkv.kv.compaction import CHANGE_BYTES_MIN, HistoryMeasurement
from raftkv.kv.store import Store
from raftkv.node.quota import Quota
from raftkv.node.settings import NodeSettings

# Samples per retention period. History may be kept longer by one sample interval.
_SAMPLES: Final = 32
# The budget for history is at most this share of the quota.
_BUDGET_SHARE: Final = 0.1
# Above this share of the quota, history is compacted early, so that a key's old values cannot block
# its next write. If live data alone exceeds the share, history may use half of the remaining quota.
_NEARLY_FULL_SHARE: Final = 0.8
# Early compaction spares the changes of this period, which watchers may not have read yet.
SPARED_SECONDS: Final = 1.0
_SPARED_SAMPLES: Final = 10


class Retention:
    """Decides which compaction is due."""

    def __init__(self, settings: NodeSettings, quota: Quota) -> None:
        self._quota = quota
        self._keep_ms = settings.history_keep_ms
        self._budget_bytes = settings.history_budget_bytes
        self._compacts_for_space = settings.compacts_for_space
        # (log time, revision), ascending.
        self._samples: deque[tuple[int, int]] = deque(maxlen=2 * _SAMPLES)
        # (the leader's clock, revision), ascending, for `SPARED_SECONDS`.
        self._recent: deque[tuple[float, int]] = deque()

        self._measurement: HistoryMeasurement | None = None
        self._measured_for = 0  # the expired revision that caused the last measurement
        self._over_budget = 0  # the history before this revision is known not to fit

        self._early_revision = 0  # of an early compaction that has not been swept yet
        self._swept_bytes = 0  # the store's smallest size since the last early compaction
        # History up to this revision is freed until the store has shrunk to this size.
        self._goal_revision = self._goal_bytes = 0
        # The lowest key count since a write did not fit, or 0 once there is space again.
        self._keys_when_full = 0
        #: How often the quota has ended history before its retention time.
        self.early_compaction_count = 0

    def applied(self, store: Store) -> None:
        if self._keep_ms > 0:
            last_ms = self._samples[-1][0] if self._samples else -1
            if last_ms < 0 or store.log_time_ms - last_ms >= self._keep_ms // _SAMPLES:
                self._samples.append((store.log_time_ms, store.revision))

    def free_space(self, store: Store, size_bytes: int) -> None:
        """Free history until ``size_bytes`` more fit the quota, if they ever can."""
        if size_bytes > self._quota.limit_bytes:
            return
        self._goal_revision = store.revision
        self._goal_bytes = self._quota.limit_bytes - size_bytes
        self._keys_when_full = store.key_count

    def due(self, store: Store, now: float) -> Compact | Sweep | None:
        """Return the command to propose. The leader calls this on every tick."""
        expired = self._expired_revision(store)
        for_space = self._due_for_space(store, self._settled_revision(store, now), expired)
        if self._budget_bytes and expired > store.compacted_revision:
            expired = min(expired, self._revision_over_budget(store, expired))
        return for_space or (Compact(expired) if expired > store.compacted_revision else None)

    def is_last_sweep_due(self, store: Store) -> bool:
        """Return whether a nearly full store has no history left but that of its last revision."""
        is_left = store.swept_revision < store.compacted_revision == store.revision
        return is_left and self.is_nearly_full(store) and store.has_old_values

    def is_nearly_full(self, store: Store) -> bool:
        return store.logical_bytes > self._quota.limit_bytes * _NEARLY_FULL_SHARE

    # ---- age ----------------------------------------------------------------------------------

    def _expired_revision(self, store: Store) -> int:
        """Return the newest revision that is older than the retention time, or 0."""
        samples, until_ms = self._samples, store.log_time_ms - self._keep_ms
        while len(samples) > 1 and samples[1][0] <= until_ms:
            samples.popleft()
        return samples[0][1] if samples and samples[0][0] <= until_ms else 0

    # ---- size ---------------------------------------------------------------------------------

    def _revision_over_budget(self, store: Store, expired: int) -> int:
        """Return the revision before which history is known to exceed the budget, or 0."""
        budget_bytes = min(self._budget_bytes, int(self._quota.limit_bytes * _BUDGET_SHARE))
        if store.logical_bytes <= budget_bytes:
            return 0
        if (store.revision - expired) * CHANGE_BYTES_MIN >= budget_bytes:
            return expired  # a busy store needs no measurement
        if self._measurement is None and expired > max(self._over_budget, self._measured_for):
            self._measurement = HistoryMeasurement(store.revision, budget_bytes)
            self._measured_for = expired
        if self._measurement is not None:
            oldest = self._measurement.advance(store.engine, store.compacted_revision)
            if oldest is not None:
                self._measurement, self._over_budget = None, oldest
        return self._over_budget

    # ---- quota --------------------------------------------------------------------------------

    def _settled_revision(self, store: Store, now: float) -> int:
        """Return the newest revision that was applied `SPARED_SECONDS` ago, or 0."""
        recent = self._recent
        if not recent or now - recent[-1][0] >= SPARED_SECONDS / _SPARED_SAMPLES:
            recent.append((now, store.revision))
        while len(recent) > 1 and now - recent[1][0] >= SPARED_SECONDS:
            recent.popleft()
        return recent[0][1] if now - recent[0][0] >= SPARED_SECONDS else 0

    def _due_for_space(self, store: Store, settled: int, expired: int) -> Compact | Sweep | None:
        if not (self._goal_revision or self._early_revision or self.is_nearly_full(store)):
            self._keys_when_full = 0
            self._swept_bytes = min(self._swept_bytes, store.logical_bytes)
            return None
        if not store.is_swept:
            return None
        compacted = store.compacted_revision
        if 0 < self._early_revision <= compacted:
            self.early_compaction_count += self._early_revision > expired
            self._early_revision, self._swept_bytes = 0, store.logical_bytes
        self._swept_bytes = min(self._swept_bytes, store.logical_bytes)
        is_short, kept = self._is_short_of_space(store), store.revision - compacted
        if kept and self._compacts_for_space:
            halfway = (self._quota.limit_bytes + self._swept_bytes) // 2
            revision = min(compacted + (kept + 1) // 2, settled)
            is_crowded = self.is_nearly_full(store) and store.logical_bytes > halfway
            if revision > compacted and (is_short or is_crowded):
                self._early_revision = revision
                return Compact(revision)
        elif store.swept_revision < compacted <= settled and (
            store.has_old_values if is_short else self.is_last_sweep_due(store)
        ):
            # `EtcdSweep` keeps what the compacted revision itself has replaced or deleted. After a
            # delete of all keys that is everything, and a full store gets no further revision.
            return Sweep(store.sweep_records())
        return None

    def _is_short_of_space(self, store: Store) -> bool:
        if not self.is_nearly_full(store):
            self._keys_when_full = 0
        elif store.key_count < self._keys_when_full:
            # Keys were deleted from a full store. Free them without waiting for the next write.
            self.free_space(store, int(self._quota.limit_bytes * (1 - _NEARLY_FULL_SHARE)))
        if store.logical_bytes <= self._goal_bytes:
            self._goal_revision = 0
        return store.swept_revision < self._goal_revision
