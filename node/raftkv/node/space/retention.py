"""When the leader compacts the history: by its age, by its size, and for space.

    age      History is kept for the retention time.
    size     By default, older history is kept too, as long as all of it fits a budget.
    space    When the store is nearly full, history may take half of what the current values leave.
             The rest is compacted early, the older half first. If a write does not fit, that
             happens only if the history is large enough to free space for it. On full volumes,
             all history goes once a client deletes keys to free them.

Every node samples the revision, so that a new leader knows the age of the history. A sample has two
times, and either can show that it is old enough: log time stands still in an idle cluster, and the
node's clock does not know the age of replayed entries. History from before this process started has
no samples, so its age counts from the start.
"""

from collections import deque
from typing import Final, NamedTuple

from raftkv.kv.commands import Compact, Sweep
from raftkv.kv.compaction import CHANGE_BYTES_MIN, HistoryMeasurement, OldValues
from raftkv.kv.store import SWEEP_RECORDS, Store
from raftkv.node.settings import NodeSettings

# Samples per retention period. History may be kept longer by one sample interval.
_SAMPLES: Final = 32
# The budget for history is at most this share of the quota.
_BUDGET_SHARE: Final = 0.1
#: Above this share of its limit, the store is nearly full.
NEARLY_FULL_SHARE: Final = 0.8
# Early compaction spares the changes of this period, which watchers may not have read yet.
SPARED_SECONDS: Final = 1.0


class _Sample(NamedTuple):
    revision: int
    log_time_ms: int
    applied_at: float  # on this node's clock

    def age_ms(self, log_time_ms: int, now: float) -> float:
        return max(log_time_ms - self.log_time_ms, 1000 * (now - self.applied_at))


