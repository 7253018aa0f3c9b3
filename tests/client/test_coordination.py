"""Registrations, elections, callbacks on caches, and closing watches."""

import asyncio
import os
import queue
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from raftkv.client import (
    ConditionFailedError,
    Leader,
    LeaseLostError,
    RequestFailedError,
    SyncClient,
)
from tests.client.locking import aclient, client, queued
from tests.client.support import renew_often, run, skippable_clock
from tests.support.timing import time_limit
from tests.support.waiting import until, until_sync

__all__ = ["aclient", "client"]

pytestmark = pytest.mark.process


# ---- watches --------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["exit", "close"])
def test_watch_is_closed_while_threads_read_it(client, how):
    with ThreadPoolExecutor(2) as pool, client.watch(prefix="") as watch:
        readers = [pool.submit(list, watch), pool.submit(list, watch.groups())]
        until_sync(lambda: watch._inner._fetching)
        if how == "close":
            watch.close()
            readers[0].result(time_limit(30))
    assert [reader.result() for reader in readers] == [[], []]
    assert watch.get() is None


async def test_watch_is_closed_while_a_task_reads_it(aclient):
    async with aclient.watch(prefix="") as watch:
        reader = asyncio.create_task(anext(aiter(watch), "ended"))
        await asyncio.sleep(0)
    assert await reader == "ended"


def test_watch_is_read_with_a_timeout(client):
    with client.watch(prefix="") as watch:
        for key in (b"a", b"b"):
            with pytest.raises(TimeoutError):
                watch.get(0.01)
            client.put(key, "")
            assert watch.get(timeout_seconds=30).key == key


# ---- caches ---------------------------------------------------------------------------------


def test_cache_reports_changes_but_not_reloads(client):
    changes = queue.SimpleQueue()

    def record(old, new):
        changes.put([{key: item.text for key, item in each.items()} for each in (old, new)])
        new.clear()
        raise ZeroDivisionError  # neither of these may affect later calls

    client.put("a/1", "x")
    with client.cache("a/", on_change=record) as cache:
        cache.wait_for(client.put("elsewhere", "").revision)  # reloads
        client.put("a/2", "y")
        assert changes.get(timeout=30) == [{b"a/1": "x"}, {b"a/1": "x", b"a/2": "y"}]
        client.delete("a/1")
        assert changes.get(timeout=30) == [{b"a/1": "x", b"a/2": "y"}, {b"a/2": "y"}]
    with pytest.raises(TypeError, match="two arguments"):
        client.cache("a/", on_change=lambda: None)


async def test_slow_cache_callback_skips_versions(aclient):
    calls, proceed = asyncio.Queue(), asyncio.Event()

    async def record(old, new):
        calls.put_nowait((sorted(old), sorted(new)))
        await proceed.wait()

    async with aclient.cache("", on_change=record) as cache:
        await aclient.put("a", "")
        assert await calls.get() == ([], [b"a"])
        await aclient.put("b", "")
        await cache.wait_for((await aclient.put("c", "")).revision)
        proceed.set()
        assert await calls.get() == ([b"a"], [b"a", b"b", b"c"])


# ---- registrations --------------------------------------------------------------------------


def test_registration_restores_its_key(client):
    with client.register("web/a", "address", ttl_seconds=600) as registration:
        for damage in (
            lambda: client.delete("web/a"),
            lambda: client.put("web/a", "by hand"),
            lambda: client.put("web/a", "edited", lease=client.get("web/a").lease),
            lambda: client.revoke_lease(client.get("web/a").lease),
        ):
            damage()
            until_sync(lambda: (item := client.get("web/a")) and item.text == "address")
            until_sync(lambda: registration.is_registered)
    assert not registration.is_registered
    assert (client.get("web/a"), client.list_leases()) == (None, [])


