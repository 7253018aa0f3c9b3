"""A new cluster out of a backup, or out of a member's disk: its first node's data directory.

`raftkv restore` makes it of a backup or of a directory that no node works in. `raftkv new-cluster`
does it where the disk is, for a cluster of which only copies of its disks came here, or too few
members are left: nobody can be elected, and what the disk holds is wanted all the same. Whoever
runs the node orders it (`order`); its next start carries that out before anything else
(`finish_pending`). The new cluster has its own ids, so that nothing of the old one is taken for
a part of it.

A crash at any point leaves the old member with the order, or the new one. The new directory is made
beside the old files, complete once it has an identity, and then takes their place file by file, the
identity last. A directory without an identity, but with anything else, is refused by every start.
"""

import logging
import os
import random
import shutil
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import BinaryIO, Final

import msgspec

from raftkv.kv import restoring
from raftkv.kv.archive import MAGIC, Revision, read_pieces
from raftkv.kv.engine import EngineCopy, StoreError
from raftkv.kv.environment import EngineFactory
from raftkv.kv.lmdb_environment import LmdbEngineFactory
from raftkv.kv.ranges import Range, read_range
from raftkv.kv.records import FORMAT
from raftkv.kv.store import Store
from raftkv.node.bootstrap import initial_configuration
from raftkv.node.opening import open_store
from raftkv.node.settings import NodeSettings
from raftkv.raft.messages import EntryId, HardState, Member, NodeId
from raftkv.storage.disk import (
    Close,
    Disk,
    DiskError,
    DiskTask,
    FsyncDir,
    Listdir,
    Mkdir,
    Unlink,
    run_task,
)
from raftkv.storage.errors import SnapshotRefusedError, StorageError
from raftkv.storage.identity import (
    Identity,
    create_identity,
    decode_identity,
    write_identity,
)
from raftkv.storage.layout import IDENTITY, LOCK, ROOT, SNAPSHOTS, WAL
from raftkv.storage.os_disk import OsDisk
from raftkv.storage.recovery import Recovered, open_storage
from raftkv.storage.snapshots import (
    SnapshotInfo,
    SnapshotMeta,
    SnapshotReceiver,
    decode_header,
    describe_file,
    load,
    write_snapshot,
)
from raftkv.storage.trailer import HEADER_BYTES, TRAILER_BYTES, Checksum
from raftkv.storage.wal import LogTail, Wal, create_segment

_LOG: Final = logging.getLogger(__name__)

_ORDER: Final = "new-cluster"  # the file that holds the new cluster's id
_BACKUP: Final = "restore.backup"  # what that cluster is made of, unless of the member's own disk
_NEXT: Final = "next"  # where the new directory is made
_STORE: Final = "store"
_ETCD_BLOCK_BYTES: Final = 512
_ETCD_DIGEST_BYTES: Final = 32
_PIECE_BYTES: Final = 1 << 20


#: What stands in the way of a restore, in words for a person.
RESTORE_ERRORS: Final = (StorageError, SnapshotRefusedError, StoreError, DiskError, OSError)


class Restored(msgspec.Struct, frozen=True):
    """What was made."""

    member: Member
    cluster_id: str
    revision: int  # of the store: beyond all that the backup's cluster can have reached
    keys: int


def schedule(data: Path, cluster_id: str, backup: Path | None = None) -> None:
    """Make the node's next start create a new cluster, from ``backup`` or from its own data."""
    if backup is not None:
        backup.rename(data / _BACKUP)
        _sync(data)
    temporary = data / f"{_ORDER}.tmp"
    with temporary.open("w") as file:
        file.write(cluster_id)
        file.flush()
        os.fsync(file.fileno())
    temporary.rename(data / _ORDER)
    _sync(data)


