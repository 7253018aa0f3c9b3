"""Whatever commits can be applied: what is refused before the log when a majority is full."""

import re
from contextlib import closing

import pytest

from raftkv.kv.commands import (
    Delete,
    DeleteRange,
    EtcdBranch,
    EtcdDelete,
    EtcdTxn,
    Expire,
    GrantLease,
    KeepLeaseAlive,
    Once,
    Put,
    RaiseLevel,
    RevokeLease,
    Txn,
)
from raftkv.kv.store import Store
from raftkv.lmdb_store.engine import LmdbEngine
from raftkv.node.events import Consistency, Get, ReadRequest, ReadResult, Stale
from raftkv.node.messages import Failure, FailureCode
from raftkv.node.space import deletes
from raftkv.node.status import problems_of
from tests.node.upkeep import Leader
from tests.node.volumes import MIB, node, store

KEY_COUNT = 1200  # with a lease, about 1,500 fit, depending on when the members report their space


def key_of(number):
    return (b"k%05d" % number).ljust(1000)


def read(script, machine, consistency=Consistency.LINEARIZABLE):
    query = Get(b"kept")
    return script.call(machine, lambda rid, until: ReadRequest(rid, query, consistency, 0, until))


def fill_with_long_keys(script, lease=0):
    script.apply(Put(b"kept", b""))
    for first in range(0, KEY_COUNT, 50):
        puts = [Put(key_of(number), b"", None, lease) for number in range(first, first + 50)]
        assert not isinstance(script.apply(Txn((), tuple(puts), (), 1000, 0)), Failure)
    script.wait(1.0)
    for machine in script.voters:
        store(machine).engine.commit()
        script.volumes.fill(machine, 5 * MIB)
    script.wait(6.0)


@pytest.mark.long
@pytest.mark.parametrize("through", ["leader", "follower"])
def test_a_delete_that_does_not_fit_is_refused_with_advice_that_works(start, through):
    script = start(3)
    fill_with_long_keys(script)
    if through == "follower":
        script.first = script.followers[0]
    assert script.apply(Put(b"k", b"v")).code is FailureCode.QUOTA
    for _ in range(100):
        left = store(script.leader()).key_count - 1
        refusal = script.apply(DeleteRange(b"k0", b"k1", 0xFFFF))
        assert all(isinstance(read(script, each), ReadResult) for each in script.voters)
        if not isinstance(refusal, Failure):
            break
        assert refusal.code is FailureCode.QUOTA
        count = int(re.search(r"delete at most (\d+) keys at a time", refusal.detail)[1])
        deleted = script.apply(DeleteRange(key_of(left - count), b"k1", 0xFFFF))
        assert not isinstance(deleted, Failure), deleted
        script.wait(1.5)
    assert 0 < left < KEY_COUNT
    assert store(script.leader()).key_count == 1


def fill_with_very_long_keys(script, expires_at=None):
    """Leave 10 MiB beside a much larger store, and return the keys."""
    script.volumes.size_bytes[script.first] = 400 * MIB
    script.wait(1.0)
    keys = [(b"k%05d" % number).ljust(5000) for number in range(2000)]
    for first in range(0, len(keys), 10):
        lease = 0
        if expires_at is not None:
            lease = script.apply(GrantLease(int(1000 * (expires_at - script.world.now)), 10)).lease
        puts = [Put(key, b"", None, lease) for key in keys[first : first + 10]]
        assert not isinstance(script.apply(Txn((), tuple(puts), (), 1000, 0)), Failure)
    store(script.first).engine.commit()
    script.volumes.fill(script.first, 10 * MIB)
    script.wait(6.0)
    return keys


def test_the_advised_delete_of_very_long_keys_is_applied(start):
    script = start()
    keys = fill_with_very_long_keys(script)
    refusal = script.apply(DeleteRange(b"k", b"l", 0xFFFF))
    count = int(re.search(r"delete at most (\d+) keys at a time", refusal.detail)[1])
    assert script.apply(DeleteRange(b"k", keys[count], 0xFFFF)).count == count
    store(script.first).engine.commit()
    assert script.volumes.measured(script.first).free_bytes > MIB


@pytest.mark.parametrize(("key_bytes", "key_count"), [(600, 600), (5000, 100)])
def test_a_lease_with_the_only_long_keys_of_a_large_store_expires(start, key_bytes, key_count):
    script = start()
    script.volumes.size_bytes[script.first] = 400 * MIB
    script.wait(1.0)
    for first in range(0, 20_000, 100):
        puts = [Put(b"a%05d" % number, bytes(1000)) for number in range(first, first + 100)]
        assert not isinstance(script.apply(Txn((), tuple(puts), (), 1000, 0)), Failure)
    lease = script.apply(GrantLease(20_000, key_count)).lease
    for first in range(0, key_count, 10):
        keys = [(b"k%05d" % number).ljust(key_bytes) for number in range(first, first + 10)]
        script.apply(Txn((), tuple(Put(key, b"", None, lease) for key in keys), (), 1000, 0))
    store(script.first).engine.commit()
    script.volumes.fill(script.first, 15 * MIB)
    script.wait(6.0)
    assert isinstance(script.apply(Put(b"b", b"")), Failure)
    assert store(script.first).key_count == 20_000 + key_count
    script.wait(20.0)
    assert store(script.first).key_count == 20_000


def test_leases_that_fit_only_one_at_a_time_do_not_expire_together(start):
    script = start()
    keys = fill_with_very_long_keys(script, expires_at=20.0)
    assert store(script.first).key_count == len(keys)
    script.world.run_until(23.0)
    assert isinstance(read(script, script.first), ReadResult)
    assert store(script.first).key_count < len(keys)


