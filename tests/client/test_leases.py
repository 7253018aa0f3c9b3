"""Renewal, release and loss of leases and locks."""

import asyncio
import itertools
import sys
from contextlib import suppress

import pytest

from raftkv.client import (
    ClientError,
    ConditionFailedError,
    Fence,
    LeaseLostError,
    LockHeldError,
    LockLostError,
    NotFoundError,
)
from tests.support.http_relay import Fault, in_turn, refusal
from tests.support.waiting import until

TTL_SECONDS = 600  # longer than a test may run


@pytest.fixture
def frequent_renewals(monkeypatch):
    """Renew every 20 ms, without a TTL so short that a slow machine could miss it."""
    monkeypatch.setattr("raftkv.client.keepalive._RENEWALS_PER_TTL", TTL_SECONDS * 50)


def keepalives(node):
    return sum(request.path.endswith("/keepalive") for request in node.relay.requests)


def leases(node):
    return node.json("GET", "/v1/leases")["leases"]


async def forever():
    await asyncio.Event().wait()


@pytest.mark.usefixtures("frequent_renewals")
async def test_lease_is_renewed_in_the_block_and_revoked_on_exit(node, client):
    async with client.lease(TTL_SECONDS) as lease:
        await client.put(b"k", b"v", lease=lease.id)
        await until(lambda: keepalives(node) >= 2, 60, what="two renewals")
        found = await client.get_lease(lease.id)
        assert found is not None
        assert (found.ttl_seconds, found.keys) == (TTL_SECONDS, (b"k",))
        assert [each.id for each in await client.list_leases()] == [lease.id]
        item = await client.get(b"k")
        assert item is not None
        assert item.lease == lease.id
    assert await client.get(b"k") is None
    assert await client.get_lease(lease.id) is None
    with pytest.raises(NotFoundError):
        await client.keep_lease_alive(lease.id)


async def test_the_largest_float_as_a_ttl_is_refused_and_does_not_overflow(client):
    with pytest.raises(ClientError, match="ttl"):
        await client.grant_lease(sys.float_info.max)


@pytest.mark.usefixtures("frequent_renewals")
async def test_expired_lease_cancels_the_block(node, client):

    async def hold() -> None:
        async with client.lease(TTL_SECONDS) as lease:
            node.json("DELETE", f"/v1/leases/{lease.id}")
            await forever()

    with pytest.raises(LeaseLostError, match="has expired"):
        await hold()
    task = asyncio.current_task()
    assert task is not None
    assert task.cancelling() == 0


async def test_unrenewed_lease_is_lost_before_nodes_expire_it(node, client):
    loop = asyncio.get_running_loop()
    lease = client.lease(0.5)
    node.relay.faults = lambda request: None if request.path == "/v1/leases" else Fault(before=True)

    async def hold():
        async with lease:
            await forever()

    started_at = loop.time()
    holding = asyncio.create_task(hold())
    await until(lambda: lease.id, 60, what="the grant")
    await until(lambda: lease.is_lost or not leases(node), 60, what="the loss or the expiry")
    assert lease.is_lost
    assert loop.time() - started_at >= 0.5
    await until(lambda: not leases(node), 60, what="the expiry")
    node.relay.faults = lambda _: None
    with pytest.raises(LeaseLostError, match="could not be kept alive"):
        await holding


@pytest.mark.long
async def test_renewal_survives_transient_failures(node, client):
    async with client.lease(6) as lease:  # long enough to outlast a pause on a busy machine
        every_other = itertools.cycle([refusal(503, "no_leader"), None])
        node.relay.faults = lambda _: next(every_other)
        await until(
            lambda: keepalives(node) >= 6, 60, what="three renewals, which take a whole TTL"
        )
        node.relay.faults = lambda _: None
        assert [each["id"] for each in leases(node)] == [lease.id]
    assert not leases(node)


