"""Leases by etcd's API."""

import pytest

from raftkv.kv.commands import Expire, Stamp, encode_command
from raftkv.server.etcd.messages import lease_from_wire, lease_to_wire
from raftkv.server.etcd.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
)
from tests.server.etcd.client import RpcError

GREATEST = (1 << 63) - 1


async def grant(client, ttl: int = 60, number: int = 0):
    return await client.call("Lease/LeaseGrant", LeaseGrantRequest(TTL=ttl, ID=number))


async def time_to_live(client, number: int, **more):
    request = LeaseTimeToLiveRequest(ID=number, **more)
    return await client.call("Lease/LeaseTimeToLive", request)


def test_ids_come_back_as_they_went() -> None:
    for number in (0, 1, 5, GREATEST, -1, -5, -GREATEST - 1):
        assert lease_to_wire(lease_from_wire(number)) == number
        assert 0 <= lease_from_wire(number) < 1 << 64


@pytest.mark.parametrize("number", [1, GREATEST])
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
    told = await time_to_live(client, number, keys=True)
    assert (told.TTL, told.grantedTTL, list(told.keys)) == (60, 60, [b"a", b"b"])
    gone = await client.call("Lease/LeaseRevoke", LeaseRevokeRequest(ID=number))
    assert gone.header.revision == 4
    assert (await client.get(b"a", b"\0")).count == 0


async def test_ids_are_drawn_and_short_lives_prolonged(client):
    first, second = await grant(client, 1), await grant(client, -5)
    assert first.TTL == second.TTL == 2
    assert first.ID != second.ID
    assert min(first.ID, second.ID) > 0
    listed = await client.call("Lease/LeaseLeases", LeaseLeasesRequest())
    assert {each.ID for each in listed.leases} == {first.ID, second.ID}
    with pytest.raises(RpcError) as refused:
        await grant(client, 9_000_000_001)
    assert (refused.value.code, refused.value.text) == (11, "etcdserver: too large lease TTL")
    with pytest.raises(RpcError, match="must be positive"):
        await grant(client, 60, -5)


async def test_keepalives_are_answered_in_order(client):
    number = (await grant(client, 60)).ID
    stream = client.open("/etcdserverpb.Lease/LeaseKeepAlive", LeaseKeepAliveResponse)
    for each in (number, 77, number):
        stream.send(LeaseKeepAliveRequest(ID=each))
    answers = [await stream.next() for _ in range(3)]
    assert [(answer.ID, answer.TTL) for answer in answers] == [(number, 60), (77, 0), (number, 60)]
    client.driver.apply(encode_command(Stamp(59_000)))
    stream.send(LeaseKeepAliveRequest(ID=number))
    await stream.next()
    client.driver.apply(encode_command(Stamp(59_000)), encode_command(Expire(number + (1 << 63))))
    assert (await time_to_live(client, number)).TTL == 1
    stream.end()
    await stream.status


async def test_an_unknown_lease(client):
    assert (await time_to_live(client, 5)).TTL == -1
    with pytest.raises(RpcError) as refused:
        await client.call("Lease/LeaseRevoke", LeaseRevokeRequest(ID=5))
    assert (refused.value.code, refused.value.text) == (5, "etcdserver: requested lease not found")


async def test_a_lease_made_by_http_has_an_id_of_its_own(client):
    await client.served.ask("PUT", "/v1/kv/k?ttl=60", body=b"v")
    (item,) = (await client.get(b"k")).kvs
    assert item.lease < 0
    assert (await time_to_live(client, item.lease)).TTL == 60
