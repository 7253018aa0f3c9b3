"""A store that is copied to a new engine while it applies entries."""

from functools import partial
from random import Random

import pytest

from raftkv.kv.commands import Put
from raftkv.kv.engine import Table
from raftkv.kv.rewrite import Rewrite
from raftkv.kv.store import Store
from tests.kv.memory_engine import MemoryEngine
from tests.kv.random_logs import apply_entry, random_log
from tests.kv.support import dump, open_engine, pausing_store, run


@pytest.mark.parametrize("seed", range(6))
def test_the_copy_equals_the_store_wherever_the_steps_fall(seed):
    log, random = random_log(seed, 150, level=2), Random(seed)
    expected = Store(MemoryEngine())
    for entry in log:
        apply_entry(expected, entry)

    def step(rewrite):
        if not rewrite.is_complete and random.random() < 0.5:
            rewrite.step(random.randint(1, 4))

    with open_engine("lmdb") as source, open_engine("lmdb") as target:
        store = pausing_store(source, chunk_keys=1)
        for entry in log[:60]:
            apply_entry(store, entry)
        store.rewrite = rewrite = Rewrite(source, target)
        for entry in log[60:]:
            apply_entry(store, entry, partial(step, rewrite))
            step(rewrite)
        while not rewrite.is_complete:
            rewrite.step()
        assert dump(target) == dump(source) == dump(expected.engine)


def test_the_copy_catches_up_with_a_store_that_grows_faster_than_a_step():
    store = Store(MemoryEngine())
    store.rewrite = rewrite = Rewrite(store.engine, MemoryEngine())
    for number in range(100):
        run(store, Put(b"%d" % number, bytes(100_000)))
        if rewrite.is_falling_behind:
            rewrite.step()
    assert len(rewrite.target.tables.tables[Table.REV]) == 100
