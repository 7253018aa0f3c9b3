"""The change feed behind watches: the changes after a revision, in order.

REV stores every change under its revision, so a page of the feed is one bounded scan. A revision
can have any number of changes, so a server lets pages end inside one. The *position* of a change is
its key in REV.

A few keys that rarely change need no such scan, however far back a watch starts: their versions
show where their next change is.

Revisions consumed by leases and locks change no key, and are skipped.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from raftkv.kv.engine import Engine, Table
from raftkv.kv.history import (
    check_changes_available,
    check_not_compacted,
    first_change,
    item_before,
    last_deletion,
    previous_item,
)
from raftkv.kv.outcomes import Item
from raftkv.kv.records import decode_item, decode_key, rev_key, revision_of

#: The next change is looked up for at most this many ranges, with this many versions in all.
LOOKED_UP_RANGES_MAX: Final = 64
_LOOKED_UP_VERSIONS_MAX: Final = 256


class ChangesAfter(msgspec.Struct, frozen=True):
    """A query for the changes after ``revision`` to keys in [``start``, ``end``).

    An ``end`` of None is unbounded. The resulting `Changes` may stop before the latest revision; to
    continue, query again with its ``revision`` and ``resume``.
    """

    revision: int
    start: bytes = b""
    end: bytes | None = None
    # The size of a page. Previous values count as records. Skipped records count only as bytes.
    records_max: int = 500
    bytes_max: int = 1 << 20
    with_previous: bool | Callable[[bytes], bool] = False  # for all keys, or for some
    # Also accept changes that are compacted, if they have not been swept yet.
    may_start_compacted: bool = False
    selects_key: Callable[[bytes], bool] = bool  # a filter within the range; by default none
    ranges: tuple[tuple[bytes, bytes | None], ...] = ()  # if given, they cover all selected keys
    # Whether the page may end inside a revision. Otherwise it exceeds its size to complete one.
    may_split: bool = False
    # The position to start at, in the next revision. The page then ends with that revision.
    resume: bytes | None = None
    last: bytes | None = None  # ignore the changes after this position


class KeyChange(msgspec.Struct, frozen=True, gc=False):
    key: bytes
    revision: int
    item: Item | None  # the stored item, or None for a deletion
    previous: Item | None = None  # if requested, and if the key existed


class Changes(msgspec.Struct, frozen=True):
    """The requested changes up to ``revision``, and those of the next one before ``resume``."""

    changes: tuple[KeyChange, ...]  # in the order they were made
    revision: int
    store_revision: int  # more changes may follow if this is greater than ``revision``
    resume: bytes | None = None  # set if the page ends inside a revision
    positions: tuple[bytes, ...] = ()  # of each change


class LastChange(msgspec.Struct, frozen=True):
    """A query for the last write or deletion of ``key``. The result is `LastChanged`."""

    key: bytes


class LastChanged(msgspec.Struct, frozen=True):
    """The current item, and the revision that last stored or deleted it.

    ``changed_at`` is 0 if the key never existed or was deleted before ``compacted_revision``.
    """

    item: Item | None
    changed_at: int
    revision: int  # the store's current revision
    compacted_revision: int


def read_changes(engine: Engine, store_revision: int, query: ChangesAfter) -> Changes:
    """Return a page of the changes after ``query.revision``, which the store has reached.

    Raise `RevisionCompacted` if some of them have been compacted.
    """
    found: list[KeyChange] = []
    positions: list[bytes] = []
    records_left, bytes_left = query.records_max, query.bytes_max
    start, end = query.start, query.end
    selects_key, with_previous = query.selects_key, query.with_previous
    revision = store_revision if query.resume is None else query.revision + 1
    scanned, stop = query.resume or rev_key(query.revision + 1, 0), rev_key(revision + 1, 0)
    if query.last is not None:
        stop = min(stop, query.last + b"\0")
    resume, has_scanned, is_spent = None, False, engine.budget.is_spent
    with engine.read() as reader:
        if query.may_start_compacted:
            check_changes_available(reader, query.revision)
        else:
            check_not_compacted(reader, query.revision)
        if revision - query.revision > query.records_max:
            ranges = query.ranges or ((start, end),)
            scanned = min(first_change(reader, ranges, scanned, _LOOKED_UP_VERSIONS_MAX), stop)
        for at, record in reader.scan(Table.REV, scanned, stop):
            if records_left <= 0 or bytes_left <= 0 or (has_scanned and is_spent()):
                is_inside = revision_of(at) == revision_of(scanned)
                if query.may_split or not is_inside:
                    revision, resume = revision_of(at) - 1, at if is_inside else None
                    break
            scanned, key, has_scanned = at, decode_key(record), True
            bytes_left -= len(record)
            if key < start or (end is not None and key >= end) or not selects_key(key):
                continue
            records_left -= 1
            before = None
            if with_previous is True or (with_previous and with_previous(key)):
                before = previous_item(reader, at, record)
                records_left -= 1
                bytes_left -= 0 if before is None else len(before.value)
            found.append(KeyChange(key, revision_of(at), decode_item(at, record), before))
            positions.append(at)
    return Changes(tuple(found), revision, store_revision, resume, tuple(positions))


def last_change(
    engine: Engine, store_revision: int, compacted_revision: int, query: LastChange
) -> LastChanged:
    before = rev_key(store_revision + 1, 0)
    with engine.read() as reader:
        item = item_before(reader, query.key, before)
        changed_at = last_deletion(reader, query.key, before) if item is None else item.mod_revision
    return LastChanged(item, changed_at, store_revision, compacted_revision)
