"""A lock is released only when its work has ended. In doubt, its TTL ends it."""

import asyncio
import gc
import weakref
from contextlib import suppress
from dataclasses import dataclass

import pytest

from raftkv.client import Client, SyncClient
from tests.client.locking import aclient, client, queued
from tests.client.support import renew_often, skippable_clock
from tests.support.waiting import until_sync

__all__ = ["aclient", "client"]

pytestmark = pytest.mark.process


@dataclass
class Config:
    level: int = 0


# ---- the garbage collector ------------------------------------------------------------------

UNATTENDED = {
    "lock": lambda client: client.lock("jobs", 600),
    "lease": lambda client: client.lease(600),
    "registration": lambda client: client.register("key", ttl_seconds=600),
    "campaign": lambda client: client.election("leader").campaign(lambda term: term.wait()),
    "callback": lambda client: client.settings("app/", Config, on_change=lambda _old, _new: None),
}


@pytest.mark.parametrize("kind", UNATTENDED)
def test_an_open_block_keeps_its_client_until_it_ends(raftkv_server, client, kind):
    unreferenced = SyncClient(raftkv_server.url, timeout_seconds=60)
    block = weakref.ref(UNATTENDED[kind](unreferenced).__enter__())
    unreferenced = weakref.ref(unreferenced)
    gc.collect()
    assert unreferenced() is not None
    until_sync(lambda: kind == "callback" or client.list_leases())
    block().__exit__(None, None, None)
    until_sync(lambda: (gc.collect(), unreferenced())[1] is None)


def test_a_client_needs_no_collection_after_its_lease(raftkv_server):
    unreferenced = SyncClient(raftkv_server.url, timeout_seconds=60)
    gc.disable()
    try:
        with unreferenced.lease(600):
            unreferenced = weakref.ref(unreferenced)
        until_sync(lambda: unreferenced() is None)
    finally:
        gc.enable()


def test_a_lost_lock_does_not_keep_its_client(raftkv_server, client, monkeypatch):
    renew_often(monkeypatch)
    unreferenced = SyncClient(raftkv_server.url, timeout_seconds=60)
    lock = unreferenced.lock("jobs", 600)
    assert lock.acquire()
    client.release_lock("jobs", lock.token)
    assert lock.lost.wait(60)
    unreferenced, lock = weakref.ref(unreferenced), None
    until_sync(lambda: (gc.collect(), unreferenced())[1] is None)


def test_an_acquired_lock_outlives_every_reference(raftkv_server, client):
    def is_only_instance():
        return SyncClient(raftkv_server.url).lock("jobs", 600).acquire(blocking=False)

    assert is_only_instance()
    gc.collect()
    assert not is_only_instance()
    for each in gc.get_objects():
        if type(each) is SyncClient and each is not client:
            each.close()


# ---- closing an asyncio client --------------------------------------------------------------


async def test_closing_releases_an_acquired_lock_which_stays_usable(raftkv_server, aclient):
    closing = Client(raftkv_server.url, timeout_seconds=60)
    lock = closing.lock("jobs", 600)
    for _ in range(2):
        async with closing:
            assert await lock.acquire(timeout=30)
            assert not lock.is_lost
            await closing.lease(600).__aenter__()
        assert (lock.is_lost, lock.locked(), await aclient.list_leases()) == (True, False, [])


def test_a_lock_follows_its_client_to_another_loop(raftkv_server):
    closing = Client(raftkv_server.url, timeout_seconds=60)
    lock = closing.lock("jobs", 600)

    async def hold():
        async with lock:
            await asyncio.sleep(0)

    async def main():
        async with closing:
            await asyncio.gather(hold(), hold())
            await lock.acquire()
            lost = asyncio.create_task(lock.lost.wait())
        return await lost

    assert [asyncio.run(main()), asyncio.run(main())] == [True, True]


async def test_closing_ends_the_blocks_and_waits_of_other_tasks(raftkv_server, aclient):
    async def hold(block):
        async with block:
            await asyncio.Event().wait()

    async with Client(raftkv_server.url, timeout_seconds=60) as closing:
        lease = asyncio.create_task(hold(closing.lease(600)))
        holder = asyncio.create_task(hold(closing.lock("jobs", 600)))
        await queued(aclient, "jobs", 0)
        waiters = [asyncio.create_task(hold(closing.lock("jobs", 600))) for _ in range(10)]
        await queued(aclient, "jobs", 4)
    canceled = waiters.pop(0)
    canceled.cancel()  # as programs do with their background tasks
    assert (len(await aclient.list_leases()), (await aclient.get_lock("jobs")).waiters) == (2, ())
    assert all(task.cancelled() for task in (lease, holder, canceled))
    for waiter in waiters:
        with pytest.raises(RuntimeError, match="the client was closed"):
            await waiter
    assert not any(waiter.cancelling() for waiter in waiters)


