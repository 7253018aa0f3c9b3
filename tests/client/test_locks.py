"""A lock means one holder: shared objects, owners, loss, cancellation and the order of waiters."""

import asyncio
import contextvars
import os
import resource
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, suppress

import pytest
from yarl import URL

from raftkv.client import ConditionFailedError, LeaseLostError, LockHeldError, LockLostError
from tests.client.locking import aclient, client, queued
from tests.client.support import renew_often, run, skippable_clock
from tests.support.timing import time_limit
from tests.support.waiting import until, until_sync

__all__ = ["aclient", "client"]

pytestmark = pytest.mark.process


# ---- shared objects -------------------------------------------------------------------------


@pytest.mark.parametrize("owner", [None, "me"])
def test_threads_share_a_lock_object(client, owner):
    lock = client.lock("total", owner=owner)
    client.put("total", "0")

    def add_one(_):
        with lock:
            client.put("total", str(int(client.get("total").text) + 1), fence=lock.fence)
            return lock.token

    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(add_one, range(12)))) == 12
    assert client.get("total").text == "12"


async def test_tasks_share_a_lock_object(aclient):
    lock = aclient.lock("total")
    await aclient.put("total", "0")

    async def add_one():
        async with lock:
            total = int((await aclient.get("total")).text)
            await aclient.put("total", str(total + 1), fence=lock.fence)
            return lock.owner

    assert len(set(await asyncio.gather(*(add_one() for _ in range(8))))) == 8
    assert (await aclient.get("total")).text == "8"


def test_thread_that_lost_a_shared_lock_never_sees_the_next_token(client, monkeypatch):
    renew_often(monkeypatch)
    lock = client.lock("jobs", 600, wait_seconds=0)
    with ThreadPoolExecutor(1) as pool, suppress(LockLostError), lock:
        client.release_lock("jobs", lock.token)
        assert lock.lost.wait(time_limit(30))
        assert isinstance(pool.submit(lock.__enter__).exception(), LockHeldError)
        with pytest.raises(ConditionFailedError):
            client.put("k", "", fence=lock.fence)


def test_reentry_raises_in_a_thread(client):
    with client.lock("jobs") as lock:
        for again in (lock, client.lock("jobs")):
            with pytest.raises(RuntimeError, match="not reentrant"), again:
                pass
        assert client.get_lock("jobs").token == lock.token


async def test_reentry_raises_in_a_task(aclient):
    async with aclient.lock("jobs") as lock:
        for again in (lock, aclient.lock("jobs")):
            with pytest.raises(RuntimeError, match="not reentrant"):
                await again.__aenter__()
        assert (await aclient.get_lock("jobs")).token == lock.token


@pytest.mark.parametrize("is_shared", [False, True], ids=["new objects", "one object"])
@pytest.mark.parametrize("how", ["ExitStack", "__enter__", "acquire"])
def test_dispatcher_waits_for_the_worker_that_has_its_lock(client, how, is_shared):
    shared, tokens = client.lock("jobs"), []

    def work(release):
        until_sync(lambda: len(tokens) == 2 or is_shared or client.get_lock("jobs").waiters)
        release()

    with ThreadPoolExecutor(2) as pool:
        for _ in range(2):
            lock = shared if is_shared else client.lock("jobs")
            if how == "ExitStack":
                stack = ExitStack()
                stack.enter_context(lock)
                release = stack.close
            else:
                lock.acquire() if how == "acquire" else lock.__enter__()
                release = lock.release
            tokens.append(lock.token)
            pool.submit(work, release)
    assert (tokens[0] < tokens[1], client.list_locks()) == (True, [])


