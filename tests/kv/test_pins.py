"""A read that has started is not ended by a compaction."""

import random

import pytest
from msgspec.structs import replace

from raftkv.kv import commands as c
from raftkv.kv import pins
from raftkv.kv.history import RevisionCompacted
from raftkv.kv.outcomes import Deferred
from raftkv.kv.ranges import GetEach, Range, read_each, read_range
from raftkv.kv.store import Store
from raftkv.raft import Entry, EntryType
from tests.kv.memory_engine import MemoryEngine

KEYS = [b"%02d" % number for number in range(20)]


def apply(store, *commands):
    data = c.join_batch([c.encode_command(command) for command in commands])
    (applied,) = store.apply([Entry(1, store.applied_index + 1, EntryType.NORMAL, data)])
    return applied.outcomes[0]


def purge(store):
    apply(store, c.Compact(store.revision), c.Sweep(1000))


def read(store, query):
    return read_range(store.engine, store.revision, query, store.pins)


@pytest.fixture
def store():
    store = Store(MemoryEngine())
    apply(store, c.RaiseLevel(2), *(c.Put(key, b"old") for key in KEYS))
    return store


@pytest.mark.parametrize("count_only", [False, True])
@pytest.mark.parametrize("is_descending", [False, True])
def test_pages_match_the_first_revision_whatever_is_changed_and_swept(
    store, is_descending, count_only
):
    rng = random.Random(1)

    def change():
        for key in rng.choices(KEYS, k=12):
            apply(store, c.Put(key, rng.randbytes(2)) if rng.random() < 0.6 else c.Delete(key))

    for _ in range(25):
        query = Range(is_descending=is_descending, count_only=count_only)
        expected = read(store, query)
        query = replace(query, scan_max=rng.randint(1, 4))
        pages = [read(store, query)]
        while (resume := pages[-1].resume) is not None:
            change()
            apply(store, c.Compact(store.revision), c.Sweep(rng.choice((3, 1000))))
            bound = {"end" if is_descending else "start": resume}
            query = replace(query, revision=expected.revision, is_continued=True, **bound)
            pages.append(read(store, query))
        assert tuple(item for page in pages for item in page.items) == expected.items
        assert sum(page.count for page in pages) == expected.count


def test_only_a_continued_read_may_use_a_compacted_revision(store):
    revision = read(store, Range(limit=1)).revision
    apply(store, c.DeleteRange(b"", None, 0))
    purge(store)
    assert store.logical_bytes == 0
    each = read_each(store.engine, GetEach(KEYS, revision, 0, 1000), store.pins)
    assert [item.value for item in each.items] == [b"old"] * len(KEYS)
    for query in (Range(revision=revision), Range(revision=revision - 1, is_continued=True)):
        with pytest.raises(RevisionCompacted):
            read(store, query)


def test_deferred_results_survive_a_compaction_in_the_same_entry(store):
    ops = c.EtcdPut(b"00", b"new"), c.EtcdDelete(b"0", None, with_previous=True)
    txn = c.EtcdTxn(c.EtcdBranch(success=ops), 0, 5, 1000)
    deferred = apply(store, txn, c.Compact(store.revision + 1), c.Sweep(1000)).results[1]
    assert isinstance(deferred, Deferred)
    query = Range(revision=deferred.revision, sub_revision=deferred.sub_revision, is_continued=True)
    assert [item.value for item in read(store, query).items] == [b"new"] + [b"old"] * 19


def test_versions_that_no_pin_can_see_are_not_saved(store):
    read(store, Range(limit=1))
    apply(store, *[c.Put(b"00", bytes(10_000))] * 50)
    purge(store)
    assert 0 < store.pins.saved_bytes < 15_000


def test_a_pin_ends_when_it_is_no_longer_used(store):
    query = Range(revision=read(store, Range(limit=1)).revision, is_continued=True)
    apply(store, c.DeleteRange(b"", None, 0))
    purge(store)
    for now in (1000, 1050, 1100):
        store.pins.tick(now)
        assert read(store, query).count == len(KEYS)
    store.pins.tick(1101 + pins.IDLE_SECONDS_MAX)
    assert store.pins.saved_bytes == 0
    with pytest.raises(RevisionCompacted):
        read(store, query)


def test_a_read_fails_rather_than_exceed_the_memory_limit(store):
    store.pins.saved_bytes_max = 10_000
    query = Range(revision=read(store, Range(limit=1)).revision, is_continued=True)
    apply(store, c.DeleteRange(b"", None, 0))
    purge(store)
    assert store.pins.saved_bytes == 0
    with pytest.raises(RevisionCompacted):
        read(store, query)
