"""A semaphore admits `limit` holders, in order, and each permit behaves like a lock."""

import asyncio
import gc
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, nullcontext

import pytest

from raftkv.client import (
    AccessError,
    Client,
    ClosedError,
    ConditionFailedError,
    Lock,
    LockHeldError,
    LockLostError,
    RequestFailedError,
    SyncClient,
    SyncLock,
)
from tests.client.locking import queued
from tests.client.support import (
    WAIT_SECONDS,
    break_lock,
    hold_lock,
    lock_tokens,
    renew_often,
    requests_to,
    run,
    write_token_file,
)
from tests.releases import each_live_release, extract
from tests.support.cluster import Cluster
from tests.support.embedded import embedded_node
from tests.support.http_relay import Fault, in_turn, refusal
from tests.support.timing import IS_TIMED
from tests.support.waiting import until, until_sync

PERMITS = [f"jobs/semaphore/{number}" for number in range(3)]
QUEUE = "jobs/semaphore/queue"
ASK = "/v1/semaphores/jobs"


@pytest.fixture
def sync(node):
    with SyncClient([node.url], timeout_seconds=60, prefer_leader=False) as client:
        yield client


async def take(semaphore):
    async with semaphore as permit:
        return permit.name


def take_blocking(semaphore):
    with semaphore as permit:
        return permit.name


async def first_waiter(node, semaphore):
    """Start a task that waits, and return it once it is in the queue."""
    task = asyncio.create_task(take(semaphore))
    await until(lambda: QUEUE in lock_tokens(node), WAIT_SECONDS)
    return task


async def until_only(node, *names):
    await until(lambda: set(lock_tokens(node)) == set(names), WAIT_SECONDS)


# ---- the limit ------------------------------------------------------------------------------


async def test_tasks_that_share_an_object_get_their_own_permits(client, node):
    semaphore, inside, counts = client.semaphore("jobs", limit=3), set(), []
    full = asyncio.Barrier(3)

    async def work():
        async with semaphore as permit:
            assert isinstance(permit, Lock)
            inside.add(permit.name)
            await full.wait()
            counts.append(len(inside))
            await client.increment("done", fence=permit.fence)
            await full.wait()
            inside.remove(permit.name)

    await asyncio.gather(*(work() for _ in range(12)))
    assert (counts, node.get("done")) == ([3] * 12, b"12")
    await until_only(node)


def test_threads_that_share_an_object_get_their_own_permits(sync, node):
    semaphore, full = sync.semaphore("jobs", limit=3), threading.Barrier(3, timeout=WAIT_SECONDS)

    def work(_):
        with semaphore as permit:
            assert isinstance(permit, SyncLock)
            full.wait()
            sync.increment("done", fence=permit.fence)
            return permit.name

    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(work, range(12))) == sorted(PERMITS * 4)
    until_sync(lambda: not lock_tokens(node))


async def test_attempts_without_a_wait_fail_only_if_every_permit_is_held(client, node):
    hold_lock(node, "jobs")
    semaphore = client.semaphore("jobs", 3, wait_seconds=0, ttl_seconds=600, label="cron")
    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(client.semaphore("jobs", 1, wait_seconds=0))
        assert first.name == PERMITS[0]
        async with semaphore as second, semaphore as third:
            assert {second.name, third.name} == set(PERMITS[1:])
            held = await client.get_lock(third.name)
            assert (held.ttl_seconds, held.owner.partition("@")[0]) == (600, "cron")
            with pytest.raises(LockHeldError, match=r"no permit of the semaphore 'jobs'.*limit 3"):
                await take(semaphore)
    assert set(lock_tokens(node)) == {"jobs"}


async def test_simultaneous_attempts_all_succeed_if_there_are_enough_permits(client):
    semaphore, full = client.semaphore("jobs", 12, wait_seconds=0), asyncio.Barrier(12)

    async def work():
        async with semaphore as permit:
            await full.wait()
            return permit.name

    assert len(set(await asyncio.gather(*(work() for _ in range(12))))) == 12


async def test_larger_limit_of_others_costs_a_caller_one_request(client, node):
    for number in range(25):  # "10" sorts before "2"
        hold_lock(node, f"jobs/semaphore/{number}")
    with pytest.raises(LockHeldError):
        await take(client.semaphore("jobs", 3, wait_seconds=0))
    assert [request.path for request in node.relay.requests] == [ASK]


