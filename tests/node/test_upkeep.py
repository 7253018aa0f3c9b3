"""The commands that the leader proposes automatically."""

from collections import deque

import pytest
from msgspec import structs

from raftkv.kv.commands import (
    Compact,
    DeleteRange,
    EnableEtcd,
    EtcdCompact,
    EtcdSweep,
    Expire,
    GrantLease,
    Put,
    Stamp,
    Sweep,
    decode_command,
)
from raftkv.kv.store import RevisionCompacted
from raftkv.node.requests.upkeep import (
    ENTRIES_IN_FLIGHT_MAX,
    EXPIRIES_PER_ENTRY_MAX,
    Housekeeping,
)
from tests.node.upkeep import TICK, Leader

LEASE_TTL_MS = 1000


def test_a_stamp_leads_a_batch_when_a_tick_has_passed_since_the_last() -> None:
    leader = Leader()
    assert leader.commands(TICK / 2, has_batch=True) == []
    housekeeping = leader.turn(TICK / 2 + 0.0015, has_batch=True)
    assert [decode_command(command) for command in housekeeping.commands] == [Stamp(21)]
    # Dropped by the core, its time is not lost.
    leader.upkeep.dropped(housekeeping)
    housekeeping = leader.turn(0.009, has_batch=True)
    assert [decode_command(command) for command in housekeeping.commands] == [Stamp(30)]
    leader.upkeep.proposed(housekeeping, 1)
    assert leader.commands(0.019, has_batch=True) == []


def test_log_time_passes_without_writes_only_if_something_ends_by_it() -> None:
    leader = Leader()
    for _ in range(100):
        assert leader.commands(TICK) == []
    leader.apply(Stamp(5), GrantLease(60_000, 10))
    leader.upkeep.proposed(Housekeeping(stamp_ms=2000), 1)
    stamped = [command for _ in range(100) for command in leader.commands(TICK)][:1]
    assert stamped == [Stamp(500)]


def test_a_lease_ends_by_a_proposed_expire_and_never_early() -> None:
    leader = Leader()
    leader.apply(GrantLease(LEASE_TTL_MS, 10))
    leader.pass_time(LEASE_TTL_MS / 1000)
    assert leader.store.lease_count == 1
    leader.pass_time(4 * TICK)
    assert leader.store.lease_count == 0


def test_a_long_lease_causes_few_entries_and_delays_no_short_one() -> None:
    leader = Leader()
    leader.apply(GrantLease(86_400_000, 10))
    leader.pass_time(45)
    assert leader.store.applied_index == 2
    housekeeping = leader.turn(has_batch=True)
    leader.upkeep.proposed(housekeeping, 3)
    leader.apply(*map(decode_command, housekeeping.commands), GrantLease(LEASE_TTL_MS, 10))
    leader.pass_time(LEASE_TTL_MS / 1000)
    assert leader.store.lease_count == 2
    leader.pass_time(4 * TICK)
    assert leader.store.lease_count == 1


def test_a_new_leader_counts_from_its_election() -> None:
    leader = Leader()
    leader.apply(GrantLease(LEASE_TTL_MS, 10))
    for _ in range(20):
        leader.turn(TICK)  # 400 ms that it never stamped
        leader.term += 1
        leader.turn(TICK)
    leader.pass_time(0.9)
    assert leader.store.lease_count == 1
    assert leader.store.log_time_ms <= 900


def test_command_in_flight_is_not_proposed_again_until_it_is_applied() -> None:
    leader = Leader()
    leader.apply(*[GrantLease(1, 10)] * (ENTRIES_IN_FLIGHT_MAX * EXPIRIES_PER_ENTRY_MAX + 10))
    leader.apply(Stamp(10_000))
    entries = []
    while (housekeeping := leader.turn()).commands:
        entries.append([decode_command(command) for command in housekeeping.commands])
        leader.upkeep.proposed(housekeeping, leader.store.applied_index + len(entries))
    assert list(map(len, entries)) == [EXPIRIES_PER_ENTRY_MAX] * ENTRIES_IN_FLIGHT_MAX
    assert len({command.lease for entry in entries for command in entry}) == sum(map(len, entries))
    assert all(isinstance(command, Expire) for command in entries[0])
    leader.apply(*entries[0])
    assert len(leader.commands()) == 10
    # A new leader does not know what the last one proposed.
    leader.term += 1
    assert len(leader.commands()) == EXPIRIES_PER_ENTRY_MAX