def finish_pending(data: Path, settings: NodeSettings) -> None:
    """Do what was ordered, or finish it; before anything else uses the directory.

    Raises one of `RESTORE_ERRORS`; another start tries again.
    """
    ordered, beside, backup = data / _ORDER, data / _NEXT, data / _BACKUP
    if ordered.exists():
        if beside.exists():
            shutil.rmtree(beside)
        identity = decode_identity((data / IDENTITY).read_bytes())
        if not backup.exists() or identity.cluster_id is None:
            _make(data, ordered.read_text(), settings, identity)
        # Else the node was added to a cluster in the last moment: what is there stays.
        ordered.unlink()
        _sync(data)
    if (beside / IDENTITY).exists():
        for name in (_STORE, WAL, SNAPSHOTS, IDENTITY):
            _take_place(beside / name, data / name)
    if beside.exists():
        shutil.rmtree(beside)
    if backup.exists():
        backup.unlink()


def _make(data: Path, cluster_id: str, settings: NodeSettings, identity: Identity) -> None:
    """Make the directory of the new cluster beside what is there."""
    backup, member_id = data / _BACKUP, None
    with ExitStack() as stack:
        if backup.exists():
            _LOG.info("making a new cluster, %s, out of a backup", cluster_id)
            member_id = identity.member_id  # by which whoever asked for the cluster knows the node
        else:
            _LOG.info("making a new cluster, %s, out of this member's disk", cluster_id)
            backup = saved_state(data, stack)
        source = stack.enter_context(backup.open("rb"))
        restored = restore_file(source, data / _NEXT, settings, cluster_id, member_id=member_id)
    _LOG.info("%d keys at revision %d", restored.keys, restored.revision)


def _take_place(new: Path, old: Path) -> None:
    if new.exists():  # else it did before a crash
        if old.is_dir():
            shutil.rmtree(old)
        new.rename(old)
        _sync(old.parent)


