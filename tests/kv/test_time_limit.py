"""A time limit changes how work is split among turns, and never its result."""

import random

import pytest

from raftkv.kv import commands as c
from raftkv.kv.changes import ChangesAfter, read_changes
from raftkv.kv.engine import Table
from raftkv.kv.ranges import GetEach, Range, read_each, read_range
from raftkv.kv.rewrite import Rewrite
from raftkv.kv.scrub import Scrub
from raftkv.kv.store import Store
from tests.kv.memory_engine import MemoryEngine
from tests.kv.random_logs import apply_entry, random_log
from tests.kv.support import dump, entry, open_engine
from tests.kv.test_pausing import DELETE_ALL, changes_after, filled, read_all
from tests.simulation.page_cache import RandomTimeLimit

KEYS = [b"k%06d" % number for number in range(1000)]


@pytest.fixture(scope="module")
def late():
    """A store in which every read has waited too long."""
    with open_engine("lmdb") as engine:
        store = filled(engine, len(KEYS))
        engine.limit_time(RandomTimeLimit(random.Random(0), 1.0))
        yield store


@pytest.mark.parametrize(("seed", "level"), [(0, 0), (1, 2), (2, 3)])
def test_results_do_not_depend_on_the_time_limit(seed, level):
    log = random_log(seed, 120, level=level)
    reference = Store(MemoryEngine())
    outcomes = [apply_entry(reference, next_entry) for next_entry in log]
    with open_engine("lmdb") as engine:
        engine.limit_time(RandomTimeLimit(random.Random(seed), 0.5))
        store, found = Store(engine), []
        while rest := log[store.applied_index :]:
            found += [applied.outcomes for applied in store.apply(rest, is_warm=False)]
        assert (found, store.chain_hash) == (outcomes, reference.chain_hash)
        assert dump(engine) == dump(reference.engine)
        assert read_all(store, Range()) == read_all(reference, Range())
        since = store.compacted_revision
        assert changes_after(store, since) == changes_after(reference, since)


def test_every_kind_of_read_ends_early_but_makes_progress(late):
    engine, revision = late.engine, late.revision
    for query in (Range(), Range(with_values=False), Range(is_descending=True)):
        assert 0 < read_range(engine, revision, query).count <= 8
    assert 0 < read_range(engine, revision, Range(count_only=True, scan_max=8000)).count <= 256
    assert read_each(engine, GetEach(KEYS, revision, 0, 1 << 20), late.pins).count == 1
    assert len(late.get_each(KEYS, 1 << 20)) == 1
    changes = read_changes(engine, revision, ChangesAfter(revision - 1, may_split=True))
    assert len(changes.changes) == 1


def test_short_pages_add_up_to_the_whole_result(late):
    assert [item.key for item in read_all(late, Range())[0]] == KEYS
    assert [item.key for item in read_all(late, Range(is_descending=True))[0]] == KEYS[::-1]
    assert read_all(late, Range(count_only=True, scan_max=8000))[1] == len(KEYS)
    assert len(changes_after(late, late.revision - 1)) == len(KEYS)


def test_the_scrub_verifies_one_value_per_step(late):
    scrub, steps = Scrub(), 1
    with late.engine.read() as reader:
        while not scrub.step(reader, 256, late.engine.time_limit):
            steps += 1
        assert steps > sum(1 for _ in reader.scan(Table.REV, b"", None))


def test_a_rewrite_copies_one_record_per_step(late):
    rewrite, steps = Rewrite(late.engine, MemoryEngine()), 0
    while not rewrite.is_complete:
        rewrite.step()
        steps += 1
    assert dump(rewrite.target) == dump(late.engine)
    assert steps >= sum(map(len, dump(late.engine)))


@pytest.mark.parametrize("commands", [[DELETE_ALL], [c.Put(key, b"new") for key in KEYS[:100]]])
def test_an_entry_is_paused_after_a_few_keys(commands):
    with open_engine("lmdb") as engine:
        store = filled(engine, 100)
        engine.limit_time(RandomTimeLimit(random.Random(0), 1.0))
        entries, turns = [entry(store.applied_index + 1, *commands)], 1
        while not store.apply(entries, is_warm=False):
            turns += 1
        assert turns >= 100 // 8