@pytest.mark.long
@pytest.mark.parametrize("keys_per_lease", [1, 3])
def test_leases_that_end_together_are_not_late_on_a_long_link(keys_per_lease):
    count, round_trip_seconds = 12_000, 0.1
    leader = Leader()
    leader.apply(*[GrantLease(1, 10)] * count)
    leases = range(1, count + 1)
    leader.apply(
        *[Put(b"%d/%d" % (n, k), b"", None, n) for n in leases for k in range(keys_per_lease)]
    )
    assert leader.store.key_count == count * keys_per_lease
    leader.apply(Stamp(100))
    in_flight = deque()
    while leader.store.lease_count and leader.now < 2.0:
        housekeeping = leader.turn(TICK)
        if housekeeping.commands:
            in_flight.append((leader.now + round_trip_seconds, housekeeping.commands))
            leader.upkeep.proposed(housekeeping, leader.store.applied_index + len(in_flight))
        while in_flight and in_flight[0][0] <= leader.now:
            leader.apply(*map(decode_command, in_flight.popleft()[1]))
    assert (leader.store.lease_count, leader.store.key_count) == (0, 0)


def test_history_is_compacted_after_its_retention_period() -> None:
    leader = Leader(history_keep_ms=32_000)
    for number in range(100):
        leader.apply(Stamp(1000), Put(b"k", b"%d" % number))
        for command in leader.commands():
            leader.apply(command)
            if isinstance(command, Compact):
                # A second a revision: those of the last 32 s stay.
                assert 0 <= number + 1 - command.revision - 32 <= 1
    assert 60 < leader.store.compacted_revision <= 68


@pytest.mark.parametrize("seconds_between", [0.1, 3])
def test_history_ends_without_further_writes(seconds_between):
    leader = Leader(history_keep_ms=60_000)
    leader.apply(Put(b"password", b"leaked"))
    leader.pass_time(seconds_between)
    leader.apply(Put(b"password", b"rotated"))
    leader.pass_time(59.9)
    assert leader.store.get_at(b"password", 1).value == b"leaked"
    leader.pass_time(0.3)
    assert (leader.store.compacted_revision, leader.store.is_swept) == (2, True)
    with pytest.raises(RevisionCompacted):
        leader.store.get_at(b"password", 1)
    index = leader.store.applied_index
    leader.pass_time(130)
    assert leader.store.applied_index == index


def test_one_write_a_day_keeps_a_day_of_history_and_ends_no_session():
    leader = Leader(history_keep_ms=DAY_MS)
    for day in range(1, 5):
        leader.apply(Put(b"k", b"v"))
        leader.now += DAY_MS / 1000 - 10  # as a follower
        leader.term += 1
        leader.pass_time(1)
        assert leader.store.compacted_revision == day - 1
        leader.now += 10
    assert leader.store.log_time_ms < 30_000


@pytest.mark.parametrize(("second_key", "budget_bytes"), [(b"other", 0), (b"k", 100_000)])
def test_an_idle_leader_without_history_to_remove_proposes_nothing(second_key, budget_bytes):
    leader = Leader(history_keep_ms=1000, history_budget_bytes=budget_bytes)
    leader.apply(Put(b"k", b"v"), Put(second_key, b"v"))
    leader.pass_time(40)
    assert leader.store.applied_index == 1


