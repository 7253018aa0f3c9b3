"""The commands that the leader proposes automatically: log time, expiry and compaction.

They go at the front of a batch of client commands, or alone if there is none: a `Stamp` to advance
log time, `Compact` for history that has been kept long enough, and `Sweep` and `Expire` for
whatever the store reports as due. The state machine checks each one again, so one that is late,
duplicated or from a deposed leader is harmless. This module only limits their number, and avoids
proposing one again while it is in flight.

Every node samples the revision over log time, so that a new leader knows the age of the history.
History from before this process started has no samples, and is kept a little longer.
"""

from collections import deque
from typing import Final

import msgspec

from raftkv.kv.commands import (
    COMMAND_LEVEL,
    Compact,
    EnableEtcd,
    LeaderCommand,
    RaiseLevel,
    Stamp,
    encode_command,
)
from raftkv.kv.history import skipped_revisions
from raftkv.kv.store import Store
from raftkv.node.settings import NodeSettings
from raftkv.raft import RawNode
from raftkv.raft.messages import Index, Term

# Interval between stamps when there are no writes, and only while something can expire.
IDLE_STAMP_SECONDS: Final = 0.5
# Limit on commands in flight. `Store.due` separately limits the keys that expire in one turn.
IN_FLIGHT_MAX: Final = 64
# Samples per retention period. History may be kept longer by one sample interval.
_SAMPLES: Final = 32
# Above this share of the quota, the older half of the history is compacted early, so that a key's
# old values cannot block its next write. If live data alone exceeds the share, history may use half
# of the remaining quota.
_EARLY_COMPACTION_SHARE: Final = 0.8
# The maximum number of revisions kept, however recent, and the step for compacting the excess.
REVISIONS_MAX: Final = 1_000_000
_REVISIONS_STEP: Final = 10_000


class Housekeeping(msgspec.Struct, frozen=True):
    """Encoded leader commands to put at the front of an entry."""

    commands: tuple[bytes, ...] = ()
    stamp_ms: int = 0
    names: tuple[bytes, ...] = ()  # the commands that must not be repeated while in flight

    @property
    def is_empty(self) -> bool:
        return not self.commands


NO_HOUSEKEEPING: Final = Housekeeping()


