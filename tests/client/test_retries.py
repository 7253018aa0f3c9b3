"""Retries, failover and leader discovery under injected faults."""

import asyncio
import json
from collections.abc import Iterator
from math import inf
from random import Random

import pytest

from raftkv.client import (
    AccessError,
    Client,
    ConditionFailedError,
    OutcomeUnknownError,
    RequestFailedError,
    UnreachableError,
)
from raftkv.client.protocol.endpoints import Endpoints
from raftkv.client.protocol.origin import parse_endpoint
from raftkv.server.http.events import epoch_of
from tests.client.support import open_session, write_token_file
from tests.support.dead_addresses import REFUSED, blackhole
from tests.support.embedded import embedded_cluster, embedded_node
from tests.support.http_relay import Fault, Scripted, in_turn, refusal
from tests.support.timing import time_limit
from tests.support.waiting import until

# Beyond every deadline, and longer than a test may run.
MUCH_LATER = {"Retry-After": "3600"}


def client_of(*endpoints, prefer_leader=False, **options):
    urls = [each.url for each in endpoints]
    return Client(urls, timeout_seconds=60, prefer_leader=prefer_leader, **options)


def writes(relay):
    """Return the values that were put, in order, however often each was sent."""
    return list(dict.fromkeys(each.body for each in relay.requests if each.method == "PUT"))


@pytest.fixture
def token_file(tmp_path):
    return write_token_file(tmp_path / "tokens", s3cret="admin", reader="read")


# ---- writes are done once ----------------------------------------------


@pytest.mark.parametrize(
    "fault",
    [
        Fault(before=True),
        Fault(after=True),
        refusal(503, "no_leader"),
        refusal(504, "unknown", outcome="unknown", retryable=False),
    ],
    ids=["request lost", "response lost", "refused", "unknown"],
)
async def test_write_is_executed_once_despite_lost_responses(node, fault):
    start = node.revision
    async with client_of(node) as client:
        await open_session(client, node)
        for number in range(1, 4):
            node.relay.faults = in_turn(fault)
            assert await client.increment(b"n") == number
        node.relay.faults = in_turn(fault)
        await client.append(b"log", b"x")
        node.relay.faults = in_turn(fault)
        await client.put(b"k", b"v", create_only=True)
        node.relay.faults = in_turn(fault)
        assert (await client.delete(b"k")).deleted == 1
    assert node.revision == start + 6
    assert [node.get(key) for key in ("n", "log", "k")] == [b"3", b"x", None]


async def test_write_is_not_resent_on_a_broken_pooled_connection(node):
    start = node.revision
    async with client_of(node, retry_writes=False) as client:
        await client.put(b"k", b"1")
        for call in (client.put(b"k", b"2"), client.delete(b"k"), client.append(b"k", b"3")):
            node.relay.faults = in_turn(Fault(after=True))
            with pytest.raises(OutcomeUnknownError):
                await call
            # Leave a connection in the pool for the next call.
            await client.put(b"other", b"")
    assert node.revision - start == len(node.relay.requests) == 1 + 2 * 3
    assert node.get("k") == b"3"


async def test_explicit_idempotency_key_deduplicates_calls(node):
    start = node.revision
    async with client_of(node) as client:
        assert await client.increment(b"n", idempotency_key="job-7") == 1
        assert await client.increment(b"n", idempotency_key="job-7") == 1
        with pytest.raises(RequestFailedError) as caught:
            await client.put(b"n", b"0", idempotency_key="job-7")
    assert (caught.value.status, caught.value.code) == (422, "idempotency_mismatch")
    assert (node.get("n"), node.revision) == (b"1", start + 1)


async def test_errors_carry_the_nodes_status_and_detail(token_file):
    def detail_of(token, body):
        _, problem = node.call("PUT", "/v1/kv/k", body, {"Authorization": f"Bearer {token}"})
        return json.loads(problem)["detail"]

    with embedded_node(auth_token_file=token_file, quota_bytes=4096) as node:
        async with client_of(node, token="s3cret") as client:
            with pytest.raises(ConditionFailedError) as condition:
                await client.put(b"k", b"v", if_match=7)
            assert (condition.value.status, condition.value.outcome) == (412, "not_committed")
            with pytest.raises(RequestFailedError) as quota:
                await client.put(b"k", b"v" * 8192)
            assert (quota.value.status, quota.value.code) == (507, "quota")
            assert quota.value.detail == detail_of("s3cret", b"v" * 8192)
        for token, status, code in [
            ("wrong", 401, "unauthenticated"),
            ("reader", 403, "forbidden"),
        ]:
            async with client_of(node, token=token) as client:
                with pytest.raises(AccessError) as access:
                    await client.put(b"k", b"v")
            assert (access.value.status, access.value.code) == (status, code)
            assert detail_of(token, b"v") in str(access.value)