def test_two_registrations_of_one_key_do_not_compete(client):
    with client.register("web/a", "old") as old:
        with client.register("web/a", "new"):
            until_sync(lambda: not old.is_registered)
            assert (client.get("web/a").text, client.get("web/a").version) == ("new", 2)
        until_sync(lambda: old.is_registered)
        assert client.get("web/a").text == "old"


def test_registration_that_cannot_succeed_raises(client):
    with pytest.raises(RequestFailedError), client.register("k" * 9000):
        pass
    assert client.list_leases() == []


@pytest.mark.long
async def test_outage_cancels_a_lease_block_but_not_a_registration(raftkv_server):
    skip = skippable_clock()

    async def hold_lease():
        async with client.lease(600):
            await asyncio.to_thread(raftkv_server.nodes[0].stop)
            skip(600)
            await asyncio.Event().wait()

    async with (
        raftkv_server.async_client(timeout_seconds=60, fail_fast=True) as client,
        client.register("before", ttl_seconds=600) as before,
    ):
        with pytest.raises(LeaseLostError):
            await hold_lease()
        async with client.register("during", ttl_seconds=600) as during:
            assert (before.is_registered, during.is_registered) == (False, False)
            await asyncio.to_thread(raftkv_server.nodes[0].start)

            async def are_back():
                return before.is_registered and during.is_registered and await client.count() == 2

            await until(are_back, 60)


# ---- elections ------------------------------------------------------------------------------


async def test_campaigns_hand_over_and_observers_follow(aclient):
    election, terms = aclient.election("leader"), asyncio.Queue()

    async def lead(term):
        terms.put_nowait(term)
        await asyncio.Event().wait()

    assert await election.leader() is None
    async with election.observe() as leaders:
        a = await election.campaign(lead, value="a", ttl_seconds=600).__aenter__()
        first = await terms.get()
        assert await leaders.get(30) == await election.leader() == Leader(b"a", first.token)
        async with election.campaign(lead, value="b", ttl_seconds=600) as b:
            await queued(aclient, "leader", 1)
            assert (a.is_leader, b.is_leader) == (True, False)

            await aclient.release_lock("leader", first.token)  # deposes a, which queues again
            second = await terms.get()
            assert await first.wait(time_limit(30))
            assert await leaders.get(30) == Leader(b"b", second.token)
            with pytest.raises(ConditionFailedError):
                await aclient.put("k", "", fence=first.fence)

            await aclient.delete("leader")
            assert await until(election.leader, 60) == Leader(b"b", second.token)
            await queued(aclient, "leader", 1)
        assert second.is_over
        assert (await leaders.get(30)).text == "a"
        await a.__aexit__(None, None, None)
    assert (await election.leader(), await aclient.list_leases()) == (None, [])


@pytest.mark.long
async def test_campaign_continues_after_an_error(aclient, caplog):
    tokens, finished = [], asyncio.Event()

    async def lead(term):
        tokens.append(term.token)
        if len(tokens) == 1:
            raise ZeroDivisionError
        finished.set()

    async with aclient.election("leader").campaign(lead):
        await finished.wait()
    assert tokens[0] < tokens[1]
    assert "ZeroDivisionError" in caplog.text


def test_run_repeats_a_lost_term_and_returns_the_result(client):
    election, tokens = client.election("leader"), []

    def lead(term):
        tokens.append(term.token)
        assert election.leader().text == f"{socket.gethostname()}:{os.getpid()}"
        if len(tokens) == 1:
            client.release_lock("leader", term.token)
            assert term.wait(time_limit(30))
        return len(tokens)

    assert election.run(lead, ttl_seconds=600) == 2
    with pytest.raises(ZeroDivisionError):
        election.run(lambda _: 1 / 0)
    assert client.list_leases() == []
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL


def test_blocking_campaign_hands_over_only_after_its_function_returns(client):
    leading, seen = threading.Event(), []

    def lead(term):
        leading.set()
        term.wait()
        seen.append(client.put("last", "", fence=term.fence))

    election = client.election("leader")
    with election.observe() as leaders, election.campaign(lead, value="a") as campaign:
        assert leading.wait(time_limit(30))
        assert (campaign.is_leader, next(iter(leaders)).text) == (True, "a")
    assert (len(seen), client.list_leases()) == (1, [])


