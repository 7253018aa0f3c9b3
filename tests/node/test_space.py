"""Nodes on small volumes: a minority without space, snapshots in time, and giving space back."""

from contextlib import closing, suppress
from dataclasses import replace
from itertools import count

import pytest

from raftkv.kv.budget import Budget
from raftkv.kv.commands import (
    Compact,
    Condition,
    Delete,
    DeleteRange,
    Put,
    Txn,
)
from raftkv.kv.store import Store
from raftkv.node.events import (
    BackupRequest,
    ConfigChangeRequest,
    Defragmented,
    DefragmentRequest,
    SnapshotRequest,
    SnapshotTaken,
    VolumeMeasured,
)
from raftkv.node.messages import Failure, FailureCode, Pressure, SnapshotOffer
from raftkv.node.space import budget
from raftkv.node.status import alarms_of, cluster_of, problems_of, status_of
from raftkv.raft import AddLearner, PromoteLearner
from raftkv.storage.disk import Pread, Run
from tests.kv.support import dump
from tests.node.single_nodes import SETTINGS, Stepped
from tests.node.volumes import MIB, VOLUME_BYTES, node, store
from tests.simulation.cluster import Climate, member_of
from tests.simulation.engines import LmdbEngines
from tests.simulation.network import Weather


def problems(machine):
    return [each.code for each in problems_of(node(machine))]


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
    assert store(machine).logical_bytes > 0.9 * node(machine).writes.quota.verdict.limit_bytes
    script.wait(1.0)
    assert problems(machine) == ["DiskFull"]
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
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("delay_seconds", [0.0, 0.07])  # shifts the measurements of the volume
def test_a_small_volume_stops_only_its_member_until_it_is_enlarged(start, role, delay_seconds):
    script = start(3)
    script.wait(delay_seconds)
    small = script.first if role == "leader" else script.followers[0]
    script.first = script.followers[1]  # where the client writes
    script.volumes.size_bytes = dict.fromkeys(script.voters, 32 * VOLUME_BYTES)
    script.volumes.size_bytes[small] = VOLUME_BYTES
    for number in range(170):
        assert script.put(number, 16, 99_000)
    script.wait(4.0)
    assert (problems(small)[0], problems(script.first)) == ("DiskFull", [])
    assert script.leader() is not small
    script.volumes.size_bytes[small] *= 32
    script.until(lambda: store(small).key_count == 170 and not problems(small), "recovery")
    assert store(small).compacted_revision == 0


@pytest.mark.parametrize(("role", "applies"), [("leader", True), ("follower", False)])
def test_a_full_follower_stops_applying_before_its_last_megabytes(start, role, applies):
    script = start(3)
    full = script.first if role == "leader" else script.followers[0]
    script.volumes.size_bytes[full] *= 4
    assert all(script.put(number, 16, 99_000) for number in range(20))
    script.volumes.fill(full, budget.COMMIT_BYTES + MIB)
    script.wait(0.5)
    assert not node(full).supervisor.takes_entries
    assert node(full).applying.is_held != applies


@pytest.mark.parametrize(("seconds", "applies"), [(0.5, False), (6.0, True)])
def test_a_follower_keeps_its_last_megabytes_until_writes_are_refused(start, seconds, applies):
    script = start(3)
    full, other = script.followers
    script.volumes.size_bytes[full] *= 4
    assert all(script.put(number, 16, 99_000) for number in range(20))
    script.wait(1.0)
    store(other).engine.commit()
    script.volumes.fill(full, budget.COMMIT_BYTES + MIB)
    script.volumes.fill(other, MIB)
    script.wait(seconds)
    assert not isinstance(script.apply(Delete(b"k00000/000".ljust(16))), Failure)
    script.wait(0.5)
    assert store(full).key_count == 20 - applies
    assert not node(other).supervisor.takes_entries, "the store's next commit needs that space"


def test_a_slow_follower_does_not_fill_its_volume_with_unapplied_entries(start):
    script = start(3)
    slow = script.followers[0]
    assert all(script.put(number, 16, 99_000) for number in range(20))
    script.wait(1.0)
    node(slow).applying._is_prefetching = True  # it waits for its disk
    assert all(script.put(number % 20, 16, 99_000) for number in range(120))
    assert node(slow).core.wal.bytes_from(store(slow).applied_index) < VOLUME_BYTES // 8
    node(slow).applying._is_prefetching = False
    script.until(lambda: store(slow).revision == store(script.first).revision, "it to catch up")


def test_entries_that_were_unapplied_at_the_last_snapshot_count_toward_the_next(start):
    script = start()
    space, wal = node(script.first).space, node(script.first).core.wal
    space._settings = replace(space._settings, snapshot_bytes_min=MIB)
    base_index = wal.base_index
    for _ in range(40):
        assert script.put(0, 16, 99_000)
        wal.bytes_since_snapshot = 0  # as if the entry were older than the snapshot's record
    script.wait(1.0)
    assert wal.base_index > base_index


