"""Nodes on small volumes: a minority without space, snapshots in time, and giving space back."""

from dataclasses import replace
from itertools import count

import pytest

from raftkv.kv.commands import (
    Compact,
    Delete,
    DeleteRange,
    Put,
    Txn,
)
from raftkv.node.events import (
    ConfigChangeRequest,
    Defragmented,
    DefragmentRequest,
    SnapshotRequest,
    SnapshotTaken,
    VolumeMeasured,
)
from raftkv.node.messages import Failure, Pressure, SnapshotOffer
from raftkv.node.space import budget
from raftkv.node.status import alarms_of, cluster_of, problems_of, status_of
from raftkv.node.tuning import REPORT_SECONDS
from raftkv.raft import AddLearner, PromoteLearner
from tests.node.single_nodes import Stepped
from tests.node.volumes import MIB, VOLUME_BYTES, node, store
from tests.simulation.cluster import Climate, member_of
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
    assert store(machine).logical_bytes > 0.9 * node(machine).parts.writes.quota.verdict.limit_bytes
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
        if number % 10 == 9:  # or the history would compete for the space
            script.apply(Compact(store(script.first).revision))
    assert node(script.first).parts.snapshots.made_count > 5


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
    assert not node(full).parts.supervisor.takes_entries
    assert node(full).parts.applying.is_held != applies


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
    assert not node(other).parts.supervisor.takes_entries, (
        "the store's next commit needs that space"
    )


def test_a_slow_follower_does_not_fill_its_volume_with_unapplied_entries(start):
    script = start(3)
    slow = script.followers[0]
    assert all(script.put(number, 16, 99_000) for number in range(20))
    script.wait(1.0)
    node(slow).parts.applying._is_prefetching = True  # it waits for its disk
    assert all(script.put(number % 20, 16, 99_000) for number in range(120))
    assert node(slow).core.wal.bytes_from(store(slow).applied_index) < VOLUME_BYTES // 8
    node(slow).parts.applying._is_prefetching = False
    script.until(lambda: store(slow).revision == store(script.first).revision, "it to catch up")


def test_entries_that_were_unapplied_at_the_last_snapshot_count_toward_the_next(start):
    script = start()
    space, wal = node(script.first).parts.space, node(script.first).core.wal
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
    space, snapshots = node(script.first).parts.space, node(script.first).parts.snapshots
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
        if node(short).parts.space.volume.pressure >= Pressure.SHORT:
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
    assert node(script.first).parts.writes.quota.verdict.limit_bytes == 0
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
    # A member's estimate of its capacity falls as it fills. A burst can pass the final figure
    # before the leader hears of it, so leave time for a report after each write.
    for number in count():
        if not script.put(number):
            break
        script.wait(REPORT_SECONDS)
    script.wait(2.0)
    for machine in script.voters:
        status = status_of(node(machine), script.world.now)
        assert status.logical_bytes == pytest.approx(status.quota_bytes, rel=0.03)  # one write


def test_a_small_volume_does_not_lower_the_default_quota(start):
    script = start(3)
    for machine in script.voters:
        settings = replace(node(machine).settings, quota_follows_volume=True)
        node(machine).parts.space._settings = node(machine).parts.supervisor._settings = settings
    script.volumes.size_bytes[script.followers[0]] = 1024 * MIB
    script.wait(0.5)
    assert node(script.first).parts.space.quota_bytes == MIB
    assert all(script.put(number) for number in range(15))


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
            sum(n.parts.snapshots.is_creating or n.parts.space.reclaiming.is_running for n in nodes)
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
        1, script.raft(script.first).term, 0, node(script.first).parts.snapshots.newest
    )

    def offer():
        node(follower).parts.snapshots.on_message(
            node(follower).core, script.raft(script.first).id, message, node(follower).turn.now
        )
        return node(follower).parts.snapshots._incoming is not None

    return script, follower, offer


@pytest.mark.parametrize("request_type", [SnapshotRequest, DefragmentRequest])
def test_a_download_waits_for_another_copy_of_the_store(behind, request_type):
    script, follower, offer = behind
    results = script.ask(follower, lambda request, _: request_type(request))
    while not (store(follower).rewrite or node(follower).parts.snapshots.is_creating):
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
    space = alone.node.parts.space
    space._settings = replace(space._settings, quota_follows_volume=True)
    for total_bytes, quota_bytes in ((1024 * MIB, 206 * MIB), (2048 * MIB, 462 * MIB)):
        alone.handle(VolumeMeasured(total_bytes, total_bytes, 0))
        alone.tick()
        assert alone.node.parts.writes.quota.quota_bytes == quota_bytes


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
