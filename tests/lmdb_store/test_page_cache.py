"""Warming, prefetching and the time limit, against the kernel's real page cache."""

import os
import threading
from contextlib import closing

import pytest

from raftkv.kv.commands import Put
from raftkv.kv.prefetch import Residency, Urgency, fetch_page
from raftkv.kv.ranges import Range
from raftkv.kv.store import Store
from raftkv.lmdb_store import page_cache
from raftkv.lmdb_store.engine import LmdbEngine
from raftkv.lmdb_store.page_cache import PageCache
from raftkv.pacing import Pacer
from tests.kv.support import run

KEYS = [b"k%03d" % number for number in range(200)]
FEW = 20  # faults that the interpreter's own pages may cause


@pytest.fixture
def evicted(tmp_path):
    """A store with a page for each value, none of which is in memory."""
    with closing(LmdbEngine(str(tmp_path))) as engine:
        run(Store(engine), *(Put(key, bytes(3000)) for key in KEYS))
        engine.sync()
    if not hasattr(os, "posix_fadvise"):
        pytest.skip("this system cannot evict a file")
    with (tmp_path / "data.mdb").open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    before = page_cache._page_faults()
    with closing(LmdbEngine(str(tmp_path))) as engine:
        store = Store(engine)
        if page_cache._page_faults() == before:
            pytest.skip("this file system keeps its files in memory")
        yield store


def attached(store, tmp_path, memory_bytes):
    cache = PageCache(memory_bytes, Pacer())
    cache.attach(tmp_path / "data.mdb", store.engine)
    cache._warming.join(30)
    assert not cache.is_warming
    return cache


def faults_of_reading(store):
    before = page_cache._page_faults()
    assert all(map(store.get, KEYS))
    return page_cache._page_faults() - before


def prefetch(cache, fetch):
    done = threading.Event()
    cache.prefetch(fetch, Urgency.READ, done.set)
    assert done.wait(30)


def test_a_store_that_fits_in_memory_is_warmed(evicted, tmp_path):
    attached(evicted, tmp_path, 1 << 30)
    assert faults_of_reading(evicted) < FEW


@pytest.mark.parametrize(("pass_seconds", "pause_seconds"), [(0, 1), (0.5, 5), (60, 10)])
def test_warming_is_repeated_after_a_pause_that_grows_with_its_cost(
    evicted, tmp_path, monkeypatch, pass_seconds, pause_seconds
):
    now, faults, passes = [0.0], [0], []

    def read_file(*_):
        passes.append(now[0])
        now[0] += pass_seconds

    def fault_for(seconds):
        now[0] += seconds
        faults[0] += 100
        cache.residency()
        cache._warming.join(30)
        return len(passes)

    monkeypatch.setattr(page_cache, "monotonic", lambda: now[0])
    monkeypatch.setattr(page_cache, "_page_faults", lambda *_: faults[0])
    monkeypatch.setattr(page_cache, "_read_file", read_file)
    cache = attached(evicted, tmp_path, 1 << 30)
    assert fault_for(0.9) == 1
    assert fault_for(0.2) == 2, "however long the pass at startup took"
    assert fault_for(pause_seconds - 0.1) == 2
    assert fault_for(0.2) == 3


def test_a_larger_store_is_cold_while_it_causes_page_faults(evicted, tmp_path, caplog):
    cache = attached(evicted, tmp_path, 1000)
    assert "some requests will wait for the disk" in caplog.text
    assert faults_of_reading(evicted) > len(KEYS) // 2
    assert cache.residency() is Residency.COLD
    assert [cache.residency() for _ in range(200)][-1] is not Residency.COLD


def test_threads_take_the_page_faults_of_a_range(evicted, tmp_path, monkeypatch):
    monkeypatch.setattr(page_cache, "_JOB_SECONDS_MAX", 30)
    cache = attached(evicted, tmp_path, 1000)
    prefetch(cache, fetch_page(Range(), b"\xff"))
    assert faults_of_reading(evicted) < FEW
    assert cache.residency() is Residency.COLD


def test_a_prefetch_ends_even_if_the_store_was_closed(evicted, tmp_path):
    cache, calls = attached(evicted, tmp_path, 1000), []
    evicted.engine.close()
    prefetch(cache, calls.append)
    assert not calls


def test_closing_waits_for_a_thread_that_is_reading(tmp_path):
    engine = LmdbEngine(str(tmp_path))
    engine.retire()
    closer = threading.Thread(target=engine.close)
    with engine._other_threads.reading():
        closer.start()
        closer.join(0.05)
        assert closer.is_alive()
    closer.join(30)
    assert not closer.is_alive()


def test_time_is_limited_only_after_a_page_fault(monkeypatch):
    now, faults = [0.0], [0]
    monkeypatch.setattr(page_cache, "monotonic", lambda: now[0])
    monkeypatch.setattr(page_cache, "_page_faults", lambda: faults[0])
    limit = page_cache.FaultTimeLimit()
    limit.start()
    now[0] += 1
    assert not limit.is_exceeded()
    faults[0] += 1
    assert not limit.is_exceeded()
    now[0] += 1
    assert limit.is_exceeded()
    limit.start()
    assert not limit.is_exceeded()