@pytest.mark.parametrize("large_count", [1, 5])
def test_leases_expire_behind_those_that_lack_headroom(large_count):
    leader = Leader()
    leader.apply(*[GrantLease(1, 2000)] * large_count, *[GrantLease(50, 1)] * 600)
    for lease in range(1, large_count + 1):
        leader.apply(*[Put(b"%d/%d" % (lease, n), b"", None, lease) for n in range(1000)])
    leader.quota.headroom_bytes = 10_000
    leader.pass_time(1)
    assert leader.store.lease_count == large_count
    leader.quota.headroom_bytes = 10 << 20
    leader.pass_time(0.3)
    assert leader.store.lease_count == 0


def test_compacted_history_is_swept_incrementally() -> None:
    leader = Leader()
    for number in range(500):
        leader.apply(Put(b"k", b"%d" % number))
    full_bytes = leader.store.logical_bytes
    leader.apply(Compact(500))
    assert leader.commands() == [EtcdSweep(200)]
    leader.pass_time(0.2)
    assert leader.store.logical_bytes < full_bytes / 100
    assert leader.commands() == []


def after_a_delete(value_bytes, **options):
    """Return a leader without etcd clients, whose current revision, 2, is a deletion."""
    leader = Leader(segment_bytes=100_000, **options)
    leader.apply(Put(b"k", bytes(value_bytes)), DeleteRange(b"k", b"l", 9))
    return leader


def test_changes_of_the_current_revision_outlast_the_retention_until_the_next_write() -> None:
    leader = after_a_delete(90_000, history_keep_ms=1000)
    leader.pass_time(2)
    assert (leader.store.compacted_revision, leader.store.swept_revision) == (2, 1)
    assert leader.commands() == []
    leader.apply(Put(b"other", b""))
    leader.pass_time(0.2)
    assert not leader.store.has_old_values
    # Expired idempotency records cause sweeps too, and one may follow the next compaction.
    assert leader.store._sweep_command() is not Sweep


@pytest.mark.parametrize("has_etcd_clients", [False, True])
def test_compacting_a_large_delete_frees_its_space_unless_etcd_is_used(has_etcd_clients) -> None:
    leader = after_a_delete(110_000)
    leader.apply(*[EnableEtcd()] * has_etcd_clients, Compact(2))
    leader.pass_time(0.2)
    assert leader.store.has_old_values == has_etcd_clients


def test_retention_holds_for_any_number_of_revisions() -> None:
    leader = Leader(history_keep_ms=600_000)
    leader.store._publish(structs.replace(leader.store._meta, revision=50_000_000))
    assert leader.commands() == []


DAY_MS = 86_400_000


def with_budget(live_bytes):
    leader = Leader(600_000, history_budget_bytes=100_000)
    leader.apply(EnableEtcd(), Put(b"live", bytes(live_bytes)))
    return leader


@pytest.mark.parametrize("live_bytes", [0, 1_000_000])
def test_quiet_store_keeps_old_history_up_to_the_budget(live_bytes):
    leader = with_budget(live_bytes)
    for day in range(120):
        leader.apply(Stamp(DAY_MS), Put(b"config", bytes(1000)))
        leader.pass_time(0.1)
        assert day > 70 or leader.store.compacted_revision == 0
    assert 70 <= leader.store.revision - leader.store.compacted_revision <= 100
    assert leader.store.logical_bytes - live_bytes < 105_000


def test_budget_counts_the_values_that_a_small_change_has_deleted():
    leader = with_budget(1_000_000)
    leader.apply(Stamp(DAY_MS), DeleteRange(b"", None, 10))
    for _ in range(2):
        leader.apply(Stamp(DAY_MS), Put(b"k", b"v"))
        leader.pass_time(0.1)
    assert leader.store.logical_bytes < 1000


def test_busy_store_keeps_the_retention_time_and_no_more():
    leader = with_budget(0)
    for _ in range(100):  # every 20 s
        leader.apply(Stamp(20_000), *[Put(b"k", bytes(1000))] * 20)
        leader.pass_time(0.06)
    assert 30 * 20 <= leader.store.revision - leader.store.compacted_revision <= 31 * 20


