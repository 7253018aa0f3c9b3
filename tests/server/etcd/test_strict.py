"""`--strict-etcd`."""

import pytest

from raftkv.server.api.settings import ApiSettings
from raftkv.server.config.flags import Flags
from raftkv.server.etcd import rpc_pb2 as rpc
from tests.server.etcd.client import RpcError, etcd

STRICT = ApiSettings("n1", Flags(strict_etcd=True))
PUT, GET = rpc.PutRequest(key=b"a", value=b"1"), rpc.RangeRequest(key=b"a")


async def test_a_learner_serves_only_status_and_serializable_reads():
    async with etcd(settings=STRICT) as client:
        await client.call("KV/Put", PUT)
        client.driver.change(role="learner", is_voter=False)
        for method, request in (("KV/Put", PUT), ("KV/Range", GET)):
            with pytest.raises(RpcError, match="rpc not supported for learner"):
                await client.call(method, request)
        local = await client.call("KV/Range", rpc.RangeRequest(key=b"a", serializable=True))
        assert local.kvs[0].value == b"1"
        assert (await client.call("Maintenance/Status", rpc.StatusRequest())).isLearner


async def test_a_learner_serves_everything_by_default(client):
    client.driver.change(role="learner", is_voter=False)
    await client.call("KV/Put", PUT)
    assert (await client.call("KV/Range", GET)).count == 1


async def test_a_read_fails_if_the_leader_changes_while_it_waits(monkeypatch):
    async with etcd(settings=STRICT) as client:
        driver, read = client.driver, client.driver.read

        async def read_after_election(request):
            driver.change(term=driver.term + 1)
            return await read(request)

        with monkeypatch.context() as patch:
            patch.setattr(driver, "read", read_after_election)
            with pytest.raises(RpcError, match="leader changed"):
                await client.call("KV/Range", GET)
        assert (await client.call("KV/Range", GET)).count == 0
