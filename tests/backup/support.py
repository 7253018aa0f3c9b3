"""Backups and restores of stores in memory, whose cluster ID is "c"."""

from io import BytesIO

from raftkv.backup.repository import Manifest, Repository
from raftkv.backup.restore import load_backup, read_info
from raftkv.backup.source import open_source
from raftkv.kv.restoring import restore
from raftkv.kv.store import Store
from raftkv.raft.messages import ConfState, EntryId
from raftkv.storage.disk import Mkdir, run_task
from raftkv.storage.layout import SNAPSHOTS
from raftkv.storage.snapshots import SnapshotMeta, write_snapshot
from tests.kv.memory_engine import MemoryEngineFactory
from tests.simulation.disk import SimDisk


def back_up(store: Store, repository: Repository, taken_ms: int) -> None:
    disk = SimDisk()
    disk.perform((Mkdir(SNAPSHOTS),))
    meta = SnapshotMeta("c", EntryId(1, 1), 1, ConfState(), store.chain_hash, store.revision, 1)
    info = run_task(disk, write_snapshot(meta, store.engine.start_copy()))
    content = BytesIO(disk.read(f"{SNAPSHOTS}/{info.name}"))
    path = repository.put_backup("c", store.revision, taken_ms, content)
    repository.put_manifest(path, Manifest(0, "", "c", store.revision, 1, "", ""))


def restored_store(url: str, before_ms: int | None) -> Store:
    source, disk = open_source(url, before_ms), SimDisk()
    disk.perform((Mkdir(SNAPSHOTS),))
    with source.content as file:
        info = read_info(file)
        file.seek(0)
        engine, _ = load_backup(info, [file.read()], disk, MemoryEngineFactory())
    restore(engine, 1, source.segments, parent_id="c", now_ms=0)
    return Store(engine)