async def test_free_permit_costs_as_many_requests_and_revisions_as_a_free_lock(client, node):
    costs = []
    for block in (client.lock("jobs"), client.semaphore("jobs", 1000)):
        node.relay.requests.clear()
        revision = node.revision
        await take(block)
        costs.append((len(node.relay.requests), node.revision - revision))
    assert costs == [(2, 2)] * 2


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (("jobs", 0), "limit must be 1 or more"),
        (("jobs", 1001), "limit must be at most 1,000"),
        (("jobs", 2.5), "limit must be an integer"),
        (("", 3), "name must not be empty"),
    ],
)
def test_invalid_arguments(sync, arguments, says):
    with pytest.raises((TypeError, ValueError), match=says):
        sync.semaphore(*arguments)


async def test_access_to_the_documented_prefix_is_enough(tmp_path):
    file = write_token_file(tmp_path / "tokens", root="admin", worker="write jobs/semaphore/")
    with embedded_node(auth_token_file=file) as node:
        node.headers = {"Authorization": "Bearer root"}
        for name in ("a", "jobs/semaphore0", "z"):
            hold_lock(node, name)
        async with Client([node.url], token="worker", timeout_seconds=60) as client:
            assert await take(client.semaphore("jobs", 3)) in PERMITS
            for wait_seconds in (0, None):
                with pytest.raises(AccessError):
                    await take(client.semaphore("other", 3, wait_seconds=wait_seconds))


# ---- waiting --------------------------------------------------------------------------------


async def test_waiters_are_served_in_order(client, node, caplog, monkeypatch):
    monkeypatch.setattr("raftkv.client.locks.deadlocks._WARN_AFTER_SECONDS", 0.001)
    semaphore, served = client.semaphore("jobs", 1), []

    async def work(number):
        async with semaphore:
            served.append(number)

    hold_lock(node, PERMITS[0])
    tasks = []
    for number in range(4):
        tasks.append(asyncio.create_task(work(number)))
        await queued(client, QUEUE, number)
    break_lock(node, PERMITS[0])
    await asyncio.gather(*tasks)
    assert served == [0, 1, 2, 3]
    assert QUEUE not in caplog.text


async def test_waiters_never_poll_the_permits(client, node):
    for number in range(50):
        hold_lock(node, f"jobs/semaphore/{number}")
    semaphore, now = client.semaphore("jobs", 50), asyncio.get_running_loop().time
    tasks = [asyncio.create_task(take(semaphore)) for _ in range(30)]
    await queued(client, QUEUE, 3)
    await until(lambda: len(requests_to(node, ASK)) >= 8, WAIT_SECONDS)  # each has asked again
    assert {each.path for each in node.relay.requests if "queue" not in each.path} == {ASK}

    break_lock(node, "jobs/semaphore/7")
    freed_at = now()
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    if IS_TIMED:
        assert now() - freed_at < 0.5
    assert set(await asyncio.gather(*tasks)) == {"jobs/semaphore/7"}


async def test_wait_ends_at_its_deadline(client, node):
    hold_lock(node, PERMITS[0])
    with pytest.raises(LockHeldError, match="no permit"):
        await take(client.semaphore("jobs", 1, wait_seconds=0.05))
    assert list(lock_tokens(node)) == PERMITS[:1]


async def test_wait_that_was_repeated_leaves_no_place_at_its_deadline(client, node, monkeypatch):
    monkeypatch.setattr("raftkv.client.locks.waiter._WAIT_SECONDS_MAX", 0.3)
    hold_lock(node, PERMITS[0])
    with pytest.raises(LockHeldError, match="no permit"):
        await take(client.semaphore("jobs", 1, wait_seconds=0.8))
    break_lock(node, PERMITS[0])
    assert await take(client.semaphore("jobs", 1, wait_seconds=0)) == PERMITS[0]


@pytest.mark.parametrize("wait_seconds", [0, 0.05])
async def test_caller_takes_only_a_permit_that_nobody_waits_for(client, node, wait_seconds):
    hold_lock(node, QUEUE)  # a first waiter that is slow
    assert await take(client.semaphore("jobs", 2, wait_seconds=wait_seconds)) == PERMITS[1]
    with pytest.raises(LockHeldError, match="no permit"):
        await take(client.semaphore("jobs", 1, wait_seconds=wait_seconds))


async def test_first_waiter_has_a_short_ttl_and_continues_without_the_queue(client, node):
    hold_lock(node, PERMITS[0])
    task = await first_waiter(node, client.semaphore("jobs", 1, ttl_seconds=600))
    assert (await client.get_lock(QUEUE)).ttl_seconds == 3
    break_lock(node, QUEUE)
    break_lock(node, PERMITS[0])
    assert await task == PERMITS[0]


