"""Warming, prefetching and the budget, against the kernel's real page cache."""

import os
import threading
import weakref
from contextlib import closing
from itertools import pairwise

import pytest

from raftkv.files.disk_pacer import DiskPacer
from raftkv.kv.commands import Compact, Put, Sweep
from raftkv.kv.engine import Table
from raftkv.kv.prefetch import Residency, Urgency, fetch_page
from raftkv.kv.ranges import Range
from raftkv.kv.store import Store
from raftkv.lmdb_store import page_cache
from raftkv.lmdb_store.engine import LmdbEngine
from raftkv.lmdb_store.page_cache import PageCache
from tests.kv.support import entry, run
from tests.support.timing import time_limit
from tests.support.waiting import until_sync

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
    cache = PageCache(memory_bytes, DiskPacer())
    cache.attach(tmp_path / "data.mdb", store.engine)
    cache._warming.join(time_limit(30))
    assert not cache.is_warming
    return cache


def faults_of_reading(store):
    before = page_cache._page_faults()
    assert all(map(store.get, KEYS))
    return page_cache._page_faults() - before


def prefetch(cache, fetch):
    done = threading.Event()
    cache.prefetch(fetch, Urgency.READ, done.set)
    assert done.wait(time_limit(30))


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
        cache._warming.join(time_limit(30))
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


def test_a_busy_node_with_few_ticks_becomes_warm_as_soon(evicted, tmp_path, monkeypatch):
    now = [0.0]
    monkeypatch.setattr(page_cache, "monotonic", lambda: now[0])
    cache = attached(evicted, tmp_path, 1000)
    faults_of_reading(evicted)
    for seconds in (0.0, 0.5):
        now[0] = seconds
        assert cache.residency() is Residency.COLD
    now[0] = 4.0
    assert cache.residency() is Residency.PARTIAL


def test_threads_take_the_page_faults_of_a_range(evicted, tmp_path, monkeypatch):
    monkeypatch.setattr(page_cache, "FETCH_SECONDS_MAX", 30)
    cache = attached(evicted, tmp_path, 1000)
    prefetch(cache, fetch_page(Range(), b"\xff"))
    assert faults_of_reading(evicted) < FEW
    assert cache.residency() is Residency.COLD


def test_a_prefetch_ends_even_if_the_store_was_closed(evicted, tmp_path):
    cache, calls = attached(evicted, tmp_path, 1000), []
    evicted.engine.close()
    prefetch(cache, calls.append)
    assert not calls


def test_an_idle_thread_keeps_no_finished_fetch_alive(evicted, tmp_path):
    def fetch(_reader):
        return ()

    reference = weakref.ref(fetch)
    attached(evicted, tmp_path, 1000).prefetch(fetch, Urgency.APPLY, lambda: None)
    del fetch
    until_sync(lambda: reference() is None, 5)


@pytest.mark.parametrize("key_bytes", [4, 5000])
def test_a_prefetch_is_cut_short_once_it_keeps_pages_from_being_reused(tmp_path, key_bytes):
    with closing(LmdbEngine(str(tmp_path))) as engine:
        run(Store(engine), *(Put(key.ljust(key_bytes), b"") for key in KEYS))
        engine.commit()
        with engine.read_committed() as reader:
            engine.commit()
            assert len(reader.chunk(Table.CUR, b"", None, 1000).keys) == len(KEYS)
            engine.commit()
            assert len(reader.chunk(Table.CUR, b"", None, 1000).keys) < 10


def test_closing_waits_for_a_thread_that_is_reading(tmp_path):
    engine = LmdbEngine(str(tmp_path))
    engine.retire()
    closer = threading.Thread(target=engine.close)
    with engine._other_threads.reading():
        closer.start()
        closer.join(0.05)
        assert closer.is_alive()
    closer.join(time_limit(30))
    assert not closer.is_alive()


def test_the_budget_counts_work_and_waiting_for_the_disk_but_not_for_a_cpu(monkeypatch):
    now, cpu, faults = [0.0], [0.0], [0]
    monkeypatch.setattr(page_cache, "monotonic", lambda: now[0])
    monkeypatch.setattr(page_cache, "thread_time", lambda: cpu[0])
    monkeypatch.setattr(page_cache, "_page_faults", lambda: faults[0])
    budget = page_cache.ClockBudget()

    def after(seconds, *, is_working):
        now[0] += seconds
        cpu[0] += seconds * is_working
        return budget.is_spent(), budget.is_overdrawn()

    with budget:
        assert after(1, is_working=False) == (False, False)
        assert after(0.004, is_working=True) == (True, False)
        assert after(1, is_working=False) == (True, False)
        assert after(0.01, is_working=True) == (True, True)
    assert after(1, is_working=True) == (False, False), "no job is running"
    with budget:
        faults[0] += 1
        assert after(0.001, is_working=False) == (False, False)
        assert after(0.003, is_working=False) == (True, True)


def test_an_overdraft_is_noticed_with_few_system_calls(monkeypatch):
    steps, calls = [], []
    monkeypatch.setattr(page_cache, "monotonic", lambda: len(steps) / 100_000)
    monkeypatch.setattr(page_cache, "thread_time", page_cache.monotonic)
    monkeypatch.setattr(page_cache, "_page_faults", lambda: calls.append(1) or 0)
    budget = page_cache.ClockBudget()
    with budget:
        while not budget.is_overdrawn():
            steps.append(1)
        assert budget.is_overdrawn()
    assert page_cache.monotonic() == pytest.approx(0.003 * page_cache.OVERDRAFT, abs=0.001)
    assert len(calls) < len(steps) / 20


def test_a_sweep_of_evicted_history_is_paused(evicted, tmp_path, monkeypatch):
    run(evicted, *(Put(key, b"") for key in KEYS), Compact(2 * len(KEYS)))
    monkeypatch.setattr(page_cache, "monotonic", lambda: page_cache._page_faults() / 1000)
    attached(evicted, tmp_path, 1000)
    sweep, counts = [entry(evicted.applied_index + 1, Sweep(1000))], [page_cache._page_faults()]
    while not evicted.is_swept:
        evicted.apply(sweep)
        counts.append(page_cache._page_faults())
    assert counts[-1] - counts[0] > len(KEYS) // 2
    assert max(after - before for before, after in pairwise(counts)) < FEW
