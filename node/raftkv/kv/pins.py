"""Reads that continue after their revision has been compacted.

A large range is read a page at a time, at one revision, and another client may compact that
revision in between. The sweep cannot wait for the reader, because all replicas must remove the same
records at the same entry. Instead, the reader's revision is *pinned* on its own node, and the sweep
saves in memory what it removes from that revision. Later pages see the tables and those records:

    revision 5   a=1           the first page is read, which pins revision 5
    revision 7   a=2
                 Compact(7)    a new read at revision 5 fails
                 Sweep         removes a=1 from REV and (a, 7) from REPLACED, and saves both here
                               the next page finds a=1

Only the keys that changed during the read cost memory. A pin ends when it has not been used for a
while, so a reader never has to release it. Pins are not part of the replicated state.
"""

import heapq
from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice
from typing import Final

from raftkv.kv.engine import Chunk, EngineReader, Pair, Table, chunk_of
from raftkv.kv.history import check_not_compacted
from raftkv.kv.records import (
    current_create_revision,
    current_rev_key,
    revision_of,
    split_history_key,
)

#: A pin ends after this long without a read.
IDLE_SECONDS_MAX: Final = 60.0
#: Beyond this much memory, the least recently used pins end, and their reads fail as compacted.
SAVED_BYTES_MAX: Final = 32 << 20
_OVERHEAD_BYTES: Final = 1024  # per saved version; generous, because it also bounds their number
_EXPIRY_INTERVAL_SECONDS: Final = 10.0


class Pins:
    """The pinned revisions of one store, and the swept records that they need."""

    def __init__(self) -> None:
        self.saved_bytes_max = SAVED_BYTES_MAX
        self._now = self._expired_at = 0.0
        self._used_at: dict[int, float] = {}  # by revision; the least recently used comes first
        self._revisions: list[int] | None = None  # the same revisions, sorted on demand
        self._saved = _Saved()

    @property
    def saved_bytes(self) -> int:
        return self._saved.size_bytes

    def pin(self, revision: int) -> None:
        """Keep ``revision`` readable, with the changes of the next one. It must be readable now."""
        if self._used_at.pop(revision, None) is None:
            self._revisions = None
        self._used_at[revision] = self._now

    def reader_at(self, reader: EngineReader, revision: int) -> EngineReader:
        """Return a reader that continues a read at ``revision``, or raise `RevisionCompacted`."""
        if revision not in self._used_at:
            check_not_compacted(reader, revision)
        self.pin(revision)
        return _Overlay(reader, self._saved) if self._saved.size_bytes else reader

    def save(self, table: Table, entry: bytes, version: bytes, record: bytes) -> None:
        """Save a swept entry of REPLACED or DELETED and its REV record, if a pin needs them."""
        if self._used_at and self._is_needed(table, entry, version):
            self._saved.add(table, entry, version, record)
            while self._saved.size_bytes > self.saved_bytes_max:
                self._unpin(list(islice(self._used_at, (len(self._used_at) + 1) // 2)))

    def tick(self, now: float) -> None:
        """End the pins that are no longer used."""
        if not self._now:  # the pins so far were made before the time was known
            self._used_at = dict.fromkeys(self._used_at, now)
        self._now = now
        if now - self._expired_at >= _EXPIRY_INTERVAL_SECONDS:
            self._expired_at = now
            idle = [each for each, at in self._used_at.items() if now - at > IDLE_SECONDS_MAX]
            if idle:
                self._unpin(idle)

    def _is_needed(self, table: Table, entry: bytes, version: bytes) -> bool:
        # A range finds a deleted key through its entry in DELETED, whichever version it reads.
        is_deletion = table is Table.DELETED
        since = current_create_revision(version) if is_deletion else revision_of(version)
        until = revision_of(split_history_key(entry)[1])
        if self._revisions is None:
            self._revisions = sorted(self._used_at)
        first = bisect_left(self._revisions, since - 1)
        return first < len(self._revisions) and self._revisions[first] < until

    def _unpin(self, revisions: list[int]) -> None:
        for revision in revisions:
            del self._used_at[revision]
        self._revisions = None
        before, self._saved = self._saved, _Saved()
        if self._used_at:
            for table, versions in before.versions.items():
                for entry, version in versions.items():
                    if self._is_needed(table, entry, version):
                        record = before.records[current_rev_key(version)]
                        self._saved.add(table, entry, version, record)


class _Saved:
    """Swept records of REV, REPLACED and DELETED."""

    def __init__(self) -> None:
        self.records: dict[bytes, bytes] = {}
        self.versions: dict[Table, dict[bytes, bytes]] = {Table.REPLACED: {}, Table.DELETED: {}}
        self.size_bytes = 0
        self._sorted: dict[Table, list[bytes]] = {Table.REPLACED: [], Table.DELETED: []}

    def add(self, table: Table, entry: bytes, version: bytes, record: bytes) -> None:
        self.versions[table][entry] = version
        self.records[current_rev_key(version)] = record
        self.size_bytes += len(entry) + len(record) + _OVERHEAD_BYTES

    def scan(self, table: Table, start: bytes, end: bytes | None, reverse: bool) -> Iterator[Pair]:
        versions, entries = self.versions[table], self._sorted[table]
        if len(entries) < len(versions):
            entries += islice(versions, len(entries), None)
            entries.sort()
        stop = len(entries) if end is None else bisect_left(entries, end)
        places = range(bisect_left(entries, start), stop)
        for place in reversed(places) if reverse else places:
            yield entries[place], versions[entries[place]]


class _Overlay:
    """An `EngineReader` that also has the saved records. REV has them only for `get`."""

    def __init__(self, reader: EngineReader, saved: _Saved) -> None:
        self._reader = reader
        self._saved = saved

    def get(self, table: Table, key: bytes) -> bytes | None:
        saved = self._saved.records if table is Table.REV else self._saved.versions.get(table, {})
        return saved.get(key) or self._reader.get(table, key)

    def scan(
        self, table: Table, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[Pair]:
        stored = self._reader.scan(table, start, end, reverse=reverse)
        if table not in self._saved.versions:
            return stored
        return heapq.merge(stored, self._saved.scan(table, start, end, reverse), reverse=reverse)

    def chunk(
        self, table: Table, start: bytes, end: bytes | None, limit: int, *, reverse: bool = False
    ) -> Chunk:
        if table not in self._saved.versions:
            return self._reader.chunk(table, start, end, limit, reverse=reverse)
        return chunk_of(self.scan(table, start, end, reverse=reverse), limit, reverse=reverse)

    def skim(
        self, table: Table, start: bytes, end: bytes | None, limit: int
    ) -> tuple[list[bytes], bytes | None]:
        assert table is Table.CUR, "only current keys are counted"
        return self._reader.skim(table, start, end, limit)
