"""Snapshots and rewrites of one node, whose store is sparse or whose volume is nearly full."""

from contextlib import closing, suppress
from dataclasses import replace
from itertools import count

import pytest

from raftkv.kv.budget import Budget
from raftkv.kv.commands import Compact, Condition, Delete, DeleteRange, Put, Sweep, Txn
from raftkv.kv.store import Store
from raftkv.node.events import (
    BackupRequest,
    Defragmented,
    DefragmentRequest,
    SnapshotRequest,
    SnapshotTaken,
    VolumeMeasured,
)
from raftkv.node.messages import Failure, FailureCode
from raftkv.storage.disk import Pread, Run
from tests.kv.support import dump
from tests.node.single_nodes import SETTINGS, Stepped
from tests.node.volumes import MIB, VOLUME_BYTES, node, store
from tests.simulation.engines import LmdbEngines


def test_a_backup_download_does_not_lower_the_capacity(sparse):
    alone, _ = sparse
    alone.handle(BackupRequest(100))
    alone.settle()
    downloaded_bytes = alone.replies[100].snapshot.size_bytes
    alone.write(101, Delete(b"k0"))
    alone.handle(SnapshotRequest(102))
    alone.settle()
    # The removed file is neither free space nor among the node's files.
    alone.handle(VolumeMeasured(100 * MIB, 90 * MIB - downloaded_bytes, 10 * MIB))
    assert max(alone.node.parts.space._usable) == 100 * MIB


@pytest.fixture
def empty(tmp_path):
    engines = LmdbEngines(tmp_path)
    alone = Stepped(engines)
    yield alone, engines
    engines._close()


@pytest.fixture
def sparse(empty):
    """A node whose store has a few keys, and mostly free pages."""
    alone, engines = empty
    for number in range(40):
        alone.write(number + 1, Put(b"k%d" % (number % 2), bytes(200_000)))
    alone.write(50, Compact(alone.store.revision))
    while not alone.store.is_swept:
        alone.tick()
    alone.finish_entry()
    alone.write(51, Sweep(9))  # the leader keeps the value that the last revision has replaced
    alone.finish_entry()
    return alone, engines


def test_a_snapshot_releases_the_store_before_it_is_verified(sparse):
    alone, _ = sparse
    alone.handle(SnapshotRequest(100))
    while not isinstance(alone.waiting[0].ops[0], Pread):
        alone.complete()
    assert alone.store.engine._copies == set()


@pytest.mark.parametrize("is_measured_meanwhile", [True, False])
def test_the_space_of_a_replaced_snapshot_is_used_only_once_it_is_measured(
    empty, is_measured_meanwhile
):
    alone, _ = empty
    for number in range(12):
        alone.write(number + 1, Put(b"k%d" % number, bytes(MIB)))
    alone.handle(SnapshotRequest(100))
    alone.settle()
    alone.write(101, Delete(b"k0"))
    alone.handle(VolumeMeasured(100 * MIB, 40 * MIB, 50 * MIB), SnapshotRequest(102))
    while not alone.node.parts.snapshots.allocated_bytes:
        alone.complete()
    if is_measured_meanwhile:
        alone.handle(VolumeMeasured(100 * MIB, 28 * MIB, 62 * MIB))
    alone.handle(DefragmentRequest(103))
    alone.settle()
    alone.tick()
    assert isinstance(alone.replies[102], SnapshotTaken)
    assert alone.node.parts.space.free_bytes <= 28 * MIB
    assert not alone.node.parts.space.reclaiming.is_running
    assert 103 not in alone.replies

    alone.handle(VolumeMeasured(100 * MIB, 40 * MIB, 50 * MIB))
    while 103 not in alone.replies:
        alone.tick()
    assert alone.replies[103] == Defragmented()


