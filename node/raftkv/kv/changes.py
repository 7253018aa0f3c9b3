"""The change feed behind watches: the changes after a revision, in order.

REV stores every change under its revision, so a page of the feed is one bounded scan in its own
transaction. Pages contain whole revisions only, so that changes made together are delivered
together. A page may therefore exceed its bounds by one revision, which has at most 10,000 changes.

Revisions consumed by leases and locks change no key, and are skipped.
"""

from typing import Final

import msgspec

from raftkv.kv.engine import Engine, EngineReader, Table
from raftkv.kv.history import check_changes_available, check_not_compacted
from raftkv.kv.outcomes import Item
from raftkv.kv.records import (
    current_rev_key,
    decode_item,
    decode_key,
    rev_key,
    rev_key_before,
    rev_key_last,
    revision_of,
)

_REV_KEY_END: Final = b"\xff" * 10


class ChangesAfter(msgspec.Struct, frozen=True):
    """A query for the changes after ``revision`` to keys in [``start``, ``end``).

    An ``end`` of None is unbounded. The resulting `Changes` may stop before the latest revision; to
    continue, query again from its ``revision``.
    """

    revision: int
    start: bytes = b""
    end: bytes | None = None
    records_max: int = 500  # records to scan, whether or not they are in the range
    bytes_max: int = 1 << 20  # counts all scanned records and previous values
    with_previous: bool = False
    # Also accept the changes at the compacted revision itself, if they still exist.
    may_start_compacted: bool = False


class KeyChange(msgspec.Struct, frozen=True, gc=False):
    key: bytes
    revision: int
    item: Item | None  # the stored item, or None for a deletion
    previous: Item | None = None  # if requested, and if the key existed


class Changes(msgspec.Struct, frozen=True):
    """All changes in the range after the queried revision, up to ``revision``."""

    changes: tuple[KeyChange, ...]  # in the order they were made
    revision: int
    store_revision: int  # more changes may follow if this is greater than ``revision``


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
    records_left, bytes_left = query.records_max, query.bytes_max
    revision = query.revision
    with engine.read() as reader:
        if query.may_start_compacted:
            check_changes_available(reader, revision)
        else:
            check_not_compacted(reader, revision)
        for at, record in reader.scan(Table.REV, rev_key(revision + 1, 0), _REV_KEY_END):
            if revision_of(at) != revision:
                if records_left <= 0 or bytes_left <= 0:
                    return Changes(tuple(found), revision_of(at) - 1, store_revision)
                revision = revision_of(at)
            records_left -= 1
            bytes_left -= len(record)
            key = decode_key(record)
            if key < query.start or (query.end is not None and key >= query.end):
                continue
            before = _previous(reader, key, at) if query.with_previous else None
            bytes_left -= 0 if before is None else len(before.value)
            found.append(KeyChange(key, revision, decode_item(at, record), before))
    return Changes(tuple(found), store_revision, store_revision)


def _previous(reader: EngineReader, key: bytes, at: bytes) -> Item | None:
    """Return the item that the change at ``at`` superseded, which is now in the history."""
    before = reader.hist_floor(key, rev_key_before(at))
    return None if before is None else _item(reader, before)


def last_change(
    engine: Engine, store_revision: int, compacted_revision: int, query: LastChange
) -> LastChanged:
    with engine.read() as reader:
        current = reader.get(Table.CUR, query.key)
        if current is not None:
            at: bytes | None = current_rev_key(current)
        else:
            # The last record of a deleted key is its tombstone.
            at = reader.hist_floor(query.key, rev_key_last(store_revision))
        item = None if current is None or at is None else _item(reader, at)
    changed_at = 0 if at is None else revision_of(at)
    return LastChanged(item, changed_at, store_revision, compacted_revision)


def _item(reader: EngineReader, at: bytes) -> Item | None:
    record = reader.get(Table.REV, at)
    assert record is not None, "a table refers to a record missing from REV"
    return decode_item(at, record)
