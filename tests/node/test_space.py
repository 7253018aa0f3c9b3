"""Nodes on small volumes: the quota in force, snapshots in time, and giving space back."""

from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count
from unittest.mock import patch

import pytest

from raftkv.kv.commands import LEVEL_3, Compact, Delete, DeleteRange, Put, Txn, encode_command
from raftkv.kv.store import Store
from raftkv.node import budget
from raftkv.node.events import (
    Defragmented,
    DefragmentRequest,
    SnapshotRequest,
    SnapshotTaken,
    VolumeMeasured,
    WriteRequest,
)
from raftkv.node.messages import Failure, FailureCode
from raftkv.raft import AddLearner
from raftkv.storage.disk import Pread, Run
from tests.kv.support import dump
from tests.node.test_large_commands import Stepped
from tests.node.test_stalls_and_slices import SETTINGS
from tests.simulation.cluster import Climate, Cluster, member_of
from tests.simulation.engines import LmdbEngines
from tests.simulation.network import Weather
from tests.simulation.scenarios import Script
from tests.simulation.volumes import Volumes

MIB = 1 << 20
VOLUME_BYTES = 32 * MIB


class OnVolumes(Script):
    """A cluster at the current command level, with real stores on small volumes."""

    def __init__(self, directory, size, climate=None):
        with patch(
            "tests.simulation.scenarios.Cluster", partial(Cluster, lmdb_directory=directory)
        ):
            super().__init__(1, size, climate or Climate(Weather()))
        self.cluster.probes_members = True
        self.volumes = Volumes(self.cluster, VOLUME_BYTES)
        self.first = self.elected(self.voters)
        self.followers = [each for each in self.voters if each is not self.first]
        self.until(lambda: all(store(m).command_level >= LEVEL_3 for m in self.voters), "level 3")

    def apply(self, command):
        data = encode_command(command)
        return self.call(self.first, lambda request, until: WriteRequest(request, data, until))

    def put(self, number, key_bytes=16, value_bytes=2100):
        """Write about 100 kB, and return whether that was accepted."""
        keys = range(min(128, 100_000 // (key_bytes + value_bytes)))
        value = bytes(value_bytes)
        puts = [Put((b"k%05d/%03d" % (number, each)).ljust(key_bytes), value) for each in keys]
        result = self.apply(Txn((), tuple(puts), (), 1000, 0))
        assert not isinstance(result, Failure) or result.code is FailureCode.QUOTA, result
        return not isinstance(result, Failure)

    def fill(self, *sizes):
        return next(number for number in count() if not self.put(number, *sizes))

    def delete_all(self):
        self.apply(DeleteRange(b"k", b"l", 0xFFFF))
        self.apply(Compact(store(self.first).revision))

    def wait(self, seconds):
        self.world.run_until(self.world.now + seconds)

    def close(self):
        for machine in self.voters:
            machine.engines._close()


def node(machine):
    return machine.process.node


def store(machine):
    return node(machine).core.store


def problems(machine):
    return [each.code for each in node(machine).space.problems(store(machine).logical_bytes)]


@pytest.fixture
def start(tmp_path):
    started = []

    def start(size=1, climate=None):
        started.append(OnVolumes(tmp_path, size, climate))
        return started[-1]

    yield start
    started[0].close()


@pytest.mark.parametrize(
    "sizes",
    [
        (16, 2100),
        (16, 100_000 - 16),
        pytest.param((16, 4100), marks=pytest.mark.long),
        pytest.param((600, 1), marks=pytest.mark.long),
        pytest.param((5000, 1), marks=pytest.mark.long),
        pytest.param((16, 1), marks=pytest.mark.long),
    ],
)
def test_writes_stop_before_the_volume_is_full_and_the_rest_continues(start, sizes):
    script = start()  # its quota and `snapshot_bytes_min` are far larger than the volume
    (machine,) = script.voters
    script.fill(*sizes)
    assert VOLUME_BYTES / 6 < store(machine).engine.used_bytes() < VOLUME_BYTES / 4
    assert store(machine).logical_bytes > 0.9 * node(machine).space.quota_bytes
    assert problems(machine) == ["DiskNearlyFull"]
    assert isinstance(script.call(machine, lambda rid, _: SnapshotRequest(rid)), SnapshotTaken)
    script.delete_all()
    assert any(script.put(0, *sizes) for _ in range(5)), "each attempt waits for the sweep"


@pytest.mark.long
def test_the_log_stays_within_the_volume_whatever_its_setting_is(start):
    script = start()
    for number in range(400):  # more than the volume holds
        assert script.put(number % 10, 16, 99_000)
    assert node(script.first).snapshots.made_count > 5


@pytest.mark.long
def test_the_smallest_volume_decides_until_it_is_enlarged(start):
    script = start(3)
    small = script.followers[0]
    script.volumes.size_bytes = dict.fromkeys(script.voters, 32 * VOLUME_BYTES)
    script.volumes.size_bytes[small] = VOLUME_BYTES
    written = script.fill()
    assert store(small).engine.used_bytes() < VOLUME_BYTES / 4
    script.volumes.size_bytes[small] *= 2
    script.wait(1.0)
    assert script.put(written)


def test_a_follower_with_a_full_volume_stops_writes_only_while_it_runs(start):
    script = start(3)
    full = script.followers[0]
    assert script.put(0)
    script.volumes.foreign_bytes[full] = script.volumes.measured(full).free_bytes - MIB
    script.wait(0.3)
    assert not script.put(1)
    script.wait(5.0)
    assert [problems(each) for each in (script.first, *script.followers)] == [
        ["DiskFull"],
        ["DiskFull"],
        [],
    ]
    assert not isinstance(script.apply(DeleteRange(b"k", b"l", 1000)), Failure)
    script.cluster.kill(full)
    script.wait(3.1)
    assert script.put(1)


def test_a_nearly_full_learner_takes_no_entries_until_its_snapshot_is_complete():
    script = Script(1, 3, spare=1)
    leader, (learner,) = script.elected(script.voters), script.spares
    script.change(leader, AddLearner(member_of(learner)))
    script.until(lambda: store(learner).applied_index == store(leader).applied_index, "the log")
    node(learner).snapshots.is_creating = True
    script.cluster.deliver(learner, learner.process, VolumeMeasured(100 * MIB, MIB, 99 * MIB))
    script.world.run_until(script.world.now + 0.1)
    last_index, data = script.raft(learner).last_index, encode_command(Put(b"k", b"v"))
    script.call(leader, lambda request, until: WriteRequest(request, data, until))
    script.world.run_until(script.world.now + 2.0)
    assert script.raft(learner).last_index == last_index
    assert script.raft(learner).leader_id == script.raft(leader).id
    node(learner).snapshots.is_creating = False
    script.until(lambda: store(learner).key_count == 1, "the learner to catch up")


@pytest.mark.long
def test_members_give_space_back_by_themselves_one_at_a_time(start):
    script = start(3, Climate(Weather(), snapshot_bytes_min=MIB))
    busy_counts = set()

    def count_busy(*_):
        nodes = map(node, script.voters)
        busy_counts.add(
            sum(n.snapshots.is_creating or n.space.reclaiming.is_running for n in nodes)
        )

    script.cluster.on_turn = count_busy
    for number in range(25):
        assert script.put(number)
        script.wait(0.1)
    script.delete_all()
    assert all(store(each).engine.size_bytes() > MIB for each in script.voters)
    script.wait(20.0)
    assert all(script.volumes.measured(each).own_bytes < MIB / 2 for each in script.voters)
    assert busy_counts == {0, 1}


def test_the_default_quota_follows_a_grown_volume():
    alone = Stepped()
    space = alone.node.space
    space._settings = replace(space._settings, quota_follows_volume=True)
    for total_bytes, quota_bytes in ((1024 * MIB, 206 * MIB), (2048 * MIB, 462 * MIB)):
        alone.handle(VolumeMeasured(total_bytes, total_bytes, 0))
        alone.tick()
        assert alone.node.writes.quota.limit_bytes == quota_bytes


@pytest.mark.parametrize("mebibytes", [256, 1024, 2048, 100_000])
def test_the_documented_sizing_rule_holds(mebibytes):
    volume_bytes = mebibytes * MIB
    share = budget.store_share_bytes(volume_bytes, volume_bytes, budget.segment_bytes(volume_bytes))
    assert share >= (volume_bytes - 200 * MIB) / 4


def test_the_quota_is_reached_when_the_pages_fill_their_share():
    share_bytes = 1000 * MIB
    assert budget.fitting_quota_bytes(share_bytes, share_bytes, 300 * MIB) == 300 * MIB
    halfway = budget.fitting_quota_bytes(share_bytes, share_bytes // 2, 150 * MIB)
    assert halfway == pytest.approx(300 * MIB, rel=0.02)


@pytest.fixture
def sparse(tmp_path):
    """A node whose store has a few keys, and mostly free pages."""
    engines = LmdbEngines(tmp_path)
    alone = Stepped(engines)
    alone.raise_level()
    for number in range(40):
        alone.write(number + 1, Put(b"k%d" % (number % 2), bytes(200_000)))
    alone.write(50, Compact(alone.store.revision))
    while not alone.store.is_swept:
        alone.tick()
    yield alone, engines
    engines._close()


def test_a_snapshot_releases_the_store_before_it_is_verified(sparse):
    alone, _ = sparse
    alone.handle(SnapshotRequest(100))
    while not isinstance(alone.waiting[0].ops[0], Pread):
        alone.complete()
    assert alone.store.engine._copies == set()


@pytest.mark.parametrize(("free_mebibytes", "waits"), [(5, True), (50, False)])
def test_entries_wait_for_the_copy_if_the_volume_is_nearly_full(sparse, free_mebibytes, waits):
    alone, _ = sparse
    alone.handle(SnapshotRequest(100))
    copying = alone.waiting.pop()
    alone.handle(VolumeMeasured(100 * MIB, free_mebibytes * MIB, 50 * MIB))
    alone.tick()
    alone.write(101, Delete(b"k0"))
    assert (101 not in alone.replies) == waits
    assert not alone.node.applying.can_continue, "waiting must not keep the loop busy"
    alone.waiting.append(copying)
    alone.settle()
    alone.tick()
    assert alone.store.key_count == 1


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
    alone.handle(VolumeMeasured(100 * MIB, SETTINGS.segment_bytes, 99 * MIB))
    for _ in range(20):
        alone.tick()
    assert alone.store.engine.size_bytes() < MIB
    assert alone.node.snapshots.made_count == 1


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
