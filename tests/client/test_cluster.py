"""Members, maintenance and backups."""

import io
import json
from contextlib import ExitStack, suppress
from random import Random

import pytest

from raftkv.client import Client, DamagedBackupError, OutcomeUnknownError, RequestFailedError
from raftkv.client import backup as backup_module
from tests.support.dead_addresses import REFUSED
from tests.support.embedded import EmbeddedNode, embedded_cluster, embedded_node
from tests.support.http_relay import Fault, Scripted, in_turn
from tests.support.ports import free_port
from tests.support.waiting import until

# A slow machine must not cause an election.
STABLE = {"election_ms": 10_000}


def client_of(node, **options):
    return Client([node.url], timeout_seconds=60, prefer_leader=False, **options)


async def wait_until_empty(node):
    """Return the status of a node without peers, once it has read its disk."""

    def is_waiting():
        with suppress(ConnectionError):
            return node.json("GET", "/v1/status")["state"] == "uninitialised"

    await until(is_waiting, 60, what="the node waits for a cluster")
    return node.json("GET", "/v1/status")


@pytest.fixture
def start_empty(tmp_path):
    """Return a function that starts an empty node, and returns the arguments that add it."""

    async def start(name):
        port = free_port()
        node = stack.enter_context(
            EmbeddedNode(tmp_path, name, peer_port=port, peers=None, **STABLE)
        )
        member_id = (await wait_until_empty(node))["member_id"]
        return member_id, {"name": name, "peer_url": f"127.0.0.1:{port}", "client_url": node.url}

    with ExitStack() as stack:
        yield start


def configuration(node):
    return node.json("GET", "/v1/cluster")


async def wait_until_caught_up(leader):
    def is_current():
        members = configuration(leader)["members"]
        return all(each["healthy"] and each["lag_entries"] == 0 for each in members)

    await until(is_current, 60, what="all members have caught up")


def sent(node):
    return [(request.method, request.path) for request in node.relay.requests]


async def test_membership_requests_match_the_api(start_empty):
    with embedded_node(**STABLE) as node:
        first = configuration(node)["leader"]
        (second, of_second), (third, of_third) = await start_empty("n2"), await start_empty("n3")
        async with client_of(node) as client:
            await client.add_member(second, **of_second)
            assert configuration(node)["learners"] == [second]
            await wait_until_caught_up(node)
            await client.promote_member(second)
            assert set(configuration(node)["voters"]) == {first, second}

            await wait_until_caught_up(node)
            await client.add_member(third, **of_third)
            await wait_until_caught_up(node)
            await client.replace_member(second, by=third)
            assert json.loads(node.relay.requests[-1].body) == {"by": third}
            await until(lambda: not configuration(node)["joint"], 60, what="the replacement")
            assert set(configuration(node)["voters"]) == {first, third}

            await wait_until_caught_up(node)
            assert (await client.transfer_leader(third))["leader"] == third
            assert (await client.transfer_leader())["leader"] == first

            await wait_until_caught_up(node)
            index = configuration(node)["config_index"]
            await client.remove_member(third, config_index=index)
            assert node.relay.requests[-1].headers["If-Match"] == f'"{index}"'
            assert configuration(node)["voters"] == [first]
        members = "/v1/cluster/members"
        assert sent(node) == [
            ("POST", members),
            ("POST", f"{members}/{second}/promote"),
            ("POST", members),
            ("POST", f"{members}/{second}/replace"),
            ("POST", "/v1/cluster/leader"),
            ("POST", "/v1/cluster/leader"),
            ("DELETE", f"{members}/{third}"),
        ]
        assert not any("Idempotency-Key" in request.headers for request in node.relay.requests)


async def test_member_is_added_conditionally_and_promoted_automatically(node, client, start_empty):
    added, fields = await start_empty("n2")
    index = configuration(node)["config_index"]
    with pytest.raises(RequestFailedError) as caught:
        await client.add_member(added, **fields, config_index=index + 1)
    assert caught.value.code == "config_changed"
    await client.add_member(added, **fields, promote=True, config_index=index)
    assert json.loads(node.relay.requests[-1].body) == {"id": added, **fields, "promote": "auto"}
    await until(lambda: added in configuration(node)["voters"], 60, what="the promotion")


async def test_maintenance_requests_match_the_api(node, client):
    _, revision, _ = (node.put("k", b"v") for _ in range(3))
    await client.compact(revision)
    assert node.json("GET", "/v1/status")["compacted_revision"] == revision
    await client.snapshot()
    await client.snapshot(client.endpoints[0])
    assert node.json("GET", "/v1/status")["snapshot_index"] > 0
    assert sent(node) == [
        ("POST", "/v1/maintenance/compact"),
        ("POST", "/v1/maintenance/snapshot"),
        ("POST", "/v1/maintenance/snapshot"),
    ]
    assert not any("Idempotency-Key" in request.headers for request in node.relay.requests)


