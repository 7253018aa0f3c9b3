"""A node that cannot serve takes no etcd clients, while its probes keep working."""

import asyncio
from types import SimpleNamespace

import pytest

from raftkv.node.events import Consistency
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.api import availability
from raftkv.server.api.process_state import ProcessState
from raftkv.server.etcd import gateway
from raftkv.server.process import removal
from tests.server.etcd.client import RpcError, connected, etcd
from tests.server.etcd.support import Watching, post
from tests.server.http.fake_driver import LEADER_ID, STATUS, FakeDriver
from tests.server.http.harness import serving
from tests.support.waiting import until


def make_unready(driver, state):
    if state == "waiting for a cluster":
        driver.change(cluster_id=None)
    elif state == "catching up":
        driver.change(caught_up=False)
        driver.knows_users = lambda: False
    else:
        driver.is_warming = True


@pytest.mark.parametrize("state", ["waiting for a cluster", "catching up", "warming"])
async def test_clients_wait_until_the_node_is_ready(monkeypatch, state):
    monkeypatch.setattr(gateway, "TIMEOUT_SECONDS", 0.0)
    driver = FakeDriver()
    make_unready(driver, state)
    async with etcd(driver) as client:
        putting = asyncio.create_task(client.put(b"k"))
        for path in ("cluster/member/list", "maintenance/status"):
            response = await post(client.served, path, {})
            assert (response.status, response.json()["code"]) == (503, 14)
        for path in ("/livez", "/v1/status", "/metrics"):
            assert (await client.served.ask("GET", path)).status == 200
        assert client.h2.remote_settings.header_table_size > 0, "there was no handshake"
        assert not driver.commands
        driver.state, driver.is_warming = STATUS, False
        await putting
        assert client.h2.remote_settings.header_table_size == 0


async def test_member_that_found_no_leader_still_reports_its_status():
    driver = FakeDriver()
    driver.change(caught_up=False, leader=None, seconds_since_leader=None)
    async with serving(driver) as served:
        response = await post(served, "maintenance/status", {})
    assert response.json()["errors"] == ["etcdserver: no leader"]


@pytest.mark.parametrize("state", ["removed", "unlisted", "stopping"])
async def test_clients_are_sent_elsewhere(state):
    unlisted = []
    async with etcd(process=ProcessState(is_unlisted=lambda: bool(unlisted))) as client:
        served, watching = client.served, Watching(client)
        await watching.create(key=b"k")
        if state == "removed":
            client.driver.change(removed=True)
        elif state == "unlisted":
            unlisted.append(True)
        else:
            served.server.end_watches()
        with pytest.raises(RpcError, match="server stopped"):
            await watching.next()
        await until(client.lost.done)
        async with connected(served.port) as later:
            await until(later.lost.done)
        for path in ("kv/range", "watch"):
            response = await post(served, path, {})
            assert (response.status, b"server stopped" in response.body) == (503, True)
        with served.watches.poll(b"k", None, served.driver.revision) as change:
            served.watches.check_soon()
            assert await change is None
        assert (await served.ask("GET", "/v1/status")).status == 200


async def test_lagging_member_takes_no_etcd_clients_until_it_has_caught_up():
    async with etcd() as client:
        served, watching = client.served, Watching(client)
        await watching.create(key=b"k")
        client.driver.change(healthy=False, role="follower", leader=LEADER_ID)
        with pytest.raises(RpcError, match="server stopped"):
            await watching.next()
        await until(client.lost.done)
        async with connected(served.port) as later:
            putting = asyncio.create_task(later.put(b"k"))
            assert (await post(served, "maintenance/status", {})).status == 200
            assert (await post(served, "watch", {})).status == 503
            assert later.h2.remote_settings.header_table_size > 0, "there was no handshake"
            client.driver.change(healthy=True)
            await putting


async def test_unhealthy_member_ends_http_watches_and_confirms_no_progress():
    async with serving(FakeDriver()) as served:
        driver = served.driver
        with served.watches.poll(b"k", None, driver.revision) as change:
            driver.change(healthy=False)
            served.watches.check_soon()
            assert await change is None
        driver.reads.clear()
        driver.failure = Failure(FailureCode.NO_LEADER, "it cannot catch up")
        response = await served.ask("GET", f"/v1/watch?key=k&from={driver.revision}")
        assert (response.status, driver.reads[0][1]) == (503, Consistency.LINEARIZABLE)


@pytest.mark.parametrize(
    ("cluster_id", "lists_sender", "is_unlisted"),
    [("c1", False, True), ("c1", True, False), ("c1", None, False), ("c2", False, False)],
)
async def test_member_without_a_leader_asks_whether_it_was_removed(
    monkeypatch, cluster_id, lists_sender, is_unlisted
):
    asked = []

    async def probe(address, _sender, _tls):
        asked.append(address)
        return SimpleNamespace(name="n2", cluster_id=cluster_id, lists_sender=lists_sender)

    monkeypatch.setattr(removal, "probe", probe)
    monkeypatch.setattr(removal, "_POLL_SECONDS", 0.001)
    driver = FakeDriver()
    driver.change(leader=None)
    check = removal.RemovalCheck(driver)
    running = asyncio.create_task(check.run())
    await until(lambda: asked)
    running.cancel()
    assert (asked[0], check.is_unlisted()) == ("n2:7401", is_unlisted)
    driver.state = STATUS
    assert not check.is_unlisted()


async def test_a_stopping_node_no_longer_polls_its_store(monkeypatch):
    """The store is about to be closed, so a poll would log a traceback."""
    monkeypatch.setattr(availability, "POLL_SECONDS", 0)
    monkeypatch.setattr(availability, "_SERVING_POLL_SECONDS", 0)
    async with etcd() as client:
        await client.put(b"k")
        client.served.server.end_watches()
        await until(lambda: client.served.server._availability._timer is None)
