"""Rate-limit repairs of an object that something else keeps changing.

The first repair is immediate. An object that drifts again soon afterwards is contested, for example
by another controller, and repairing it immediately would cause an endless write loop. The state is
kept only in memory.
"""

from collections.abc import Callable

from msgspec import Struct

from raftkv_operator.model.objects import JsonObject
from raftkv_operator.planner.actions import Apply

REPAIR_INTERVAL_SECONDS = 10.0
# An object is no longer contested after this long without a repair.
_EXPIRE_SECONDS = 3 * REPAIR_INTERVAL_SECONDS


class _Repair(Struct, frozen=True):
    item: JsonObject  # the object that was applied
    at: float  # monotonic seconds


class RepairLimit:
    """Tracks the last repair of each object, keyed by UID."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._last: dict[str, _Repair] = {}

    def is_contested(self, repair: Apply) -> bool:
        """Return whether the same repair was made recently."""
        return self._seconds_since(repair) is not None

    def take(self, repair: Apply) -> bool:
        """Return whether ``repair`` is allowed now, and record it. Creating is always allowed."""
        seconds = self._seconds_since(repair)
        if seconds is not None and seconds < REPAIR_INTERVAL_SECONDS:
            return False
        if repair.live_uid is not None:
            self._last[repair.live_uid] = _Repair(repair.item, self._monotonic())
        return True

    def forget(self, repair: Apply) -> None:
        """Do not count a failed repair: the object still differs, but nothing has changed it."""
        self._last.pop(repair.live_uid or "", None)

    def _seconds_since(self, repair: Apply) -> float | None:
        """Return the time since the same repair, or None if there is no recent one."""
        now = self._monotonic()
        self._last = {
            uid: last for uid, last in self._last.items() if now - last.at < _EXPIRE_SECONDS
        }
        last = None if repair.live_uid is None else self._last.get(repair.live_uid)
        return None if last is None or last.item != repair.item else now - last.at
