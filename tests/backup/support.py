"""Backups and restores of stores in memory, whose cluster ID is "c"."""

from io import BytesIO

from msgspec.structs import replace

from raftkv.backup.backup_file import read_info
from raftkv.backup.encryption import NO_KEYS, Keys
from raftkv.backup.repository import Manifest, Repository
from raftkv.backup.restore import load_backup
from raftkv.backup.source import open_source
from raftkv.kv.commands import AcquireLock, GrantLease, Put, encode_command, join_batch
from raftkv.kv.engine import Table
from raftkv.kv.outcomes import LeaseGranted
from raftkv.kv.records import LEVEL_KEY
from raftkv.kv.restoring import restore
from raftkv.kv.store import Store
from raftkv.raft.messages import ConfState, Entry, EntryId, EntryType
from raftkv.storage.disk import Mkdir, run_task
from raftkv.storage.layout import SNAPSHOTS
from raftkv.storage.snapshots import SnapshotInfo, SnapshotMeta, write_snapshot
from tests.kv.memory_engine import MemoryEngineFactory
from tests.simulation.disk import SimDisk


def back_up(store: Store, repository: Repository, taken_ms: int) -> None:
    disk = SimDisk()
    disk.perform((Mkdir(SNAPSHOTS),))
    meta = SnapshotMeta("c", EntryId(1, 1), 1, ConfState(), store.chain_hash, store.revision, 1)
    info = run_task(disk, write_snapshot(meta, store.engine.start_copy()))
    content = BytesIO(repository.keys.encrypt(disk.read(f"{SNAPSHOTS}/{info.name}")))
    path = repository.put_backup("c", store.revision, taken_ms, content)
    repository.put_manifest(path, Manifest(0, "", "c", store.revision, 1, "", ""))


def restored_store(url: str, before_ms: int | None, keys: Keys = NO_KEYS) -> Store:
    source, disk = open_source(url, before_ms, keys), SimDisk()
    disk.perform((Mkdir(SNAPSHOTS),))
    with source.content as file:
        engine, _ = load_backup(file, read_info(file), lambda _: None, disk, MemoryEngineFactory())
    restore(engine, 1, source.segments, parent_id="c", now_ms=0)
    return Store(engine)


def make_backup(record_format: int = 0, level: int = 0) -> tuple[SnapshotInfo, bytes, Store]:
    """Return the snapshot of a store with keys, a lease and a lock, and that store."""
    store = Store(MemoryEngineFactory().open())
    commands = [Put(b"key %d" % number, b"value") for number in range(100)]
    batch = join_batch([encode_command(command) for command in commands])
    (applied,) = store.apply([Entry(1, 1, EntryType.NORMAL, batch)])
    lease = join_batch(
        [
            encode_command(GrantLease(1000, 100)),
            encode_command(AcquireLock(b"lock", b"owner", 1000, 0, 0)),
        ]
    )
    (applied,) = store.apply([Entry(1, 2, EntryType.NORMAL, lease)])
    assert applied.outcomes is not None
    granted = applied.outcomes[0]
    assert isinstance(granted, LeaseGranted)
    attached = join_batch([encode_command(Put(b"leased", b"v", lease=granted.lease))])
    store.apply([Entry(1, 3, EntryType.NORMAL, attached)])
    disk = SimDisk()
    disk.perform((Mkdir(SNAPSHOTS),))
    meta = SnapshotMeta("old", EntryId(1, 3), 1, ConfState(), store.chain_hash, store.revision, 1)
    meta = replace(meta, record_format=record_format)
    if level:
        with store.engine.write() as writer:
            writer.put(Table.META, LEVEL_KEY, bytes((level,)))
    copy = store.engine.start_copy()
    info = run_task(disk, write_snapshot(meta, copy))
    return info, disk.read(f"{SNAPSHOTS}/{info.name}"), store