@pytest.mark.parametrize(("free_mebibytes", "waits"), [(5, True), (7, True), (50, False)])
def test_entries_wait_for_the_copy_if_the_volume_is_nearly_full(sparse, free_mebibytes, waits):
    alone, _ = sparse
    alone.handle(SnapshotRequest(100))
    copying = alone.waiting.pop()
    alone.handle(VolumeMeasured(100 * MIB, free_mebibytes * MIB, 50 * MIB))
    alone.tick()
    alone.write(101, Delete(b"k0"))
    assert (101 not in alone.replies) == waits
    assert not alone.node.parts.applying.can_continue, "waiting must not keep the loop busy"
    alone.waiting.append(copying)
    alone.settle()
    alone.tick()
    assert alone.store.key_count == 1


@pytest.mark.parametrize(("free_mebibytes", "waits"), [(20, True), (900, False)])
def test_a_lagging_member_on_a_small_volume_copies_before_it_applies(sparse, free_mebibytes, waits):
    alone, _ = sparse
    alone.handle(SnapshotRequest(100))
    alone.node.parts.health.is_lagging = True
    alone.handle(VolumeMeasured((free_mebibytes + 10) * MIB, free_mebibytes * MIB, 0))
    assert not alone.node.parts.space.is_tight
    assert alone.node.parts.applying.is_held == waits


def test_defragment_shrinks_the_file_and_keeps_concurrent_writes(sparse):
    alone, engines = sparse
    assert alone.store.engine.size_bytes() > 4 * MIB
    alone.handle(DefragmentRequest(100))
    for number in count(101):
        alone.write(number, Put(b"new%d" % number, b"v"))
        alone.tick()
        if 100 in alone.replies:
            break
    assert alone.replies[100] == Defragmented()
    assert alone.store.engine.size_bytes() < 2 * MIB
    assert alone.store.key_count == 2 + number - 100
    expected = dump(alone.store.engine)
    alone.store.engine.commit()
    assert dump(engines.open()) == expected, "after a kill, the new file is trusted"


def test_a_rewrite_waits_for_a_large_command(sparse):
    alone, _ = sparse
    alone.store.chunk_keys, alone.store.engine.budget = 1, Budget(1, overdraft=1)
    alone.handle(DefragmentRequest(100))
    alone.tick()
    alone.write(101, Txn((), tuple(Put(b"new%d" % each, b"") for each in range(100)), (), 100, 0))
    position = alone.store.rewrite._position
    for _ in range(3):
        alone.tick()
    assert (alone.store.is_paused, alone.store.rewrite._position) == (True, position)
    while 100 not in alone.replies:
        alone.tick()
    assert (alone.replies[100], alone.store.key_count) == (Defragmented(), 102)


@pytest.fixture
def long_keys(empty):
    alone, _ = empty
    for number in range(100):
        alone.write(number + 1, Put((b"k%d" % number).ljust(5000), b""))
    return alone


def run_on_a_volume(alone, total_mebibytes, free_mebibytes):
    """Let three seconds pass on a volume without other files."""
    space = alone.node.parts.space
    space._settings = replace(space._settings, segment_bytes=64 << 10, snapshot_bytes_min=64 * MIB)
    total_bytes, free_bytes = total_mebibytes * MIB, free_mebibytes * MIB
    until = alone.now + 3
    while alone.now < until:
        alone.handle(VolumeMeasured(total_bytes, free_bytes, total_bytes - free_bytes))
        alone.tick()


def test_a_lagging_member_postpones_the_rewrite_of_a_sparse_store(sparse, monkeypatch):
    alone, _ = sparse
    with monkeypatch.context() as patch:
        patch.setattr(type(alone.node.parts.health), "slow_tick", lambda *_: None)
        alone.node.parts.health.is_lagging = True
        for _ in range(7):
            run_on_a_volume(alone, 1000, 900)
    assert alone.node.parts.space.reclaiming.count == 0
    run_on_a_volume(alone, 1000, 900)
    assert alone.node.parts.space.reclaiming.count == 1