@pytest.mark.parametrize("how", ["AsyncExitStack", "__aenter__", "acquire"])
async def test_dispatching_task_waits_for_its_worker(aclient, how):
    async def work(lock):
        await queued(aclient, "jobs", 1)
        await lock.release()

    first = aclient.lock("jobs")
    if how == "AsyncExitStack":
        await AsyncExitStack().enter_async_context(first)
    else:
        await getattr(first, how)()
    worker = asyncio.create_task(work(first))
    async with aclient.lock("jobs") as second:
        assert second.token > first.token
    await worker


@pytest.mark.parametrize("is_shared", [False, True], ids=["new object", "one object"])
async def test_possible_deadlock_is_logged(aclient, caplog, monkeypatch, is_shared):
    monkeypatch.setattr("raftkv.client.locks.deadlocks._WARN_AFTER_SECONDS", 0.01)

    async def has_warned():
        return "'jobs', which this process holds" in caplog.text

    async with aclient.lock("jobs") as lock:
        waiter = lock if is_shared else aclient.lock("jobs")
        waiting = asyncio.create_task(waiter.acquire())
        await until(has_warned, 60)
    assert await waiting
    await waiter.release()
    assert len(caplog.records) == 1


async def test_ordinary_waits_are_not_logged(aclient, caplog, monkeypatch):
    monkeypatch.setattr("raftkv.client.locks.deadlocks._WARN_AFTER_SECONDS", 0.01)
    await aclient.acquire_lock("jobs", 600, owner="another process")
    assert not await aclient.lock("jobs").acquire(timeout=0.2)
    election = aclient.election("leader")
    async with election.campaign(lambda term: term.wait()), election.campaign(lambda t: t.wait()):
        await queued(aclient, "leader", 1)
        assert not await aclient.lock("jobs").acquire(timeout=0.2)
    assert not caplog.records


def test_acquire_and_release_follow_threading(client):
    for lock in (threading.Lock(), client.lock("jobs")):
        assert (lock.locked(), lock.acquire(), lock.locked()) == (False, True, True)
        assert (lock.acquire(blocking=False), lock.acquire(timeout=0.05)) == (False, False)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(lock.release).result()
        with pytest.raises(RuntimeError):
            lock.release()
        for arguments in ((False, 1), (True, -2)):
            with pytest.raises(ValueError, match="timeout"):
                lock.acquire(*arguments)
        with lock:
            assert not lock.acquire(False)
        assert not lock.locked()
    with client.lock("jobs") as lock:
        assert not client.lock("jobs", wait_seconds=0).acquire()
        with pytest.raises(RuntimeError, match="not reentrant"):
            lock.acquire()


async def test_loss_after_acquire_cancels_no_task(aclient, monkeypatch):
    renew_often(monkeypatch)
    lock = aclient.lock("jobs", 600)
    assert await lock.acquire()
    await aclient.release_lock("jobs", lock.token)
    await lock.lost.wait()
    with pytest.raises(LockLostError):
        await lock.release()
    assert not lock.locked()


def test_pool_thread_may_enter_for_another_request(client):
    """FastAPI enters a blocking dependency in any thread of its pool, in a new context."""
    lock = client.lock("jobs", wait_seconds=0)
    contextvars.Context().run(lock.__enter__)
    with pytest.raises(LockHeldError):
        contextvars.Context().run(lock.__enter__)
    lock.__exit__(None, None, None)
    assert client.list_locks() == []


async def test_lease_object_serves_one_block_at_a_time(aclient):
    async with aclient.lease(10) as lease:
        with pytest.raises(RuntimeError, match="already in use"):
            await lease.__aenter__()


@pytest.mark.long
def test_module_level_lock_works_after_a_fork(raftkv_server):
    program = """
    lock = client.lock("jobs")
    with lock:
        child = os.fork()
        if not child:
            with lock:
                print(client.get("state").text, str(os.getpid()) in lock.owner, flush=True)
            os._exit(0)
        while not client.get_lock("jobs").waiters:
            pass
        client.put("state", "finished")
    os.wait()
    """
    assert run(raftkv_server, program) == (0, "finished True\n", "")


