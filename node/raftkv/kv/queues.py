"""The keys of a range in the order of their creation, for etcd's locks and elections.

Their recipes keep asking for the oldest key under a prefix, or for the one before their own. No
table has that order, so each of those reads would decode all waiters. Instead, the ranges that were
read last stay in memory, and the next read adds the changes that REV has recorded since.

A queue always equals what a scan of its range would find, so it saves time and never changes a
result. Queues are not part of the replicated state.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable
from operator import attrgetter
from typing import Final, NamedTuple

from raftkv.kv.engine import EngineReader, Table
from raftkv.kv.history import item_of
from raftkv.kv.outcomes import Item
from raftkv.kv.records import decode_item, decode_key, revision_of

#: A range with more keys or bytes has no queue, because that must be read in one step.
KEYS_MAX: Final = 1000
BYTES_MAX: Final = 128 << 10
#: With the limits above, this bounds the memory to about 12 MB.
QUEUES_MAX: Final = 32
#: A shorter range is quickly read again, and must not displace a long one.
KEPT_KEYS_MIN: Final = 4

_creation: Final = attrgetter("create_revision")
_order: Final = attrgetter("create_revision", "key")


class ByCreation(NamedTuple):
    """Selects the oldest or newest keys of a range, among those created within the bounds."""

    # How many creation revisions to cover. The keys of one are equally old, so all are included.
    revisions: int
    is_newest: bool = False
    created_min: int = 0
    created_max: int = 0  # 0 for no bound


class Queue:
    """The items of one range, after the changes before ``position``."""

    def __init__(self, position: bytes, items: list[Item]) -> None:
        self.position = position
        #: The size of the keys and values.
        self.size_bytes = sum(map(_size_of, items))
        self._by_key = {item.key: item for item in items}
        self._items = sorted(items, key=_order)

    def __len__(self) -> int:
        return len(self._items)

    def select(self, query: ByCreation) -> list[Item]:
        """Return the selected items, oldest first. Equally old ones are in key order."""
        items = self._items
        low = bisect_left(items, query.created_min, key=_creation)
        high = len(items)
        if query.created_max:
            high = bisect_right(items, query.created_max, key=_creation)
        start, stop = (high, high) if query.is_newest else (low, low)
        for _ in range(min(query.revisions, high - low)):
            if query.is_newest and start > low:
                start = bisect_left(items, items[start - 1].create_revision, key=_creation)
            elif not query.is_newest and stop < high:
                stop = bisect_right(items, items[stop].create_revision, key=_creation)
        return items[start:stop]

    def change(self, key: bytes, item: Item | None) -> None:
        """Replace the item under ``key``. None deletes it."""
        if (before := self._by_key.pop(key, None)) is not None:
            del self._items[bisect_left(self._items, _order(before), key=_order)]
            self.size_bytes -= _size_of(before)
        if item is not None:
            self._by_key[key] = item
            insort(self._items, item, key=_order)
            self.size_bytes += _size_of(item)


class Queues:
    """The queues of one store."""

    def __init__(self, is_late: Callable[[], bool] = bool) -> None:
        self._is_late = is_late  # whether to give up, because the turn has taken too long
        # By range. The least recently used comes first.
        self._queues: dict[tuple[bytes, bytes | None], Queue] = {}

    def find(
        self,
        reader: EngineReader,
        bounds: tuple[bytes, bytes | None],
        position: bytes,
        compacted_revision: int,
    ) -> Queue | None:
        """Return the queue of a range, or None if it is too large or too slow to read.

        The tables must hold exactly the changes before ``position``.
        """
        queue = self._queues.pop(bounds, None)
        # The sweep may have removed changes that the queue has not seen.
        is_usable = queue is not None and revision_of(queue.position) > compacted_revision
        if queue is None or not (is_usable and self._catch_up(reader, bounds, queue, position)):
            queue = self._read(reader, bounds, position)
        if queue is not None and len(queue) >= KEPT_KEYS_MIN:
            self._queues[bounds] = queue
            if len(self._queues) > QUEUES_MAX:
                del self._queues[next(iter(self._queues))]
        return queue

    def clear(self) -> None:
        """Discard all queues, because changes that they may include have been undone."""
        self._queues.clear()

    def _catch_up(
        self,
        reader: EngineReader,
        bounds: tuple[bytes, bytes | None],
        queue: Queue,
        position: bytes,
    ) -> bool:
        """Advance ``queue`` to ``position``. Return False if its range must be read instead."""
        assert queue.position <= position, "the queue has changes that were undone"
        (start, end), records_left, bytes_left = bounds, len(queue), BYTES_MAX
        if queue.position == position:
            return True
        # Most changes may be to other keys, and then it is faster to read the range.
        if revision_of(position) - revision_of(queue.position) > records_left:
            return False
        for at, record in reader.scan(Table.REV, queue.position, position):
            records_left, bytes_left = records_left - 1, bytes_left - len(record)
            if records_left < 0 or bytes_left < 0 or self._is_late():
                return False
            key = decode_key(record)
            if start <= key and (end is None or key < end):
                queue.change(key, decode_item(at, record))
        queue.position = position
        return len(queue) <= KEYS_MAX and queue.size_bytes <= BYTES_MAX

    def _read(
        self, reader: EngineReader, bounds: tuple[bytes, bytes | None], position: bytes
    ) -> Queue | None:
        _, versions, resume = reader.chunk(Table.CUR, *bounds, KEYS_MAX)
        if resume is not None:
            return None
        items, bytes_left = [], BYTES_MAX
        for version in versions:
            items.append(item := item_of(reader, version))
            bytes_left -= _size_of(item)
            if bytes_left < 0 or self._is_late():
                return None
        return Queue(position, items)


def _size_of(item: Item) -> int:
    return len(item.key) + len(item.value)