@pytest.mark.parametrize("cause", ["snapshot", "delete", "request", "abandoned request"])
def test_a_snapshot_follows_a_rewrite_unless_it_would_only_grow_the_file_again(start, cause):
    script = start()
    script.volumes.size_bytes[script.first] = 4 * VOLUME_BYTES
    engine, snapshots = store(script.first).engine, node(script.first).parts.snapshots
    assert all(script.put(number) for number in range(10))
    with closing(engine.start_copy()):
        for _ in range(30):
            assert script.put(0)
            script.apply(Compact(store(script.first).revision))
            script.wait(0.1)
            engine.commit()
    script.call(script.first, lambda request, _: SnapshotRequest(request))
    made_count, space = snapshots.made_count, node(script.first).parts.space
    assert script.put(0)
    if cause == "delete":
        script.delete_all()
    elif cause == "request":
        script.call(script.first, lambda request, _: DefragmentRequest(request))
    elif cause == "abandoned request":
        space.on_request(script.first.process.node.core, DefragmentRequest(-1), script.world.now)
        script.until(lambda: space.reclaiming.is_running, "a rewrite")
        space.on_cancel(-1)
    script.wait(20.0)
    assert store(script.first).engine is not engine
    assert snapshots.made_count - made_count == (cause != "snapshot")


def test_a_rewrite_also_frees_the_log_that_was_written_during_the_last_snapshot(start, monkeypatch):
    script = start()
    script.volumes.size_bytes[script.first] = 4 * VOLUME_BYTES
    core, snapshots = node(script.first).core, node(script.first).parts.snapshots
    assert all(script.put(number) for number in range(10))
    submit, held = script.cluster._submit, []
    with monkeypatch.context() as patch:
        patch.setattr(script.cluster, "_submit", lambda *arguments: held.append(arguments))
        snapshots.create(core)
        script.until(lambda: held, "the snapshot's first operation")
    for _ in range(200):
        script.apply(Put(b"overwritten", bytes(20_000)))
    script.apply(Compact(core.store.revision))
    submit(*held.pop())
    script.wait(20.0)
    assert (node(script.first).parts.space.reclaiming.count, snapshots.made_count) == (1, 2)


def test_a_tight_volume_gets_a_snapshot_only_if_that_frees_space(long_keys):
    alone, space = long_keys, long_keys.node.parts.space
    space._rewrite_not_before = float("inf")  # a snapshot would follow it
    run_on_a_volume(alone, 200, 24)
    assert (space.is_tight, alone.node.parts.snapshots.made_count) == (True, 0)
    for number in range(101, 121):  # these fill only the log
        alone.write(number, Put(b"absent", bytes(200_000), Condition(exists=True)))
    run_on_a_volume(alone, 200, 24)
    assert alone.node.parts.snapshots.made_count == 1


@pytest.mark.parametrize(("free_mebibytes", "is_compacted"), [(2, True), (4, False)])
def test_history_ends_if_it_keeps_a_sparse_store_from_being_rewritten(
    sparse, free_mebibytes, is_compacted
):
    alone, _ = sparse
    compacted_revision = alone.store.compacted_revision
    for number in range(101, 111):
        alone.write(number, Put(b"k0", bytes(200_000)))
    run_on_a_volume(alone, 22, free_mebibytes)
    assert (alone.store.compacted_revision > compacted_revision) == is_compacted


def test_a_large_delete_ends_a_rewrite_that_nobody_asked_for(long_keys):
    alone = long_keys
    alone.node.parts.space._start_rewrite(alone.node.core)
    alone.write(101, DeleteRange(b"k", b"l", 1000))
    assert alone.store.rewrite is not None
    for _ in range(10):
        alone.tick()
    assert (alone.store.is_paused, alone.store.rewrite) == (True, None)


