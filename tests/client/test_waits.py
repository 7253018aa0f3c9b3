"""Waits use few connections, end on time, and can be interrupted."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from raftkv.client import Client, ClientError, LockHeldError, LockInfo
from raftkv.client.blocking.loop_thread import _Loop
from raftkv.client.locks.places import Place
from raftkv.client.protocol.requests import CallKind, Request
from raftkv.client.protocol.retries import InterruptedRequestError
from raftkv.client.runtime.threads import start_thread
from tests.client.locking import aclient, client, queued
from tests.client.outages import endpoints, start
from tests.client.support import hold_lock, requests_to, skippable_clock
from tests.support.links import LinkFault
from tests.support.proxy import CLIENT, Proxy
from tests.support.waiting import until, until_sync

__all__ = ["aclient", "client"]

pytestmark = pytest.mark.process


# ---- connections ----------------------------------------------------------------------------

TASKS = """
import asyncio, json, logging, resource, sys
from raftkv.client import Client

url, program, tasks, names = sys.argv[1:]
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
logging.disable(logging.WARNING)

async def hold(client, name):
    async with client.lock(name, 600) as lock:
        # A second holder would make the first of these fail.
        await client.put(f"inside/{name}", program, create_only=True)
        await client.append("order", program, fence=lock.fence)
        await client.delete(f"inside/{name}")

async def main():
    async with Client(url, timeout_seconds=60) as client:
        await asyncio.gather(*(hold(client, f"{n % int(names)}") for n in range(int(tasks))))