@pytest.mark.parametrize(
    ("snapshot_seconds", "log_share", "is_postponed"),
    [(0.0, 0.75, False), (1.0, 0.75, True), (1.0, 1.25, False)],
)
def test_a_slow_snapshot_postpones_the_next_within_bounds(
    start, snapshot_seconds, log_share, is_postponed
):
    script = start()
    space, snapshots = node(script.first).space, node(script.first).snapshots
    for number in range(20):
        assert script.put(number, 16, 99_000)
    script.call(script.first, lambda request, _: SnapshotRequest(request))
    space._settings = replace(space._settings, snapshot_bytes_min=1)
    snapshots.duration_seconds, made_count = snapshot_seconds, snapshots.made_count
    for number in range(int(20 * log_share)):
        assert script.put(number, 16, 99_000)
    script.wait(2.0)
    assert (snapshots.made_count == made_count) == is_postponed
    script.wait(10.0)
    assert snapshots.made_count == made_count + 1


def test_a_member_that_is_short_of_space_is_no_spare(start):
    script = start(3)
    short = script.followers[0]
    assert script.put(0)
    script.volumes.fill(short, 64 * MIB)
    for free_mib in range(63, 0, -1):
        script.wait(0.5)
        if node(short).space.volume.pressure >= Pressure.SHORT:
            break
        assert cluster_of(node(script.leader()), script.world.now).fault_tolerance == 1
        script.volumes.fill(short, free_mib * MIB)
    script.wait(2.0)
    cluster = cluster_of(node(script.leader()), script.world.now)
    assert all(member.healthy for member in cluster.members)
    assert [member.name for member in cluster.members if not member.has_space] == [short.name]
    assert cluster.fault_tolerance == 0


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_member_with_a_full_volume_fails_alone_and_says_why(start, role):
    script = start(3)
    full = script.first if role == "leader" else script.followers[0]
    script.first = script.followers[1]
    assert script.put(0)
    script.volumes.fill(full)
    script.wait(0.3)
    assert script.put(0)
    script.wait(4.0)
    assert script.put(0)
    leader = node(script.leader())
    assert {each: problems(each) for each in script.voters if problems(each)} == {
        full: ["DiskFull"]
    }
    cluster = cluster_of(leader, script.world.now)
    (unhealthy,) = [member for member in cluster.members if not member.healthy]
    assert f"no entries, because the volume of {full.name} has " in unhealthy.problem
    assert (cluster.fault_tolerance, alarms_of(leader)) == (0, ())
    assert status_of(node(full), script.world.now).quota_bytes > MIB
    assert store(full).revision < leader.core.store.revision
    script.volumes.free(full)
    script.until(lambda: store(full).revision == leader.core.store.revision, "it to catch up")
    script.until(lambda: status_of(node(full), script.world.now).healthy, "its health")
    assert store(full).compacted_revision == 0


def test_without_space_for_a_majority_writes_are_refused_and_the_alarm_ends_with_its_cause(start):
    script = start(3)
    assert script.put(0)
    assert script.put(0)
    for machine in script.followers:
        script.volumes.fill(machine)
    script.wait(6.0)
    refusal = script.apply(Put(b"k", b"v"))
    assert all(each.name in refusal.detail for each in script.followers)
    assert "delete keys" not in refusal.detail, "that would not help"
    full_ids = tuple(sorted(each.member_id for each in script.followers))
    for machine in script.voters:
        assert (problems(machine), alarms_of(node(machine))) == (["DiskFull"], full_ids)
    assert not isinstance(script.apply(DeleteRange(b"k", b"l", 1000)), Failure)
    assert store(script.first).compacted_revision == 0, "history is not what takes the space"
    for machine in script.followers:
        script.volumes.free(machine)
    script.wait(1.0)
    assert not any(problems(each) or alarms_of(node(each)) for each in script.voters)
    assert script.put(1)


