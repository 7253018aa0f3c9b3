"""Writes are applied exactly once, and what a node remembers does not grow with their rate."""

import asyncio
import copy
import json
from dataclasses import replace

import pytest

from raftkv.client import Client, OutcomeUnknownError, RequestFailedError, SyncClient
from raftkv.node.node import Node
from tests.client.support import NO_SESSION, open_session, skippable_clock
from tests.support.embedded import embedded_node
from tests.support.http_relay import Fault, in_turn, refusal

MUCH_LATER = {"Retry-After": "3600"}


def status(node):
    return node.json("GET", "/v1/status")


def resend(node, request):
    """Deliver a copy of a request, as a network or a proxy might. Return the problem's code."""
    key = {"Idempotency-Key": request.headers["Idempotency-Key"]}
    _, body = node.call(request.method, request.target, request.body, key)
    return json.loads(body).get("code")


async def test_records_grow_with_the_writes_in_flight(node, client):
    async def write():
        for _ in range(50):
            await client.increment("n")

    await asyncio.gather(*(write() for _ in range(8)))
    assert node.get("n") == b"400"
    assert status(node)["idempotency_records"] <= 8


def test_the_first_write_asks_for_a_session(node):
    with SyncClient(node.url, timeout_seconds=60, prefer_leader=False) as client:
        client.put("k", "v")
        client.put("k", "w")
    keys = [each.headers["Idempotency-Key"] for each in node.relay.requests]
    assert [key.startswith(NO_SESSION) for key in keys] == [True, False, False]
    assert node.get("k") == b"w"


async def test_late_duplicates_are_refused(node):
    async with Client(node.url, timeout_seconds=60, prefer_leader=False) as client:
        for _ in range(3):
            await client.increment("n")
    codes = [resend(node, request) for request in node.relay.requests]
    assert codes == ["session_required", "stale_write", "stale_write", None]
    assert node.get("n") == b"3"


async def test_each_write_of_a_cloned_client_is_applied(node, client):
    await client.increment("n")
    async with Client(node.url, timeout_seconds=60, prefer_leader=False) as clone:
        clone._transport.context.slots = copy.deepcopy(client._transport.context.slots)
        sums = [await each.increment("n") for each in (client, clone, clone, client, client, clone)]
    assert sums == [2, 3, 4, 5, 6, 7]


async def test_retry_whose_slot_a_clone_has_taken_has_an_unknown_outcome(node, client):
    def let_a_clone_write(request):
        node.relay.faults = lambda _: None
        start, sequence, nonce = request.headers["Idempotency-Key"].rsplit(":", 2)
        key = f"{start}:{int(sequence, 16) + 1:08x}:{nonce}"
        loop.call_soon_threadsafe(keys.put_nowait, key)
        return refusal(504, "unknown", outcome="unknown", headers={"Retry-After": "30"})

    loop, keys, skip = asyncio.get_running_loop(), asyncio.Queue(), skippable_clock()
    node.relay.faults = let_a_clone_write
    retrying = asyncio.create_task(client.increment("n"))
    node.call("PUT", "/v1/kv/other", b"", {"Idempotency-Key": await keys.get()})
    while not retrying.done():
        skip(1)
        await asyncio.wait([retrying], timeout=0.01)
    with pytest.raises(OutcomeUnknownError) as caught:
        await retrying
    assert (caught.value.code, node.get("n")) == ("stale_write", None)
    assert await client.increment("n") == 1


async def test_another_cluster_behind_the_same_address(node, client):
    """A new write moves to a session of that cluster. A retry cannot know what became of it."""
    await client.increment("n")
    with embedded_node() as other, embedded_node() as third:
        node.relay.targets = [other.direct_url]
        node.relay.disconnect()
        await client.get("n")  # replaces the connection
        assert await client.increment("n") == 1

        def fail_over(_request):
            node.relay.faults = lambda _: None
            node.relay.targets = [third.direct_url]
            return Fault(after=True)

        node.relay.faults = fail_over
        with pytest.raises(OutcomeUnknownError, match="no longer remembers"):
            await client.increment("n")
        assert (other.get("n"), third.get("n")) == (b"2", None)


async def test_lost_refusal_of_the_first_write_is_not_an_unknown_outcome(node):
    node.relay.faults = in_turn(
        Fault(after=True), None, refusal(503, "no_leader", headers=MUCH_LATER)
    )
    async with Client(node.url, timeout_seconds=60, prefer_leader=False) as client:
        with pytest.raises(RequestFailedError, match="because no_leader") as caught:
            await client.increment("n")
    assert caught.value.outcome == "not_committed"


async def test_a_session_is_replaced_long_before_it_ends(node, client):
    skip = skippable_clock()
    skip(290)
    await client.put("k", "")
    skip(20)
    await client.put("k", "")
    keys = [each.headers["Idempotency-Key"] for each in node.relay.requests]
    assert [key.startswith(NO_SESSION) for key in keys] == [False, True, False]


# ---- the limit on records ---------------------------------------------------------------------


@pytest.fixture
def limited_node(monkeypatch):
    def create(settings, *rest):
        return Node(replace(settings, once_count_max=4), *rest)

    monkeypatch.setattr("raftkv.server.process.lifecycle.Node", create)
    with embedded_node() as node:
        yield node


def with_key(node, key, method, target):
    return node.call(method, target, None, {"Idempotency-Key": key})[0]


async def test_keys_of_other_clients_block_neither_this_one_nor_any_release(limited_node):
    node = limited_node
    lock = node.json("POST", "/v1/locks/jobs", {"ttl": "1h"})
    lease = node.json("POST", "/v1/leases", {"ttl": "1h"})
    for number in range(4):
        assert status(node)["problems"] == []
        assert with_key(node, f"key-{number}", "DELETE", "/v1/kv/k") == 200
    assert with_key(node, "key-4", "DELETE", "/v1/kv/k") == 429
    assert [each["code"] for each in status(node)["problems"]] == ["IdempotencyFull"]

    assert with_key(node, "key-5", "DELETE", f"/v1/locks/jobs?token={lock['token']}") == 200
    assert with_key(node, "key-6", "DELETE", f"/v1/leases/{lease['id']}") == 200
    assert status(node)["idempotency_records"] == 4
    async with Client(node.url, timeout_seconds=60, prefer_leader=False) as client:
        await open_session(client, node)
        assert [await client.increment("n") for _ in range(20)] == list(range(1, 21))
