"""Restoring a backup, on the simulated disk."""

import hashlib
from functools import partial
from io import BytesIO
from random import Random

import pytest
from msgspec.structs import replace

from raftkv.backup.backup_file import VerifiedBlob, etcd_padding, read_info, verify_file
from raftkv.backup.restore import NotEmptyError, Restored, load_backup, restore
from raftkv.kv.engine import StoreError
from raftkv.kv.restoring import first_revision
from raftkv.levels import LATEST_LEVEL, SNAPSHOT_FORMATS
from raftkv.node.events import DiskDone, SubmitDisk
from raftkv.node.node import Node
from raftkv.node.settings import NodeSettings
from raftkv.storage.disk import Listdir, Mkdir
from raftkv.storage.errors import SnapshotRefusedError, StorageError
from raftkv.storage.snapshots import SnapshotInfo
from raftkv.storage.trailer import HEADER_BYTES, TRAILER_BYTES
from tests.backup.support import make_backup
from tests.kv.memory_engine import MemoryEngineFactory
from tests.simulation.disk import Crash, SimDisk

NOW_MS = 1_800_000_000_000
SETTINGS = NodeSettings(
    name="r1", peer_url="r1:1", client_url="http://r1", version="test", segment_bytes=1 << 16
)


def run_restore(
    disk: SimDisk, engines: MemoryEngineFactory, backup: bytes, info: SnapshotInfo
) -> Restored:
    loader = partial(load_backup, BytesIO(backup), info, lambda _: None)
    return restore(disk, engines, Random(1), SETTINGS, loader, cluster_id="new", now_ms=NOW_MS)


def start(disk: SimDisk, engines: MemoryEngineFactory) -> Node:
    """Start a node on the disk and run its recovery."""
    node = Node(SETTINGS, engines, Random(2))
    waiting = [effect for effect in node.start(0.0) if isinstance(effect, SubmitDisk)]
    while waiting:
        submission = waiting.pop(0)
        done = DiskDone(submission.submission, disk.perform(submission.ops))
        waiting += [e for e in node.handle([done], 0.0) if isinstance(e, SubmitDisk)]
    return node


def test_a_restored_cluster_continues_far_beyond_its_backup() -> None:
    info, backup, old = make_backup()
    disk, engines = SimDisk(), MemoryEngineFactory()
    restored = run_restore(disk, engines, backup, info)
    assert (
        restored.revision == first_revision(old.revision, NOW_MS) + 1
    )  # the new token of the lock
    assert restored.keys == old.key_count
    node = start(disk, engines)
    assert node.core is not None
    store = node.core.store
    assert node.core.identity.cluster_id == "new"
    assert store.revision == restored.revision
    assert (store.lease_count, store.lock_count) == (3, 1)
    item = store.get(b"leased")
    assert item is not None
    assert item == old.get(b"leased")
    assert store.compacted_revision == restored.revision
    assert node.core.raft.is_voter
    assert node.core.raft.conf_state.voters == (restored.member.id,)


def test_a_restored_node_recovers_from_its_snapshot_too() -> None:
    info, backup, old = make_backup()
    disk = SimDisk()
    run_restore(disk, MemoryEngineFactory(), backup, info)
    node = start(disk, MemoryEngineFactory())  # the engine is lost
    assert node.core is not None
    assert node.core.store.key_count == old.key_count


def test_a_backup_is_restored_into_an_empty_directory_only() -> None:
    info, backup, _ = make_backup()
    disk = SimDisk()
    disk.perform((Mkdir("something"),))
    with pytest.raises(NotEmptyError, match="something"):
        run_restore(disk, MemoryEngineFactory(), backup, info)


@pytest.mark.parametrize("offset", [0, 100, 70_000, -1])
def test_a_damaged_backup_is_refused(offset: int) -> None:
    info, backup, _ = make_backup()
    damaged = bytearray(backup)
    damaged[offset] ^= 1
    with pytest.raises(SnapshotRefusedError):
        run_restore(SimDisk(), MemoryEngineFactory(), bytes(damaged), info)


