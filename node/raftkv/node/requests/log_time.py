"""How the leader advances log time, and how long it waits before it ends an overdue lease."""

from collections import deque
from typing import Final, NamedTuple

from raftkv.raft.messages import Term

# The longest gap between two clock readings that counts in full. A busy event loop stays below it.
_GAP_SECONDS_MAX: Final = 0.5
# Every lease can absorb a shorter delay than this.
_DELAY_SECONDS_MIN: Final = 0.1
# A renewal may be delayed twice: by the read that authorizes it, and then in the log.
_DELAYS_PER_RENEWAL: Final = 2


class LogClock:
    """Measures how far the leader may advance log time.

    Log time is a counter in the state machine that only entries advance, so all replicas agree on
    when a lease expires. The leader adds the time that its monotonic clock has counted since its
    last stamp. It excludes time that may be unreliable: the time before it became leader, and most
    of a long gap between clock readings, since a paused process could not have served keepalives
    either. Log time therefore never runs ahead of real time, and a lease may live longer than its
    TTL but never shorter.
    """

    def __init__(self, delays: Delays) -> None:
        self._delays = delays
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
            gap_seconds = now - self._seen_at
            if gap_seconds >= _DELAY_SECONDS_MIN:
                gap_seconds = min(gap_seconds, _GAP_SECONDS_MAX)
                self._delays.note(gap_seconds, now)
            self.unstamped_seconds += gap_seconds
        self._seen_at = now
        return is_new

    @property
    def unstamped_ms(self) -> int:
        """The time that a stamp may add now."""
        return int(self.unstamped_seconds * 1000)

    def stamped(self, elapsed_ms: int) -> None:
        """Deduct a stamp that has been appended to the log."""
        self.unstamped_seconds -= elapsed_ms / 1000


class _Delay(NamedTuple):
    seconds: float
    seen_at: float

    def is_recent(self, now: float) -> bool:
        return now - self.seen_at < _DELAYS_PER_RENEWAL * self.seconds


class Delays:
    """The recent delays of entries, which excuse a late renewal.

    Log time keeps running while entries wait behind a large command or for a slow disk. Renewals
    wait too, and a client sends its next one only after the response to the last:

        0 s   the client renews a lease of 3 s, and the entry waits behind a large delete
        5 s   the entry is applied. It renews the lease until 3 s, so the lease is already overdue
        6 s   the client renews again

    An overdue lease is therefore spared until its holder has had a full TTL outside of delays, so
    one stall makes a lease late by the length of that stall. Under a constant delay that never
    happens, so a lease also ends when it is overdue by a recent delay plus the longest one since.
    """

    def __init__(self) -> None:
        self._recent: list[_Delay] = []  # the longest and oldest comes first
        # When entries were delayed, as (start, end), ascending and without overlaps.
        self._periods: deque[tuple[float, float]] = deque(maxlen=64)

    def note(self, seconds: float, now: float) -> None:
        """Record that an entry has been waiting for ``seconds``."""
        if seconds < _DELAY_SECONDS_MIN:
            return
        self._recent = [
            delay for delay in self._recent if delay.seconds > seconds and delay.is_recent(now)
        ]
        self._recent.append(_Delay(seconds, now))
        start = now - seconds
        while self._periods and self._periods[-1][1] >= start:
            start = min(start, self._periods.pop()[0])
        self._periods.append((start, now))

    def spares(self, now: float, overdue_ms: int, ttl_ms: int) -> bool:
        """Return whether the holder of an overdue lease may have been unable to renew it."""
        overdue_seconds = overdue_ms / 1000
        renewed_at = now - overdue_seconds - ttl_ms / 1000
        return any(
            overdue_seconds < delay.seconds + self._after(delay).seconds
            for delay in self._recent
            if delay.is_recent(now)
        ) and overdue_seconds < sum(
            end - max(start, renewed_at) for start, end in self._periods if end > renewed_at
        )

    def _after(self, delay: _Delay) -> _Delay:
        """Return the longest delay that started after ``delay``, or that one if there is none."""
        later = (each for each in self._recent if each.seen_at - each.seconds >= delay.seen_at)
        return next(later, delay)