async def test_membership_change_is_never_resent(node, client):
    learner = {"id": "00000000000000b2", "name": "n2", "client_url": REFUSED}
    node.json(
        "POST", "/v1/cluster/members", learner | {"peer_url": REFUSED.removeprefix("http://")}
    )
    node.relay.faults = lambda _: Fault(after=True)
    with pytest.raises(OutcomeUnknownError):
        await client.remove_member(learner["id"])
    assert len(node.relay.requests) == 1
    assert not configuration(node)["learners"]


async def test_members(node, client):
    before = configuration(node)
    (member,) = await client.members()
    after = configuration(node)
    assert (member.id, member.name, member.healthy) == (before["leader"], "n1", True)
    least, most = (each["members"][0]["match_index"] for each in (before, after))
    assert 0 < least <= member.match_index <= most
    assert (await client.cluster())["config_index"] == before["config_index"]
    assert (await client.status())["name"] == "n1"


async def test_health_of_an_unreachable_leader_is_unknown():
    with embedded_cluster(3, **STABLE) as nodes:
        follower, _, leader = sorted(nodes, key=lambda each: each.json("GET", "/v1/status")["role"])
        leader.relay.faults = lambda _: Fault(before=True)
        async with client_of(follower) as client:
            members = await client.members()
        healthy = {each.id: each.healthy for each in members}
        assert len(healthy) == 3
        assert healthy[configuration(leader)["leader"]] is None


async def test_another_cluster_at_the_advertised_address_is_ignored():
    with embedded_node() as other, embedded_node(advertise_client=other.direct_url) as node:
        for _ in range(5):
            other.put("k", "")
        async with Client(node.url, timeout_seconds=60) as client:
            assert (await client.cluster())["cluster_id"] == configuration(node)["cluster_id"]
            assert [each.id for each in await client.members()] == [configuration(node)["leader"]]
            assert client.revision < other.revision


# ---- backups --------------------------------------------------------------------------------


def backup_of(node, value_bytes):
    node.put("k", Random(7).randbytes(value_bytes))
    status, backup = node.call("GET", "/v1/backup")
    assert status == 200
    return backup


async def download(client):
    async with client.backup() as backup:
        return b"".join([chunk async for chunk in backup])


async def assert_download_is_intact(node, client):
    """Two backups differ if the node logs an entry of its own between them, so allow for that."""
    while True:
        before, data = node.call("GET", "/v1/backup"), await download(client)
        if node.call("GET", "/v1/backup") == before:
            assert (200, data) == before
            return


async def test_backup_download(node, client):
    backup_of(node, 7000)
    async with client.backup() as backup:
        announced = backup.size_bytes, backup.revision
        data = b"".join([chunk async for chunk in backup])
    assert announced == (len(data), node.revision)
    await assert_download_is_intact(node, client)


async def test_backup_upload(node, tmp_path, monkeypatch):
    monkeypatch.setattr(backup_module, "_CHUNK_BYTES", 100_000)
    backup = backup_of(node, 768_000)
    with EmbeddedNode(tmp_path, "empty", peers=None) as empty:
        await wait_until_empty(empty)
        async with client_of(empty, token="t") as client:
            with pytest.raises(RequestFailedError) as caught:
                await client.restore(empty.url, io.BytesIO(b"another"), cluster_id="c2")
            assert caught.value.code == "bad_body"
            await client.restore(empty.url, io.BytesIO(backup), cluster_id="c2")
        headers = empty.relay.requests[-1].headers
        assert (headers["X-RaftKV-Cluster"], headers["Authorization"]) == ("c2", "Bearer t")
        # The node exits, and keeps the file for its next start.
        with pytest.raises(AssertionError, match="stopped by itself with code 0"):
            empty.wait_ready()
    assert (tmp_path / "empty" / "restore.backup").read_bytes() == backup


async def test_corrupt_backup_is_detected(node, client):
    good = backup_of(node, 7000)
    for at in (0, len(good) // 2, len(good) - 1):
        # The response is complete, so only the checksum can show that the file is not.
        shortened = Scripted(200, good[:at], {"Content-Type": "application/octet-stream"})
        for fault in (Fault(flipped_byte=at), shortened):
            node.relay.faults = in_turn(fault)
            with pytest.raises(DamagedBackupError, match="is damaged"):
                await download(client)
    await assert_download_is_intact(node, client)


async def test_truncated_backup_is_detected(node, client):
    size_bytes = len(backup_of(node, 500_000))
    node.relay.faults = in_turn(Fault(after_bytes=size_bytes // 2))
    with pytest.raises(DamagedBackupError, match="interrupted"):
        await download(client)