# ---- owners ---------------------------------------------------------------------------------


def test_label_describes_a_holder_without_sharing_the_lock(client):
    process = f"{socket.gethostname()}:{os.getpid()}/"
    with client.lock("plain"), client.lock("jobs", label="backup"):
        assert client.get_lock("plain").owner.startswith(process)
        assert client.get_lock("jobs").owner.startswith(f"backup@{process}")
        with pytest.raises(LockHeldError), client.lock("jobs", label="backup", wait_seconds=0):
            pass
    with pytest.raises(ValueError, match="not both"):
        client.lock("jobs", label="a", owner="b")
    with pytest.raises(ValueError, match="at most 128 bytes"):
        client.lock("jobs", label="x" * 129)


def test_same_owner_shares_the_lock_and_learns_of_its_release(client):
    first = client.lock("jobs", owner="me").__enter__()
    with client.lock("jobs", owner="me") as second:
        assert second.token == first.token
    with pytest.raises(LockLostError):
        first.__exit__(None, None, None)


# ---- loss -----------------------------------------------------------------------------------


async def test_blocking_beyond_the_ttl_is_a_loss(aclient):
    skip = skippable_clock()
    lock = await aclient.lock("jobs", 600).__aenter__()
    assert not lock.is_lost
    skip(600)  # and the event loop does not run meanwhile
    assert lock.is_lost
    assert lock.lost.is_set()
    with pytest.raises(LockLostError, match="paused for longer than the TTL"):
        await lock.__aexit__(None, None, None)
    assert asyncio.current_task().cancelling() == 0


def test_release_from_outside_raises_at_the_end_of_the_block(raftkv_server, client):
    with pytest.raises(LockLostError), client.lock("jobs", 600) as lock:
        client.release_lock("jobs", lock.token)
    assert lock.is_lost
    with pytest.raises(LeaseLostError), client.lease(600) as lease:
        raftkv_server.client().revoke_lease(lease.id)


async def test_revoking_ones_own_lease_is_no_loss(client, aclient, monkeypatch):
    async with aclient.lease(600) as lease:
        await aclient.revoke_lease(lease.id)
    renew_often(monkeypatch)
    async with aclient.lease(600) as lease:
        await aclient.revoke_lease(lease.id)
        await lease.lost.wait()  # a renewal has found it gone

    def in_a_thread():
        with client.lease(600) as lease:
            client.revoke_lease(lease.id)

    await asyncio.to_thread(in_a_thread)


async def test_renewal_that_ends_with_the_block_starts_no_other(aclient, monkeypatch):
    renew_often(monkeypatch)
    renewed = asyncio.Event()

    async def renew(*_arguments, **_options):
        renewed.set()

    monkeypatch.setattr(aclient, "_renew_lock", renew)
    async with aclient.lock("jobs", 600) as lock:
        renewer = lock._renewer
        await renewed.wait()  # resumes after the renewal's task has ended, before its callback
        timer = renewer._timer
    assert renewer._timer is timer


async def test_lock_is_renewed_while_its_holder_cleans_up(aclient):
    """`asyncio.run` cancels all tasks at once."""
    skip, before = skippable_clock(), asyncio.all_tasks()
    async with aclient.lock("jobs", 600) as lock:
        for _ in range(3):
            expires_at = lock._lost.expires_at
            skip(250)
            while lock._lost.expires_at == expires_at:
                for task in asyncio.all_tasks() - before:
                    task.cancel()
                await asyncio.sleep(0.05)
        assert not lock.is_lost