class Upkeep:
    """Decides which leader commands are due."""

    def __init__(self, settings: NodeSettings) -> None:
        self._clock = LogClock(settings.tick_seconds)
        self._tick_seconds = settings.tick_seconds
        # Log time lags the leader's clock by the unstamped time. An entry without a stamp may start
        # a lease during that lag, so expiry is delayed by this margin.
        self._margin_ms = int(settings.tick_seconds * 1000) + 1
        self._keep_ms = settings.history_keep_ms
        self._compacts_for_space = settings.compacts_for_space
        self._quota_bytes = settings.quota_bytes
        self._full_bytes = self._least_full_bytes = int(
            settings.quota_bytes * _EARLY_COMPACTION_SHARE
        )
        self._is_space_needed = False  # a write is waiting for space
        self._has_freed_space = False  # compacted early since ``_full_bytes`` was computed
        # (log time, revision), ascending.
        self._samples: deque[tuple[int, int]] = deque(maxlen=2 * _SAMPLES)
        self._in_flight: dict[bytes, Index] = {}
        self.is_check_due = False
        #: A client has requested etcd's API, and all members support it.
        self.can_enable_etcd = False
        #: All members support `COMMAND_LEVEL`.
        self.can_raise_level = False

    def tick(self) -> None:
        """Schedule a check for due commands."""
        self.is_check_due = True

    def free_space(self) -> None:
        """Request a compaction regardless of store size, because a write is waiting for space."""
        self._is_space_needed = True

    def applied(self, store: Store) -> None:
        """Clear the in-flight commands that have been applied, and sample the revision."""
        if self._in_flight:
            index = store.applied_index
            done = [name for name, at in self._in_flight.items() if at <= index]
            for name in done:
                del self._in_flight[name]
            self.is_check_due = self.is_check_due or bool(done)
        if self._keep_ms > 0:
            last_ms = self._samples[-1][0] if self._samples else -1
            if last_ms < 0 or store.log_time_ms - last_ms >= self._keep_ms // _SAMPLES:
                self._samples.append((store.log_time_ms, store.revision))

    def collect(self, raft: RawNode, store: Store, now: float, *, has_batch: bool) -> Housekeeping:
        """Return the commands to propose now. They count as in flight only after `proposed`.

        A leader must call this on every tick. ``has_batch`` means that client commands are being
        proposed anyway.
        """
        if self._clock.lead(raft.term, now):
            self._in_flight.clear()
            self.is_check_due = True
        if store.is_paused:
            # Keepalives are waiting behind a large entry, so this time must not count either.
            self._clock.unstamped_seconds = 0.0
            return NO_HOUSEKEEPING
        commands: list[bytes] = []
        names: tuple[bytes, ...] = ()
        if self.is_check_due:
            self.is_check_due = False
            names = tuple(encode_command(command) for command in self._due(store))
            commands += names
        unstamped_seconds = self._clock.unstamped_seconds
        is_stamp_due = unstamped_seconds >= self._tick_seconds and (has_batch or bool(commands))
        is_idle_stamp_due = unstamped_seconds >= IDLE_STAMP_SECONDS and store.is_time_needed
        stamp_ms = self._clock.unstamped_ms if is_stamp_due or is_idle_stamp_due else 0
        if stamp_ms:
            commands.insert(0, encode_command(Stamp(stamp_ms)))
        return Housekeeping(tuple(commands), stamp_ms, names) if commands else NO_HOUSEKEEPING

    def proposed(self, housekeeping: Housekeeping, index: Index) -> None:
        """Record that the commands are in this leader's entry at ``index``."""
        self._clock.stamped(housekeeping.stamp_ms)
        for name in housekeeping.names:
            self._in_flight[name] = index

    def dropped(self, housekeeping: Housekeeping) -> None:
        """Schedule another check, because the core has dropped the proposal."""
        self.is_check_due = self.is_check_due or bool(housekeeping.names)

    def _due(self, store: Store) -> list[Compact | LeaderCommand]:
        due: list[Compact | LeaderCommand] = []
        if self.can_raise_level and store.command_level < COMMAND_LEVEL:
            due.append(RaiseLevel(COMMAND_LEVEL))
        if self.can_enable_etcd and not store.etcd_enabled:
            due.append(EnableEtcd())
        oldest_kept = self._oldest_kept(store)
        if oldest_kept > store.compacted_revision:
            due.append(Compact(oldest_kept))
        due += store.due(max(0, store.log_time_ms - self._margin_ms), IN_FLIGHT_MAX)
        free_slots = IN_FLIGHT_MAX - len(self._in_flight)
        return [c for c in due if encode_command(c) not in self._in_flight][:free_slots]

    def _oldest_kept(self, store: Store) -> int:
        """Return the revision to compact to, or 0 if no compaction is due."""
        if self._compacts_for_space and store.is_swept:
            if self._has_freed_space:
                self._has_freed_space = False
                halfway = (self._quota_bytes + store.logical_bytes) // 2
                self._full_bytes = max(self._least_full_bytes, halfway)
            kept = store.revision - store.compacted_revision
            if kept and (self._is_space_needed or store.logical_bytes > self._full_bytes):
                self._is_space_needed = False
                self._has_freed_space = True
                return store.compacted_revision + (kept + 1) // 2
        if self._keep_ms == 0:
            return 0
        samples, until_ms = self._samples, store.log_time_ms - self._keep_ms
        while len(samples) > 1 and samples[1][0] <= until_ms:
            samples.popleft()
        revision = samples[0][1] if samples and samples[0][0] <= until_ms else 0
        # Round down to a step, so that not every check proposes a compaction.
        most = (store.revision - REVISIONS_MAX) // _REVISIONS_STEP * _REVISIONS_STEP
        if most > store.compacted_revision:
            with store.engine.read() as reader:
                skipped = skipped_revisions(reader)
            if most < skipped.stop:  # a migration jumped over these, so they take no space
                most -= len(skipped)
        return max(revision, most)


class LogClock:
    """Measures how far the leader may advance log time.

    Log time is a counter in the state machine that only entries advance, so all replicas agree on
    when a lease expires. The leader adds the time that its monotonic clock has counted since its
    last stamp. It excludes time that may be unreliable: the time before it became leader, and any
    gap of more than two ticks between clock readings, since a paused process could not have served
    keepalives either. Log time therefore never runs ahead of real time, and a lease may live longer
    than its TTL but never shorter.
    """

    def __init__(self, tick_seconds: float) -> None:
        self._gap_seconds_max = 2 * tick_seconds
        self._term: Term | None = None  # the last term that this node led
        self._seen_at = 0.0
        self.unstamped_seconds = 0.0

    def lead(self, term: Term, now: float) -> bool:
        """Account for time as leader of ``term``. Return True on the first call in that term."""
        is_new = term != self._term
        if is_new:
            self._term = term
            self.unstamped_seconds = 0.0
        else:
            self.unstamped_seconds += min(now - self._seen_at, self._gap_seconds_max)
        self._seen_at = now
        return is_new

    @property
    def unstamped_ms(self) -> int:
        """The time that a stamp may add now."""
        return int(self.unstamped_seconds * 1000)

    def stamped(self, elapsed_ms: int) -> None:
        """Deduct a stamp that has been appended to the log."""
        self.unstamped_seconds -= elapsed_ms / 1000
