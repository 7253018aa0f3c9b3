"""A singleton job survives failures and shutdowns, whatever the program's own code does."""

import asyncio
import os
import queue
import signal
import subprocess
import sys
from contextlib import aclosing, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import MagicMock, patch

import anyio
import pytest

from raftkv.client import (
    Client,
    ClosedError,
    ConditionFailedError,
    Lock,
    LockHeldError,
    LockLostError,
    OutcomeUnknownError,
    UnreachableError,
)
from tests.client.locking import aclient, client, queued
from tests.client.singleton_job import hands_over, resumes, survive_a_failed_group
from tests.client.support import renew_often, run, skippable_clock
from tests.support.timing import time_limit

__all__ = ["aclient", "client"]

pytestmark = pytest.mark.process


@pytest.mark.long
@pytest.mark.parametrize("end", ["return", "error", "exit", "close", "sigterm", "outage"])
@pytest.mark.parametrize("work", ["task", "group", "thread", "blocking"])
@pytest.mark.parametrize("hold", ["block", "unguarded", "acquire", "run", "campaign"])
def test_every_way_to_hold_work_and_end(raftkv_server, client, hold, work, end):
    pid = raftkv_server.nodes[0]._process.pid
    try:
        done = subprocess.run(
            [sys.executable, "-m", "tests.client.singleton_job", hold, work, end, str(pid)],
            cwd=Path(__file__).parents[2],
            capture_output=True,
            text=True,
            timeout=time_limit(40),
            check=False,
        )
    finally:
        os.kill(pid, signal.SIGCONT)
    events, starts = done.stdout.split(), 1 + resumes(hold, work, end)
    is_killed = end == "sigterm" and not hands_over(hold, work, end)
    codes = {
        "sigterm": -signal.SIGTERM if is_killed else 143,
        "exit": 0 if work == "blocking" else 3,
    }
    assert (done.returncode, events.count("started")) == (codes.get(end, 0), starts), done.stderr
    assert events.count("protected") == (0 if is_killed or end == "outage" else starts)
    assert (client.get_lock("job") is None) == hands_over(hold, work, end)
    if end == "outage":
        assert ("LockLostError" in events) == (hold in ("block", "acquire"))


# ---- cancellations --------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["run", "campaign", "campaign with a canceled helper"])
async def test_an_election_goes_on_after_a_failed_group(aclient, how):
    async def write():
        raise UnreachableError("an outage")

    async def lead(term):
        tokens.append(term.token)
        if len(tokens) == 2:
            is_back.set()
            return
        async with asyncio.TaskGroup() as group:
            helper = group.create_task(write())
            if "helper" in how:
                helper.cancel()
                await helper

    election, tokens, is_back = aclient.election("leader"), [], asyncio.Event()
    if how == "run":
        await election.run(lead, ttl_seconds=600)
    else:
        async with election.campaign(lead, ttl_seconds=600), asyncio.timeout(60):
            await is_back.wait()
    assert tokens[0] < tokens[1]


async def test_canceling_the_task_of_lead_ends_its_campaign(aclient, caplog):
    async def lead(term):
        tasks.put_nowait(asyncio.current_task())
        await term.wait()

    tasks = asyncio.Queue()
    async with aclient.election("leader").campaign(lead, ttl_seconds=600) as campaign:
        (await tasks.get()).cancel()
        async with asyncio.timeout(time_limit(10)):
            await asyncio.wait([campaign._task])
        assert (await aclient.list_locks(), "has failed" in caplog.text) == ([], False)


@pytest.mark.parametrize("canceled", ["never", "before the loss", "after the loss"])
async def test_a_loss_hides_only_its_own_cancellation(aclient, monkeypatch, canceled):
    renew_often(monkeypatch)

    async def hold():
        async with lock:
            await survive_a_failed_group()
            try:
                is_held.set()
                await asyncio.Event().wait()
            finally:
                if canceled != "never":
                    await asyncio.Event().wait()

    lock, is_held = aclient.lock("jobs", 600), asyncio.Event()
    holder = asyncio.create_task(hold())
    await is_held.wait()
    if canceled == "before the loss":
        holder.cancel()
    await aclient.release_lock("jobs", lock.token)
    await lock.lost.wait()
    if canceled == "after the loss":
        await asyncio.sleep(0)
        holder.cancel()
    with pytest.raises(LockLostError if canceled == "never" else asyncio.CancelledError):
        await holder