# ---- endpoints ------------------------------------------------------------------------------


async def test_retry_after_is_honoured_while_another_endpoint_serves(node):
    busy = node.add_relay()
    busy.faults = lambda _: refusal(429, "overloaded", headers=MUCH_LATER)
    start = node.revision
    async with client_of(busy, node) as client:
        for _ in range(5):
            await client.put(b"k", b"v")
    assert (len(busy.requests), node.revision) == (1, start + 5)


@pytest.mark.parametrize(("refused", "count"), [("put", 1), ("watch", 1), ("put", 150)])
async def test_a_429_delays_only_the_call_that_got_it(node, refused, count):
    async def first_event():
        async with client.watch(key=b"large") as watch:
            return await anext(watch)

    too_many = refusal(429, "overloaded", headers={"Retry-After": "20"})
    async with client_of(node) as client:
        await client.put(b"small", b"v")
        node.relay.faults = lambda request: Fault() if "small" in request.target else too_many
        sent = len(node.relay.requests)
        calls = [
            asyncio.create_task(
                client.put(b"large", bytes(70_000)) if refused == "put" else first_event()
            )
            for _ in range(count)
        ]
        await until(lambda: len(node.relay.requests) >= sent + min(count, 90), what="the refusals")
        async with asyncio.timeout(time_limit(15)):
            for _ in range(20):  # most of them start after the refusals have arrived
                assert (await client.get(b"small")).value == b"v"
        assert not any(call.done() for call in calls)
        assert len(node.relay.requests) == sent + min(count, 90) + 20
        for call in calls:
            call.cancel()
        await asyncio.wait(calls)


async def test_retry_after_does_not_extend_the_deadline(node):
    node.relay.faults = lambda _: refusal(503, "no_leader", headers=MUCH_LATER)
    async with client_of(node) as client:
        for _ in range(2):
            with pytest.raises(RequestFailedError) as caught:
                await client.get(b"k")
            assert caught.value.code == "no_leader"
    assert len(node.relay.requests) == 2


async def test_call_succeeds_if_the_node_returns_before_the_deadline(node):
    start = node.revision
    async with client_of(node) as client:
        await client.status()
        node.relay.faults = in_turn(*[Fault(before=True)] * 4)
        await client.put(b"k", b"v")
    assert (node.get("k"), node.revision) == (b"v", start + 1)


def test_backoff_is_jittered_exponential_and_bounded() -> None:
    pool = Endpoints((parse_endpoint("http://a"),), Random(7))
    waits = []
    endpoint, _ = pool.pick(100.0)
    for _ in range(60):
        pool.failed(endpoint, 100.0)
        waits.append(pool.pick(100.0)[1])
    assert len(set(waits)) == len(waits)
    assert all(0 <= wait <= 1 for wait in waits)
    assert max(waits[:1]) <= 0.1
    assert max(waits[10:]) > 0.5
    pool.succeeded(endpoint)
    assert pool.pick(100.0)[1] == 0


def test_failed_endpoints_rotate() -> None:
    a, b, c = urls = (
        parse_endpoint("http://a"),
        parse_endpoint("http://b"),
        parse_endpoint("http://c"),
    )
    pool = Endpoints(urls, Random(7))
    asked = []
    for _ in range(3):
        endpoint, wait_seconds = pool.pick(100.0)
        assert wait_seconds == 0
        asked.append(endpoint.origin)
        pool.failed(endpoint, 100.0)
    assert asked == [a, b, c]
    best, wait_seconds = pool.pick(100.0)
    assert wait_seconds == best.not_before - 100.0


# ---- the leader -----------------------------------------------------------------------------


@pytest.fixture
def follower_and_leader():
    # A slow machine must not cause an election.
    with embedded_cluster(3, election_ms=10_000) as nodes:
        follower, _, leader = sorted(nodes, key=lambda each: each.json("GET", "/v1/status")["role"])
        yield follower, leader


async def write_until_the_leader_is_known(client, leader):
    async with asyncio.timeout(60):
        while not writes(leader.relay):
            await client.put(b"k", b"1")


async def test_writes_go_to_the_leader_once_it_is_known(follower_and_leader):
    follower, leader = follower_and_leader
    async with client_of(follower, prefer_leader=True) as client:
        await write_until_the_leader_is_known(client, leader)
        await client.put(b"k", b"2")
        await client.get(b"k")
    assert leader.relay.requests[0].path == "/v1/status"
    assert (writes(follower.relay), writes(leader.relay)) == ([b"1"], [b"1", b"2"])
    # Reads keep using their endpoint.
    last = follower.relay.requests[-1]
    assert (last.method, last.path) == ("GET", "/v1/kv/k")


