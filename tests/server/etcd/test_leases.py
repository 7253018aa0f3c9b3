"""The Lease service."""

import asyncio

import pytest

from raftkv.kv.commands import Expire, Stamp, encode_command
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.etcd import leases, service
from raftkv.server.etcd.messages import lease_from_wire, lease_to_wire
from raftkv.server.etcd.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    StatusRequest,
)
from tests.server.etcd.client import RpcError
from tests.server.grpc.support import message
from tests.support.waiting import until

GREATEST = (1 << 63) - 1


async def grant(client, ttl: int = 60, number: int = 0):
    return await client.call("Lease/LeaseGrant", LeaseGrantRequest(TTL=ttl, ID=number))


async def time_to_live(client, number: int, **more):
    request = LeaseTimeToLiveRequest(ID=number, **more)
    return await client.call("Lease/LeaseTimeToLive", request)


def test_id_conversion_round_trips() -> None:
    for number in (0, 1, 5, GREATEST, -1, -5, -GREATEST - 1):
        assert lease_to_wire(lease_from_wire(number)) == number
        assert 0 <= lease_from_wire(number) < 1 << 64


@pytest.mark.parametrize("number", [1, GREATEST, -1, -(1 << 62), -GREATEST - 1])
async def test_clients_may_choose_the_id(client, number):
    granted = await grant(client, 60, number)
    assert (granted.ID, granted.TTL, granted.error) == (number, 60, "")
    assert granted.header.revision == 1, "no revision is taken"
    with pytest.raises(RpcError) as refused:
        await grant(client, 60, number)
    assert (refused.value.code, refused.value.text) == (9, "etcdserver: lease already exists")
    await client.put(b"b", lease=number)
    await client.put(b"a", lease=number)
    assert [kv.lease for kv in (await client.get(b"a", b"\0")).kvs] == [number, number]
    response = await time_to_live(client, number, keys=True)
    assert (response.TTL, response.grantedTTL, list(response.keys)) == (59, 60, [b"a", b"b"])
    gone = await client.call("Lease/LeaseRevoke", LeaseRevokeRequest(ID=number))
    assert gone.header.revision == 4
    assert (await client.get(b"a", b"\0")).count == 0


async def test_random_ids_and_the_minimum_ttl(client):
    first, second = await grant(client, 1), await grant(client, -5)
    assert first.TTL == second.TTL == 2
    assert first.ID != second.ID
    assert min(first.ID, second.ID) > 0
    listed = await client.call("Lease/LeaseLeases", LeaseLeasesRequest())
    assert {each.ID for each in listed.leases} == {first.ID, second.ID}
    with pytest.raises(RpcError) as refused:
        await grant(client, 9_000_000_001)
    assert (refused.value.code, refused.value.text) == (11, "etcdserver: too large lease TTL")
    with pytest.raises(RpcError, match="reserved"):
        await grant(client, 60, -GREATEST)


async def test_keepalive_responses_are_in_order(client):
    number = (await grant(client, 60)).ID
    stream = client.open("/etcdserverpb.Lease/LeaseKeepAlive", LeaseKeepAliveResponse)
    for each in (number, 77, number):
        stream.send(LeaseKeepAliveRequest(ID=each))
    answers = [await stream.next() for _ in range(3)]
    assert [(response.ID, response.TTL) for response in answers] == [
        (number, 60),
        (77, 0),
        (number, 60),
    ]
    client.driver.apply(encode_command(Stamp(59_000)))
    stream.send(LeaseKeepAliveRequest(ID=number))
    await stream.next()
    client.driver.apply(encode_command(Stamp(58_500)), encode_command(Expire(number + (1 << 63))))
    assert (await time_to_live(client, number)).TTL == 1
    stream.end()
    await stream.status


async def test_an_unknown_lease(client):
    assert (await time_to_live(client, 5)).TTL == -1
    with pytest.raises(RpcError) as refused:
        await client.call("Lease/LeaseRevoke", LeaseRevokeRequest(ID=5))
    assert (refused.value.code, refused.value.text) == (5, "etcdserver: requested lease not found")


async def test_http_lease_has_a_negative_id(client):
    await client.served.ask("PUT", "/v1/kv/k?ttl=60", body=b"v")
    (item,) = (await client.get(b"k")).kvs
    assert item.lease < 0
    assert (await time_to_live(client, item.lease)).TTL == 59


def keepalives(client, numbers, **metadata):
    stream = client.open("/etcdserverpb.Lease/LeaseKeepAlive", LeaseKeepAliveResponse, **metadata)
    stream.unsent = b"".join(
        message(LeaseKeepAliveRequest(ID=number).SerializeToString()) for number in numbers
    )
    stream.pump()
    return stream


@pytest.mark.long
async def test_keepalives_are_batched_with_backpressure(client, monkeypatch):
    # On a slow machine, a turn could end before the first batch is full.
    monkeypatch.setattr("raftkv.server.grpc.connection._TURN_SECONDS", 3600)
    numbers = [GREATEST - count % 600 for count in range(12_000)]
    await grant(client, 60, GREATEST)
    gate = client.driver.gate = asyncio.Event()
    stream = keepalives(client, numbers[:6000])
    await until(lambda: client.driver.waiting == leases._BATCH_MAX * leases._BATCHES_MAX)
    await until(lambda: client.h2.remote_settings.initial_window_size == 65535)
    for number in numbers[6000:]:
        stream.send(LeaseKeepAliveRequest(ID=number))
    stream.end()
    for _ in range(3):  # round trips, in which window updates would have arrived
        await client.call("Maintenance/Status", StatusRequest())
    assert stream.unsent
    gate.set()
    await stream.status
    responses = [stream.kind.FromString(stream.answers.get_nowait()) for _ in numbers]
    assert [(r.ID, r.TTL) for r in responses] == [(n, 60 * (n == GREATEST)) for n in numbers]


async def test_keepalive_with_an_unknown_outcome_is_retried(client):
    await grant(client, 60, 1)
    client.driver.outcomes.append(Failure(FailureCode.UNKNOWN, "the leader changed"))
    assert (await keepalives(client, [1]).next()).TTL == 60


async def test_calls_that_require_a_leader_end_without_one(client, monkeypatch):
    monkeypatch.setattr(service, "_LEADER_POLL_SECONDS", 0.01)
    await grant(client, 60, 1)
    silent, used = (keepalives(client, numbers, hasleader="true") for numbers in ([], [1]))
    await used.next()
    client.driver.change(leader=None, seconds_since_leader=4.0)
    for call in (
        silent.next(),
        used.next(),
        client.call("Lease/LeaseGrant", LeaseGrantRequest(TTL=5), hasleader="true"),
    ):
        with pytest.raises(RpcError, match="etcdserver: no leader"):
            await call


async def test_leases_with_equal_expiry_are_listed_in_grant_order(client):
    granted = [
        (await client.call("Lease/LeaseGrant", LeaseGrantRequest(TTL=10))).ID for _ in range(20)
    ]
    listed = await client.call("Lease/LeaseLeases", LeaseLeasesRequest())
    assert [lease.ID for lease in listed.leases] == granted


@pytest.mark.parametrize("page_size", [1, 2, 1000])
async def test_leases_are_listed_in_order_of_expiry(client, monkeypatch, page_size):
    monkeypatch.setattr(leases, "_LIST_PAGE_SIZE", page_size)
    for number, ttl in ((1, 300), (2, 100), (3, 200)):
        await grant(client, ttl, number)
    listed = await client.call("Lease/LeaseLeases", LeaseLeasesRequest())
    assert [lease.ID for lease in listed.leases] == [2, 3, 1]