@pytest.mark.parametrize("kind", ["lock", "run", "campaign"])
async def test_closing_ends_work_that_has_survived_a_failed_group(raftkv_server, monkeypatch, kind):
    monkeypatch.setattr("raftkv.client.runtime.closing._BLOCK_SECONDS_MAX", 3600)

    async def work(_term=None):
        await survive_a_failed_group()
        tasks.put_nowait(asyncio.current_task())
        await asyncio.Event().wait()

    async def hold():
        if kind == "lock":
            async with other.lock("jobs", 600):
                await work()
        elif kind == "run":
            await other.election("jobs").run(work, ttl_seconds=600)
        else:
            await other.election("jobs").campaign(work, ttl_seconds=600).__aenter__()

    tasks = asyncio.Queue()
    async with asyncio.timeout(60):
        async with Client(raftkv_server.url, timeout_seconds=60) as other:
            holder, worker = asyncio.create_task(hold()), await tasks.get()
        await asyncio.wait([holder, worker])
    assert worker.cancelled()


@pytest.mark.parametrize("kind", ["run", "campaign"])
async def test_closing_does_not_interrupt_a_long_cleanup_of_lead(
    raftkv_server, aclient, monkeypatch, kind
):
    monkeypatch.setattr("raftkv.client.runtime.closing._WITHDRAWN_SECONDS", 0)
    monkeypatch.setattr("raftkv.client.elections.Candidate.grace_seconds", 0.001)

    async def lead(term):
        try:
            steps.put_nowait("leading")
            await asyncio.Event().wait()
        finally:
            steps.put_nowait("cleaning up")
            for _ in range(5):
                await other.increment("steps", fence=term.fence)

    async def campaign():
        async with election.campaign(lead, ttl_seconds=600):
            await asyncio.Event().wait()

    steps = asyncio.Queue()
    async with Client(raftkv_server.url, timeout_seconds=60) as other:
        election = other.election("leader")
        task = asyncio.create_task(
            election.run(lead, ttl_seconds=600) if kind == "run" else campaign()
        )
        await steps.get()
        task.cancel()
        await steps.get()
    assert (await aclient.get("steps")).text == "5"


@pytest.mark.parametrize("in_group", [False, True])
async def test_a_canceled_run_ends_although_its_cleanup_meets_an_outage(aclient, in_group):
    async def work():
        with suppress(asyncio.CancelledError):
            is_leading.set()
            await asyncio.Event().wait()
        raise UnreachableError("an outage")

    async def lead(_term):
        assert not is_leading.is_set()
        if not in_group:
            await work()
        async with asyncio.TaskGroup() as group:
            group.create_task(work())

    is_leading = asyncio.Event()
    running = asyncio.create_task(aclient.election("leader").run(lead, ttl_seconds=600))
    await is_leading.wait()
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running


async def test_lead_can_shield_its_work_from_anyio(aclient):
    async def lead(term):
        with anyio.CancelScope(shield=True):
            scope.cancel()
            await aclient.put("cleaned up", "", fence=term.fence)
        await asyncio.Event().wait()

    with anyio.CancelScope() as scope:
        await aclient.election("leader").run(lead, ttl_seconds=600)
    assert (scope.cancelled_caught, await aclient.count("cleaned up")) == (True, 1)


@pytest.mark.parametrize(("ttl", "seconds"), [(10, 30), (600, 600)])
async def test_leaving_a_campaign_waits_for_lead_for_a_limited_time(aclient, caplog, ttl, seconds):
    async def lead(_term):
        is_leading.set()
        while not may_return.done():
            with suppress(asyncio.CancelledError):
                await asyncio.shield(may_return)

    skip, is_leading, may_return = skippable_clock(), asyncio.Event(), asyncio.Future()
    campaign = await aclient.election("leader").campaign(lead, ttl_seconds=ttl).__aenter__()
    await is_leading.wait()
    leaving = asyncio.create_task(campaign.__aexit__(None, None, None))
    try:
        await asyncio.sleep(0)
        skip(seconds - 10)
        assert (await asyncio.wait([leaving], timeout=0.05))[1]
        skip(10)
        assert (await asyncio.wait([leaving], timeout=5))[0]
    finally:
        may_return.set_result(None)
    assert "cannot hand over yet" in caplog.text


