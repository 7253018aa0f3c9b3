"""Limits the data in flight to what a path delivers in a short time.

Whatever exceeds that waits in a queue that nothing can overtake: a router's buffer, or the log. It
is better left with the sender, so that heartbeats and lease renewals do not wait behind it.

The sender times one delivery after another. If 500 kB were in flight and took 200 ms, the path
delivers 2.5 MB/s. If it takes 20 ms when empty, and 50 ms of queueing are acceptable, the limit
becomes 70 ms of that rate: 175 kB. Source: the window of FAST TCP (Wei, Jin, Low and Hegde, 2006).
"""

from math import inf
from typing import Final

#: This much may always be in flight.
WINDOW_BYTES_MIN: Final = 32 << 10
# Added to every estimate, so that senders that share a bottleneck converge to equal shares.
_SHARE_BYTES: Final = WINDOW_BYTES_MIN // 2
# A limit that has not been needed for this long is given up, because the path may have changed.
_UNUSED_SECONDS_MAX: Final = 1.0


class Window:
    """The limit for one path. The caller counts what is in flight, and passes in the time."""

    def __init__(self, queue_seconds: float) -> None:
        """``queue_seconds`` is how much delay the sender may add to the path."""
        self.limit_bytes = WINDOW_BYTES_MIN
        self._queue_seconds = queue_seconds
        self._empty_seconds = inf  # how long a delivery takes without a queue
        self._changed_at = -inf
        self._timed = 0, 0.0, False

    def start_timing(self, in_flight_bytes: int, now: float, *, is_alone: bool) -> None:
        """Time the delivery of what was just sent, which ``in_flight_bytes`` includes.

        ``is_alone`` means that the sender has built no queue ahead of it. Only then does a longer
        delay show that the path itself has become slower.
        """
        self._timed = in_flight_bytes, now, is_alone

    def delivered(self, now: float) -> None:
        """Adapt the limit, because the timed data has arrived."""
        in_flight_bytes, sent_at, is_alone = self._timed
        seconds = now - sent_at
        is_slower = is_alone and seconds > self._empty_seconds + self._queue_seconds
        if is_slower or seconds < self._empty_seconds:
            self._empty_seconds = seconds
        target_seconds = self._empty_seconds + self._queue_seconds
        factor = target_seconds / max(seconds, target_seconds / 2)  # it at most doubles
        estimate = max(WINDOW_BYTES_MIN, int(in_flight_bytes * factor) + _SHARE_BYTES)
        is_unused = now - self._changed_at > _UNUSED_SECONDS_MAX
        if factor < 1 or estimate >= self.limit_bytes or is_unused:
            self.limit_bytes, self._changed_at = estimate, now