@pytest.mark.parametrize("how", ["campaign.close", "client.close", "client.close in run"])
def test_blocking_lead_keeps_the_leadership_until_it_returns(raftkv_server, monkeypatch, how):
    monkeypatch.setattr("raftkv.client.blocking.loop_thread._CLEANUP_SECONDS", 0.01)
    renew_often(monkeypatch)
    client, other = raftkv_server.client(), raftkv_server.client()
    terms, may_return = queue.SimpleQueue(), threading.Event()

    def lead(term):
        terms.put(term)
        may_return.wait(60)

    election = client.election("leader")
    with ThreadPoolExecutor(1) as pool:
        if "run" in how:
            pool.submit(election.run, lead, ttl_seconds=600)
        else:
            campaign = election.campaign(lead, ttl_seconds=600).open()
        term = terms.get(timeout=60)
        if how == "campaign.close":
            monkeypatch.setattr("raftkv.client.elections.Candidate.grace_seconds", 0.01)
            campaign.close()
        else:
            client.close()
        until_sync(lambda: term.is_over)
        expires_at = term._inner._lock._lost.expires_at
        until_sync(lambda: expires_at < term._inner._lock._lost.expires_at < float("inf"))
        assert other.get_lock("leader").token == term.token
        assert client.get("leader")
        may_return.set()
    until_sync(lambda: other.get_lock("leader") is None)
    if how == "client.close":
        campaign.close()  # removes its handler for SIGTERM, which later tests would find


@pytest.mark.long
def test_forked_worker_does_not_lead_until_it_opens_the_campaign(raftkv_server):
    program = """
    import threading
    elected = threading.Event()
    def lead(term):
        elected.set()
        term.wait()
    campaign = client.election("leader").campaign(lead)
    with campaign, client.register("key") as registration:
        elected.wait()
        if not os.fork():
            print(campaign.is_leader, registration.is_registered, flush=True)
            os._exit(0)
        os.wait()
        print(campaign.is_leader, registration.is_registered, flush=True)
    if not os.fork():
        elected = threading.Event()
        with campaign:
            print(elected.wait(), campaign.is_leader, flush=True)
        os._exit(0)
    os.wait()
    """
    assert run(raftkv_server, program) == (0, "False False\nTrue True\nTrue True\n", "")


async def test_wrong_kind_of_function_is_rejected(aclient):
    def blocking(_term):
        pass

    with pytest.raises(TypeError, match="must be a coroutine function"):
        aclient.election("leader").campaign(blocking)
    with pytest.raises(TypeError, match="cannot be a coroutine function"):
        SyncClient(aclient.endpoints).election("leader").campaign(asyncio.sleep)


IDLE = "import time\nwhile True: time.sleep(0.1)"
PROGRAMS = {
    "run": "election.run(lambda term: term.wait(), ttl_seconds=600)",
    "campaign": "election.campaign(lambda term: term.wait(), ttl_seconds=600).open()\n" + IDLE,
    "second campaign": "other = SyncClient().election('other').campaign(lambda _: None).open()\n"
    "election.campaign(lambda term: term.wait(), ttl_seconds=600).open()\n"
    "other.close()\n"
    "print(flush=True)\n" + IDLE,
    "async": "import asyncio\n"
    "async def main():\n"
    "    async with Client() as client:\n"
    "        await client.election('leader').run(lambda term: term.wait(), ttl_seconds=600)\n"
    "asyncio.run(main())",
}


