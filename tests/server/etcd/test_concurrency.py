"""The Lock and Election services."""

import asyncio
from functools import partial

import pytest

from raftkv.kv.changes import ChangesAfter
from raftkv.kv.commands import Delete, DeleteRange, Put, encode_command
from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.api.settings import ApiSettings
from raftkv.server.config.flags import Flags
from raftkv.server.etcd import concurrency
from raftkv.server.etcd import rpc_pb2 as rpc
from tests.server.etcd.client import RpcError, etcd
from tests.support.waiting import until


async def lease(client, number: int) -> int:
    await client.call("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=60, ID=number))
    return number


def call(client, service: str, method: str, request):
    name = type(request).__name__.removesuffix("Request")
    stream = client.open(
        f"/v3{service}pb.{service.title()}/{method}", getattr(rpc, f"{name}Response")
    )
    stream.send(request)
    stream.end()
    return stream


def lock(client, number: int):
    return call(client, "lock", "Lock", rpc.LockRequest(name=b"l", lease=number))


async def test_lock_is_granted_in_order(client):
    one, two, three = [await lease(client, number) for number in (0x1F, 2, 3)]
    held = await lock(client, one).next()
    assert held.key == b"l/1f"
    second = lock(client, two)
    await until(lambda: b"l/2" in client.driver.items)
    third = lock(client, three)
    await until(lambda: b"l/3" in client.driver.items)
    assert second.answers.empty()
    await call(client, "lock", "Unlock", rpc.UnlockRequest(key=held.key)).next()
    assert (await second.next()).key == b"l/2"
    assert third.answers.empty()
    await client.call("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=two))
    assert (await third.next()).key == b"l/3"
    assert (await lock(client, three).next()).key == b"l/3", "the holder can lock again"


async def test_cancelled_waiter_leaves_the_queue(client):
    for number in (1, 2):
        await lease(client, number)
    await lock(client, 1).next()
    waiting = lock(client, 2)
    await until(lambda: b"l/2" in client.driver.items)
    waiting.cancel()
    await until(lambda: b"l/2" not in client.driver.items)


@pytest.mark.parametrize(
    ("path", "asked"),
    [
        ("/v3lockpb.Lock/Lock", rpc.LockRequest(name=b"l", lease=2)),
        ("/v3electionpb.Election/Campaign", rpc.CampaignRequest(name=b"l", lease=2)),
    ],
)
async def test_waiter_leaves_the_queue_if_writes_outlast_its_deadline(client, path, asked):
    for number in (1, 2):
        await lease(client, number)
    await lock(client, 1).next()
    driver, write, revision = client.driver, client.driver.write, client.driver.revision

    async def write_in_a_second(command, seconds):
        outcome = await write(command, seconds)
        return outcome if seconds > 1 else Failure(FailureCode.UNKNOWN, "it timed out")

    driver.write = write_in_a_second
    waiting = client.open(path, rpc.LockResponse, **{"grpc-timeout": "500m"})
    waiting.send(asked)
    waiting.end()
    with pytest.raises(RpcError):
        await waiting.next()
    await until(lambda: driver.revision == revision + 2)
    assert list(driver.items) == [b"l/1"]
    assert driver.timeouts[-1] > 1, "the delete needs its time too"


async def cancel_while_joining(client, waiting, *, is_write_delayed=False):
    """Cancel a call during its first write. Return a function that lets its cleanup finish."""
    driver, write, is_due, tasks = client.driver, client.driver.write, asyncio.Event(), []

    async def respond_late(command, seconds):
        driver.write = write
        tasks.append(asyncio.current_task())
        if is_write_delayed:  # as behind a slow follower
            await is_due.wait()
        outcome = await write(command, seconds)
        await is_due.wait()
        return outcome

    driver.write = respond_late
    await until(lambda: tasks)
    before = asyncio.all_tasks()
    waiting.cancel()
    tasks += await until(lambda: asyncio.all_tasks() - before)

    async def clean_up():
        is_due.set()
        await asyncio.gather(*tasks)

    return clean_up


def campaign(client, number: int):
    return call(client, "election", "Campaign", rpc.CampaignRequest(name=b"l", lease=number))


@pytest.mark.parametrize("contend", [lock, campaign])
async def test_cleanup_of_a_canceled_call_spares_the_key_of_its_retry(client, contend):
    await lease(client, 1)
    clean_up = await cancel_while_joining(client, contend(client, 1))
    await contend(client, 1).next()
    await clean_up()
    assert list(client.driver.items) == [b"l/1"]


async def test_waiter_leaves_the_queue_if_its_retry_is_canceled_too(client):
    for number in (1, 2):
        await lease(client, number)
    await lock(client, 1).next()
    for clean_up in [await cancel_while_joining(client, lock(client, 2)) for _ in range(2)]:
        await clean_up()
    assert list(client.driver.items) == [b"l/1"]


@pytest.mark.parametrize("contend", [lock, campaign])
async def test_delayed_write_of_a_canceled_call_spares_its_waiting_retry(client, contend):
    await contend(client, await lease(client, 1)).next()
    clean_up = await cancel_while_joining(
        client, contend(client, await lease(client, 2)), is_write_delayed=True
    )
    retry = contend(client, 2)
    await until(lambda: b"l/2" in client.driver.items)
    await clean_up()
    await call(client, "lock", "Unlock", rpc.UnlockRequest(key=b"l/1")).next()
    await retry.next()
    assert list(client.driver.items) == [b"l/2"]


async def test_delayed_writes_of_canceled_calls_leave_the_lock_free(client):
    await lease(client, 1)
    clean_ups = [
        await cancel_while_joining(client, lock(client, 1), is_write_delayed=True) for _ in range(2)
    ]
    await asyncio.gather(*(each() for each in clean_ups))
    assert not client.driver.items


@pytest.mark.parametrize("has_other_call", [False, True])
async def test_unlock_that_overtakes_the_cleanup_of_a_shared_key(client, has_other_call):
    driver, write, cleanups = client.driver, client.driver.write, []
    await lock(client, await lease(client, 1)).next()
    await lease(client, 2)
    if has_other_call:
        other = lock(client, 2)
    else:  # left by a member that has died
        await client.call("KV/Put", rpc.PutRequest(key=b"l/2", lease=2))
    await until(lambda: b"l/2" in driver.items)
    waiting = lock(client, 2)
    await until(lambda: driver.items[b"l/2"].version == 2)

    async def unlock_first(command, seconds):
        driver.write = write
        cleanups.append(asyncio.current_task())
        driver.apply(encode_command(Delete(b"l/1")))
        if has_other_call:
            await other.next()
        return await write(command, seconds)

    driver.write = unlock_first
    waiting.cancel()
    await asyncio.gather(*await until(lambda: cleanups))
    assert list(driver.items) == ([b"l/2"] if has_other_call else [])


async def test_repeated_call_needs_only_one_write(client):
    await lock(client, await lease(client, 1)).next()
    index = client.driver.store.applied_index
    await lock(client, 1).next()
    assert client.driver.store.applied_index == index + 1


async def test_holder_keeps_the_lock_if_its_second_call_fails(client):
    await lock(client, await lease(client, 1)).next()
    driver, read = client.driver, client.driver.read

    async def time_out_once(request):
        if driver.items[b"l/1"].version == 1:
            return await read(request)
        driver.read = read
        return Failure(FailureCode.DEADLINE, "it timed out")

    driver.read = time_out_once
    with pytest.raises(RpcError):
        await lock(client, 1).next()
    assert list(driver.items) == [b"l/1"]


async def test_campaign_replicates_its_value_once(client):
    asked = rpc.CampaignRequest(name=b"l", lease=await lease(client, 1), value=b"a candidate")
    await call(client, "election", "Campaign", asked).next()
    assert encode_command(client.driver.commands[-1]).count(asked.value) == 1


async def test_campaign_accepts_the_largest_value():
    value = bytes(16 << 20)
    async with etcd(settings=ApiSettings("n1", Flags(max_value_bytes=len(value)))) as client:
        asked = rpc.CampaignRequest(name=b"l", lease=await lease(client, 1), value=value)
        won = await call(client, "election", "Campaign", asked).next()
        assert client.driver.items[won.leader.key].value == value


async def test_waiter_fails_when_its_lease_is_revoked(client):
    for number in (1, 2):
        await lease(client, number)
    await lock(client, 1).next()
    waiting = lock(client, 2)
    await until(lambda: b"l/2" in client.driver.items)
    await client.call("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=2))
    await client.delete(b"l/1")
    with pytest.raises(RpcError, match="session is expired"):
        await waiting.next()


async def test_an_election(client):
    for number in (1, 2):
        await lease(client, number)
    with pytest.raises(RpcError, match="election: no leader"):
        await call(client, "election", "Leader", rpc.LeaderRequest(name=b"e")).next()
    observed = client.open("/v3electionpb.Election/Observe", rpc.LeaderResponse)
    observed.send(rpc.LeaderRequest(name=b"e"))
    observed.end()

    def campaign(number, value):
        request = rpc.CampaignRequest(name=b"e", lease=number, value=value)
        return call(client, "election", "Campaign", request)

    leader = (await campaign(1, b"one").next()).leader
    assert (leader.name, leader.key, leader.lease) == (b"e", b"e/1", 1)
    assert (await observed.next()).kv.value == b"one"
    waiting = campaign(2, b"two")
    proclaim = rpc.ProclaimRequest(leader=leader, value=b"still one")
    await call(client, "election", "Proclaim", proclaim).next()
    client.driver.apply_put(leader.key)
    assert [(await observed.next()).kv.value for _ in range(2)] == [b"still one", leader.key]
    await call(client, "election", "Resign", rpc.ResignRequest(leader=leader)).next()
    assert (await waiting.next()).leader.key == b"e/2"
    assert (await observed.next()).kv.value == b"two"
    with pytest.raises(RpcError, match="election: not leader"):
        await call(client, "election", "Proclaim", proclaim).next()


async def test_callers_without_a_lease_each_get_their_own(client):
    held = await lock(client, 0).next()
    waiting = call(client, "election", "Campaign", rpc.CampaignRequest(name=b"l"))
    await until(lambda: len(client.driver.items) == 2)
    assert waiting.answers.empty()
    (item,) = (await client.get(held.key)).kvs
    assert held.key == b"l/%x" % item.lease
    granted = await client.call("Lease/LeaseTimeToLive", rpc.LeaseTimeToLiveRequest(ID=item.lease))
    assert granted.grantedTTL == 60
    await client.call("Lease/LeaseRevoke", rpc.LeaseRevokeRequest(ID=item.lease))
    leader = (await waiting.next()).leader
    assert leader.key == b"l/%x" % leader.lease != held.key


@pytest.mark.parametrize(
    ("service", "method", "asked", "text"),
    [
        (
            "lock",
            "Lock",
            rpc.LockRequest(name=b"x" * (KEY_BYTES_MAX - 1), lease=1),
            str(KEY_BYTES_MAX),
        ),
        ("election", "Campaign", rpc.CampaignRequest(name=b"e", value=bytes(1600_000)), "large"),
        ("lock", "Unlock", rpc.UnlockRequest(), "key is not provided"),
        ("lock", "Unlock", rpc.UnlockRequest(key=b"x" * (KEY_BYTES_MAX + 2)), str(KEY_BYTES_MAX)),
        (
            "election",
            "Leader",
            rpc.LeaderRequest(name=b"x" * (KEY_BYTES_MAX + 2)),
            str(KEY_BYTES_MAX),
        ),
        ("election", "Proclaim", rpc.ProclaimRequest(), '"leader" field must be provided'),
        ("election", "Resign", rpc.ResignRequest(leader={"rev": 2}), "key is not provided"),
    ],
)
async def test_invalid_keys_never_reach_the_log(client, service, method, asked, text):
    with pytest.raises(RpcError, match=text):
        await call(client, service, method, asked).next()
    assert client.driver.commands == []


async def test_proclaim_attaches_the_lease_that_it_names(client):
    for number in (1, 2):
        await lease(client, number)
    campaign = rpc.CampaignRequest(name=b"e", lease=1)
    leader = (await call(client, "election", "Campaign", campaign).next()).leader
    leader.lease = 2
    await call(client, "election", "Proclaim", rpc.ProclaimRequest(leader=leader)).next()
    assert (await client.get(leader.key)).kvs[0].lease == 2


def put_all(client, keys, value=b""):
    for key in keys:
        client.driver.apply(encode_command(Put(key, value)))


async def test_queue_of_several_pages(client, monkeypatch):
    monkeypatch.setattr(concurrency, "_PAGE_KEYS", 2)
    await lease(client, 1)
    keys = [b"l/k%d" % number for number in (7, 3, 9, 1, 8, 2, 4)]
    put_all(client, keys, bytes(300_000))
    waiter = lock(client, 1)
    await until(lambda: b"l/1" in client.driver.items)
    observer = client.open("/v3electionpb.Election/Observe", rpc.LeaderResponse)
    observer.send(rpc.LeaderRequest(name=b"l"))
    for key in keys:
        leader = await call(client, "election", "Leader", rpc.LeaderRequest(name=b"l")).next()
        assert leader.kv.key == (await observer.next()).kv.key == key
        assert waiter.answers.empty()
        client.driver.apply(encode_command(Delete(key)))
    assert (await waiter.next()).key == (await observer.next()).kv.key == b"l/1"


async def test_observer_never_sees_part_of_a_revision(client, monkeypatch):
    monkeypatch.setattr(concurrency, "ChangesAfter", partial(ChangesAfter, records_max=2))
    await lease(client, 1)
    put_all(client, [*(b"l/a%d" % number for number in range(9)), b"l/b", b"l/c"])
    observer = client.open("/v3electionpb.Election/Observe", rpc.LeaderResponse)
    observer.send(rpc.LeaderRequest(name=b"l"))
    assert (await observer.next()).kv.key == b"l/a0"
    client.driver.apply(encode_command(DeleteRange(b"l/a", b"l/b", 100)))
    assert (await observer.next()).kv.key == b"l/b"
