"""Builds the data directory of a new cluster's first node.

The input is a backup, an etcd snapshot, or the data directory of a member. The new cluster gets new
IDs, so that no node of the old cluster can join it by mistake. The identity file is written last: a
node rejects a directory that has other files but no identity, so an interrupted restore is never
mistaken for a complete one.
"""

import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random, SystemRandom
from typing import BinaryIO, Final, cast

import msgspec

from raftkv.backup import etcd_files, etcd_snapshot
from raftkv.backup.backup_file import (
    TOO_NEW,
    VerifiedBlob,
    appended_segments,
    check_format,
    read_info,
)
from raftkv.backup.progress import Advance, Progress, no_progress
from raftkv.kv import restoring
from raftkv.kv.archive import Segment
from raftkv.kv.engine import Engine, EngineCopy, EngineError, StoreError, Table
from raftkv.kv.environment import EngineFactory
from raftkv.kv.records import LEVEL_KEY
from raftkv.kv.store import Store
from raftkv.levels import LATEST_LEVEL
from raftkv.lmdb_store.environment import LmdbEngineFactory
from raftkv.node.settings import NodeSettings
from raftkv.raft.configuration import initial_configuration
from raftkv.raft.messages import EntryId, HardState, Member, NodeId
from raftkv.storage.disk import (
    Close,
    Disk,
    DiskError,
    DiskTask,
    FsyncDir,
    Listdir,
    Mkdir,
    run_task,
)
from raftkv.storage.errors import SnapshotRefusedError, StorageError
from raftkv.storage.identity import Identity, create_identity, write_identity
from raftkv.storage.layout import LOCK, ROOT, SNAPSHOTS, WAL
from raftkv.storage.os_disk import OsDisk
from raftkv.storage.snapshots import (
    SnapshotInfo,
    SnapshotMeta,
    require_space,
    write_snapshot,
)
from raftkv.storage.upgrade_files import mark_finalized
from raftkv.storage.wal import LogTail, Wal, create_segment
from raftkv.times import now_ms

# Names in the data directory.
STORE: Final = "store"
SOURCE_COPY: Final = "source"  # a working copy of a member's files
# Entries that do not make a directory non-empty: our lock file and those created by file systems.
_HARMLESS: Final = frozenset({LOCK, "lost+found", ".snapshot"})

# The last entry covered by the new cluster's snapshot. The log starts after it.
_FIRST_ENTRY: Final = EntryId(1, 1)

#: What a restore raises, besides `ValueError` for input that is not a backup.
RESTORE_ERRORS: Final = (StorageError, SnapshotRefusedError, StoreError, DiskError, OSError)

#: Fills the store of an empty data directory, and returns it with the id of the old cluster.
Loader = Callable[[Disk, EngineFactory], tuple[Engine, str]]


class Restored(msgspec.Struct, frozen=True):
    """The result of a restore."""

    member: Member
    cluster_id: str
    revision: int
    keys: int
    source_origin: restoring.Origin | None


class NotEmptyError(StorageError):
    """The target of a restore already holds files."""

    def __init__(self, names: list[str]) -> None:
        super().__init__(f"the data directory is not empty: it holds {', '.join(names[:5])}")


def restore_file(
    source: BinaryIO,
    data: Path,
    settings: NodeSettings,
    cluster_id: str,
    progress: Progress = no_progress,
    *,
    segments: Iterable[Segment] | None = None,
    member_id: NodeId | None = None,
) -> Restored:
    """Restore a backup or an etcd snapshot, and replay ``segments`` on top.

    ``segments`` defaults to the segments appended to the backup file, if any. A temporary
    ``source`` may be closed as soon as it has been loaded, to free its space.
    """
    with ExitStack() as stack:
        loader: Loader
        if is_etcd := etcd_files.is_snapshot(source):
            loader = partial(_load_etcd, source, data)
        else:
            info = read_info(source)
            advance = stack.enter_context(progress("restore", info.size_bytes))
            if _is_temporary_copy(source, info):
                loader = partial(_load_temporary_copy, source, info, advance)
            else:
                loader = partial(load_backup, source, info, advance)
                segments = appended_segments(source, info) if segments is None else segments
        return restore_into(
            data, loader, settings, cluster_id, segments or (), member_id=member_id, is_etcd=is_etcd
        )


def restore_into(
    data: Path,
    loader: Loader,
    settings: NodeSettings,
    cluster_id: str,
    segments: Iterable[Segment] = (),
    *,
    member_id: NodeId | None = None,
    is_etcd: bool = False,
) -> Restored:
    """Run `restore` on the file system. On failure, leave ``data`` unchanged."""
    existed = data.exists()
    with locked(data) as disk:
        engines = LmdbEngineFactory(str(data / STORE))
        try:
            return restore(
                disk,
                engines,
                SystemRandom(),
                settings,
                loader,
                cluster_id=cluster_id,
                now_ms=now_ms(),
                segments=segments,
                member_id=member_id,
                is_etcd=is_etcd,
            )
        except NotEmptyError:
            raise
        except Exception:
            with suppress(StoreError):  # close the store, whatever state the failure left it in
                engines.rebuild("the restore failed").close()
            for name in (SOURCE_COPY, STORE, SNAPSHOTS, WAL):
                shutil.rmtree(data / name, ignore_errors=True)
            if not existed:
                shutil.rmtree(data, ignore_errors=True)
            raise