def test_a_rewrite_gives_up_the_space_that_a_large_command_waits_for(long_keys):
    alone = long_keys
    alone.handle(DefragmentRequest(200))
    alone.tick()
    alone.write(101, DeleteRange(b"k", b"l", 1000))
    alone.handle(VolumeMeasured(100 * MIB, 3 * MIB // 2, 10 * MIB))
    alone.tick()
    assert alone.replies[200].code is FailureCode.QUOTA


@pytest.mark.parametrize(("free_share", "result"), [(1.0, Failure), (2.0, Defragmented)])
def test_a_rewrite_ends_as_soon_as_its_remainder_does_not_fit(long_keys, free_share, result):
    alone = long_keys
    alone.handle(DefragmentRequest(200))
    alone.tick()
    free_bytes = int(free_share * alone.store.engine.used_bytes())
    alone.handle(VolumeMeasured(100 * MIB, free_bytes, 10 * MIB))
    assert (alone.store.rewrite is None) == (result is Failure)
    while 200 not in alone.replies:
        alone.tick()
    assert type(alone.replies[200]) is result


def test_a_wait_is_counted_in_full_if_the_ticks_are_late(long_keys):
    alone = long_keys
    alone.write(101, DeleteRange(b"k", b"l", 1000))
    alone.tick()
    alone.now += 0.1
    alone.tick()
    waited_seconds = alone.node.parts.timings.waited_seconds["apply", "large_command"]
    assert waited_seconds == pytest.approx(0.1 + 2 * SETTINGS.tick_seconds)


def test_a_large_delete_waits_instead_of_filling_the_volume(long_keys):
    alone = long_keys
    alone.write(101, DeleteRange(b"k", b"l", 1000), seconds=1.0)
    alone.handle(VolumeMeasured(100 * MIB, MIB // 2, 10 * MIB))
    size_bytes = alone.store.engine.size_bytes()
    for _ in range(400):
        alone.tick()
    assert isinstance(alone.replies[101], Failure), "its client does not wait for ever"
    assert alone.store.engine.size_bytes() - size_bytes < MIB // 2
    assert alone.node.parts.timings.waited_seconds["apply", "space"] > 0
    alone.handle(VolumeMeasured(100 * MIB, 90 * MIB, 10 * MIB))
    for _ in range(200):
        alone.tick()
    assert (alone.store.key_count, alone.stops()) == (0, [])


@pytest.mark.parametrize("calls_before_crash", range(8))
def test_a_crash_while_switching_files_leaves_a_whole_store_or_none(
    sparse, calls_before_crash, monkeypatch
):
    alone, engines = sparse
    alone.handle(DefragmentRequest(100))
    alone.tick()
    while alone.store.rewrite is not None:
        alone.handle()
    ((clean_up,),) = [each.ops for each in alone.waiting]
    assert isinstance(clean_up, Run)
    calls = count()

    def crashing(method):
        def call(*arguments):
            if next(calls) == calls_before_crash:
                raise InterruptedError
            method(*arguments)

        return call

    with monkeypatch.context() as patched, suppress(InterruptedError):
        for name in ("remove", "remove_tree", "rename", "write", "sync_directory"):
            patched.setattr(engines._files, name, crashing(getattr(engines._files, name)))
        clean_up.function()
    reopened = Store(engines.open())
    assert reopened.applied_index == 0 or reopened.key_count == 2
    assert (reopened.applied_index == 0) == (engines.rebuild_reason is not None)


def test_a_small_store_is_rewritten_in_the_last_free_space(sparse):
    alone, _ = sparse
    for _ in range(20):
        alone.handle(VolumeMeasured(100 * MIB, SETTINGS.segment_bytes, 99 * MIB))
        alone.tick()
    assert alone.store.engine.size_bytes() < MIB
    assert alone.node.parts.snapshots.made_count == 1


def test_the_log_continues_in_less_space_than_a_segment():
    alone = Stepped()
    alone.write(1, Put(b"k", bytes(SETTINGS.segment_bytes - 20_000)))
    alone.disk.capacity_bytes = SETTINGS.segment_bytes * 3 // 2
    for number in range(2, 100):
        alone.write(number, Delete(b"k"))
    assert (alone.stops(), len(alone.replies)) == ([], 99)


def test_defragment_is_refused_if_the_copy_does_not_fit(sparse):
    alone, _ = sparse
    alone.handle(VolumeMeasured(100 * MIB, MIB // 4, 10 * MIB), DefragmentRequest(100))
    for _ in range(3):
        alone.tick()
    assert alone.replies[100].code is FailureCode.QUOTA
    assert alone.stops() == []