async def test_lost_response_takes_no_second_permit(client, node):
    node.relay.faults = in_turn(Fault(after=True))
    async with client.semaphore("jobs", 3, ttl_seconds=600, wait_seconds=0) as permit:
        assert (lock_tokens(node), len(requests_to(node, ASK))) == ({permit.name: permit.token}, 2)


async def test_wait_continues_through_an_outage_unless_its_time_is_up(client, node, caplog):
    failure = refusal(503, "no_leader", retryable=False)
    node.relay.faults = lambda _: failure
    with pytest.raises(RequestFailedError, match="no_leader"):
        await take(client.semaphore("late", 1, wait_seconds=0.05))

    task = asyncio.create_task(take(client.semaphore("jobs", 1)))
    await until(lambda: "still waiting for the semaphore 'jobs'" in caplog.text, WAIT_SECONDS)
    node.relay.faults = lambda _: None
    assert await task == PERMITS[0]


async def test_canceled_waiter_leaves_the_queue(client, node):
    hold_lock(node, PERMITS[0])
    task = await first_waiter(node, client.semaphore("jobs", 1))
    task.cancel()
    await asyncio.wait([task])
    assert list(lock_tokens(node)) == PERMITS[:1]


async def test_closing_ends_all_waits_and_frees_the_queue(node):
    hold_lock(node, PERMITS[0])
    async with Client([node.url], timeout_seconds=60) as client:
        tasks = [asyncio.create_task(take(client.semaphore("jobs", 1))) for _ in range(2)]
        await queued(client, QUEUE, 1)
    outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    assert list(map(type, outcomes)) == [ClosedError] * 2
    await until_only(node, PERMITS[0])


def test_closing_ends_the_wait_of_another_thread(sync, node):
    hold_lock(node, PERMITS[0])
    semaphore = sync.semaphore("jobs", 1)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(take_blocking, semaphore)
        until_sync(lambda: QUEUE in lock_tokens(node))
        sync.close()
        assert isinstance(waiting.exception(), ClosedError)
    break_lock(node, PERMITS[0])
    assert take_blocking(semaphore) == PERMITS[0]


async def test_waiting_for_ones_own_permits_warns(client, sync, caplog):
    async with client.semaphore("jobs", 1):
        with pytest.raises(LockHeldError):
            await asyncio.create_task(take(client.semaphore("jobs", 1, wait_seconds=0.01)))
        with pytest.raises(LockHeldError):
            await take(client.semaphore("jobs", 1, wait_seconds=0))
        assert "semaphore 'jobs'" not in caplog.text
        with pytest.raises(LockHeldError):
            await take(client.semaphore("jobs", 1, wait_seconds=0.01))
        assert "the semaphore 'jobs' is a deadlock" in caplog.text

    async def block_the_loop():
        take_blocking(sync.semaphore("cells", 1, wait_seconds=0.01))

    with sync.semaphore("cells", 1), pytest.raises(LockHeldError):
        await asyncio.create_task(block_the_loop())
    assert "the semaphore 'cells' is a deadlock" in caplog.text


# ---- a permit is a lock ---------------------------------------------------------------------


async def test_loss_cancels_the_block(client, node, monkeypatch):
    renew_often(monkeypatch)

    async def work():
        async with client.semaphore("jobs", 3, ttl_seconds=600) as permit:
            break_lock(node, permit.name)
            await asyncio.Event().wait()

    with pytest.raises(LockLostError, match="jobs/semaphore/"):
        await work()
    assert asyncio.current_task().cancelling() == 0


@pytest.mark.parametrize("raises", [True, False])
def test_thread_keeps_running_after_a_loss_and_is_fenced(sync, node, monkeypatch, raises):
    renew_often(monkeypatch)
    semaphore = sync.semaphore("jobs", 3, ttl_seconds=600, cancel_on_loss=raises)
    with pytest.raises(LockLostError) if raises else nullcontext(), semaphore as permit:
        break_lock(node, permit.name)
        assert permit.lost.wait(WAIT_SECONDS)
        with pytest.raises(ConditionFailedError):
            sync.put("late", "", fence=permit.fence)
        assert permit.locked()


def test_permit_outlives_the_references_to_its_client(node):
    with SyncClient([node.url]).semaphore("jobs", 1, ttl_seconds=600):
        gc.collect()
        assert PERMITS[0] in lock_tokens(node)
    assert PERMITS[0] not in lock_tokens(node)


