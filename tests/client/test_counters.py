"""Counters that expire."""

import asyncio
import json

import pytest

from raftkv.client import NO_LEASE, ConditionFailedError, RequestFailedError
from tests.support.http_relay import Fault, in_turn
from tests.support.waiting import until


async def test_concurrent_increments_share_the_lease_of_the_first(client):
    sums = await asyncio.gather(*(client.increment("n", 2, ttl_seconds=600) for _ in range(200)))
    assert sorted(sums) == list(range(2, 401, 2))
    assert await client.increment("n", -1, ttl_seconds=7200) == 399
    item, (lease,) = await client.get("n"), await client.list_leases()
    assert (item.version, item.lease, lease.ttl_seconds) == (201, lease.id, 600)


async def test_a_counter_expires_despite_further_increments(client):
    async def has_restarted():
        sums.append(await client.increment("n", ttl_seconds=0.3))
        return sums.count(1) > 1

    sums = []
    await until(has_restarted, 60)
    assert sums[:-1] == list(range(1, len(sums)))


async def test_a_permanent_counter_stays_permanent(client):
    await client.increment("n")
    assert await client.increment("n", ttl_seconds=600) == 2
    assert (await client.get("n")).lease == NO_LEASE


async def test_a_lost_response_counts_once(node, client):
    for expected in (5, 10):
        node.relay.faults = in_turn(Fault(after=True))
        assert await client.increment("n", 5, ttl_seconds=600) == expected
    assert node.get("n") == b"10"


async def test_the_errors_are_those_of_a_plain_increment(node, client):
    node.put("text", b"abc")
    node.put("full", b"%d" % (2**63 - 1))
    for key, if_match in (("text", None), ("full", None), ("text", 99), ("absent", "*")):
        errors = []
        for ttl_seconds in (None, 600):
            with pytest.raises((RequestFailedError, ConditionFailedError)) as raised:
                await client.increment(key, if_match=if_match, ttl_seconds=ttl_seconds)
            errors.append(vars(raised.value))
        assert errors[0] == errors[1]
    assert (node.get("absent"), await client.list_leases()) == (None, [])


def test_http_responses_are_those_of_a_plain_increment(node):
    target, seen = "/v1/kv/n?op=increment&ttl=10m&prev=true", []
    for key in "aabb":
        status, content = node.call("POST", target, headers={"Idempotency-Key": key})
        body = json.loads(content)
        seen.append(
            (status, body["value"], body["version"], body["prev"] and body["prev"]["value"])
        )
    assert seen == [(201, "1", 1, None)] * 2 + [(200, "2", 2, "1")] * 2


@pytest.mark.parametrize("query", ["op=append&ttl=1s", "op=increment&ttl=0", "op=increment&ttl=x"])
def test_a_bad_ttl_changes_nothing(node, query):
    status, content = node.call("POST", f"/v1/kv/n?{query}")
    assert (status, b"ttl" in content, node.get("n")) == (400, True, None)