def _sync(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def saved_state(directory: Path, stack: ExitStack) -> Path:
    """The state of the member whose disk this is, as a backup that goes with ``stack``.

    No node may work there. Raises as `finish_pending` does.
    """
    disk = OsDisk(str(directory))
    disk.lock()
    stack.callback(disk.close)
    engines = LmdbEngineFactory(str(directory / _STORE))
    info = save_state(disk, engines, random.SystemRandom())
    return directory / SNAPSHOTS / info.name


def restore_file(
    source: BinaryIO,
    data: Path,
    settings: NodeSettings,
    cluster_id: str,
    show: Callable[[Iterator[bytes], int], Iterator[bytes]] = lambda pieces, _size: pieces,
    *,
    since: BinaryIO | None = None,
    member_id: NodeId | None = None,
) -> Restored:
    """Make ``data``, which is empty, the directory of the first node of a new cluster.

    ``show`` is given the pieces of the backup and its size, and hands them on. ``since`` has what
    changed after the backup, as pieces of an archive; None: they follow it in ``source``, if there
    are any. Raises as `finish_pending` does, and ValueError if ``source`` is no backup.
    """
    info = read_info(source)
    disk = OsDisk(str(data))
    disk.lock()
    try:
        return restore(
            disk,
            LmdbEngineFactory(str(data / _STORE)),
            random.SystemRandom(),
            settings,
            cluster_id=cluster_id,
            info=info,
            pieces=show(_pieces(source, info.size_bytes), info.size_bytes),
            since=_changes(source if since is None else since, info, is_behind=since is None),
            member_id=member_id,
        )
    finally:
        disk.close()


def verify_file(source: BinaryIO) -> None:
    """Read a backup, and the changes that may follow it. Raises `ValueError` if one is damaged."""
    source.seek(0)
    info = read_info(source)
    checksum = Checksum()
    for piece in _pieces(source, info.size_bytes):
        checksum.update(piece)
    checksum.verify()
    try:
        for _ in _changes(source, info, is_behind=True):
            pass
    except StoreError as error:
        raise ValueError(str(error)) from None


def _changes(file: BinaryIO, info: SnapshotInfo, *, is_behind: bool) -> Iterator[Revision]:
    """What changed since a backup. ``is_behind``: the file has the backup first."""
    if is_behind:
        file.seek(info.size_bytes)
        if file.read(len(MAGIC)) != MAGIC:
            return
        file.seek(info.size_bytes)
    try:
        for piece in read_pieces(file):
            yield from piece.revisions
    except ValueError as error:
        raise StoreError(str(error)) from None


def read_info(source: BinaryIO) -> SnapshotInfo:
    """What header and trailer of a backup say. Raises `ValueError` if they are none."""
    meta, blob_bytes = decode_header(source.read(HEADER_BYTES))
    source.seek(HEADER_BYTES + blob_bytes)
    tail = source.read(TRAILER_BYTES + _ETCD_BLOCK_BYTES + _ETCD_DIGEST_BYTES)
    padding = etcd_padding(HEADER_BYTES + blob_bytes + TRAILER_BYTES)
    behind = tail[TRAILER_BYTES:]
    is_of_etcd = behind.startswith(padding) and len(behind) == len(padding) + _ETCD_DIGEST_BYTES
    if is_of_etcd or behind.startswith(MAGIC):
        tail = tail[:TRAILER_BYTES]
    return describe_file(meta, blob_bytes, tail[: TRAILER_BYTES + 1])


def etcd_padding(size_bytes: int) -> bytes:
    """What stands between a backup and its SHA-256 in a file that `etcdctl snapshot save` made.

    It takes only files whose size is a multiple of this, and the checksum.
    """
    return bytes(-size_bytes % _ETCD_BLOCK_BYTES)


def _pieces(source: BinaryIO, size_bytes: int) -> Iterator[bytes]:
    source.seek(0)
    while piece := source.read(min(_PIECE_BYTES, size_bytes)):
        size_bytes -= len(piece)
        yield piece


# The new cluster's log begins after its founding entry, which the snapshot stands for.
FOUNDING_ENTRY: Final = EntryId(1, 1)
# Of a log that is only read.
_SEGMENT_BYTES: Final = 1 << 16
_LOG_BYTES_MAX: Final = 1 << 20


# What file systems put into a fresh volume, and the lock that the caller holds.
_HARMLESS: Final = frozenset({LOCK, "lost+found", ".snapshot"})


class NotEmptyError(StorageError):
    """A backup is restored into an empty directory only."""

    def __init__(self, names: list[str]) -> None:
        super().__init__(f"the data directory is not empty: it holds {', '.join(names[:5])}")


def restore(
    disk: Disk,
    engines: EngineFactory,
    rng: Random,
    settings: NodeSettings,
    *,
    cluster_id: str,
    info: SnapshotInfo,
    pieces: Iterable[bytes],
    since: Iterable[Revision] = (),
    member_id: NodeId | None = None,
) -> Restored:
    """Fill the empty directory of ``disk``; blocking.

    Args:
        disk: of the new node's data directory, held by nobody else.
        engines: of the same directory.
        rng: draws the new member's id.
        settings: name and addresses of the new node.
        cluster_id: never used before.
        info: what header and trailer of the backup say.
        pieces: its bytes, in order.
        since: what changed after it.
        member_id: of the node; None: a new one is drawn.

    Raises:
        StorageError, StoreError, DiskError: nothing can be started from the directory then; it
            is to be emptied before another attempt.
    """
    identity = create_identity(rng) if member_id is None else Identity(member_id)
    member = Member(identity.member_id, settings.name, settings.peer_url, settings.client_url)
    run_task(disk, _receive(info, pieces))
    engines.rebuild("a backup is restored")
    building = engines.start_install()
    run_task(disk, load(info.name, building))
    engine = building.finish()
    revision = restoring.restore(engine, FOUNDING_ENTRY.index, since)
    store = Store(engine)
    conf = initial_configuration((member,))
    meta = SnapshotMeta(
        cluster_id=cluster_id,
        last=FOUNDING_ENTRY,
        config_index=FOUNDING_ENTRY.index,
        conf=conf,
        chain_hash=store.chain_hash,
        revision=revision,
        state_bytes=engine.size_bytes(),
        record_format=FORMAT,
    )
    copy = engine.start_copy()
    try:
        run_task(disk, _begin_log(identity, meta, copy, rng, settings.segment_bytes))
    finally:
        copy.close()
    keys = store.key_count
    engines.close_clean(engine)
    adopted = msgspec.structs.replace(identity, cluster_id=cluster_id)
    run_task(disk, write_identity(adopted))
    return Restored(member, cluster_id, revision, keys)


def save_state(disk: Disk, engines: EngineFactory, rng: Random) -> SnapshotInfo:
    """Write the state on a member's disk, which no node works on, as a snapshot beside the others.

    With all that is in its log: the member may not have heard yet that the end of it is committed,
    and clients may have been told. The member's next start removes the file, if nobody does before.
    Blocking. Raises StorageError, StoreError, DiskError.
    """
    recovered, store = _open(disk, engines, rng)
    cluster_id, snapshot = recovered.identity.cluster_id, recovered.snapshot
    assert cluster_id is not None
    last = recovered.entries[-1].id if recovered.entries else recovered.base
    if snapshot is None or snapshot.meta.last != last:
        meta = SnapshotMeta(
            cluster_id=cluster_id,
            last=last,
            config_index=recovered.base_config_index,
            conf=recovered.base_conf,
            chain_hash=store.chain_hash,
            revision=store.revision,
            state_bytes=store.engine.size_bytes(),
            record_format=FORMAT,
        )
        copy = store.engine.start_copy()
        try:
            snapshot = run_task(disk, write_snapshot(meta, copy))
        finally:
            copy.close()
    engines.close_clean(store.engine)
    run_task(disk, recovered.wal.close())
    return snapshot


def read_all(data: Path) -> int:
    """Open a directory as the start of its node does, and read every key; how many there are.

    Blocking. Raises as `finish_pending` does.
    """
    disk = OsDisk(str(data))
    disk.lock()
    try:
        engines = LmdbEngineFactory(str(data / _STORE))
        recovered, store = _open(disk, engines, random.SystemRandom())
        wanted: Range | None = Range()
        count = 0
        while wanted is not None:
            page = read_range(store.engine, store.revision, wanted)
            count += page.count
            wanted = None if page.resume is None else Range(start=page.resume)
        if count != store.key_count:
            raise StoreError(f"{count} of {store.key_count} keys can be read")
        engines.close_clean(store.engine)
        run_task(disk, recovered.wal.close())
    finally:
        disk.close()
    return count


def _open(disk: Disk, engines: EngineFactory, rng: Random) -> tuple[Recovered, Store]:
    """What is on a member's disk, with all that is in its log."""
    recovered = run_task(
        disk, open_storage(rng, segment_bytes=_SEGMENT_BYTES, log_bytes_max=_LOG_BYTES_MAX)
    )
    if recovered.identity.cluster_id is None:
        raise StorageError("it is the data directory of a node that belongs to no cluster yet")
    return recovered, run_task(disk, open_store(recovered, engines, recovered.last_index))


def _receive(info: SnapshotInfo, pieces: Iterable[bytes]) -> DiskTask[None]:
    """Copy the backup into the directory, verified."""
    (names,) = yield (Listdir(ROOT),)
    assert isinstance(names, list)
    found = sorted(name for name, _ in names if name not in _HARMLESS)
    if found:
        raise NotEmptyError(found)
    yield (Mkdir(SNAPSHOTS), Mkdir(WAL), FsyncDir(ROOT))
    receiver = SnapshotReceiver(info)
    yield from receiver.start()
    for piece in pieces:
        yield from receiver.write(receiver.received_bytes, piece)
    yield from receiver.finish()


def _begin_log(
    identity: Identity, meta: SnapshotMeta, copy: EngineCopy, rng: Random, segment_bytes: int
) -> DiskTask[None]:
    """Snapshot and log of the new cluster, in the place of the backup."""
    (names,) = yield (Listdir(SNAPSHOTS),)
    assert isinstance(names, list)
    info = yield from write_snapshot(meta, copy)
    hard_state = HardState(term=FOUNDING_ENTRY.term, vote=None, commit=FOUNDING_ENTRY.index)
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
    backups = [name for name, _ in names if name != info.name]
    yield (*(Unlink(f"{SNAPSHOTS}/{name}") for name in backups), FsyncDir(SNAPSHOTS))