async def test_closing_waits_for_a_canceled_task_to_release_its_lock(raftkv_server, aclient):
    async def hold():
        await lock.acquire()
        try:
            is_held.set()
            await asyncio.Event().wait()
        finally:
            for _ in range(5):
                await closing.increment("steps", fence=lock.fence)
            await lock.release()

    is_held = asyncio.Event()
    async with Client(raftkv_server.url, timeout_seconds=60) as closing:
        lock, holder = closing.lock("jobs", 600), asyncio.create_task(hold())
        await is_held.wait()
        holder.cancel()
    assert ((await aclient.get("steps")).text, await aclient.list_leases()) == ("5", [])
    assert holder.cancelled()


@pytest.mark.parametrize("how", ["run", "campaign"])
async def test_closing_hands_over_after_lead_has_finished(raftkv_server, aclient, how, caplog):
    is_leading = asyncio.Event()

    async def lead(term):
        try:
            is_leading.set()
            await asyncio.Event().wait()
        finally:
            async with closing.lock("another lock"):
                await closing.put("last", str(term.is_over), fence=term.fence)

    async with Client(raftkv_server.url, timeout_seconds=60) as closing:
        election = closing.election("leader")
        await closing.register("key", ttl_seconds=600).__aenter__()
        if how == "run":
            running = asyncio.create_task(election.run(lead, ttl_seconds=600))
        else:
            await election.campaign(lead, ttl_seconds=600).__aenter__()
        await is_leading.wait()
    assert ((await aclient.get("last")).text, await aclient.list_leases()) == ("True", [])
    assert how != "run" or running.cancelled()
    assert not caplog.records


@pytest.mark.parametrize("cancel_on_loss", [True, False])
async def test_a_lock_is_released_only_after_the_cleanup_of_its_canceled_holder(
    raftkv_server, aclient, cancel_on_loss
):
    async def hold():
        async with closing.lock("jobs", 600, cancel_on_loss=cancel_on_loss) as lock:
            try:
                is_held.set()
                await asyncio.Event().wait()
            finally:
                for _ in range(5):
                    await closing.increment("steps", fence=lock.fence)

    is_held = asyncio.Event()
    async with Client(raftkv_server.url, timeout_seconds=60) as closing:
        holder = asyncio.create_task(hold())
        await is_held.wait()
        holder.cancel()
    assert ((await aclient.get("steps")).text, await aclient.list_leases()) == ("5", [])
    assert holder.cancelled()


@pytest.mark.parametrize("kind", ["lock", "election"])
async def test_a_cleanup_that_waits_for_the_close_keeps_its_lock(
    raftkv_server, aclient, monkeypatch, kind
):
    monkeypatch.setattr("raftkv.client.runtime.closing._BLOCK_SECONDS_MAX", 0.05)
    monkeypatch.setattr("raftkv.client.elections.Candidate.grace_seconds", 0.05)
    is_held, is_closed, cleaned = asyncio.Event(), asyncio.Event(), []

    async def work(_term=None):
        try:
            is_held.set()
            await asyncio.Event().wait()
        finally:
            cleaned.append(await is_closed.wait())

    async def hold():
        async with closing.lock("jobs", 600):
            await work()

    async with Client(raftkv_server.url, timeout_seconds=60) as closing:
        election = closing.election("jobs")
        holder = asyncio.create_task(
            hold() if kind == "lock" else election.run(work, ttl_seconds=600)
        )
        await is_held.wait()
    assert await aclient.get_lock("jobs")
    is_closed.set()
    await asyncio.wait([holder])
    assert (holder.cancelled(), cleaned) == (True, [True])


async def test_the_cleanup_of_a_leader_may_wait_for_another_holder(raftkv_server, aclient):
    is_helping, should_flush = asyncio.Event(), asyncio.Event()

    async def flush():
        async with closing.lock("flush", 600) as lock:
            is_helping.set()
            await should_flush.wait()
            await closing.put("flushed", "", fence=lock.fence)

    async def lead(_term):
        helper = asyncio.create_task(flush())
        try:
            await asyncio.Event().wait()
        finally:
            should_flush.set()
            await helper

    async with Client(raftkv_server.url, timeout_seconds=60) as closing:
        running = asyncio.create_task(closing.election("leader").run(lead, ttl_seconds=600))
        await is_helping.wait()
        running.cancel()
    assert (await aclient.count("flushed"), await aclient.list_leases()) == (1, [])


async def test_closing_does_not_wait_for_a_suspended_generator(raftkv_server, aclient, monkeypatch):
    monkeypatch.setattr("raftkv.client.runtime.closing._BLOCK_SECONDS_MAX", 3600)

    async def leases():
        async with closing.lease(600) as lease:
            yield lease

    async def consume():
        await anext(generator)
        is_held.set()
        await asyncio.Event().wait()

    is_held, generator = asyncio.Event(), leases()
    async with asyncio.timeout(60), Client(raftkv_server.url, timeout_seconds=60) as closing:
        consumer = asyncio.create_task(consume())
        await is_held.wait()
    assert (consumer.cancelled(), len(await aclient.list_leases())) == (True, 1)
    await generator.aclose()