class Retention:
    """Decides which compaction is due."""

    def __init__(self, settings: NodeSettings) -> None:
        #: The limit on the store's size, and the size of a write that is to fit (`Quota`).
        self.limit_bytes = settings.quota_bytes
        self.write_bytes = 0
        #: Whether keys are being deleted to free full volumes, which only a compaction achieves.
        self.is_headroom_needed = False
        self._quota_bytes = settings.quota_bytes
        self._segment_bytes = settings.segment_bytes
        self._keep_ms = settings.history_keep_ms
        self._sample_ms = self._keep_ms / _SAMPLES
        self._budget_bytes = settings.history_budget_bytes
        self._compacts_for_space = settings.compacts_for_space
        # Ascending. The last one is always that of the current revision.
        self._samples: deque[_Sample] = deque(maxlen=3 * _SAMPLES)
        # (the leader's clock, revision), ascending, for `SPARED_SECONDS`.
        self._recent: deque[tuple[float, int]] = deque()

        self._measurement: HistoryMeasurement | None = None
        self._measured_for = 0  # the expired revision that caused the last measurement
        self._over_budget = 0  # the history before this revision is known not to fit

        self._old_values = OldValues()
        self._kept_values = OldValues()  # those of the current revision, once it is compacted
        self._early_revision = 0  # of an early compaction that has not been applied yet
        #: How often history has ended before its retention time, to free space.
        self.early_compaction_count = 0

    def applied(self, store: Store, now: float) -> None:
        samples = self._samples
        if self._keep_ms <= 0 or (samples and samples[-1].revision == store.revision):
            return
        if len(samples) > 1 and samples[-2].age_ms(store.log_time_ms, now) < self._sample_ms:
            samples.pop()
        samples.append(_Sample(store.revision, store.log_time_ms, now))

    def may_free(self, store: Store, size_bytes: int) -> bool:
        """Return whether this node's own compactions and sweeps may free ``size_bytes``."""
        can_compact = self._compacts_for_space or store.swept_revision < store.compacted_revision
        if not (can_compact and size_bytes < store.logical_bytes and store.has_old_values):
            return False
        old = self._old_values
        is_measured = old.is_complete and old.revision == store.revision and store.is_swept
        return not is_measured or old.size_bytes >= size_bytes

    def due(self, store: Store, now: float) -> Compact | Sweep | None:
        """Return the command to propose. The leader calls this on every tick."""
        expired = self._expired_revision(store, now)
        for_space = self._due_for_space(store, self._settled_revision(store, now), expired)
        if self._budget_bytes and expired > store.compacted_revision:
            expired = min(expired, self._revision_over_budget(store, expired))
        is_due = expired > store.compacted_revision and store.has_old_values
        return for_space or (Compact(expired) if is_due else self._sweep_without_etcd(store))

    def is_last_sweep_due(self, store: Store) -> bool:
        """Return whether a nearly full store has no history left but that of its last revision."""
        is_left = store.swept_revision < store.compacted_revision == store.revision
        return is_left and self._is_nearly_full(store) and store.has_old_values

    def _is_nearly_full(self, store: Store) -> bool:
        return store.logical_bytes + self.write_bytes > self.limit_bytes * NEARLY_FULL_SHARE

    # ---- age ----------------------------------------------------------------------------------

    def _expired_revision(self, store: Store, now: float) -> int:
        """Return the newest revision that is older than the retention time, or 0."""
        samples, log_time_ms = self._samples, store.log_time_ms
        while len(samples) > 1 and samples[1].age_ms(log_time_ms, now) >= self._keep_ms:
            samples.popleft()
        is_expired = samples and samples[0].age_ms(log_time_ms, now) >= self._keep_ms
        return samples[0].revision if is_expired else 0

    # ---- size ---------------------------------------------------------------------------------

    def _revision_over_budget(self, store: Store, expired: int) -> int:
        """Return the revision before which history is known to exceed the budget, or 0."""
        budget_bytes = min(self._budget_bytes, int(self._quota_bytes * _BUDGET_SHARE))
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

    # ---- space --------------------------------------------------------------------------------

    def _settled_revision(self, store: Store, now: float) -> int:
        """Return the newest revision that was applied `SPARED_SECONDS` ago, or 0."""
        recent = self._recent
        if not recent or now - recent[-1][0] >= SPARED_SECONDS / _SAMPLES:
            recent.append((now, store.revision))
        while len(recent) > 1 and now - recent[1][0] >= SPARED_SECONDS:
            recent.popleft()
        return recent[0][1] if now - recent[0][0] >= SPARED_SECONDS else 0

    def _due_for_space(self, store: Store, settled: int, expired: int) -> Compact | Sweep | None:
        compacted = store.compacted_revision
        if 0 < self._early_revision <= compacted:
            self.early_compaction_count += self._early_revision > expired
            self._early_revision = 0
        is_needed = self.is_headroom_needed or (self.limit_bytes and self._is_nearly_full(store))
        if not (store.is_swept and is_needed):
            self._old_values = OldValues()
            return None
        kept = store.revision - compacted
        if kept and self._compacts_for_space:
            revision = min(compacted + (kept + 1) // 2, settled)
            if revision > compacted and self._is_history_in_the_way(store):
                self._early_revision = revision
                return Compact(revision)
        elif store.swept_revision < compacted <= settled and store.has_old_values:
            # `EtcdSweep` keeps what the compacted revision itself has replaced or deleted. After a
            # delete of all keys that is everything, and a full store gets no further revision.
            return Sweep(SWEEP_RECORDS)
        return None

    def _sweep_without_etcd(self, store: Store) -> Sweep | None:
        """Remove what `EtcdSweep` keeps, unless the first client of etcd's API may need it.

        That client can only learn the current revision. Its changes stay unless they are large,
        because a compaction after a large delete is meant to free the space.
        """
        is_kept = store.swept_revision < store.compacted_revision and store.is_swept
        if store.etcd_enabled or not is_kept:
            return None
        if store.compacted_revision == store.revision:
            if self._kept_values.revision != store.revision:
                self._kept_values = OldValues(store.revision)
            if not self._kept_values.is_complete:
                self._kept_values.advance(store.engine)
            if self._kept_values.size_bytes <= self._segment_bytes:  # not worth a rewrite
                return None
        return Sweep(SWEEP_RECORDS)

    def _is_history_in_the_way(self, store: Store) -> bool:
        """Return whether history takes more than the space that is left, or that is missing."""
        if self.is_headroom_needed and store.has_old_values:
            return True
        enough_bytes = max(1, abs(self.limit_bytes - store.logical_bytes - self.write_bytes))
        old = self._old_values
        is_outdated = old.is_complete and old.revision != store.revision
        if old.swept_revision != store.swept_revision or is_outdated:
            old = self._old_values = OldValues(store.revision, store.swept_revision)
        if old.size_bytes < enough_bytes:
            old.advance(store.engine)
        return old.size_bytes >= enough_bytes
