"""A replay has exactly the values of the first outcome, or none."""

from random import Random

import pytest

from raftkv.kv.commands import (
    Append,
    Compact,
    Compare,
    Comparison,
    Delete,
    DeleteRange,
    Increment,
    Once,
    Put,
    ReadKey,
    ReturnPrevious,
    Sweep,
    Target,
    Txn,
    encode_command,
)
from raftkv.kv.outcomes import Got, Returned, TxnDone
from raftkv.kv.replays import ReplayedWithValues, query_for, read_replayed
from raftkv.kv.store import Store
from tests.kv.memory_engine import MemoryEngine
from tests.kv.support import one, run, store_at_floor

KEYS = (b"a", b"b", b"c")


def once(number, command):
    return Once(b"%d" % number, bytes(16), 1000, command)


def replay(store, command):
    replayed = one(store, command)
    query = query_for(encode_command(command), replayed)
    return replayed if query is None else read_replayed(store.engine, query)


def key_command(random):
    key, digit = random.choice(KEYS), b"%d" % random.randrange(10)
    put = Put(key, digit, ttl_ms=random.choice((0, 1000)))
    return random.choice((put, Delete(key), Append(key, digit, 8), Increment(key, 1)))


def reading_command(random):
    def ops():
        return tuple(
            random.choice((key_command(random), ReadKey(key), ReadKey(key), DeleteRange(key, None)))
            for key in random.choices(KEYS, k=random.randrange(7))
        )

    is_absent = Compare(random.choice(KEYS), Target.VERSION, Comparison.EQUAL, 0)
    txn = Txn((is_absent,), ops(), ops(), 100, 1000)
    return random.choice((txn, ReturnPrevious(key_command(random))))


def has_values(outcome):
    if isinstance(outcome, TxnDone):
        return any(isinstance(each, Got) for each in outcome.results)
    return isinstance(outcome, Returned)


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("is_swept", [False, True])
def test_a_replay_equals_the_first_outcome_unless_its_history_is_compacted(seed, is_swept):
    random, store = Random(seed), store_at_floor()
    commands = [once(number, reading_command(random)) for number in range(200)]
    firsts, start_revisions = [], []
    for command in commands:
        start_revisions.append(store.revision)
        firsts.append(one(store, command))
    compacted = store.revision // 2
    run(store, Compact(compacted), *[Sweep(10_000)] * is_swept)
    lacking = 0
    for command, first, revision in zip(commands, firsts, start_revisions, strict=True):
        again = replay(store, command)
        if isinstance(again, ReplayedWithValues) or not has_values(first):
            assert again.outcome == first
        else:
            assert revision < compacted
            lacking += 1
    assert lacking > 0


def test_the_first_write_of_a_store_sees_its_own_operations():
    store = Store(MemoryEngine())
    command = once(1, Txn((), (ReadKey(b"a"), Put(b"a", b"1"), ReadKey(b"a")), (), 9, 99))
    first = one(store, command)
    run(store, Put(b"a", b"2"))
    assert (first.results[0], first.results[2].item.value) == (Got(None), b"1")
    assert replay(store, command).outcome == first


def test_a_version_that_still_exists_survives_a_compaction():
    store, command = store_at_floor(), once(1, Txn((), (ReadKey(b"a"),), (), 9, 99))
    _, first, _ = run(store, Put(b"a", b"1"), command, Put(b"b", b"1"))
    run(store, Compact(store.revision), Sweep(100))
    assert replay(store, command).outcome == first
