"""Reads the members from a data directory that may be in use, or damaged."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from raftkv.raft.messages import ConfState, EntryType, Index, Member, decode_conf_state
from raftkv.storage.disk import Disk, run_task
from raftkv.storage.dump import Record, SegmentReader, read_listing
from raftkv.storage.errors import CorruptionError
from raftkv.storage.identity import Identity
from raftkv.storage.os_disk import OsDisk
from raftkv.storage.snapshots import read_info
from raftkv.storage.wal import AppendRecord, SegmentStart, WalRecord


def listed_members(data: Path) -> tuple[Member, ...]:
    """Return the members of the latest configuration that is readable. Raises `DiskError`."""
    by_index = dict(_configurations(OsDisk(str(data))))
    return by_index[max(by_index)].members if by_index else ()


def _configurations(disk: Disk) -> Iterator[tuple[Index, ConfState]]:
    listing = run_task(disk, read_listing())
    if isinstance(listing.identity, Identity) and listing.identity.founding is not None:
        yield 0, listing.identity.founding
    for name in listing.snapshots:
        with suppress(CorruptionError):
            meta = run_task(disk, read_info(name)).meta
            yield meta.config_index, meta.conf
    reader = SegmentReader(disk)
    for segment in listing.segments:
        for finding in reader.read(segment, is_last=segment is listing.segments[-1]) or ():
            if isinstance(finding, Record):
                yield from _in_record(finding.record)


def _in_record(record: WalRecord) -> Iterator[tuple[Index, ConfState]]:
    if not isinstance(record, AppendRecord) and record.snapshot is not None:
        yield record.snapshot.config_index, record.snapshot.conf
    if not isinstance(record, SegmentStart):
        for entry in record.entries:
            if entry.type is EntryType.CONFIG:
                yield entry.index, decode_conf_state(entry.data)