# ---- callbacks ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "error", [SystemExit, KeyboardInterrupt, StopIteration, asyncio.CancelledError]
)
def test_no_error_of_a_callback_ends_a_lock_or_a_cache(client, caplog, error):
    def on_change(_old, new):
        sizes.put(len(new))
        raise error

    sizes = queue.SimpleQueue()
    with client.lock("jobs", 600) as lock, client.cache("", on_change=on_change):
        for size, key in enumerate("ab", 1):
            client.put(key, "", fence=lock.fence)
            assert sizes.get(timeout=60) == size
    assert error.__name__ in caplog.text


def test_a_validator_that_exits_only_rejects_the_settings(client):
    @dataclass
    class Config:
        size: int = 1

        def __post_init__(self):
            if not self.size:
                sys.exit("the size must not be 0")

    with client.settings("app/", Config) as settings:
        settings.wait_for(client.put("app/size", "0").revision)
        assert (settings.value.size, "must not be 0" in str(settings.validation_error)) == (1, True)


# ---- surroundings ---------------------------------------------------------------------------


def test_a_running_loop_without_a_task_is_no_reason_to_refuse(client):
    with closing(asyncio.new_event_loop()) as loop:
        asyncio._set_running_loop(loop)  # as Playwright's blocking API does
        try:
            with client.lock("jobs", 600) as lock:
                client.put("k", "", fence=lock.fence)
        finally:
            asyncio._set_running_loop(None)
    assert (client.count(), client.list_locks()) == (1, [])


def test_a_task_may_release_and_acquire(client):
    async def release():
        lock.release()
        client.release_lock("manual", manual.token)
        client.revoke_lease(lease.id)
        assert client.list_locks() == []
        with lock:
            assert client.get_lock("jobs").token == lock.token

    lock, lease = client.lock("jobs", 600), client.grant_lease(600)
    manual = client.acquire_lock("manual", 600, owner="me")
    lock.acquire()
    asyncio.run(release())
    assert client.list_leases() == []


@pytest.mark.parametrize(("max_stale", "first"), [(None, "1 stale"), (0, "2 live")])
def test_a_forked_worker_waits_out_an_outage_only_for_old_contents(raftkv_server, max_stale, first):
    pid = raftkv_server.nodes[0]._process.pid
    program = f"""
    import threading
    client = SyncClient(timeout_seconds=3600)
    client.put("size", "1")
    cache = client.cache("", max_stale_seconds={max_stale}).open()
    if os.fork() == 0:
        revision = client.put("size", "2").revision
        os.kill({pid}, signal.SIGSTOP)
        if {max_stale} is not None:
            threading.Timer(1, os.kill, [{pid}, signal.SIGCONT]).start()
        print(cache.get("size").text, cache.state)
        os.kill({pid}, signal.SIGCONT)
        cache.wait_for(revision)
        print(cache.get("size").text, flush=True)
        os._exit(0)
    os.wait()
    """
    assert run(raftkv_server, program)[:2] == (0, f"{first}\n2\n")


def test_a_forked_worker_waits_for_the_reload_once_its_contents_are_too_old(raftkv_server):
    pid = raftkv_server.nodes[0]._process.pid
    program = f"""
    import threading, raftkv.client.cache as module
    client = SyncClient(timeout_seconds=3600)
    client.put("size", "1")
    cache = client.cache("", max_stale_seconds=600).open()
    if os.fork() == 0:
        client.put("size", "2")
        os.kill({pid}, signal.SIGSTOP)
        print(cache.get("size").text)
        module.elapsed = lambda real=module.elapsed: real() + 601
        threading.Timer(0.2, os.kill, [{pid}, signal.SIGCONT]).start()
        print(cache.get("size").text, flush=True)
        os._exit(0)
    os.wait()
    """
    assert run(raftkv_server, program)[:2] == (0, "1\n2\n")