def test_zero_keeps_history_for_ever() -> None:
    leader = Leader(history_keep_ms=0)
    for number in range(100):
        leader.apply(Stamp(1_000_000), Put(b"k", b"%d" % number))
        assert leader.commands() == []


def test_write_that_waits_for_space_triggers_compaction() -> None:
    leader = Leader(quota_bytes=100_000)
    for _ in range(3):
        leader.apply(Put(b"k", bytes(20_000)))
    leader.pass_time(1.2)
    assert leader.store.compacted_revision == 0
    retention = leader.upkeep.retention
    retention.write_bytes = 50_000
    leader.pass_time(TICK)
    retention.write_bytes = 0  # the write fits now
    leader.pass_time(0.2)
    assert leader.store.compacted_revision == 2
    retention.write_bytes = 70_000
    leader.pass_time(0.2)
    assert leader.store.logical_bytes < 21_000
    retention.write_bytes = 90_000
    assert leader.commands() == [], "there is nothing to forget"
    assert retention.early_compaction_count == 2


def test_history_stays_if_it_is_not_what_takes_the_space():
    leader = Leader(quota_bytes=100_000)
    leader.apply(Put(b"large", bytes(80_000)), *[Put(b"k", bytes(100))] * 5)
    leader.upkeep.retention.limit_bytes = 50_000  # what the volumes can hold
    leader.pass_time(3)
    assert leader.store.compacted_revision == 0


def test_early_compaction_spares_the_changes_of_the_last_second():
    leader = Leader(quota_bytes=100_000)
    leader.pass_time(2)
    leader.apply(*[Put(b"k", bytes(20_000))] * 5)
    leader.pass_time(0.9)
    assert leader.store.compacted_revision == 0
    leader.pass_time(0.4)
    assert leader.store.compacted_revision == 4


@pytest.mark.parametrize("is_automatic", [True, False])
def test_deleting_all_keys_frees_a_full_store_without_another_write(is_automatic):
    leader = Leader(quota_bytes=100_000, compacts_for_space=is_automatic)
    leader.apply(EnableEtcd(), *(Put(b"%d" % number, bytes(100)) for number in range(650)))
    leader.upkeep.retention.write_bytes = 10_000
    leader.pass_time(2)
    leader.apply(DeleteRange(b"", None, 1000))
    if not is_automatic:
        leader.apply(EtcdCompact(leader.store.revision))
    leader.pass_time(2)
    assert leader.store.logical_bytes == 0
    assert not leader.store.has_old_values


def test_nearly_full_store_keeps_some_history() -> None:
    """A watcher that lags by a few revisions can continue, as long as they fit."""
    leader = Leader(quota_bytes=100_000)
    leader.apply(Put(b"live", bytes(85_000)))
    kept = []
    for _ in range(200):
        leader.apply(Put(b"k", bytes(500)))
        leader.pass_time(0.2)
        kept.append(leader.store.revision - leader.store.compacted_revision)
        assert leader.store.logical_bytes < 100_000
    assert min(kept[100:]) >= 5


def test_sweeps_keep_up_with_large_writes():
    leader = Leader()
    for _ in range(10):  # each round trip carries the sweeps, and 6 MiB of writes
        sweeps = leader.commands()
        leader.upkeep.written_bytes += 6 << 20
        leader.apply(*sweeps, *[Put(b"k", bytes(1 << 20))] * 6)
        leader.apply(Compact(leader.store.revision))
    assert leader.store.logical_bytes < 14 << 20


def test_no_entry_sweeps_what_it_has_just_compacted():
    """A node can wait for its watches only between entries."""
    leader = Leader(history_keep_ms=1000)
    leader.apply(EnableEtcd())
    for _ in range(10):
        leader.apply(Put(b"k", b"v"))
    leader.apply(Compact(5))
    leader.upkeep.written_bytes = 6 << 20
    commands = leader.commands(2.0)
    assert {Compact, EtcdSweep} <= set(map(type, commands))
    leader.apply(*commands)
    assert (leader.store.compacted_revision, leader.store.swept_revision) == (11, 4)