# ---- cancellation ---------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("kind", ["lock", "contended lock", "lease"])
@pytest.mark.parametrize("is_repeated", [False, True], ids=["once", "repeatedly"])
async def test_cancellation_at_any_step_leaves_nothing(raftkv_server, aclient, kind, is_repeated):
    """Cancel after each number of loop iterations in turn, until the block finishes first."""

    async def hold(client):
        async with client.lease(600) if kind == "lease" else client.lock("jobs", 600):
            await asyncio.sleep(0)

    steps = 0
    while True:
        async with raftkv_server.async_client(timeout_seconds=30) as client:
            others = []
            if kind == "contended lock":
                held = await aclient.acquire_lock("jobs", 600, owner="other")
                others.append(asyncio.create_task(aclient.release_lock("jobs", held.token)))
            task = asyncio.create_task(hold(client))
            for _ in range(steps):
                await asyncio.sleep(0)
                threading.Event().wait(0.0005)  # lets the node work, so the steps stay few
            has_finished = not task.cancel()
            while not task.done():
                await asyncio.sleep(0 if is_repeated else 0.001)
                if is_repeated:
                    task.cancel()
            await asyncio.gather(*others)
            assert task.cancelled() or task.result() is None

            async def is_clean():
                return not client._check_loop()._background and not await aclient.list_leases()

            await until(is_clean, 60)
        if has_finished:
            break
        steps += 1 + steps // 30
    assert steps > 5


async def test_waiter_that_gives_up_leaves_the_queue(aclient):
    await aclient.acquire_lock("jobs", 600, owner="other")
    with pytest.raises(LockHeldError):
        await aclient.lock("jobs", wait_seconds=0.1).__aenter__()
    assert (await aclient.get_lock("jobs")).waiters == ()


# ---- order ----------------------------------------------------------------------------------


@pytest.mark.long
async def test_waiters_keep_their_places_across_requests(aclient, monkeypatch):
    monkeypatch.setattr("raftkv.client.locks.waiter._WAIT_SECONDS_MAX", 3.0)
    monkeypatch.setattr("raftkv.client.locks.waiter._OVERLAP", 0.9)
    held = await aclient.acquire_lock("jobs", 600, owner="other")
    served, tasks, ended = [], [], []
    acquire = aclient._request_lock

    async def counting(*arguments, **options):
        try:
            return await acquire(*arguments, **options)
        finally:
            ended.append(options["owner"])

    async def wait(number):
        async with aclient.lock("jobs"):
            served.append(number)

    monkeypatch.setattr(aclient, "_request_lock", counting)
    for number in range(4):
        tasks.append(asyncio.create_task(wait(number)))
        await queued(aclient, "jobs", number + 1)
    order = (await aclient.get_lock("jobs")).waiters

    async def has_outlived_requests():
        assert (await aclient.get_lock("jobs")).waiters == order
        return all(ended.count(owner) >= 2 for owner in order)

    await until(has_outlived_requests, 60)
    await aclient.release_lock("jobs", held.token)
    await asyncio.gather(*tasks)
    assert served == [0, 1, 2, 3]


@pytest.mark.long
async def test_a_waiter_beyond_the_limit_is_told_that_the_queue_is_full(
    raftkv_server, aclient, caplog
):
    url = URL(raftkv_server.url)
    request = (
        b"POST /v1/locks/jobs HTTP/1.1\r\nHost: localhost\r\nContent-Length: 26\r\n\r\n"
        b'{"ttl":"30s","wait":"10m"}'
    )
    async with aclient.lock("jobs"), raftkv_server.async_client() as other:
        with ExitStack() as waiters:
            soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
            resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2048), hard))
            waiters.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
            for _ in range(1000):
                waiters.enter_context(socket.create_connection((url.host, url.port))).send(request)
            await queued(aclient, "jobs", 1000)
            reason = "'jobs', and its queue is full: 1,000 clients are waiting"
            with pytest.raises(LockHeldError, match=reason):
                await other.acquire_lock("jobs", 30, owner="late", wait_seconds=60)
            # A lock object keeps trying, and logs why it has no place.
            late = asyncio.create_task(other.lock("jobs").acquire())
            await until(lambda: reason in caplog.text, 60)
            assert not late.done()
            late.cancel()
            await asyncio.wait([late])