async def test_aclose_ends_a_wait(raftkv_server, aclient):
    await aclient.acquire_lock("jobs", 600, owner="other")
    async with Client(raftkv_server.url, timeout_seconds=60) as other:
        async with aclosing(other):
            waiting = asyncio.create_task(other.lock("jobs").acquire())
            await queued(aclient, "jobs", 1)
        with pytest.raises(ClosedError):
            await waiting


def test_the_error_for_a_held_lock_names_it(client):
    client.acquire_lock("jobs", 600, owner="other")
    with pytest.raises(LockHeldError, match="'jobs'"), client.lock("jobs", wait_seconds=0):
        pass


async def test_an_election_calls_the_methods_of_a_subclass(raftkv_server):
    class Traced(Client):
        def lock(self, name, *arguments, **options):
            calls.add(f"lock {name}")
            return super().lock(name, *arguments, **options)

        async def acquire_lock(self, name, ttl_seconds, *, owner, wait_seconds=0.0):
            calls.add(f"acquire_lock {name}")
            return await super().acquire_lock(
                name, ttl_seconds, owner=owner, wait_seconds=wait_seconds
            )

    calls = set()
    async with Traced(raftkv_server.url, timeout_seconds=60) as traced:
        await traced.election("leader").run(lambda term: term.wait(0), ttl_seconds=600)
    assert calls == {"lock leader", "acquire_lock leader"}


async def test_the_defaults_of_a_subclass_do_not_change_an_election(raftkv_server, aclient):
    class Impatient(Client):
        def lock(self, name, ttl_seconds=10):
            options = {"wait_seconds": 0, "cancel_on_loss": False, "owner": "other"}
            return super().lock(name, ttl_seconds, **options)

    async def lead(term):
        tokens.append(term.token)
        if len(tokens) == 1:
            await aclient.release_lock("leader", term.token)
            await asyncio.Event().wait()

    tokens, held = [], await aclient.acquire_lock("leader", 600, owner="other")
    async with Impatient(raftkv_server.url, timeout_seconds=60) as other, asyncio.timeout(60):
        running = asyncio.create_task(other.election("leader").run(lead, ttl_seconds=600))
        await queued(aclient, "leader", 1)
        await aclient.release_lock("leader", held.token)
        await running
    assert len(tokens) == 2


async def test_an_election_works_if_a_subclass_takes_other_arguments(raftkv_server):
    class Labeled(Client):
        def lock(self, name, label="shop", **options):
            return super().lock(name, label=label, **options)

        async def acquire_lock(self, name):
            return await super().acquire_lock(name, 600, owner="shop")

        async def release_lock(self, held):
            await super().release_lock(held.name, held.token)

    async with Labeled(raftkv_server.url, timeout_seconds=60) as other:
        election = other.election("leader")
        assert await election.run(lambda _: election.leader(), ttl_seconds=600) is not None


@pytest.mark.parametrize("prefix", ["", "shop/"])
async def test_a_lock_calls_a_subclass_in_pairs_and_keeps_its_name(raftkv_server, prefix):
    class Counting(Client):
        async def acquire_lock(self, name, *arguments, **options):
            held.append(name)
            return await super().acquire_lock(prefix + name, *arguments, **options)

        async def release_lock(self, name, token):
            held.remove(name)
            await super().release_lock(prefix + name, token)

    held = []
    async with Counting(raftkv_server.url, timeout_seconds=60) as other:
        async with other.lock("jobs", 600) as lock:
            await other.put("k", "v", fence=lock.fence)
            manual = await other.acquire_lock("manual", 600, owner=lock.owner)
            assert (held, manual.name) == (["jobs", "manual"], prefix + "manual")
            await other.release_lock("manual", manual.token)
        assert (held, await other.list_locks()) == ([], [])


async def test_a_subclass_cannot_give_a_lock_two_holders(raftkv_server):
    class OfHost(Client):
        prefix = ""

        async def acquire_lock(self, name, ttl_seconds, **options):
            options["owner"] = "host"
            return await super().acquire_lock(self.prefix + name, ttl_seconds, **options)

    async with OfHost(raftkv_server.url, timeout_seconds=60) as other, other.lock("jobs", 600):
        assert not await other.lock("jobs").acquire(blocking=False)
        other.prefix = "shop/"
        with pytest.raises(RuntimeError, match="'shop/jobs' instead of 'jobs'"):
            await other.lock("jobs").acquire(blocking=False)