def test_deleted_keys_are_compacted_even_if_the_volume_is_short_of_space(start):
    script = start()
    written = script.fill()
    assert isinstance(script.call(script.first, lambda rid, _: SnapshotRequest(rid)), SnapshotTaken)
    script.volumes.size_bytes[script.first] = int(0.6 * VOLUME_BYTES)
    script.wait(10.0)
    assert node(script.first).writes.quota.verdict.limit_bytes == 0
    script.apply(DeleteRange(b"k%05d" % (written // 8), b"l", 0xFFFF))
    script.wait(10.0)
    assert script.put(0)


def test_a_learner_without_space_for_the_data_is_not_promoted(start):
    script = start(3, spare=1)
    (learner,) = script.spares
    script.volumes.size_bytes[learner] = 6 * MIB
    script.wait(5.5)  # until it has forgotten the larger volume
    for number in range(8):
        assert script.put(number)
    script.change(script.first, AddLearner(member_of(learner), promote_when_caught_up=True))
    script.wait(5.0)
    change = PromoteLearner(learner.member_id)
    refusal = script.call(
        script.first, lambda request, until: ConfigChangeRequest(request, change, None, until)
    )
    assert "volume" in refusal.detail
    members = cluster_of(node(script.first), script.world.now).members
    assert ["volume" in member.problem for member in members if not member.voter] == [True]
    script.volumes.size_bytes[learner] = VOLUME_BYTES
    script.until(lambda: script.raft(learner).is_voter, "its promotion")


def test_every_member_reports_the_size_at_which_writes_are_refused(start):
    script = start(3)  # the configured quota is far larger than the volumes
    script.fill()
    script.wait(2.0)
    for machine in script.voters:
        status = status_of(node(machine), script.world.now)
        assert status.logical_bytes == pytest.approx(status.quota_bytes, rel=0.05)


def test_a_small_volume_does_not_lower_the_default_quota(start):
    script = start(3)
    for machine in script.voters:
        settings = replace(node(machine).settings, quota_follows_volume=True)
        node(machine).space._settings = node(machine).supervisor._settings = settings
    script.volumes.size_bytes[script.followers[0]] = 1024 * MIB
    script.wait(0.5)
    assert node(script.first).space.quota_bytes == MIB
    assert all(script.put(number) for number in range(15))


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
    assert max(alone.node.space._usable) == 100 * MIB


@pytest.mark.long
def test_a_fragmented_store_is_rewritten_instead_of_refusing_writes(start):
    script = start()
    written = script.fill(16, 200)
    for number in range(written):
        keys = [(b"k%05d/%03d" % (number, each)).ljust(16) for each in range(128) if each % 2]
        script.apply(Txn((), tuple(map(Delete, keys)), (), 1000, 0))
    script.wait(10.0)
    accepted = sum(script.put(written + number, 16, 200) for number in range(written // 3))
    assert accepted == written // 3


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


@pytest.fixture
def behind(start):
    """A follower that is cut off, and a function that offers it the leader's snapshot."""
    script = start(3)
    follower = script.followers[0]
    assert all(script.put(number, 16, 99_000) for number in range(20))
    script.only_links([script.first, script.followers[1]])
    assert script.put(20)
    script.call(script.first, lambda request, _: SnapshotRequest(request))
    script.wait(1.0)
    message = SnapshotOffer(
        1, script.raft(script.first).term, 0, node(script.first).snapshots.newest
    )

    def offer():
        node(follower).snapshots.on_message(
            node(follower).core, script.raft(script.first).id, message
        )
        return node(follower).snapshots._incoming is not None

    return script, follower, offer


@pytest.mark.parametrize("request_type", [SnapshotRequest, DefragmentRequest])
def test_a_download_waits_for_another_copy_of_the_store(behind, request_type):
    script, follower, offer = behind
    results = script.ask(follower, lambda request, _: request_type(request))
    while not (store(follower).rewrite or node(follower).snapshots.is_creating):
        assert not results
        script.wait(0.0001)
    assert not offer()
    script.until(lambda: bool(results), "the copy")
    assert offer()


def test_a_rewrite_waits_for_a_download_until_the_leader_is_silent(behind):
    script, follower, offer = behind
    assert offer()
    results = script.ask(follower, lambda request, _: DefragmentRequest(request))
    script.wait(3.0)
    assert not results
    script.until(lambda: results == [Defragmented()], "the rewrite")


def test_the_default_quota_follows_a_grown_volume():
    alone = Stepped()
    space = alone.node.space
    space._settings = replace(space._settings, quota_follows_volume=True)
    for total_bytes, quota_bytes in ((1024 * MIB, 206 * MIB), (2048 * MIB, 462 * MIB)):
        alone.handle(VolumeMeasured(total_bytes, total_bytes, 0))
        alone.tick()
        assert alone.node.writes.quota.quota_bytes == quota_bytes


@pytest.mark.parametrize("mebibytes", [256, 1024, 2048, 100_000])
def test_the_documented_sizing_rule_holds(mebibytes):
    volume_bytes = mebibytes * MIB
    share = budget.store_share_bytes(volume_bytes, volume_bytes, budget.segment_bytes(volume_bytes))
    assert share >= (volume_bytes - 200 * MIB) / 4


def test_the_quota_is_reached_when_the_pages_fill_their_share():
    share_bytes = 1000 * MIB
    assert budget.capacity_bytes(share_bytes, share_bytes, 300 * MIB) == 300 * MIB
    halfway = budget.capacity_bytes(share_bytes, share_bytes // 2, 150 * MIB)
    assert halfway == pytest.approx(300 * MIB, rel=0.02)


@pytest.fixture
def empty(tmp_path):
    engines = LmdbEngines(tmp_path)
    alone = Stepped(engines)
    alone.raise_level()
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
    while not alone.node.snapshots.allocated_bytes:
        alone.complete()
    if is_measured_meanwhile:
        alone.handle(VolumeMeasured(100 * MIB, 28 * MIB, 62 * MIB))
    alone.handle(DefragmentRequest(103))
    alone.settle()
    alone.tick()
    assert isinstance(alone.replies[102], SnapshotTaken)
    assert alone.node.space.free_bytes <= 28 * MIB
    assert not alone.node.space.reclaiming.is_running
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
    assert not alone.node.applying.can_continue, "waiting must not keep the loop busy"
    alone.waiting.append(copying)
    alone.settle()
    alone.tick()
    assert alone.store.key_count == 1


@pytest.mark.parametrize(("free_mebibytes", "waits"), [(20, True), (900, False)])
def test_a_lagging_member_on_a_small_volume_copies_before_it_applies(sparse, free_mebibytes, waits):
    alone, _ = sparse
    alone.handle(SnapshotRequest(100))
    alone.node.health.is_lagging = True
    alone.handle(VolumeMeasured((free_mebibytes + 10) * MIB, free_mebibytes * MIB, 0))
    assert not alone.node.space.is_tight
    assert alone.node.applying.is_held == waits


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
    space = alone.node.space
    space._settings = replace(space._settings, segment_bytes=64 << 10, snapshot_bytes_min=64 * MIB)
    total_bytes, free_bytes = total_mebibytes * MIB, free_mebibytes * MIB
    until = alone.now + 3
    while alone.now < until:
        alone.handle(VolumeMeasured(total_bytes, free_bytes, total_bytes - free_bytes))
        alone.tick()


def test_a_lagging_member_postpones_the_rewrite_of_a_sparse_store(sparse, monkeypatch):
    alone, _ = sparse
    with monkeypatch.context() as patch:
        patch.setattr(type(alone.node.health), "slow_tick", lambda *_: None)
        alone.node.health.is_lagging = True
        for _ in range(7):
            run_on_a_volume(alone, 1000, 900)
    assert alone.node.space.reclaiming.count == 0
    run_on_a_volume(alone, 1000, 900)
    assert alone.node.space.reclaiming.count == 1


@pytest.mark.parametrize("cause", ["snapshot", "delete", "request", "abandoned request"])
def test_a_snapshot_follows_a_rewrite_unless_it_would_only_grow_the_file_again(start, cause):
    script = start()
    script.volumes.size_bytes[script.first] = 4 * VOLUME_BYTES
    engine, snapshots = store(script.first).engine, node(script.first).snapshots
    assert all(script.put(number) for number in range(10))
    with closing(engine.start_copy()):
        for _ in range(30):
            assert script.put(0)
            script.apply(Compact(store(script.first).revision))
            script.wait(0.1)
            engine.commit()
    script.call(script.first, lambda request, _: SnapshotRequest(request))
    made_count, space = snapshots.made_count, node(script.first).space
    assert script.put(0)
    if cause == "delete":
        script.delete_all()
    elif cause == "request":
        script.call(script.first, lambda request, _: DefragmentRequest(request))
    elif cause == "abandoned request":
        space.on_request(DefragmentRequest(-1), script.world.now)
        script.until(lambda: space.reclaiming.is_running, "a rewrite")
        space.on_cancel(-1)
    script.wait(20.0)
    assert store(script.first).engine is not engine
    assert snapshots.made_count - made_count == (cause != "snapshot")


def test_a_rewrite_also_frees_the_log_that_was_written_during_the_last_snapshot(start, monkeypatch):
    script = start()
    script.volumes.size_bytes[script.first] = 4 * VOLUME_BYTES
    core, snapshots = node(script.first).core, node(script.first).snapshots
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
    assert (node(script.first).space.reclaiming.count, snapshots.made_count) == (1, 2)


def test_a_tight_volume_gets_a_snapshot_only_if_that_frees_space(long_keys):
    alone, space = long_keys, long_keys.node.space
    space._rewrite_not_before = float("inf")  # a snapshot would follow it
    run_on_a_volume(alone, 200, 24)
    assert (space.is_tight, alone.node.snapshots.made_count) == (True, 0)
    for number in range(101, 121):  # these fill only the log
        alone.write(number, Put(b"absent", bytes(200_000), Condition(exists=True)))
    run_on_a_volume(alone, 200, 24)
    assert alone.node.snapshots.made_count == 1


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
    alone.node.space._start_rewrite(alone.node.core)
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
    waited_seconds = alone.node.waited_seconds["apply", "large_command"]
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
    assert alone.node.waited_seconds["apply", "space"] > 0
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
