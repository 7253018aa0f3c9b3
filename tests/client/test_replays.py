"""A retried write returns the values that it has read, or says that it cannot."""

import json

import pytest

from raftkv.client import Client, Deleted, ValuesUnavailableError, op
from tests.client.support import node_with_tokens
from tests.support.embedded import embedded_cluster
from tests.support.http_relay import Fault, in_turn
from tests.support.waiting import until


async def take_in_txn(client, **options):
    txn = client.txn().then(op.get("job"), op.delete("job"))
    return (await txn.commit(**options)).results[0].item


async def take_by_delete(client, **options):
    return (await client.delete("job", prev=True, **options)).prev


async def take_by_put(client, **options):
    return (await client.put("job", "taken", prev=True, **options)).prev


async def take_by_append(client, **options):
    return (await client.append("job", "+", prev=True, **options)).prev


each_way = pytest.mark.parametrize(
    "take", [take_in_txn, take_by_delete, take_by_put, take_by_append]
)


@each_way
@pytest.mark.parametrize("value", [b"order 7", None])
async def test_a_lost_response_loses_no_value(node, client, take, value):
    if value is not None:
        node.put("job", value)
    node.relay.faults = in_turn(Fault(after=True))
    item = await take(client)
    assert (item and item.value, len(node.relay.requests)) == (value, 2)


@each_way
async def test_every_member_replays_the_first_value_after_later_writes(take):
    with embedded_cluster(3) as nodes:
        nodes[0].put("job", b"first")
        for node in (*nodes, *nodes):
            async with Client(node.url, timeout_seconds=60, prefer_leader=False) as client:
                assert (await take(client, idempotency_key="take")).value == b"first"
                await client.put("job", "later")


@each_way
async def test_a_replay_with_a_token_has_its_value(tmp_path, take):
    with node_with_tokens(tmp_path) as node:
        node.put("job", b"first")
        async with Client(node.url, token="root", timeout_seconds=60) as client:
            items = [await take(client, idempotency_key="take") for _ in range(2)]
    assert [item.value for item in items] == [b"first"] * 2


@each_way
async def test_a_swept_value_is_an_error_that_reports_the_write_as_done(node, client, take):
    async def fail():
        try:
            assert (await take(client, idempotency_key="take")).value == b"first"
        except ValuesUnavailableError as error:
            return error

    node.put("job", b"first")
    assert await fail() is None
    revision = node.revision
    await client.compact(node.put("other", b""))
    error = await until(fail, 60)
    assert (error.outcome, error.is_transient) == ("committed", False)
    assert f"took effect at revision {revision}" in str(error)
    assert error.result.revision == revision

    sent = node.relay.requests[-1]
    status, body = node.call(sent.method, sent.target, sent.body, {"Idempotency-Key": "take"})
    assert (status, json.loads(body)["values_unavailable"]) == (200, True)
    assert b'"prev"' not in body
    assert b'"item"' not in body


async def test_a_key_that_was_missing_needs_no_history(node, client):
    revision = node.put("other", b"")
    for _ in range(2):
        assert await client.delete("a", prev=True, idempotency_key="a") == Deleted(0, revision)
        assert (await client.put("b", "", prev=True, idempotency_key="b")).prev is None
        await client.compact(node.put("other", b""))