def test_an_engine_never_gets_the_whole_of_a_damaged_copy() -> None:
    info, backup, _ = make_backup()
    for offset in range(HEADER_BYTES - 1, len(backup), 7):
        damaged = bytearray(backup)
        damaged[offset] ^= 1
        blob = VerifiedBlob(BytesIO(damaged), info, lambda _: None)
        blob.read(info.blob_bytes - 1)
        with pytest.raises(SnapshotRefusedError):
            blob.read(1)


def test_damage_at_the_start_of_the_copy_is_reported_as_damage() -> None:
    info, backup, _ = make_backup()
    damaged = backup[:HEADER_BYTES] + b"?" + backup[HEADER_BYTES + 1 :]
    with pytest.raises(SnapshotRefusedError, match="hash does not match"):
        run_restore(SimDisk(), MemoryEngineFactory(), damaged, info)


@pytest.mark.parametrize("size", [0, 100, HEADER_BYTES + 100, -TRAILER_BYTES, -1])
def test_a_backup_that_is_truncated_during_the_restore_is_refused(size: int) -> None:
    info, backup, _ = make_backup()
    with pytest.raises(SnapshotRefusedError, match="truncated"):
        run_restore(SimDisk(), MemoryEngineFactory(), backup[:size], info)


def test_a_backup_that_is_replaced_during_the_restore_is_refused() -> None:
    info, backup, _ = make_backup()
    with pytest.raises(SnapshotRefusedError, match="replaced"):
        run_restore(SimDisk(), MemoryEngineFactory(), backup, replace(info, digest=bytes(32)))


def test_a_restore_hashes_the_backup_and_the_new_snapshot_once_each(monkeypatch) -> None:
    def counted(**options):
        hashes.append(options)
        return blake2b(**options)

    info, backup, _ = make_backup()
    hashes, blake2b = [], hashlib.blake2b
    monkeypatch.setattr(hashlib, "blake2b", counted)
    run_restore(SimDisk(), MemoryEngineFactory(), backup, info)
    assert len(hashes) == 2


def test_a_backup_of_a_later_level_is_refused() -> None:
    info, backup, _ = make_backup(level=LATEST_LEVEL.number + 1)
    with pytest.raises(StoreError, match=f"command level {LATEST_LEVEL.number + 1}, which raftkv"):
        run_restore(SimDisk(), MemoryEngineFactory(), backup, info)


def test_a_backup_of_a_later_format_is_refused_by_its_header(tmp_path) -> None:
    later = max(SNAPSHOT_FORMATS) + 1
    info, backup, _ = make_backup(record_format=later)
    with pytest.raises(StoreError, match=f"format {later}, which raftkv"):
        run_restore(SimDisk(), MemoryEngineFactory(), backup, info)
    with pytest.raises(ValueError, match=f"format {later}, which raftkv"):
        verify_file(BytesIO(backup), tmp_path)


def test_a_restore_that_was_interrupted_is_never_mistaken_for_a_node() -> None:
    info, backup, old = make_backup()
    op_number = 0
    while True:
        disk, engines = SimDisk(), MemoryEngineFactory()
        op_number += 1
        disk.crash_at(op_number)
        try:
            run_restore(disk, engines, backup, info)
        except Crash:
            disk.power_loss(Random(op_number))
        else:
            assert op_number > 10
            return
        disk.cancel_faults()
        is_untouched = not {name for name, _ in listing(disk)} - {"identity.tmp"}
        try:
            node = start(disk, MemoryEngineFactory())
        except StorageError:
            continue  # refused, as it should be
        assert (
            node.is_stopped
            or is_untouched
            or (node.core is not None and node.core.store.key_count == old.key_count)
        )


def listing(disk: SimDisk) -> list[tuple[str, int]]:
    (names,) = disk.perform((Listdir("."),))
    assert isinstance(names, list)
    return names


def test_a_backup_is_recognised_alone_and_in_the_file_that_etcdctl_saves() -> None:
    info, backup, _ = make_backup()
    assert read_info(BytesIO(backup)) == info
    padding = etcd_padding(len(backup))
    saved = backup + padding + bytes(range(32))
    assert len(saved) % 512 == 32
    assert read_info(BytesIO(saved)) == info
    for broken in (saved[:-1], saved + b"0", backup + b"0", backup[:-1]):
        with pytest.raises(ValueError):  # noqa: PT011
            read_info(BytesIO(broken))
