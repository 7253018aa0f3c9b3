"""Closing a `SyncClient` never takes a lock or lease away from work that may still be running."""

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftkv.client import ClosedError, SyncClient
from raftkv.client.blocking.held_blocks import Hold
from raftkv.client.transport.pool import Pool
from tests.client.locking import client
from tests.client.support import lock_tokens, renew_often, run
from tests.support.timing import time_limit
from tests.support.waiting import until_sync

__all__ = ["client"]

pytestmark = pytest.mark.process


@pytest.mark.parametrize("is_held", [False, True])
def test_a_blocking_lock_stays_usable(client, is_held):
    lock = client.lock("jobs", 600)
    for _ in range(3):
        assert lock.acquire(timeout=30)
        assert (lock.is_lost, client.get_lock("jobs").token) == (False, lock.token)
        if not is_held:
            lock.release()
        client.close()
        until_sync(lambda: not client.list_locks())
        assert not is_held or lock.lost.wait(time_limit(30))


BLOCKS = {
    "lock": lambda client: client.lock("jobs", 600),
    "permit": lambda client: client.semaphore("jobs", 1, ttl_seconds=600),
    "lease": lambda client: client.lease(600),
}


def await_renewals(node):
    node.relay.requests.clear()
    until_sync(lambda: sum("keepalive" in each.target for each in node.relay.requests) >= 3)


def leases(node):
    return node.json("GET", "/v1/leases")["leases"]


@pytest.fixture
def relayed(node, monkeypatch):
    """A client that renews often, and whose `close` would hang if it waited for a hold."""
    renew_often(monkeypatch)
    monkeypatch.setattr("raftkv.client.blocking.loop_thread._CLEANUP_SECONDS", 3600)
    with SyncClient(node.url, timeout_seconds=60, prefer_leader=False) as opened:
        yield opened


@pytest.mark.parametrize("kind", BLOCKS)
@pytest.mark.parametrize("is_same_thread", [False, True])
def test_closing_never_ends_the_hold_of_an_open_block(node, relayed, kind, is_same_thread):
    def work():
        with BLOCKS[kind](relayed) as held:
            threads.append(relayed._thread._thread)
            assert not held.is_lost
            relayed.close() if is_same_thread else pool.submit(relayed.close).result()
            assert (held.is_lost, held.lost.wait()) == (True, True)
            await_renewals(node)
            relayed.put("result", "done", fence=getattr(held, "fence", None))
            assert len(leases(node)) == 1

    threads = []
    with ThreadPoolExecutor(1) as pool, pytest.raises(ClosedError, match="inside the block"):
        work()
    assert (node.get("result"), leases(node)) == (b"done", [])
    until_sync(lambda: not threads[0].is_alive())


def test_closing_keeps_a_lock_of_another_thread_until_it_is_released(node, relayed, caplog):
    lock = relayed.lock("jobs", 600)
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(lock.acquire).result()
        token = lock.token
        relayed.lock("own", 600).acquire()
        pool.submit(relayed.register("key", ttl_seconds=600).open).result()
        relayed.close()
        await_renewals(node)
        assert (lock.is_lost, lock.locked(), len(leases(node))) == (True, True, 1)
        assert (lock.acquire(timeout=0.05), lock_tokens(node)) == (False, {"jobs": token})
        assert caplog.text.count("but keeps the lock 'jobs' until its holder ends it") == 1
        pool.submit(lock.release).result()
    assert leases(node) == []
    with lock:
        assert (lock.is_lost, lock.token > token) == (False, True)


def test_closing_right_after_a_grant_leaves_the_lock_object_to_its_holder(
    node, relayed, monkeypatch
):
    def enter_and_close(hold):
        monkeypatch.setattr(Hold, "enter", enter)
        enter(hold)
        pool.submit(relayed.close).result()
        assert not pool.submit(lock.acquire, timeout=0.05).result()

    lock, enter = relayed.lock("jobs", 600), Hold.enter
    monkeypatch.setattr(Hold, "enter", enter_and_close)
    with ThreadPoolExecutor(1) as pool:
        assert lock.acquire()
    lock.release()
    assert leases(node) == []


def test_closing_logs_the_campaigns_and_registrations_that_it_ends(relayed, caplog):
    def helper():
        with relayed:
            relayed.get("setting")

    relayed.register("web/a").open()
    relayed.election("cron").campaign(lambda term: term.wait()).open()
    with relayed.register("web/left"):
        pass
    helper()
    place = f"{__file__}:{helper.__code__.co_firstlineno + 1} in helper"
    assert sorted(caplog.messages) == [
        f"the {what} has ended, because the client was closed at {place}"
        for what in ("campaign for 'cron'", "registration of 'web/a'")
    ]


def test_the_end_of_the_program_ends_a_registration_without_a_warning(node):
    assert run(node, "client.register('web/a', ttl_seconds=600).open()") == (0, "", "")
    assert node.get("web/a") is None


