"""Reading keys as they were at an earlier point.

CUR holds the latest version of each key that exists. When a change supersedes a version, that moves
to REPLACED or DELETED, under its key and the position of the change. Each version is therefore
valid for an interval: from its own position to the one that it is filed under. A version is
stored as a CUR record, which has the key's metadata and the position of its value in REV.

Key a is set to 1 at revision 5, set to 2 at revision 7, and deleted at revision 9:

    REV       5: a=1    7: a=2    9: tombstone
    CUR       no entry for a
    REPLACED  (a, 7) -> 5
    DELETED   (a, 9) -> 7

A read at revision 6 finds the first entry after 6, which is (a, 7), and follows it to a=1.

A position is a REV key, and ``before`` selects the state that the changes before it have produced.
Most keys have not changed since then, so a historical read costs little more than a current one.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator

from raftkv.kv.engine import Chunk, EngineReader, Lookup, StoreError, Table
from raftkv.kv.outcomes import Item
from raftkv.kv.records import (
    AFTER_ALL,
    META_KEY,
    SKIPPED_KEY,
    Meta,
    current_create_revision,
    current_rev_key,
    decode_item,
    decode_key,
    decode_meta,
    decode_number,
    history_key,
    history_range,
    is_first_version,
    is_tombstone,
    rev_key,
    rev_key_last,
    revision_of,
    split_history_key,
)


class RevisionCompacted(StoreError):  # noqa: N818 - the result of a read, not a fault
    """A read at a compacted revision. ``oldest`` is the first revision that can be read."""

    def __init__(self, oldest: int) -> None:
        super().__init__(f"revisions before {oldest} are compacted")
        self.oldest = oldest


def compacted_revision(reader: EngineReader) -> int:
    data = reader.get(Table.META, META_KEY)
    return 0 if data is None else decode_meta(data).compacted_revision


def check_not_compacted(reader: EngineReader, revision: int) -> None:
    """Raise `RevisionCompacted` unless the store can be read at ``revision``."""
    oldest = compacted_revision(reader)
    if revision < oldest:
        raise RevisionCompacted(oldest)
    if revision in (skipped := skipped_revisions(reader)):
        raise RevisionCompacted(skipped.stop)


def check_changes_available(reader: EngineReader, revision: int) -> None:
    """Raise `RevisionCompacted` unless all changes after ``revision`` are available.

    Compacted changes are available until the sweep reaches them. `EtcdSweep` never removes those
    at the compacted revision itself.
    """
    data = reader.get(Table.META, META_KEY)
    meta = Meta() if data is None else decode_meta(data)
    oldest = meta.compacted_revision
    if revision < oldest and meta.swept > rev_key_last(revision):
        raise RevisionCompacted(oldest)
    # A client that receives the oldest revision starts its next watch at that one, not after it.
    if revision in (skipped := skipped_revisions(reader))[:-1]:
        raise RevisionCompacted(max(oldest, skipped.stop))


def skipped_revisions(reader: EngineReader) -> range:
    """Return the revisions that a migration from etcd jumped over. They count as compacted.

    Suppose that the snapshot was taken at revision 40, and the new cluster starts at 1000. A
    watcher that has seen up to 40 resumes. One that has seen 41 knows a write that etcd accepted
    after the snapshot. That write is lost, so the watcher must read its keys again.
    """
    data = reader.get(Table.META, SKIPPED_KEY)
    return range(0) if data is None else range(decode_number(data[:8]), decode_number(data[8:]))


# ---- single keys ----------------------------------------------------------------------------


def record_at(reader: EngineReader, at: bytes) -> bytes:
    """Return the REV record that another table refers to."""
    record = reader.get(Table.REV, at)
    assert record is not None, "a table refers to a record missing from REV"
    return record


def item_of(reader: Lookup, cur_record: bytes) -> Item:
    """Return the item of a version, which is a record of CUR, REPLACED or DELETED."""
    at = current_rev_key(cur_record)
    record = reader.get(Table.REV, at)
    item = None if record is None else decode_item(at, record)
    assert item is not None, "a version refers to a missing record or a tombstone"
    return item


def table_of_predecessor(record: bytes) -> Table | None:
    """Return the table of the version that a change superseded, or None if it created its key."""
    if is_tombstone(record):
        return Table.DELETED
    return None if is_first_version(record) else Table.REPLACED


def previous_item(reader: EngineReader, at: bytes, record: bytes) -> Item | None:
    """Return the item that the change at ``at`` superseded, unless it has been swept."""
    table = table_of_predecessor(record)
    cur_record = None if table is None else reader.get(table, history_key(decode_key(record), at))
    return None if cur_record is None else item_of(reader, cur_record)


def version_before(reader: EngineReader, key: bytes, before: bytes) -> bytes | None:
    """Return the version of ``key`` that was valid just before a position, if any."""
    cur_record = reader.get(Table.CUR, key)
    if cur_record is not None and current_rev_key(cur_record) < before:
        return cur_record
    start, end = history_key(key, before), history_key(key, AFTER_ALL)
    for table in (Table.REPLACED, Table.DELETED):
        for _, cur_record in reader.scan(table, start, end):
            if current_rev_key(cur_record) < before:
                return cur_record
            break
    return None


def item_before(reader: EngineReader, key: bytes, before: bytes) -> Item | None:
    """Return the item under ``key`` just before a position, if it existed."""
    cur_record = version_before(reader, key, before)
    return None if cur_record is None else item_of(reader, cur_record)


def last_deletion(reader: EngineReader, key: bytes, before: bytes) -> int:
    """Return the revision that last deleted ``key`` before a position, or 0 if none is known."""
    start, end = history_key(key, b""), history_key(key, before)
    for entry, _ in reader.scan(Table.DELETED, start, end, reverse=True):
        return revision_of(split_history_key(entry)[1])
    return 0


# ---- ranges ---------------------------------------------------------------------------------


def deleted_keys(reader: EngineReader, start: bytes, end: bytes | None) -> Iterator[bytes]:
    """Yield each key of a range whose deletion is in the history, once."""
    while entries := reader.chunk(Table.DELETED, *history_range(start, end), 1).keys:
        key, _ = split_history_key(entries[0])
        yield key
        start = key + b"\0"


def versions_before(
    reader: EngineReader,
    start: bytes,
    end: bytes | None,
    limit: int,
    before: bytes,
    *,
    reverse: bool = False,
) -> Chunk:
    """Like `EngineReader.chunk` on CUR, but return the keys and versions before a position.

    The chunk may have more or fewer than ``limit`` keys; that only bounds the work.
    """
    keys, cur_records, resume = reader.chunk(Table.CUR, start, end, limit, reverse=reverse)
    if resume is not None:
        start, end = (resume, end) if reverse else (start, resume)
    deleted = reader.chunk(Table.DELETED, *history_range(start, end), limit, reverse=reverse)
    # A version starts with its position, so one comparison covers all but the last revision.
    if not deleted.keys and max(cur_records, default=b"") < rev_key(revision_of(before), 0):
        return Chunk(keys, cur_records, resume)
    candidates = dict(zip(keys, cur_records, strict=True))
    for entry, cur_record in zip(deleted.keys, deleted.values, strict=True):
        key, at = split_history_key(entry)
        if at >= before and (key not in candidates or current_rev_key(cur_record) < before):
            candidates[key] = cur_record
    ordered = sorted(candidates)
    if deleted.resume is not None:
        # The chunk ends at the key that DELETED was cut off in, which is looked up in full.
        last, _ = split_history_key(deleted.keys[-1])
        candidates[last] = AFTER_ALL
        if reverse:
            ordered, resume = [last, *ordered[bisect_right(ordered, last) :]], last
        else:
            ordered, resume = [*ordered[: bisect_left(ordered, last)], last], last + b"\0"
    keys, cur_records = [], []
    for key in reversed(ordered) if reverse else ordered:
        found: bytes | None = candidates[key]
        if current_rev_key(candidates[key]) >= before:
            found = version_before(reader, key, before)
        if found is not None:
            keys.append(key)
            cur_records.append(found)
    return Chunk(keys, cur_records, resume)


def first_change(
    reader: EngineReader, ranges: Iterable[tuple[bytes, bytes | None]], at: bytes, limit: int
) -> bytes:
    """Return a position, from ``at`` on, before which no key of ``ranges`` changes.

    If the ranges have up to ``limit`` versions, that is their next change, or `AFTER_ALL`. This
    takes the same time however long the history is. Otherwise it is ``at``.
    """
    positions = [AFTER_ALL]
    for start, end in ranges:
        for table in (Table.CUR, Table.REPLACED, Table.DELETED):
            bounds = (start, end) if table is Table.CUR else history_range(start, end)
            entries, cur_records, resume = reader.chunk(table, *bounds, max(limit, 1))
            if resume is not None:
                return at
            limit -= len(entries)
            positions += map(current_rev_key, cur_records)
            if table is Table.DELETED:
                positions += [split_history_key(entry)[1] for entry in entries]
    return min(position for position in positions if position >= at)


def count_at(
    reader: EngineReader, start: bytes, end: bytes | None, limit: int, revision: int
) -> tuple[int, bytes | None]:
    """Count the keys at ``revision`` in the first part of a range. Also return where it ends."""
    before = rev_key(revision + 1, 0)
    cur_records, resume = reader.skim(Table.CUR, start, end, limit)
    deleted = reader.chunk(Table.DELETED, *history_range(start, resume or end), limit)
    if deleted.resume is not None:
        keys, _, resume = versions_before(reader, start, end, limit, before)
        return len(keys), resume
    if not deleted.keys and max(cur_records, default=b"") < before:
        return len(cur_records), resume
    # A key existed if it was created up to the revision, and not deleted until after it.
    for entry, cur_record in zip(deleted.keys, deleted.values, strict=True):
        if split_history_key(entry)[1] >= before:
            cur_records.append(cur_record)
    newer = [cur_record for cur_record in cur_records if cur_record >= before]
    created_later = sum([current_create_revision(cur_record) > revision for cur_record in newer])
    return len(cur_records) - created_later, resume
