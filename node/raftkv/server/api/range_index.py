"""An index of key ranges that finds those containing a key, without visiting the others.

The ranges are kept in *layers*. No range of a layer lies strictly inside another, so its starts and
its ends are both sorted, and the ranges that contain a key are one slice, found by two bisections.
There are about as many layers as ranges are nested: usually fewer than five.
"""

from bisect import bisect_left, bisect_right
from typing import Final

from raftkv.kv.engine import KEY_BYTES_MAX

_AFTER_ALL_KEYS: Final = b"\xff" * (KEY_BYTES_MAX + 1)


class RangeIndex[T]:
    """Distinct values, each with a half-open range. An end of None is unbounded."""

    def __init__(self) -> None:
        self._layers: list[tuple[list[bytes], list[bytes], list[T]]] = []

    def add(self, start: bytes, end: bytes | None, value: T) -> None:
        end = _AFTER_ALL_KEYS if end is None else end
        for starts, ends, values in self._layers:
            at = max(bisect_left(starts, start), bisect_left(ends, end))
            if at <= min(bisect_right(starts, start), bisect_right(ends, end)):
                starts.insert(at, start)
                ends.insert(at, end)
                values.insert(at, value)
                return
        self._layers.append(([start], [end], [value]))

    def remove(self, start: bytes, end: bytes | None, value: T) -> None:
        end = _AFTER_ALL_KEYS if end is None else end
        for number, (starts, ends, values) in enumerate(self._layers):
            first = max(bisect_left(starts, start), bisect_left(ends, end))
            for at in range(first, min(bisect_right(starts, start), bisect_right(ends, end))):
                if values[at] == value:
                    del starts[at], ends[at], values[at]
                    if not values:
                        del self._layers[number]
                    return

    def covers(self, key: bytes) -> bool:
        """Return whether any range contains ``key``."""
        for starts, ends, _ in self._layers:
            at = bisect_right(starts, key)
            if at and key < ends[at - 1]:
                return True
        return False

    def find(self, key: bytes) -> list[T]:
        """Return the values whose ranges contain ``key``."""
        found: list[T] = []
        for starts, ends, values in self._layers:
            found += values[bisect_right(ends, key) : bisect_right(starts, key)]
        return found