asyncio.run(main())
"""


@pytest.mark.timeout(400)
@pytest.mark.parametrize("has_one_name", [True, False], ids=["one lock", "a lock each"])
@pytest.mark.parametrize(
    "count",
    [pytest.param(300, marks=pytest.mark.long), pytest.param(3000, marks=pytest.mark.own_target)],
)
def test_two_programs_share_locks_with_256_files(raftkv_server, client, count, has_one_name):
    name_count = 1 if has_one_name else count
    first = client.acquire_lock("0", 600, owner="until both have started")
    commands = [
        [sys.executable, "-c", TASKS, raftkv_server.url, program, str(count), str(name_count)]
        for program in "ab"
    ]
    with subprocess.Popen(commands[0]) as a, subprocess.Popen(commands[1]) as b:
        try:
            until_sync(lambda: len(client.get_lock("0").waiters) == (8 if has_one_name else 2))
            client.release_lock("0", first.token)
            assert (a.wait(380), b.wait(380)) == (0, 0)
        finally:
            a.kill()
            b.kill()
    order = client.get("order").text
    assert (order.count("a"), order.count("b")) == (count, count)
    if has_one_name:
        assert 0.4 < order[:count].count("a") / count < 0.6


async def test_waiters_for_one_name_are_served_in_order_and_overtake_nobody(raftkv_server, aclient):
    held, served = await aclient.acquire_lock("jobs", 600, owner="first"), []

    async def hold(client, name):
        async with client.lock("jobs", 600):
            served.append(name)

    async with raftkv_server.async_client(timeout_seconds=30) as other:
        tasks = []
        for number in range(20):
            tasks.append(asyncio.create_task(hold(aclient, number)))
            await queued(other, "jobs", min(number + 1, 4))
        tasks.append(asyncio.create_task(hold(other, "other")))
        await queued(other, "jobs", 5)
        assert not await aclient.lock("jobs").acquire(blocking=False)
        await aclient.release_lock("jobs", held.token)
        await asyncio.gather(*tasks)
    assert served[:5] == [0, 1, 2, 3, "other"]
    # The requests of the four that have a place may arrive in any order.
    assert all(abs(served.index(number) - number - 1) < 4 for number in range(4, 20))


async def test_a_shared_owner_passes_the_local_queue(aclient):
    async def hold():
        async with aclient.lock("jobs", 600):
            pass

    async with aclient.lock("jobs", 600, owner="me") as first:
        waiters = asyncio.gather(*(hold() for _ in range(10)))
        await queued(aclient, "jobs", 4)
        again = await aclient.acquire_lock("jobs", 600, owner="me", wait_seconds=600)
        assert again.token == first.token
    await waiters


@pytest.fixture
def one_connection(monkeypatch):
    monkeypatch.setattr("raftkv.client.transport.base.open_files_max", lambda: 10)


async def test_waits_for_held_locks_keep_nobody_from_a_free_one(one_connection, aclient):
    held = [await aclient.acquire_lock(name, 600, owner="other") for name in "ab"]
    for_ever = asyncio.create_task(aclient.lock("a").acquire())
    await queued(aclient, "a", 1)
    async with aclient.lock("free"):
        await aclient.acquire_lock("also free", 600, owner="me", wait_seconds=600)
    with pytest.raises(LockHeldError):
        await aclient.acquire_lock("b", 600, owner="me", wait_seconds=0.3)
    waiting = asyncio.create_task(aclient.lock("b").acquire())
    assert not await aclient.lock("b").acquire(timeout=0.3)
    assert (await aclient.get_lock("b")).waiters == ()
    await aclient.release_lock("b", held[1].token)
    assert await waiting
    for_ever.cancel()


async def pass_over(other, name):
    """Give a held lock a new holder, without ever leaving it free."""
    held = await other.get_lock(name)
    owner = f"after {held.token}"
    following = asyncio.create_task(other.acquire_lock(name, 600, owner=owner, wait_seconds=60))
    await until(lambda: has_waiter(other, name, owner), 60)
    if (await other.get_lock(name)).waiters[0] == owner:
        await other.release_lock(name, held.token)
        await following
    following.cancel()


async def has_waiter(other, name, start):
    return any(each.startswith(start) for each in (await other.get_lock(name)).waiters)


@pytest.mark.long
@pytest.mark.parametrize("how", ["object", "call"])
async def test_a_waiter_that_is_passed_over_gets_a_connection(
    one_connection, raftkv_server, aclient, how
):
    def wait_for(name):
        if how == "object":
            return aclient.lock(name, label="ours").acquire()
        return aclient.acquire_lock(name, 600, owner="ours", wait_seconds=600)

    names, waiters = ["idle", "busy"], []
    async with raftkv_server.async_client(timeout_seconds=30) as other, asyncio.timeout(90):
        for name in names:
            await other.acquire_lock(name, 600, owner="other")
            waiters.append(asyncio.create_task(wait_for(name)))
            while not await has_waiter(other, name, "ours"):
                if name != "idle":
                    await pass_over(other, name)
        await until(lambda: has_waiter(other, "idle", "ours"), 60)
        for name, waiter in zip(names, waiters, strict=True):
            await other.release_lock(name, (await other.get_lock(name)).token)
            assert await waiter


async def test_renewals_use_the_files_that_other_calls_leave(monkeypatch, raftkv_server):
    monkeypatch.setattr("raftkv.client.transport.base.open_files_max", lambda: 256)
    async with Client(raftkv_server.url, timeout_seconds=30, prefer_leader=False) as client:
        lease, permits = await client.grant_lease(600), client._transport._permits
        for gets, expected in ((0, 100), (100, 92)):
            calls = [client.get("k") for _ in range(gets)]
            calls += [client.keep_lease_alive(lease.id) for _ in range(150)]
            running = asyncio.gather(*calls)
            await asyncio.sleep(0)
            assert permits[CallKind.RENEWAL].running_count == expected
            await running


async def test_a_wait_with_a_timeout_gets_a_place_after_earlier_ones(eight_places, aclient):
    """In the local queue, it could time out while later waiters of other clients are served."""
    await aclient.acquire_lock("jobs", 600, owner="first")
    waiters = []
    for label, timeout, count in (("early", None, 4), ("late", 600, 8)):
        locks = [aclient.lock("jobs", label=label) for _ in range(6)]
        waiters += [asyncio.create_task(lock.acquire(timeout=timeout)) for lock in locks]
        await queued(aclient, "jobs", count)
    assert sum(each.startswith("early") for each in (await aclient.get_lock("jobs")).waiters) == 6
    assert not await aclient.lock("jobs").acquire(timeout=0.05)
    for waiter in waiters:
        waiter.cancel()


async def test_reading_waiters_leave_connections_for_releases(aclient):
    transport, reading, counts = aclient._transport, [], []

    async def read_lock(_seconds):
        reading.append(None)
        counts.append(len(reading))
        await asyncio.sleep(0)
        reading.pop()

    places = [Place(transport, "a", str(n), read_lock, is_owner_unique=False) for n in range(300)]
    for _ in range(2):  # the first read of each is not held back
        counts.clear()
        await asyncio.gather(*(place._seems_available(60) for place in places))
    assert (len(counts), max(counts)) == (300, transport._permits[CallKind.CONTROL].size // 2)


@pytest.fixture
def eight_places(monkeypatch):
    """The waiters have 16 connections, of which one lock may use half."""
    monkeypatch.setattr("raftkv.client.transport.base.open_files_max", lambda: 160)


@pytest.mark.parametrize("name_count", [1, 2, 5, 20])
async def test_a_backlog_leaves_a_place_in_the_queue_of_another_lock(aclient, name_count):
    for name in [*map(str, range(name_count)), "other"]:
        held = await aclient.acquire_lock(name, 600, owner="first")
    locks = [aclient.lock(str(number % name_count)) for number in range(170)]
    backlog = [asyncio.create_task(lock.acquire(timeout=600)) for lock in locks]
    waiting = asyncio.create_task(aclient.lock("other").acquire(timeout=600))
    await queued(aclient, "other", 1)
    await aclient.release_lock("other", held.token)
    assert await waiting
    for waiter in backlog:
        waiter.cancel()


async def test_idle_waiters_leave_several_places_for_waits_with_a_timeout(aclient):
    def has_place(name, seconds):
        place = aclient._place_for_lock(name, "me", is_owner_unique=True, wait_seconds=seconds)
        return place.take_if_free()

    waits = aclient._transport.lock_waits
    waits.connections.size, waits.spare.size = 100, 50
    assert all(has_place(f"standby {number}", float("inf")) for number in range(100))
    assert [sum(has_place(name, 8) for _ in range(30)) for name in "abc"] == [12, 6, 3]


@pytest.mark.parametrize("passed_over_count", [0, 70])
async def test_a_busy_lock_gets_several_places_behind_idle_waiters_with_timeouts(
    aclient, passed_over_count
):
    async def read_lock(_seconds):
        return LockInfo("any", next(tokens), "1", 600, "other", None, ())

    def place_for(name):
        transport = aclient._transport
        return Place(transport, name, "me", read_lock, is_owner_unique=False, wait_seconds=80)

    async def has_place_after(place, reads):
        for _ in range(reads):
            if not place.take_if_free():
                await place._seems_available(60)
        return place.take_if_free()

    waits, tokens = aclient._transport.lock_waits, iter(range(1000))
    waits.connections.size, waits.spare.size = 100, 50
    idle = [place_for(f"standby {number}") for number in range(200)]
    assert sum(place.take_if_free() for place in idle) == 125
    for place in idle[125:][:passed_over_count]:
        await has_place_after(place, 2)
    queue, served_counts = [place_for("busy") for _ in range(30)], []
    assert await has_place_after(queue[0], 3)
    while served := [place for place in queue if place.take_if_free()]:
        served_counts.append(len(served))
        for place in served:
            queue.remove(place)
            place.leave()
    assert (queue, max(served_counts) >= 8, len(served_counts) <= 7) == ([], True, True)


async def test_locks_that_seldom_change_hands_leave_a_connection_for_a_busy_one(
    eight_places, aclient
):
    async def has_place_after(name, tokens):
        async def read_lock(_seconds):
            return LockInfo(name, tokens.pop(0), "", 600, "other", None, ())

        place = Place(aclient._transport, name, "me", read_lock, is_owner_unique=False)
        while not place.take_if_free() and tokens:
            await place._seems_available(60)
        return place.take_if_free()

    assert sum([await has_place_after(str(number), [1, 2, 2]) for number in range(40)]) == 17
    assert await has_place_after("busy", [1, 2, 3])
    timed = aclient._place_for_lock("timed", "me", is_owner_unique=True, wait_seconds=5)
    assert timed.take_if_free()


def test_threads_that_call_acquire_lock_take_few_places(eight_places, client):
    held = client.acquire_lock("jobs", 600, owner="first")

    def hold(number):
        lock = client.acquire_lock("jobs", 600, owner=f"thread {number}", wait_seconds=60)
        waiters = client.get_lock("jobs").waiters
        client.release_lock("jobs", lock.token)
        return len(waiters)

    with ThreadPoolExecutor(20) as pool:
        counts = pool.map(hold, range(20))
        until_sync(lambda: len(client.get_lock("jobs").waiters) == 8)
        client.release_lock("jobs", held.token)
        assert max(counts) <= 8


# ---- time -----------------------------------------------------------------------------------


@pytest.mark.parametrize("endpoint_count", [1, 3])
@pytest.mark.parametrize(("failed_at", "left"), [(20, 10), (32, 0.001)])
def test_a_retry_asks_for_the_rest_of_the_wait(endpoint_count, failed_at, left):
    request = Request("GET", "/v1/kv/a", {"wait": "30000ms"}, wait_seconds=30)
    call, first = start(request, endpoints(endpoint_count), timeout_seconds=5)
    assert first.wait_seconds == 30
    call.finish(first, InterruptedRequestError(), failed_at)
    second = call.start_attempt(call.due_at)
    assert second.wait_seconds == pytest.approx(left, abs=0.1)
    assert second.wait_seconds + 1 < second.seconds


@pytest.mark.parametrize("call", ["wait_for_change", "acquire_lock"])
async def test_a_wait_ends_as_usual_after_its_node_has_failed(node, call):
    skip = skippable_clock()
    hold_lock(node, "a")
    async with Client(node.url, timeout_seconds=60) as client:
        if call == "wait_for_change":
            path, waiting = "/v1/kv/a", client.wait_for_change("a", after=1, wait_seconds=500)
        else:
            path, waiting = "/v1/locks/a", client.acquire_lock("a", 9, owner="me", wait_seconds=500)
        node.relay.requests.clear()
        waiting = asyncio.create_task(waiting)
        await asyncio.to_thread(until_sync, lambda: requests_to(node, path))
        skip(500)
        node.relay.disconnect()
        (outcome,) = await asyncio.gather(waiting, return_exceptions=True)
    assert outcome is None if call == "wait_for_change" else isinstance(outcome, LockHeldError)
    waits = [
        (each.query | json.loads(each.body or "{}"))["wait"] for each in requests_to(node, path)
    ]
    assert waits == ["500000ms", "1ms"]


@pytest.mark.long
@pytest.mark.parametrize("outage", ["down", "frozen"])
async def test_an_outage_prolongs_a_timeout_only_briefly(raftkv_server, outage):
    """Without a limit of its own, the last attempt would outlast the test."""
    node = raftkv_server.nodes[0]
    async with Client(raftkv_server.url, timeout_seconds=3600) as client:
        lock = client.lock("jobs")
        with frozen(node) if outage == "frozen" else stopped(node):
            for _ in range(2):  # False would claim that someone holds the lock
                with pytest.raises(ClientError) as caught:
                    await asyncio.wait_for(lock.acquire(timeout=0.2), 30)
                assert caught.value.is_transient
        assert await lock.acquire(timeout=60)


@contextmanager
def frozen(node):
    os.kill(node._process.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(node._process.pid, signal.SIGCONT)


@contextmanager
def stopped(node):
    node.stop()
    yield
    node.start()


async def test_a_single_attempt_has_the_time_of_any_call(node):
    skip, loop = skippable_clock(), asyncio.get_running_loop()

    def slow_link(_request):
        loop.call_soon_threadsafe(skip, 20)

    async with Client(node.url, timeout_seconds=600) as client:
        node.relay.faults = slow_link
        assert await client.lock("jobs", 600).acquire(blocking=False)


@pytest.mark.long
async def test_timeouts_on_a_slow_link_need_one_request_and_no_error(node):
    hold_lock(node, "a")
    async with Proxy(node.url) as proxy, Client(proxy.url, prefer_leader=False) as client:
        proxy.links.set_faults({(CLIENT, node.url): LinkFault(delay_seconds=1.5)})
        await client.get("k")
        lock = client.lock("a")
        assert [await lock.acquire(timeout=0.1) for _ in range(2)] == [False, False]
    methods = [each.method for each in requests_to(node, "/v1/locks/a")]
    assert methods.count("POST") == 2


@pytest.mark.long
async def test_a_long_timeout_of_the_client_allows_for_a_slow_first_response(node):
    async with Proxy(node.url) as proxy, Client(proxy.url, timeout_seconds=60) as client:
        proxy.links.set_faults({(CLIENT, node.url): LinkFault(delay_seconds=3.5)})
        assert await client.lock("jobs", 600).acquire(timeout=0.1)
        proxy.links.heal()


# ---- signals --------------------------------------------------------------------------------


@contextmanager
def time_limit(is_waiting):
    """Raise TimeoutError from a signal handler, as soon as the block is waiting."""

    def handle(*_):
        raise TimeoutError("the time limit")

    def send():
        until_sync(is_waiting)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, handle)
    try:
        with ThreadPoolExecutor(1) as pool, pytest.raises(TimeoutError, match="the time limit"):  # noqa: PT012
            pool.submit(send)
            yield
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_a_time_limit_interrupts_the_wait_for_a_lock(client):
    held = client.acquire_lock("jobs", 600, owner="other")
    with client.lock("another") as another:
        lock = client.lock("jobs", 600)
        with time_limit(lambda: client.get_lock("jobs").waiters):
            lock.acquire()
        until_sync(lambda: not client.get_lock("jobs").waiters)
        client.release_lock("jobs", held.token)
        assert (lock.locked(), another.is_lost) == (False, False)
        assert [each.name for each in client.list_locks()] == ["another"]


@pytest.mark.parametrize("has_started", [False, True])
def test_a_time_limit_interrupts_the_start_of_the_thread(client, has_started):
    def interrupted(*arguments):
        if has_started:
            start_thread(*arguments)
        raise TimeoutError

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftkv.client.blocking.loop_thread.start_thread", interrupted)
        with pytest.raises(TimeoutError):
            client.lock("jobs").acquire()
    assert client.lock("jobs").acquire()


def test_a_time_limit_interrupts_a_watch(client):
    with client.watch(key="k") as watch:
        with time_limit(lambda: watch._inner._fetching):
            next(iter(watch))
        client.put("k", "")
        assert watch.get(60).key == b"k"


def test_a_time_limit_interrupts_the_waking_of_the_loop():
    class Interrupted:
        def send(self, _data):
            raise TimeoutError

    loop = _Loop()
    with closing(loop), pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "_csock", Interrupted())
        with pytest.raises(TimeoutError):
            loop.call_soon_threadsafe(print)
