"""The commands that the leader proposes automatically: log time, expiry and compaction.

They go at the front of a batch of client commands, or alone if there is none: a `Stamp` to advance
log time, `Compact` as `raftkv.node.space.retention` decides, and `Sweep` and `Expire` for whatever
the store reports as due. The state machine checks each one again, so one that is late, duplicated
or from a deposed leader is harmless. This module only limits their number, and avoids proposing one
again while it is in flight.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from raftkv.kv.commands import (
    Command,
    Compact,
    EnableEtcd,
    EtcdSweep,
    RaiseLevel,
    Stamp,
    Sweep,
    encode_command,
)
from raftkv.kv.store import Store
from raftkv.node.requests.log_time import Delays, LogClock
from raftkv.node.settings import NodeSettings
from raftkv.node.space.retention import Retention
from raftkv.raft import RawNode
from raftkv.raft.messages import Index

# Interval between stamps when there are no writes, and only while something can expire.
IDLE_STAMP_SECONDS: Final = 0.5
# While the next expiry is far away, the interval is this share of the time until then, up to a
# limit. A change of leader loses that much time, and remaining times read that much too high.
_IDLE_STAMP_SHARE: Final = 0.001
_IDLE_STAMP_SECONDS_MAX: Final = 30.0
# The same while the store is paused, when the stamps also measure how long entries are delayed.
_PAUSED_STAMP_SECONDS: Final = 0.1
# Limits on the expiries in one entry, and on such entries in flight. `Store.due` also limits the
# keys that one entry deletes, so renewals never wait long behind them.
EXPIRIES_PER_ENTRY_MAX: Final = 512
ENTRIES_IN_FLIGHT_MAX: Final = 8
# One sweep removes 4 MiB at most, and the next is proposed only when it has been applied.
_WRITTEN_BYTES_PER_SWEEP: Final = 3 << 20
_EXTRA_SWEEPS_MAX: Final = 4


class Housekeeping(msgspec.Struct, frozen=True):
    """Encoded leader commands to put at the front of an entry."""

    commands: tuple[bytes, ...] = ()
    stamp_ms: int = 0
    due: tuple[Command, ...] = ()  # the commands that must not be repeated while in flight
    claimed_bytes: int = 0  # of the headroom of full volumes


NO_HOUSEKEEPING: Final = Housekeeping()


class Upkeep:
    """Decides which leader commands are due."""

    def __init__(
        self,
        settings: NodeSettings,
        retention: Retention,
        claim_headroom: Callable[[Store, int, object], int | None] = lambda *_: 0,
        new_commands: Callable[[], tuple[RaiseLevel | EnableEtcd, ...]] = tuple,
    ) -> None:
        """``new_commands`` returns what `raftkv.node.cluster.versions` wants proposed now."""
        self._new_commands = new_commands
        self._claim_headroom = claim_headroom
        self.retention = retention
        self._delays = Delays()
        self._clock = LogClock(self._delays)
        self._now = 0.0
        self._tick_seconds = settings.tick_seconds
        # Log time lags the leader's clock by the unstamped time. An entry without a stamp may start
        # a lease during that lag, so expiry is delayed by this margin.
        self._margin_ms = int(settings.tick_seconds * 1000) + 1
        self._stamps: deque[tuple[Index, float]] = deque()  # in flight, and when they were proposed
        self._paused: tuple[Index, float] | None = None  # the last paused entry, and since when
        self._in_flight: dict[Index, frozenset[Command]] = {}  # by the index of their entry
        self._proposed: set[Command] = set()  # the same commands
        # The expiries that do not fit full volumes. They are skipped until the others had a chance.
        self._postponed: set[Command] = set()
        #: The size of the writes that have been proposed since the last sweep.
        self.written_bytes = 0
        self.is_check_due = False
        #: A command has been applied, and the next sweep or expiry should not wait for a tick.
        self.wants_turn = False

    def tick(self, now: float) -> None:
        """Schedule a check for due commands."""
        self._now = now
        self.is_check_due = True

    def applied(self, store: Store, now: float) -> None:
        """Clear the in-flight commands that have been applied. Call this after every slice."""
        if self._in_flight:
            index = store.applied_index
            done = [at for at in self._in_flight if at <= index]
            for at in done:
                self._proposed -= self._in_flight.pop(at)
            if done:
                self.is_check_due = self.wants_turn = True
        if store.is_paused:
            # A follower notes this delay too, because it may be the next leader.
            if self._paused is None or self._paused[0] != store.applied_index:
                self._paused = store.applied_index, self._now
            self._delays.note(self._now - self._paused[1], self._now)
        self.retention.applied(store, now)

    def collect(
        self, raft: RawNode, store: Store, now: float, *, has_batch: bool, proposed_bytes: int = 0
    ) -> Housekeeping:
        """Return the commands to propose now. They count as in flight only after `proposed`.

        A leader must call this on every tick. ``has_batch`` means that client commands are being
        proposed anyway. ``proposed_bytes`` is the space that the unapplied entries may take.
        """
        self._now = now
        if self._clock.lead(raft.term, now):
            self._in_flight.clear()
            self._proposed.clear()
            self._stamps.clear()
            self.is_check_due = True
        commands: list[bytes] = []
        due: tuple[Command, ...] = ()
        claimed_bytes = 0
        if self.is_check_due:
            self.is_check_due = False
            due, claimed_bytes = self._fitting(store, proposed_bytes, self._due(store))
            commands += map(encode_command, due)
        if self._clock.unstamped_seconds > _IDLE_STAMP_SECONDS_MAX and not store.is_time_needed:
            # A larger jump could end a session that has just been offered (`raftkv.kv.slots`).
            self._clock.unstamped_seconds = _IDLE_STAMP_SECONDS_MAX
        unstamped_seconds = self._clock.unstamped_seconds
        is_stamp_due = unstamped_seconds >= self._tick_seconds and (
            has_batch
            or bool(commands)
            or (store.is_time_needed and unstamped_seconds >= self._idle_stamp_seconds(store))
        )
        stamp_ms = self._clock.unstamped_ms if is_stamp_due else 0
        if stamp_ms:
            commands.insert(0, encode_command(Stamp(stamp_ms)))
        if not commands:
            return NO_HOUSEKEEPING
        return Housekeeping(tuple(commands), stamp_ms, due, claimed_bytes)

    def proposed(self, housekeeping: Housekeeping, index: Index) -> None:
        """Record that the commands are in this leader's entry at ``index``."""
        if housekeeping.stamp_ms:
            self._clock.stamped(housekeeping.stamp_ms)
            self._stamps.append((index, self._now))
        if housekeeping.due:
            self._in_flight[index] = frozenset(housekeeping.due)
            self._proposed.update(housekeeping.due)
            if len(housekeeping.due) > 1:  # more may be due, and need not wait for a tick
                self.is_check_due = self.wants_turn = True

    def dropped(self, housekeeping: Housekeeping) -> None:
        """Schedule another check, because the core has dropped the proposal."""
        self.is_check_due = self.is_check_due or bool(housekeeping.due)

    def _idle_stamp_seconds(self, store: Store) -> float:
        """Return after how much unstamped time a stamp gets an entry of its own."""
        if store.is_paused:
            return _PAUSED_STAMP_SECONDS
        left_seconds = (store.next_expiry_ms() + self._margin_ms - store.log_time_ms) / 1000
        if 0 < left_seconds < IDLE_STAMP_SECONDS and not self._stamps:
            return left_seconds
        share = min(left_seconds * _IDLE_STAMP_SHARE, _IDLE_STAMP_SECONDS_MAX)
        return max(IDLE_STAMP_SECONDS, share)

    def _due(self, store: Store) -> list[Command]:
        due: list[Command] = [*self._new_commands()]
        if (compaction := self.retention.due(store, self._now)) is not None:
            due.append(compaction)
        self._measure_delay(store)
        if len(self._in_flight) < ENTRIES_IN_FLIGHT_MAX:
            now_ms = max(0, store.log_time_ms - self._margin_ms)
            spares = partial(self._delays.spares, self._now)
            skipped = self._proposed | self._postponed
            due += store.due(now_ms, EXPIRIES_PER_ENTRY_MAX, spares, skipped)
        if not due:
            self.written_bytes = 0
        new = [each for each in due if each not in self._proposed]
        if sweeps := [each for each in new if isinstance(each, Sweep | EtcdSweep)]:
            # Unless history goes as fast as it comes, the store grows while the load lasts.
            new += sweeps * min(self.written_bytes // _WRITTEN_BYTES_PER_SWEEP, _EXTRA_SWEEPS_MAX)
            self.written_bytes = 0
        # No sweep may follow a compaction in its entry: a node waits for watches between entries.
        return sorted(new, key=lambda each: isinstance(each, Compact))

    def _fitting(
        self, store: Store, proposed_bytes: int, due: list[Command]
    ) -> tuple[tuple[Command, ...], int]:
        """Return the commands that fit the headroom together, and how much of it they claim."""
        too_large: set[Command] = set()
        claimed_bytes = 0
        for command in due:
            claim = self._claim_headroom(store, proposed_bytes + claimed_bytes, command)
            if claim is None:
                too_large.add(command)
            else:
                claimed_bytes += claim
        self._postponed = self._postponed | too_large if too_large else set()
        return tuple([each for each in due if each not in too_large]), claimed_bytes

    def _measure_delay(self, store: Store) -> None:
        """Note how long the oldest stamp has waited. A renewal next to it has waited as long."""
        stamps = self._stamps
        if stamps:
            self._delays.note(self._now - stamps[0][1], self._now)
        while stamps and stamps[0][0] <= store.applied_index:
            stamps.popleft()