def terminated(client, program, *, prints=False):
    """Send SIGTERM to a program once it leads. Return its exit code, its output and its errors."""
    source = (
        "import signal\nsignal.signal(signal.SIGURG, lambda *_: None)\n"
        "from raftkv.client import *\nelection = SyncClient().election('leader')\n"
    )
    command = [sys.executable, "-c", source + program]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            with client.election("leader").observe() as leaders:
                leaders.get(60)
            if prints:
                process.stdout.readline()
            process.terminate()
            output, errors = await_exit(process)
        finally:
            process.kill()
    return process.returncode, output, errors


def await_exit(process):
    # Python runs no handler for a signal that arrives just before a blocking system call, until
    # something interrupts that call. SIGURG does so, and has no other effect.
    for _ in range(59):
        with suppress(subprocess.TimeoutExpired):
            return process.communicate(timeout=1)
        process.send_signal(signal.SIGURG)
    return process.communicate(timeout=1)


@pytest.mark.long
@pytest.mark.parametrize("program", PROGRAMS)
def test_leader_hands_over_on_sigterm(client, program):
    source = PROGRAMS[program]
    assert terminated(client, source, prints="print" in source) == (143, "", "")
    assert client.list_leases() == []


WORKER = "import threading\nthreading.Thread(target=threading.Event().wait).start()\n"
CAMPAIGN = "election.campaign(lambda term: term.wait(), ttl_seconds=600)"
STUBBORN_PROGRAMS = {
    "thread in run": WORKER + PROGRAMS["run"],
    "thread in async": WORKER + PROGRAMS["async"],
    "thread beside an opened campaign": WORKER + PROGRAMS["campaign"],
    "executor": "import concurrent.futures, time\n"
    "with concurrent.futures.ThreadPoolExecutor() as pool:\n"
    "    pool.submit(time.sleep, 600)\n"
    f"    {CAMPAIGN}.open()\n"
    "    while True: time.sleep(0.1)",
    "main thread has ended": f"{WORKER}{CAMPAIGN}.open()",
}


@pytest.mark.long
@pytest.mark.parametrize("program", STUBBORN_PROGRAMS)
def test_other_threads_do_not_outlive_sigterm(client, program):
    limit = "from raftkv.client.runtime import termination\ntermination._EXIT_SECONDS_MAX = 600\n"
    code, *_ = terminated(client, limit + STUBBORN_PROGRAMS[program])
    assert (code in (-signal.SIGTERM, 143), client.list_leases()) == (True, [])


@pytest.mark.long
def test_lead_that_does_not_return_ends_with_the_process_and_keeps_its_lock(client):
    program = """
import time
from raftkv.client.runtime import termination
termination._EXIT_SECONDS_MAX = 0.5
with election.campaign(lambda _: print(flush=True) or time.sleep(600), ttl_seconds=600):
    while True: time.sleep(0.1)
"""
    assert terminated(client, program, prints=True)[0] == -signal.SIGTERM
    assert client.get_lock("leader") is not None


CLEANING_UP = """
import asyncio
from raftkv.client import keepalive
keepalive._RENEWALS_PER_TTL = 12_000

async def lead(term):
    try:
        print(flush=True)
        await asyncio.Event().wait()
    finally:
        for _ in range(3):
            expires_at = term._lock._lost.expires_at
            while term._lock._lost.expires_at == expires_at:
                await asyncio.sleep(0.01)
        await client.put("cleaned up", "", fence=term.fence)

async def main():
    global client
    async with Client() as client:
        election = client.election("leader")
        {}

asyncio.run(main())
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "statement",
    [
        "await election.run(lead, ttl_seconds=600)",
        "async with election.campaign(lead, ttl_seconds=600): await asyncio.Event().wait()",
        "task = asyncio.create_task(election.run(lead, ttl_seconds=600)); await asyncio.sleep(600)",
    ],
    ids=["run", "campaign", "run in a task"],
)
def test_leadership_is_renewed_while_lead_cleans_up_after_sigterm(client, statement):
    assert terminated(client, CLEANING_UP.format(statement), prints=True) == (143, "", "")
    assert (client.get("cleaned up") is not None, client.list_leases()) == (True, [])