@pytest.mark.process
def test_forked_child_takes_its_own_permit_and_leaves_the_parents(node):
    program = """
        semaphore = client.semaphore("jobs", 2, ttl_seconds=600)
        with semaphore as parents:
            if child := os.fork():
                os.waitpid(child, 0)
                client.put("parent", "", fence=parents.fence)
        if not child:
            with semaphore as own:
                print(own.name != parents.name)
        """
    assert run(node, program) == (0, "True\n", "")
    assert node.get("parent") == b""


# ---- which permit a block releases ----------------------------------------------------------


class Wrapper:
    def __init__(self, inner):
        self._inner = inner

    def __enter__(self):
        return self._inner.__enter__()

    def __exit__(self, *error):
        return self._inner.__exit__(*error)


@pytest.mark.parametrize("wrap", [lambda semaphore: semaphore, Wrapper], ids=["plain", "wrapped"])
def test_generators_release_their_own_permits_in_any_thread(sync, caplog, wrap):
    """FastAPI runs the two halves of a dependency in arbitrary threads of a pool."""
    semaphore = wrap(sync.semaphore("jobs", 3, ttl_seconds=600, wait_seconds=0.01))

    def dependency():
        with semaphore as permit:
            yield permit

    generators = [dependency() for _ in range(3)]
    permits = [next(each) for each in generators]
    with pytest.raises(LockHeldError):
        next(dependency())
    assert "deadlock" not in caplog.text
    with ThreadPoolExecutor(1) as pool:
        pool.submit(next, generators[1], None).result()
    assert [permit.locked() for permit in permits] == [True, False, True]
    next(generators[0], None)
    assert [permit.locked() for permit in permits] == [False, False, True]
    generators[2].close()


def test_exit_stacks_release_their_own_permits_in_any_order_and_thread(sync):
    semaphore = sync.semaphore("jobs", 3, ttl_seconds=600)
    stacks = [ExitStack() for _ in range(3)]
    permits = [stack.enter_context(semaphore) for stack in stacks]
    stacks[0].close()
    assert [permit.locked() for permit in permits] == [False, True, True]
    with ThreadPoolExecutor(1) as pool:
        pool.submit(stacks[1].pop_all().close).result()
    assert [permit.locked() for permit in permits] == [False, False, True]
    stacks[2].close()


async def test_async_exit_stacks_release_their_own_permits_in_any_order_and_task(client):
    semaphore = client.semaphore("jobs", 3, ttl_seconds=600)
    stacks = [AsyncExitStack() for _ in range(2)]
    permits = [await stack.enter_async_context(semaphore) for stack in stacks]
    async with semaphore as own:
        await stacks[0].aclose()
        assert [permit.locked() for permit in (*permits, own)] == [False, True, True]
        await asyncio.create_task(stacks[1].aclose())
        assert [permit.locked() for permit in (*permits, own)] == [False, False, True]


def test_direct_exit_in_another_thread_works_only_if_it_is_unambiguous(sync):
    semaphore = sync.semaphore("jobs", 3, ttl_seconds=600)
    with ThreadPoolExecutor(1) as pool:
        first = semaphore.__enter__()
        with semaphore as second:
            error = pool.submit(Wrapper(semaphore).__exit__, None, None, None).exception()
            assert "it is unknown which permit of the semaphore 'jobs'" in str(error)
            assert (first.locked(), second.locked()) == (True, True)
        pool.submit(Wrapper(semaphore).__exit__, None, None, None).result()
        assert not first.locked()


# ---- other releases -------------------------------------------------------------------------

HOLDER = """
import sys
sys.path.insert(0, sys.argv[1])
from raftkv.client import SyncClient

with SyncClient(sys.argv[2]) as client, client.semaphore("jobs", 2) as permit:
    print(permit.name, flush=True)
    sys.stdin.read()
"""


@pytest.mark.long
@pytest.mark.process
@each_live_release
async def test_it_is_shared_with_the_client_of_a_release(tmp_path, release):
    package = extract(release, tmp_path / "client", "node/raftkv") / "node"
    async with Cluster(tmp_path) as cluster, Client(cluster.urls, timeout_seconds=60) as client:
        await cluster.wait_ready()
        command = (sys.executable, "-c", HOLDER, package, cluster.urls[0])
        holder = await asyncio.create_subprocess_exec(
            *command, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        try:
            theirs = (await holder.stdout.readline()).decode().strip()
            semaphore = client.semaphore("jobs", 2)
            async with semaphore as ours:
                assert {theirs, ours.name} == set(PERMITS[:2])
                waiting = asyncio.create_task(take(semaphore))
                await queued(client, QUEUE, 0)
                holder.stdin.close()
                assert await waiting == theirs
        finally:
            await holder.communicate(b"")