async def test_a_subclass_cannot_mistake_the_ttl_for_part_of_the_name(raftkv_server):
    class OfRecord(Client):
        def lock(self, name, record=None, **options):
            return super().lock(name if record is None else f"{name}/{record}", **options)

    async with OfRecord(raftkv_server.url, timeout_seconds=60) as other:
        (held,) = await other.election("leader").run(lambda _: other.list_locks(), ttl_seconds=600)
    assert (held.name, held.ttl_seconds) == ("leader", 600)


@pytest.mark.parametrize("habit", ["own owner", "no error", "own error"])
async def test_a_subclass_cannot_change_the_outcome_of_a_lock(raftkv_server, aclient, habit):
    class Convenient(Client):
        async def acquire_lock(self, name, ttl_seconds, *, wait_seconds=0, **options):
            defaults = {"owner": "host"} if habit == "own owner" else {}
            try:
                return await super().acquire_lock(
                    name, ttl_seconds, wait_seconds=wait_seconds or 600, **defaults, **options
                )
            except LockHeldError:
                if habit == "own error":
                    raise BlockingIOError from None

        async def release_lock(self, name, token):
            with suppress(ConditionFailedError):
                await super().release_lock(name, token)

    async with Convenient(raftkv_server.url, timeout_seconds=60) as other, asyncio.timeout(60):
        lock = other.lock("jobs", 600)
        assert await lock.acquire()
        assert not await other.lock("jobs").acquire(blocking=False)
        await aclient.release_lock("jobs", lock.token)
        with pytest.raises(LockLostError):
            await lock.release()


async def test_a_subclass_may_retry_a_release_whose_response_was_lost(raftkv_server):
    class Retrying(Client):
        async def release_lock(self, name, token):
            with suppress(OutcomeUnknownError):
                return await super().release_lock(name, token)
            return await super().release_lock(name, token)

        async def _release_lock(self, *arguments):
            await super()._release_lock(*arguments)
            raise OutcomeUnknownError("the response was lost")

    async with Retrying(raftkv_server.url, timeout_seconds=60) as other:
        async with other.lock("jobs", 600) as lock:
            pass
        assert (lock.is_lost, await other.list_locks()) == (False, [])


async def test_an_election_works_while_locks_are_mocked(aclient):
    election = aclient.election("leader")
    with patch.object(aclient, "lock", return_value=MagicMock(spec=Lock)):
        async with asyncio.timeout(time_limit(20)):
            assert await election.run(lambda _: election.leader(), ttl_seconds=600) is not None


async def test_a_subclass_can_refuse_a_lock(raftkv_server):
    class Restricted(Client):
        async def acquire_lock(self, name, *_arguments, **_options):
            raise PermissionError(name)

    async with Restricted(raftkv_server.url, timeout_seconds=60) as other:
        with pytest.raises(PermissionError, match="jobs"):
            await other.lock("jobs").acquire()
        assert await other.list_locks() == []


def test_an_exit_in_lead_stops_the_loop_only_once(raftkv_server):
    program = """
    import asyncio, raftkv.client
    async def lead(term):
        sys.exit(3)
    loop, client = asyncio.new_event_loop(), raftkv.client.Client(timeout_seconds=60)
    loop.run_until_complete(client.__aenter__())
    loop.run_until_complete(client.election("leader").campaign(lead).__aenter__())
    try:
        loop.run_forever()
    finally:
        loop.run_until_complete(client.aclose())
        print("closed")
    """
    assert run(raftkv_server, program) == (3, "closed\n", "")


def test_lead_can_cancel_and_await_all_other_tasks(raftkv_server, client):
    program = """
    import asyncio, raftkv.client
    async def main():
        own, stopped = asyncio.current_task(), asyncio.Event()
        async def lead(term):
            others = asyncio.all_tasks() - {asyncio.current_task(), own}
            for task in others:
                task.cancel()
            await asyncio.gather(*others, return_exceptions=True)
            stopped.set()
            await term.wait()
        async with raftkv.client.Client(timeout_seconds=60) as client:
            async with client.election("leader").campaign(lead, ttl_seconds=600):
                await stopped.wait()
    asyncio.run(main())
    """
    assert run(raftkv_server, program) == (0, "", "")
    assert client.list_locks() == []
