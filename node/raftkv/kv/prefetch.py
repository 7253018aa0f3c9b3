"""The records that a command or a query is going to read.

While the store is not in memory, threads read these records first, so that the event loop finds
their pages in the cache (`raftkv.lmdb_store.page_cache`). What the threads read is discarded, and
they see the last commit instead of the current state. A wrong prediction therefore costs time, and
cannot change a result.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum, auto
from functools import partial
from itertools import islice
from typing import Final

from raftkv.kv import commands, slots
from raftkv.kv.changes import ChangesAfter
from raftkv.kv.engine import EngineReader, Table
from raftkv.kv.history import item_before, previous_item, versions_before
from raftkv.kv.ranges import Range
from raftkv.kv.records import (
    AFTER_ALL,
    attached_range,
    current_rev_key,
    encode_number,
    history_key,
    rev_key,
    revision_of,
)
from raftkv.levels import LATEST_LEVEL
from raftkv.raft.messages import Entry, EntryType

#: Reads some records, and yields the fetches that depend on them. Those run in parallel.
type Fetch = Callable[[EngineReader], Iterable[Fetch]]

#: Work continues without its prefetch after this long, so a hung disk is still noticed.
FETCH_SECONDS_MAX: Final = 3.0
_GROUP_RECORDS: Final = 8  # read by one thread, one after the other
# A command on more keys reads the others on the event loop, in turns that are bounded by time.
_COMMAND_KEYS_MAX: Final = 4096
_COMMAND_BYTES_MAX: Final = 4 << 20


class Residency(Enum):
    """How much of the store is in memory, estimated from recent page faults."""

    WARM = auto()  # all of it
    PARTIAL = auto()  # what requests need, but not what the scrub reads
    COLD = auto()  # requests wait for the disk


class Urgency(Enum):
    """The order in which waiting fetches are run."""

    APPLY = auto()  # all writes and linearizable reads wait for it
    READ = auto()
    SCRUB = auto()


# ---- queries --------------------------------------------------------------------------------


def fetch_items(keys: Sequence[bytes], before: bytes, bytes_max: int) -> Fetch:
    """Fetch the items under ``keys`` as they were before a position."""

    def read(reader: EngineReader, key: bytes) -> int:
        item = item_before(reader, key, before)
        return 0 if item is None else len(item.value)

    return lambda reader: _each(reader, read, keys, bytes_max)


def fetch_page(query: Range, before: bytes) -> Fetch:
    """Fetch the first page of a range as it was before a position."""

    def fetch(reader: EngineReader) -> Iterable[Fetch]:
        if query.count_only:
            reader.skim(Table.CUR, query.start, query.end, query.scan_max)
            return ()
        limit = min(query.limit or query.scan_max, query.scan_max)
        bounds, is_reverse = (query.start, query.end), query.is_descending
        _, versions, _ = versions_before(reader, *bounds, limit, before, reverse=is_reverse)
        wanted = versions[:limit] if query.with_values else []
        return _each(reader, _read_value, wanted, query.bytes_max)

    return fetch


def fetch_changes(query: ChangesAfter) -> Fetch:
    """Fetch a page of changes."""
    read = partial(_read_change, with_previous=bool(query.with_previous))
    start = query.resume or rev_key(query.revision + 1, 0)
    return lambda reader: _each(
        reader, read, _positions(reader, start, query.records_max, query.bytes_max), query.bytes_max
    )


# ---- commands -------------------------------------------------------------------------------


def fetch_entries(entries: Sequence[Entry], swept: bytes) -> Fetch:
    """Fetch what applying ``entries`` reads and modifies. ``swept`` is the last swept position."""

    def fetch(_: EngineReader) -> Iterator[Fetch]:
        for entry in entries:
            if entry.type is EntryType.NORMAL:
                for command in commands.decode_batch(entry.data):
                    yield from fetches_of(command, swept)

    return fetch


def fetches_of(part: object, swept: bytes = b"") -> Iterator[Fetch]:  # noqa: C901, PLR0912
    """Yield the fetches of a command, or of a part of a transaction. Both branches are fetched."""
    match part:
        case commands.Put() | commands.EtcdPut():
            needs_value = isinstance(part, commands.EtcdPut) and part.with_previous
            yield partial(_touch, part.key, Table.REPLACED, with_value=needs_value)
        case commands.Append() | commands.Increment():
            yield partial(_touch, part.key, Table.REPLACED, with_value=True)
        case commands.Delete():
            yield partial(_touch, part.key, Table.DELETED, with_value=False)
        case commands.ReadKey() | commands.Compare():
            yield partial(_touch, part.key, None, with_value=True)
        case commands.DeleteRange():
            yield partial(_touch_range, part.start, part.end, Table.DELETED, with_value=False)
        case commands.EtcdDelete():
            yield partial(
                _touch_range, *_bounds(part), Table.DELETED, with_value=part.with_previous
            )
        case commands.EtcdRange():
            yield partial(_touch_range, *_bounds(part), None, with_value=not part.count_only)
        case commands.EtcdCompare():
            needs_value = part.target is commands.Target.VALUE
            yield partial(_touch_range, *_bounds(part), None, with_value=needs_value)
        case commands.Txn() | commands.EtcdBranch():
            for each in (*part.compares, *part.success, *part.failure):
                yield from fetches_of(each)
        case commands.EtcdTxn():
            yield from fetches_of(part.branch)
        case commands.ReturnPrevious():
            yield partial(_touch, part.command.key, None, with_value=True)
            yield from fetches_of(part.command)
        case commands.Fenced():
            yield from fetches_of(part.command)
        case commands.Once():
            key = slots.record_key(part) if slots.uses_slot(part, LATEST_LEVEL) else part.key
            yield partial(_touch_record, Table.ONCE, key)
            yield from fetches_of(part.command)
        case commands.KeepLeaseAlive() if 0 < part.lease < 1 << 64:
            yield partial(_touch_record, Table.LEASE, encode_number(part.lease))
        case commands.RevokeLease() | commands.Expire() if 0 < part.lease < 1 << 64:
            yield partial(_touch_attached, part.lease)
        case commands.Sweep() | commands.EtcdSweep():
            yield partial(_touch_swept, swept, part.records_max)
        case _:
            pass  # the other commands use small tables, which stay in memory


def _bounds(
    op: commands.EtcdDelete | commands.EtcdRange | commands.EtcdCompare,
) -> tuple[bytes, bytes | None]:
    return op.start, op.start + b"\0" if op.end == commands.SINGLE_KEY else op.end


def _touch_record(table: Table, key: bytes, reader: EngineReader) -> Iterable[Fetch]:
    reader.get(table, key)
    return ()


def _touch(
    key: bytes, history: Table | None, reader: EngineReader, *, with_value: bool
) -> Iterable[Fetch]:
    _read_key(reader, key, history, with_value=with_value)
    return ()


def _touch_range(
    start: bytes,
    end: bytes | None,
    history: Table | None,
    reader: EngineReader,
    *,
    with_value: bool,
) -> Iterable[Fetch]:
    keys, _, resume = reader.chunk(Table.CUR, start, end, _GROUP_RECORDS)
    if resume is not None:  # the time to read a key grows with its length
        count = min(_COMMAND_KEYS_MAX, _COMMAND_BYTES_MAX // max(map(len, keys)))
        keys += reader.chunk(Table.CUR, resume, end, count - len(keys)).keys
    if not with_value:
        keys = keys[::_GROUP_RECORDS]  # neighbors share their pages
    read = partial(_read_key, history=history, with_value=with_value)
    return _each(reader, read, keys, _COMMAND_BYTES_MAX)


def _touch_attached(lease: int, reader: EngineReader) -> Iterable[Fetch]:
    reader.get(Table.LEASE, encode_number(lease))
    keys = reader.chunk(Table.ATTACHED, *attached_range(lease), _COMMAND_KEYS_MAX).values
    read = partial(_read_key, history=Table.DELETED, with_value=False)
    return _each(reader, read, keys, _COMMAND_BYTES_MAX)


def _touch_swept(swept: bytes, count: int, reader: EngineReader) -> Iterable[Fetch]:
    read = partial(_read_change, with_previous=True)
    positions = _positions(reader, swept + b"\0", count, _COMMAND_BYTES_MAX)
    return _each(reader, read, positions, 2 * _COMMAND_BYTES_MAX)


# ---- records --------------------------------------------------------------------------------


def _each[T](
    reader: EngineReader,
    read: Callable[[EngineReader, T], int],
    subjects: Sequence[T],
    bytes_max: int,
) -> Iterator[Fetch]:
    """Call ``read`` for each subject, in parallel, until its results add up to ``bytes_max``."""
    if not subjects:
        return
    # Without the size of the first, every thread might start on a value that is not needed.
    first_bytes = read(reader, subjects[0])
    bytes_left = bytes_max - first_bytes
    count = min(len(subjects), 2 + 2 * bytes_max // (first_bytes + 1))

    def fetch(group: Sequence[T], reader: EngineReader) -> Iterable[Fetch]:
        nonlocal bytes_left
        for subject in group:
            if bytes_left >= 0:
                size_bytes = read(reader, subject)
                bytes_left -= size_bytes
        return ()

    for start in range(1, count, _GROUP_RECORDS):
        yield partial(fetch, subjects[start : min(start + _GROUP_RECORDS, count)])


def _read_key(reader: EngineReader, key: bytes, history: Table | None, *, with_value: bool) -> int:
    """Read the current version of ``key``, and the page of ``history`` that it would move to."""
    version = reader.get(Table.CUR, key)
    if version is None:
        return 0
    if history is not None:
        reader.get(history, history_key(key, AFTER_ALL))
    return _read_value(reader, version) if with_value else 0


def _read_value(reader: EngineReader, version: bytes) -> int:
    return len(reader.get(Table.REV, current_rev_key(version)) or b"")


def _read_change(reader: EngineReader, at: bytes, *, with_previous: bool) -> int:
    record = reader.get(Table.REV, at)
    if record is None:
        return 0
    previous = previous_item(reader, at, record) if with_previous else None
    return len(record) + (0 if previous is None else len(previous.value))


def _positions(reader: EngineReader, start: bytes, count: int, bytes_max: int) -> list[bytes]:
    """Return up to ``count`` positions from ``start`` on.

    A scan reads their values one by one. If the first revision has a single change, the others are
    assumed to have one too, so that their values can be read in parallel.
    """
    positions: list[bytes] = []
    for at, record in islice(reader.scan(Table.REV, start, None), count):
        first = revision_of(at)
        if len(positions) == 1 and positions[0] == rev_key(first - 1, 0):
            return positions + [rev_key(each, 0) for each in range(first, first + count - 1)]
        positions.append(at)
        bytes_max -= len(record)
        if bytes_max < 0:
            break
    return positions