@pytest.mark.parametrize("kind", ["lock", "election"])
@pytest.mark.parametrize("shape", ["after except", "after uncancel", "during another error"])
async def test_closing_does_not_interrupt_a_cleanup_outside_of_finally(
    raftkv_server, aclient, monkeypatch, kind, shape
):
    # A task that withdraws its cancellation is left alone only for this time.
    seconds = 3600 if shape == "after uncancel" else 0
    monkeypatch.setattr("raftkv.client.runtime.closing._WITHDRAWN_SECONDS", seconds)

    async def work(_term=None):
        is_held.set()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        if shape == "after uncancel":
            asyncio.current_task().uncancel()
        try:
            if shape == "during another error":
                raise ConnectionError
        finally:
            for _ in range(5):
                await closing.increment("steps")

    async def hold():
        async with closing.lock("jobs", 600):
            await work()

    is_held = asyncio.Event()
    async with Client(raftkv_server.url, timeout_seconds=60) as closing:
        election = closing.election("jobs")
        holder = asyncio.create_task(
            hold() if kind == "lock" else election.run(work, ttl_seconds=600)
        )
        await is_held.wait()
        holder.cancel()
    await asyncio.gather(holder, return_exceptions=True)
    assert ((await aclient.get("steps")).text, await aclient.list_leases()) == ("5", [])


@pytest.mark.parametrize("is_kept", [False, True])
async def test_closing_spares_the_consumer_of_a_dropped_generator(raftkv_server, aclient, is_kept):
    async def locked(client):
        async with client.lock("jobs", 600):
            yield

    async def connected():
        try:
            async with Client(raftkv_server.url, timeout_seconds=60) as closing:
                kept.append(locked(closing))
                async for _ in kept[0] if is_kept else kept.pop():
                    yield
        finally:
            is_closed.set()

    async def consume():
        async for _ in connected():
            break
        return await is_closed.wait()

    is_closed, kept = asyncio.Event(), []
    assert await asyncio.gather(consume(), return_exceptions=True) == [True]
    assert len(await aclient.list_locks()) == is_kept  # its block has not ended
    for generator in kept:
        await generator.aclose()


@pytest.mark.parametrize("kind", ["lock", "election"])
async def test_closing_cancels_a_block_whose_own_timeout_has_just_passed(
    raftkv_server, aclient, monkeypatch, kind
):
    monkeypatch.setattr("raftkv.client.runtime.closing._BLOCK_SECONDS_MAX", 3600)

    async def work(_term=None):
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                try:
                    await asyncio.Event().wait()
                finally:
                    has_timed_out.set()
                    await asyncio.sleep(0)
        await asyncio.Event().wait()

    async def hold():
        async with closing.lock("jobs", 600):
            await work()

    has_timed_out = asyncio.Event()
    async with asyncio.timeout(60), Client(raftkv_server.url, timeout_seconds=60) as closing:
        election = closing.election("jobs")
        holder = asyncio.create_task(
            hold() if kind == "lock" else election.run(work, ttl_seconds=600)
        )
        await has_timed_out.wait()
    assert (holder.cancelled(), len(await aclient.list_leases())) == (True, kind == "lock")


async def test_a_client_does_not_keep_the_generator_that_opened_it(raftkv_server):
    async def connected():
        try:
            async with Client(raftkv_server.url, timeout_seconds=60):
                yield
        finally:
            is_closed.set()

    is_closed = asyncio.Event()
    await asyncio.ensure_future(anext(connected()))
    await asyncio.wait_for(is_closed.wait(), 60)


async def test_a_block_that_is_never_canceled_learns_of_the_close(raftkv_server, aclient):
    async def hold():
        async with closing.lock("jobs", 600, cancel_on_loss=False) as lock:
            is_held.set()
            return await lock.lost.wait()

    is_held = asyncio.Event()
    async with Client(raftkv_server.url, timeout_seconds=60) as closing:
        holder = asyncio.create_task(hold())
        await is_held.wait()
    assert (await holder, len(await aclient.list_leases())) == (True, 1)


async def test_closing_keeps_a_lock_inside_lead_but_hands_over(raftkv_server, aclient):
    async def lead(_term):
        async with lock:
            is_held.set()
            await asyncio.Event().wait()

    is_held = asyncio.Event()
    async with Client(raftkv_server.url, timeout_seconds=60) as closing:
        lock = closing.lock("jobs", 600)
        await closing.election("leader").campaign(lead, ttl_seconds=600).__aenter__()
        await is_held.wait()
    assert (lock.is_lost, [each.name for each in await aclient.list_locks()]) == (True, ["jobs"])


async def test_a_block_that_outlasts_closing_is_canceled_when_its_ttl_ends(
    raftkv_server, monkeypatch
):
    monkeypatch.setattr("raftkv.client.runtime.closing._BLOCK_SECONDS_MAX", 0.05)

    async def hold():
        async with lock:
            try:
                is_held.set()
                await asyncio.Event().wait()
            finally:
                await asyncio.Event().wait()

    is_held, skip = asyncio.Event(), skippable_clock()
    async with Client(raftkv_server.url, timeout_seconds=60) as closing:
        lock, holder = closing.lock("jobs", 600), asyncio.create_task(hold())
        await is_held.wait()
    assert (lock.is_lost, holder.done()) == (True, False)
    skip(600)
    await asyncio.wait([holder], timeout=60)
    assert holder.cancelled()
