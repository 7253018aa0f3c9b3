"""A node whose store is paused within a large command."""

import pytest

from raftkv.kv.budget import Budget
from raftkv.kv.commands import (
    Comparison,
    DeleteRange,
    EtcdBranch,
    EtcdCompare,
    EtcdTxn,
    GrantLease,
    KeepLeaseAlive,
    Put,
    RevokeLease,
    Target,
    Txn,
    encode_command,
)
from raftkv.kv.listing import GetLease, ListLeases
from raftkv.kv.outcomes import Deleted, LeaseGranted, LeaseRevoked
from raftkv.node.events import (
    Consistency,
    Get,
    ReadRequest,
    Tick,
    WriteRequest,
)
from raftkv.node.messages import FailureCode
from tests.node.single_nodes import SETTINGS, Stepped

KEY_COUNT = 200
LEASE = 1  # the revision that grants it


@pytest.fixture
def filled():
    """A leader with many keys under one lease."""
    alone = Stepped()
    alone.write(1, GrantLease(1000, KEY_COUNT))
    puts = tuple(Put(b"k%03d" % number, b"v", None, LEASE) for number in range(KEY_COUNT))
    alone.write(2, Txn((), puts, (), KEY_COUNT, 0))
    alone.finish_entry()
    assert alone.store.key_count == KEY_COUNT
    alone.effects.clear()
    return alone


def test_lease_outlives_a_long_pause_by_at_most_its_ttl(filled):
    began = filled.now
    filled.write(3, DeleteRange(b"k", b"l", KEY_COUNT))
    while filled.store.is_paused:
        filled.tick()
    ended = filled.now
    assert ended - began > 1.5  # longer than the lease's TTL
    filled.store.engine.budget = Budget()
    while filled.store.lease_count:
        filled.tick()
    assert 0.9 < filled.now - ended < 1.1


@pytest.mark.parametrize("compared_keys", [10, 100])
def test_only_renewed_leases_survive_while_large_commands_follow_each_other(filled, compared_keys):
    compare = EtcdCompare(b"k", b"k%03d" % compared_keys, Target.VERSION, Comparison.EQUAL, 1)
    large = EtcdTxn(EtcdBranch((compare,)), 0, KEY_COUNT, 0)
    filled.write(3, GrantLease(1000, 0))
    began, number, larges, renewal, renew_at, ended_after = filled.now, 3, [], None, 0, None
    while filled.now < began + 15:
        replies = filled.replies
        filled.effects.clear()
        larges = [each for each in larges if each not in replies]
        while len(larges) < 2:
            larges.append(number := number + 1)
            filled.handle(WriteRequest(number, encode_command(large), 1000))
        if renewal in replies:
            assert isinstance(replies[renewal], LeaseGranted)
            renewal, renew_at = None, filled.now + 1 / 3
        if renewal is None and filled.now >= renew_at:
            renewal = number = number + 1
            filled.write(renewal, KeepLeaseAlive(LEASE))
        filled.tick()
        if filled.store.lease_count == 1 and ended_after is None:
            ended_after = filled.now - began
    assert (filled.store.lease_count, filled.store.key_count) == (1, KEY_COUNT)
    delay = 2 * compared_keys / 2 * SETTINGS.tick_seconds  # two commands, at two keys per turn
    assert 1 <= ended_after <= 1.2 + 4 * delay


def test_lease_reads_wait_for_a_paused_entry_while_key_reads_are_served(filled):
    filled.write(3, RevokeLease(LEASE))
    queries = {4: Get(b"k000"), 5: GetLease(LEASE), 6: ListLeases()}
    filled.handle(*(ReadRequest(n, q, Consistency.LOCAL, 0, 100.0) for n, q in queries.items()))
    assert filled.store.is_paused
    assert list(filled.replies) == [4]
    read = filled.replies[4].found
    assert (read.item.value, read.revision) == (b"v", 2)
    filled.finish_entry()
    assert filled.replies[3] == LeaseRevoked(3, KEY_COUNT)
    assert (filled.replies[5].found.lease, filled.replies[5].found.revision) == (None, 3)
    assert filled.replies[6].found.leases == ()


def test_reads_delay_a_paused_entry_once_per_tick(filled):
    filled.store.engine.budget = Budget(4, overdraft=1)
    filled.write(3, RevokeLease(LEASE))
    served_counts = []
    for number in range(10, 19):
        filled.handle(ReadRequest(number, Get(b"k000"), Consistency.LOCAL, 0, 100.0))
        if number % 4 == 2 and number > 10:
            filled.handle(Tick())
        served_counts.append(len(filled.replies))
    assert served_counts == [1, 1, 1, 1, 5, 5, 5, 5, 9]


def test_lease_reads_are_served_between_two_large_entries(filled):
    compare = EtcdCompare(b"k", b"l", Target.VERSION, Comparison.EQUAL, 1)
    for number in (3, 4):
        filled.write(number, EtcdTxn(EtcdBranch((compare,)), 0, KEY_COUNT, 0))
    filled.handle(ReadRequest(5, GetLease(LEASE), Consistency.LOCAL, 0, 100.0))
    while 5 not in filled.replies:
        filled.handle()
    assert list(filled.replies) == [3, 5]


def test_only_a_large_write_outlives_its_deadline_while_an_entry_is_paused(filled):
    filled.write(3, DeleteRange(b"k", b"l", KEY_COUNT), seconds=0.1)
    filled.write(4, Put(b"other", b"v"), seconds=0.1)
    for _ in range(10):
        filled.tick()
    assert filled.store.is_paused
    assert list(filled.replies) == [4]
    assert filled.replies[4].code is FailureCode.UNKNOWN
    filled.finish_entry()
    assert filled.replies[3] == Deleted(3, KEY_COUNT)