async def test_failed_leader_is_no_longer_preferred(follower_and_leader):
    follower, leader = follower_and_leader
    async with client_of(follower, prefer_leader=True) as client:
        await write_until_the_leader_is_known(client, leader)
        leader.relay.faults = lambda _: Fault(before=True)
        await client.put(b"k", b"2")
        await client.put(b"k", b"3")
    assert (writes(follower.relay), writes(leader.relay)) == ([b"1", b"2", b"3"], [b"1", b"2"])
    assert leader.get("k") == b"3"


async def assert_no_leader_is_preferred(node):
    async with client_of(node, prefer_leader=True) as client:
        await client.put(b"k", b"1")
        await until(lambda: 0 < client._next_search_at < inf, 60, what="the search to end")
        assert client._transport.context.endpoints.leader is None


@pytest.mark.parametrize(
    "url", [REFUSED, REFUSED.replace("http", "https")], ids=["closed", "https"]
)
async def test_unreachable_leader_address_is_ignored(url):
    with embedded_node(advertise_client=url) as node:
        assert node.json("GET", "/v1/cluster")["members"][0]["client_url"] == url
        await assert_no_leader_is_preferred(node)


async def test_invalid_leader_address_is_ignored(node):
    cluster = node.json("GET", "/v1/cluster")
    cluster["members"][0]["client_url"] = "nonsense://"
    invalid = Scripted(200, json.dumps(cluster).encode(), {"Content-Type": "application/json"})
    node.relay.faults = lambda request: invalid if request.path == "/v1/cluster" else None
    await assert_no_leader_is_preferred(node)


# ---- access, sessions -----------------------------------------------------------------------


async def test_token_and_cluster_id_are_sent_with_every_request(token_file):
    with embedded_node(auth_token_file=token_file) as node:
        node.headers = {"Authorization": "Bearer s3cret"}
        cluster_id = node.json("GET", "/v1/status")["cluster_id"]
        async with client_of(
            node, prefer_leader=True, token="s3cret", cluster_id=cluster_id
        ) as client:
            await client.put(b"k", b"v")
            await client.cluster()
        assert len(node.relay.requests) >= 3
        for request in node.relay.requests:
            assert request.headers["Authorization"] == "Bearer s3cret"
            assert request.headers["X-RaftKV-Cluster"] == cluster_id


@pytest.mark.parametrize("token", ["", "two\nlines", "ü"])
def test_invalid_token_is_rejected(token: str) -> None:
    with pytest.raises(ValueError, match="printable ASCII"):
        Client(["http://127.0.0.1:7400"], token=token)


async def test_read_your_writes(node):
    async with client_of(node) as plain:
        await plain.put(b"k", b"v")
        await plain.get(b"k", consistency="local")
        assert "min_revision" not in node.relay.requests[-1].query
    async with client_of(node, read_your_writes=True) as client:
        await client.put(b"k", b"w")
        assert client.revision == node.revision
        await client.get(b"k", consistency="local")
        assert node.relay.requests[-1].query["min_revision"] == str(node.revision)
        await client.list(b"", min_revision=1)
        assert node.relay.requests[-1].query["min_revision"] == str(node.revision)


@pytest.mark.parametrize(
    "fault",
    # A node reports that it lags only when the request's timeout has passed.
    [refusal(504, "deadline"), pytest.param(None, marks=pytest.mark.long)],
    ids=["error", "silence"],
)
async def test_read_of_your_write_leaves_a_lagging_node(node, fault, monkeypatch):
    epoch = epoch_of(node.json("GET", "/v1/status")["cluster_id"])
    monkeypatch.setattr("raftkv.server.http.routes.epoch_of", lambda _: epoch)
    with embedded_node() as behind:  # passes for a member of the same cluster, and never catches up
        behind.relay.faults = lambda _: fault
        async with client_of(node, behind, read_your_writes=True) as client:
            await client.put(b"k", b"v")
            node.relay.faults = in_turn(Fault(before=True))
            item = await client.get(b"k", consistency="local")
        assert item is not None
        assert item.value == b"v"
        assert behind.relay.requests[-1].query["min_revision"] == str(node.revision)


@pytest.fixture
def blackholed() -> Iterator[str]:
    with blackhole() as url:
        yield url


async def test_blackholed_address_does_not_consume_the_whole_timeout(node, monkeypatch, blackholed):
    monkeypatch.setattr("raftkv.client.protocol.retries._CONNECT_SECONDS_MAX", 0.2)
    endpoints = [blackholed, node.url]
    # A write without an idempotency key is not hedged, so only the limit on connecting saves it.
    for retry_writes in (True, False):
        async with (
            Client(
                endpoints, timeout_seconds=3600, retry_writes=retry_writes, prefer_leader=False
            ) as client,
            asyncio.timeout(60),
        ):
            await client.put(b"k", b"v")
    async with Client(endpoints[:1], timeout_seconds=0.3, fail_fast=True) as client:
        with pytest.raises(UnreachableError):
            await client.get(b"k")
