"""How long the node works on a call of etcd's API."""

import asyncio

import pytest

from raftkv.node.messages import Failure, FailureCode
from raftkv.server.etcd import rpc_pb2 as rpc
from raftkv.server.grpc import call
from tests.server.etcd.client import RpcError, etcd

CALLS = [
    ("KV/Put", rpc.PutRequest(key=b"k")),
    ("KV/Range", rpc.RangeRequest(key=b"k")),
    ("KV/Range", rpc.RangeRequest(key=b"a", range_end=b"z")),
    ("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=5)),
]


@pytest.mark.parametrize(("method", "message"), CALLS)
async def test_a_call_follows_the_deadline_of_its_client(method, message, monkeypatch):
    async with etcd() as client:
        await client.put(b"k")
        allowed = []
        monkeypatch.setattr(
            client.driver, "deadline", lambda seconds: allowed.append(seconds) or 1e12
        )
        for timeout, seconds in ("", 7), ("30S", 30), ("2M", 120):
            allowed.clear()
            await client.call(method, message, **({"grpc-timeout": timeout} if timeout else {}))
            assert allowed[0] == pytest.approx(seconds, abs=0.2)


async def test_a_node_without_a_leader_does_not_use_up_a_long_deadline(monkeypatch):
    monkeypatch.setattr(call, "PATIENCE_SECONDS", 0.01)
    async with etcd() as client:
        await client.put(b"k")
        client.driver.gate = asyncio.Event()
        client.driver.change(leader=None)
        with pytest.raises(RpcError, match="request timed out"):
            await client.call(*CALLS[0], **{"grpc-timeout": "1H"})
        assert client.driver.cancelled == 1


async def test_a_member_that_is_behind_can_be_defragmented(monkeypatch):
    async def time_out(_request):
        return Failure(FailureCode.DEADLINE, "this node has not applied what the read needs")

    async with etcd() as client:
        monkeypatch.setattr(client.driver, "read", time_out)
        response = await client.call("Maintenance/Defragment", rpc.DefragmentRequest())
        assert response.header.revision == client.driver.revision