@pytest.mark.parametrize("statement", ["with lock:", "if lock.acquire():"])
def test_an_exit_handler_that_runs_after_the_client_can_wait_for_a_worker(node, statement):
    program = f"""
    import atexit, contextlib, threading, weakref
    holding, exiting = threading.Event(), threading.Event()

    def work():
        lock = client.lock("jobs", 600)
        with contextlib.suppress(RuntimeError):
            {statement}
                holding.set()
                exiting.wait()
                print(lock.is_lost)
                client.put("job", "done", fence=lock.fence)
                lock.release()

    worker = threading.Thread(target=work, daemon=True)
    atexit.register(lambda: (exiting.set(), worker.join()))
    atexit.register(weakref.finalize._exitfunc)  # as if the client had been created later
    worker.start()
    holding.wait()
    """
    assert run(node, program) == (0, "True\n", "")
    assert (node.get("job"), leases(node)) == (b"done", [])


def test_an_exit_handler_can_wait_for_a_worker_that_was_handed_a_lock(node):
    program = """
    import atexit, weakref
    lock = client.lock("jobs", 600)
    lock.acquire()
    atexit.register(lambda: client.put("job", "done", fence=lock.fence))
    atexit.register(weakref.finalize._exitfunc)  # as if the client had been created later
    """
    assert run(node, program) == (0, "", "")
    assert (node.get("job"), leases(node)) == (b"done", [])


@pytest.mark.parametrize(
    ("last_line", "left"),
    [
        ("next(suspended)", []),
        ("next(suspended); logging.disable(); client.close()", []),
        ("threading.Thread(target=work, daemon=True).start(); holding.wait()", ["jobs"]),
    ],
)
def test_the_exit_keeps_an_open_block_only_for_a_daemon_thread(node, last_line, left):
    program = f"""
    import logging, threading
    holding = threading.Event()

    def steps():
        with client.lock("jobs", 600):
            yield

    def work():
        for _ in steps():
            holding.set()
            threading.Event().wait()

    suspended = steps()
    {last_line}
    """
    assert run(node, program) == (0, "", "")
    assert list(lock_tokens(node)) == left


@pytest.mark.parametrize("last_line", ["", "atexit.register(client.close)"])
def test_the_end_of_the_program_releases_the_locks_of_finished_threads(
    raftkv_server, client, last_line
):
    program = f"""
    import atexit, threading
    thread = threading.Thread(target=lambda: print(client.lock("jobs", 600).acquire()))
    thread.start()
    thread.join()
    {last_line}
    """
    assert run(raftkv_server, program) == (0, "True\n", "")
    until_sync(lambda: not client.list_locks())


WATCHDOG = """
import os, sys, threading
from raftkv.client import SyncClient

lock = SyncClient(sys.argv[1], timeout_seconds=60).lock("jobs", 600)
lock.acquire()
watchdog = threading.Thread(target=lambda: lock.lost.wait() and os._exit(1), daemon=True)
watchdog.start()
"""


def test_the_end_of_the_program_is_no_loss(raftkv_server, client):
    # This runs after the client's own exit handler, and gives the watchdog the time that it needs.
    program = "import atexit; atexit.register(lambda: watchdog.join())" + WATCHDOG
    command = [sys.executable, "-c", program, raftkv_server.url]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, client.list_locks()) == (0, [])
    assert "the client was closed" in done.stderr


def test_no_thread_gets_a_lock_object_while_an_interrupted_block_runs(client):
    lock, is_entered = client.lock("jobs", 600), threading.Event()

    def enter():
        with lock:
            is_entered.set()
            return lock.token

    def interrupt_block():
        with lock:
            token = lock.token
            client.close()
            with pytest.raises(RuntimeError, match="not reentrant"):
                lock.acquire()
            entering.append(pool.submit(enter))
            assert not pool.submit(lock.acquire, timeout=0.1).result()
            assert (lock.token, lock.is_lost, is_entered.is_set()) == (token, True, False)

    entering = []
    with ThreadPoolExecutor(2) as pool, pytest.raises(RuntimeError, match="client was closed"):
        interrupt_block()
    assert entering[0].result() > 0


def test_call_that_ends_during_closing_closes_its_connection(raftkv_server, monkeypatch):
    """The search for the leader has a thread of its own, so this can happen in any program."""
    closing = SyncClient(raftkv_server.url, timeout_seconds=60, prefer_leader=False)
    put, sockets = Pool.put, []

    def put_after_closing(pool, connection, *arguments, **options):
        sockets.append(connection._socket)
        closing.close()
        put(pool, connection, *arguments, **options)

    monkeypatch.setattr(Pool, "put", put_after_closing)
    closing.get("a")
    assert [each.fileno() for each in sockets] == [-1]