def restore(
    disk: Disk,
    engines: EngineFactory,
    rng: Random,
    settings: NodeSettings,
    loader: Loader,
    *,
    cluster_id: str,
    now_ms: int,
    segments: Iterable[Segment] = (),
    member_id: NodeId | None = None,
    is_etcd: bool = False,
) -> Restored:
    """Populate an empty data directory (blocking). ``member_id`` is random by default."""
    identity = create_identity(rng) if member_id is None else Identity(member_id)
    member = Member(identity.member_id, settings.name, settings.peer_url, settings.client_url)
    run_task(disk, _prepare())
    engine, parent_id = loader(disk, engines)
    if parent_id == cluster_id:
        raise StorageError(f"the data is from cluster {cluster_id}: choose a different cluster ID")
    with engine.read() as reader:
        level = int.from_bytes(reader.get(Table.META, LEVEL_KEY) or b"")
    if level > LATEST_LEVEL.number:
        raise StoreError(f"the data has command level {level}, {TOO_NEW}")
    origin = restoring.read_origin(engine)
    restoring.restore(
        engine,
        _FIRST_ENTRY.index,
        segments,
        parent_id=parent_id,
        now_ms=now_ms,
        keeps_history=is_etcd,
    )
    store = Store(engine)
    meta = SnapshotMeta(
        cluster_id=cluster_id,
        last=_FIRST_ENTRY,
        config_index=_FIRST_ENTRY.index,
        conf=initial_configuration((member,)),
        chain_hash=store.chain_hash,
        revision=store.revision,
        state_bytes=engine.size_bytes(),
        record_format=store.command_level.snapshot_format,
    )
    copy = engine.start_copy()
    try:
        run_task(disk, _start_log(identity, meta, copy, rng, settings.segment_bytes))
    finally:
        copy.close()
    engines.close_clean(engine)
    run_task(disk, mark_finalized())
    run_task(disk, write_identity(msgspec.structs.replace(identity, cluster_id=cluster_id)))
    return Restored(member, cluster_id, store.revision, store.key_count, origin)


def load_backup(
    source: BinaryIO, info: SnapshotInfo, advance: Advance, disk: Disk, engines: EngineFactory
) -> tuple[Engine, str]:
    """Verify a backup and load it. Binding the first three arguments yields a `Loader`."""
    check_format(info.meta)
    run_task(disk, require_space(info.size_bytes, keep_free_bytes=0))
    engines.rebuild("a backup is being restored")
    install, blob = engines.start_install(), VerifiedBlob(source, info, advance)
    try:
        install.read_from(cast("BinaryIO", blob), info.blob_bytes)
    except EngineError:
        blob.verify_remainder()  # damage may be the cause, and is then the error to report
        raise
    blob.verify_remainder()
    return install.finish(), info.meta.cluster_id


def _is_temporary_copy(source: BinaryIO, info: SnapshotInfo) -> bool:
    """Return whether ``source`` is a nameless file with only a backup, as after decrypting one."""
    try:
        status = os.fstat(source.fileno())
    except OSError:  # it is in a bucket
        return False
    return status.st_nlink == 0 and status.st_size == info.size_bytes


def _load_temporary_copy(
    source: BinaryIO, info: SnapshotInfo, advance: Advance, disk: Disk, engines: EngineFactory
) -> tuple[Engine, str]:
    with source:  # closing it frees the space for the new cluster's snapshot
        return load_backup(source, info, advance, disk, engines)


def _load_etcd(
    source: BinaryIO, data: Path, _disk: Disk, engines: EngineFactory
) -> tuple[Engine, str]:
    engine = engines.rebuild("an etcd snapshot is being restored")
    etcd_snapshot.load(source, engine, data)
    return engine, etcd_files.name_of(source)


def _prepare() -> DiskTask[None]:
    (names,) = yield (Listdir(ROOT),)
    assert isinstance(names, list)
    if found := sorted(name for name, _ in names if name not in _HARMLESS):
        raise NotEmptyError(found)
    yield (Mkdir(SNAPSHOTS), Mkdir(WAL), FsyncDir(ROOT))


def _start_log(
    identity: Identity, meta: SnapshotMeta, copy: EngineCopy, rng: Random, segment_bytes: int
) -> DiskTask[None]:
    """Write the new cluster's snapshot, and a log that starts with it."""
    info = yield from write_snapshot(meta, copy)
    hard_state = HardState(term=_FIRST_ENTRY.term, vote=None, commit=_FIRST_ENTRY.index)
    tail = LogTail(sequence=0, crc=0, last=EntryId(0, 0), hard_state=HardState())
    segment = yield from create_segment(
        number=1,
        rng=rng,
        member_id=identity.member_id,
        segment_bytes=segment_bytes,
        next_frame_bytes=0,
        tail=tail,
    )
    wal = Wal(
        rng=rng,
        member_id=identity.member_id,
        segment_bytes=segment_bytes,
        segment=segment,
        tail=tail,
    )
    yield from wal.append_snapshot(info, installs=True, hard_state=hard_state)
    yield (Close(segment.handle),)


@contextmanager
def locked(data: Path) -> Iterator[OsDisk]:
    """Lock a data directory, which is created if necessary."""
    disk = OsDisk(str(data))
    disk.lock()
    try:
        yield disk
    finally:
        disk.close()