@pytest.mark.long
def test_a_lease_whose_keys_do_not_fit_ends_only_when_there_is_space(start):
    script = start(3)
    lease = script.apply(GrantLease(15_000, 0xFFFF)).lease
    fill_with_long_keys(script, lease)
    assert script.apply(RevokeLease(lease)).code is FailureCode.QUOTA
    assert not isinstance(script.apply(KeepLeaseAlive(lease)), Failure)
    script.wait(20.0)
    assert all(isinstance(read(script, each), ReadResult) for each in script.voters)
    assert store(script.first).lease_count == 1
    for machine in script.voters:
        script.volumes.free(machine)
    script.until(lambda: store(script.first).key_count == 1, "the expiry")


def test_a_full_member_that_the_majority_needs_stays_up(start):
    script = start(3)
    full = script.followers[0]
    script.apply(Put(b"kept", b""))
    script.wait(0.5)
    script.volumes.fill(full)
    script.wait(4.0)
    assert all(script.put(number) for number in range(20))
    script.only_links([script.first, full])
    script.wait(10.0)
    for command in (Put(b"new", b""), Delete(b"kept")):
        refusal = script.apply(command)
        assert (refusal.code, full.name in refusal.detail) == (FailureCode.QUOTA, True)
    assert isinstance(read(script, script.first), ReadResult)
    assert isinstance(read(script, full, Consistency.LOCAL), Stale)
    assert store(full).revision < store(script.first).revision
    script.volumes.free(full)
    script.until(lambda: store(full).revision == store(script.first).revision, "it to catch up")
    assert script.put(0)


def test_a_leader_without_any_space_stops_logging(start):
    script = start()
    lease = script.apply(GrantLease(60_000, 1)).lease
    script.volumes.fill(script.first, 200 << 10)
    script.wait(1.0)
    last_index = script.raft(script.first).last_index
    assert script.apply(KeepLeaseAlive(lease)).code is FailureCode.QUOTA
    script.wait(10.0)
    assert script.raft(script.first).last_index == last_index
    script.volumes.free(script.first)
    script.wait(1.0)
    assert not isinstance(script.apply(KeepLeaseAlive(lease)), Failure)


def test_a_volume_that_is_half_empty_says_what_it_has_and_needs(start):
    script = start()
    script.fill()
    script.wait(1.0)
    (problem,) = problems_of(node(script.first))
    figures = re.search(
        r"has (\d+) MiB free and needs more than (\d+) MiB, for snap", problem.message
    )
    free_mebibytes, needed_mebibytes = map(int, figures.groups())
    assert free_mebibytes == pytest.approx(
        script.volumes.measured(script.first).free_bytes / MIB, abs=1
    )
    assert 10 < free_mebibytes <= needed_mebibytes


@pytest.mark.parametrize(
    ("command", "key_count"),
    [
        (Put(b"a", b""), 0),
        (Delete(b"a0"), 1),
        (DeleteRange(b"a", b"b", 100), 3),
        (DeleteRange(b"b", b"a", 100), 0),
        (DeleteRange(b"b", None, 100), 13),  # too many to count
        (
            Once(
                b"id", bytes(16), 1, Txn((), (Delete(b"x"),), (DeleteRange(b"a", b"b", 9),), 9, 9)
            ),
            4,
        ),
        (
            EtcdTxn(
                EtcdBranch((), (EtcdBranch((), (EtcdDelete(b"a", b"a2"), EtcdDelete(b"c"))),)),
                9,
                9,
                9,
            ),
            3,
        ),
        (RevokeLease(1), 10),
        (Expire(1), 10),
        (RevokeLease(99), 0),
    ],
)
def test_the_keys_of_a_delete_are_counted(monkeypatch, command, key_count):
    monkeypatch.setattr(deletes, "SCANNED_KEYS", 5)
    leader = Leader()
    leader.apply(GrantLease(1000, 100))
    leader.apply(*[Put(b"a%d" % number, b"") for number in range(3)])
    leader.apply(*[Put(b"b%d" % number, b"", None, 1) for number in range(10)])
    assert deletes.cost_of(leader.store, command).key_count == key_count


@pytest.mark.parametrize(
    ("key_bytes", "stored_count", "deleted_count", "is_leased"),
    [
        (16, 20_000, 2000, False),
        (400, 4000, 400, False),
        (600, 4000, 100, True),
        (600, 4000, 100, False),
        (5000, 1000, 10, False),
        (5000, 1000, 173, False),
        (8000, 500, 50, True),
    ],
)
def test_a_delete_grows_the_file_by_no_more_than_its_cost(
    tmp_path, key_bytes, stored_count, deleted_count, is_leased
):
    keys = [(b"k%05d" % number).ljust(key_bytes) for number in range(stored_count)]
    leased = set(keys[:: stored_count // deleted_count] if is_leased else ())
    leader = Leader()
    with closing(LmdbEngine(str(tmp_path / "store"))) as engine:
        leader.store = Store(engine)
        leader.apply(RaiseLevel(3), GrantLease(1000, 0xFFFF))
        leader.apply(*[Put(key, b"", None, int(key in leased)) for key in keys])
        engine.commit()
        (tmp_path / "dense").mkdir()
        engine.env.copy(str(tmp_path / "dense"), compact=True)  # without free pages to reuse
    delete = RevokeLease(1) if is_leased else DeleteRange(b"k", keys[deleted_count], 0xFFFF)
    with closing(LmdbEngine(str(tmp_path / "dense"))) as engine:
        leader.store = Store(engine)
        cost, size_bytes = deletes.cost_of(leader.store, delete), engine.size_bytes()
        leader.apply(delete)
        engine.commit()
        assert leader.store.key_count == stored_count - deleted_count
        assert engine.size_bytes() - size_bytes <= cost.size_bytes