@pytest.mark.usefixtures("frequent_renewals")
async def test_loss_sets_an_event_without_cancel_on_loss(node, client):
    async with client.lease(TTL_SECONDS, cancel_on_loss=False) as lease:
        node.json("DELETE", f"/v1/leases/{lease.id}")
        async with asyncio.timeout(60):
            await lease.lost.wait()
    assert lease.is_lost


async def test_cancelled_block_revokes_the_lease(node, client):
    entered = asyncio.Event()

    async def hold() -> None:
        async with client.lease(TTL_SECONDS):
            entered.set()
            await forever()

    task = asyncio.create_task(hold())
    await entered.wait()
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task
    assert task.cancelled()
    # A canceled task waits only briefly for the revocation, which then continues without it.
    await until(lambda: not leases(node), 60, what="the revocation")


async def test_exception_in_the_block_propagates(node, client):
    with pytest.raises(ZeroDivisionError):
        async with client.lease(TTL_SECONDS):
            raise ZeroDivisionError
    assert not leases(node)


# ---- locks ----------------------------------------------------------------------------------


@pytest.mark.usefixtures("frequent_renewals")
async def test_lock_fences_writes_and_is_released(node, client):
    async with client.lock("my jobs/1", TTL_SECONDS) as lock:
        await client.put(b"k", b"v", fence=lock.fence)
        put = next(request for request in node.relay.requests if request.method == "PUT")
        assert put.headers["X-RaftKV-Fence"] == f"my%20jobs%2F1:{lock.token}"
        held = await client.get_lock("my jobs/1")
        assert held is not None
        assert (held.token, held.owner) == (lock.token, lock.owner)
        assert [each.name for each in await client.list_locks()] == ["my jobs/1"]
        await until(lambda: keepalives(node) >= 2, 60, what="two renewals")
    assert await client.get_lock("my jobs/1") is None
    with pytest.raises(ConditionFailedError) as caught:
        await client.put(b"k", b"w", fence=lock.fence)
    assert caught.value.code == "lock_lost"
    assert node.get("k") == b"v"


async def test_lock_held_by_another_owner(client):
    first = await client.acquire_lock("jobs", TTL_SECONDS, owner="one")
    assert await client.acquire_lock("jobs", TTL_SECONDS, owner="one") == first
    with pytest.raises(LockHeldError):
        await client.acquire_lock("jobs", TTL_SECONDS, owner="two")
    with pytest.raises(LockHeldError):
        async with client.lock("jobs", TTL_SECONDS, wait_seconds=0):
            pass
    with pytest.raises(ConditionFailedError):
        await client.release_lock("jobs", first.token + 1)
    await client.release_lock("jobs", first.token)


async def test_long_lock_wait_spans_several_requests(node, client, monkeypatch):
    monkeypatch.setattr("raftkv.client.locks.waiter._WAIT_SECONDS_MAX", 0.1)
    first = await client.acquire_lock("jobs", TTL_SECONDS, owner="one")

    async def wait() -> int:
        async with client.lock("jobs", TTL_SECONDS, owner="two") as lock:
            return lock.token

    waiting = asyncio.create_task(wait())
    await until(
        lambda: sum(b'"two"' in each.body for each in node.relay.requests) >= 5,
        60,
        what="five requests",
    )
    await client.release_lock("jobs", first.token)
    async with asyncio.timeout(60):
        assert await waiting > first.token


@pytest.mark.usefixtures("frequent_renewals")
async def test_lost_lock_cancels_the_block(node, client):

    async def hold() -> None:
        async with client.lock("jobs", TTL_SECONDS) as lock:
            node.json("DELETE", f"/v1/locks/jobs?token={lock.token}")
            await forever()

    with pytest.raises(LockLostError, match="the lock 'jobs' has expired"):
        await hold()


async def test_lock_is_acquired_despite_a_lost_response(node, client):
    node.relay.faults = in_turn(Fault(after=True))
    async with client.lock("jobs", TTL_SECONDS, wait_seconds=0) as lock:
        assert lock.fence == Fence("jobs", lock.token)
    assert not node.json("GET", "/v1/locks")["locks"]
