"""Arguments are validated before a request is sent, and errors name the argument."""

import math
from collections.abc import Awaitable, Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from yarl import URL

from raftkv.client import Client, Fence, compare, op
from tests.support.embedded import embedded_node

Call = Callable[[Client], Any]


@pytest.fixture(scope="module")
def unused_node():
    """One node for all tests that must send nothing."""
    with embedded_node() as running:
        yield running


@pytest.fixture
async def idle_client(unused_node):
    unused_node.relay.requests.clear()
    async with Client([unused_node.url], prefer_leader=False) as opened:
        yield opened


async def consume(result: Any) -> None:
    """Drive a call's result to completion: await it, enter it or iterate over it."""
    if isinstance(result, Awaitable):
        await result
    elif hasattr(result, "__aenter__"):
        async with result:
            pass
    else:
        async for _ in result:
            pass


NOT_BYTES = [None, 5, 1.5, True, {"a": 1}, [("a", "b")], object()]

KEYS: dict[str, Callable[[Client, Any], Any]] = {
    "get": lambda client, it: client.get(it),
    "wait_for_change": lambda client, it: client.wait_for_change(it, after=1),
    "put": lambda client, it: client.put(it, b"v"),
    "put a value": lambda client, it: client.put(b"k", it),
    "append": lambda client, it: client.append(it, b"v"),
    "append a value": lambda client, it: client.append(b"k", it),
    "increment": lambda client, it: client.increment(it),
    "delete": lambda client, it: client.delete(it),
    "list": lambda client, it: client.list(it),
    "list from": lambda client, it: client.list(start=it),
    "list with delimiter": lambda client, it: client.list(delimiter=it),
    "range to": lambda client, it: client.range(end=it),
    "count": lambda client, it: client.count(it),
    "stream from": lambda client, it: client.stream(start=it),
    "delete_range": lambda client, it: client.delete_range(it),
    "delete_prefix": lambda client, it: client.delete_prefix(it),
    "compare.value": lambda _, it: compare.value(b"k", "=", it),
    "compare.absent": lambda _, it: compare.absent(it),
    "op.put": lambda _, it: op.put(it, b"v"),
    "op.put a value": lambda _, it: op.put(b"k", it),
    "op.get": lambda _, it: op.get(it),
    "op.append": lambda _, it: op.append(b"k", it),
    "op.delete_range": lambda _, it: op.delete_range(it),
    "batch.put": lambda client, it: client.batch().put(b"k", it),
    "batch.delete": lambda client, it: client.batch().delete(it),
    "writer.put": lambda client, it: client.writer().put(it, b"v"),
    "writer.append": lambda client, it: client.writer().append(b"k", it),
    "commit_txn": lambda client, it: client.commit_txn(it),
}


@pytest.mark.parametrize("call", KEYS.values(), ids=KEYS)
async def test_keys_and_values_must_be_bytes_or_str(unused_node, idle_client, call):
    for value in NOT_BYTES:
        with pytest.raises(TypeError, match=r"must be bytes or str, not "):
            await consume(call(idle_client, value))
    assert not unused_node.relay.requests


async def test_text_is_encoded_as_utf_8(node, client):
    await client.put("schlüssel", "wert €")
    assert node.get("schlüssel") == "wert €".encode()
    item = await client.get("schlüssel")
    assert item is not None
    assert (item.key, item.value) == ("schlüssel".encode(), "wert €".encode())
    await client.append("schlüssel", "!")
    await client.txn().then(op.put("a", "ü"), op.delete("schlüssel")).commit()
    async with client.batch() as batch:
        await batch.put("b", "ü")
    async with client.writer() as writer:
        await writer.put("c", bytearray(b"\x00"))  # type: ignore[arg-type]
    stored = {item["key"]: item["value"] for item in node.json("GET", "/v1/kv")["items"]}
    assert stored == {"a": "ü", "b": "ü", "c": "\x00"}
    assert [item.key async for item in client.range("b")] == [b"b"]
    with pytest.raises(ValueError, match=r"key .* UTF-8"):
        await client.put("\ud800", b"")


INVALID: dict[str, tuple[Call, str]] = {
    "a value that is a number": (lambda c: c.put(b"k", 5), r"store a number as text: str\("),
    "a value that is a dict": (lambda c: c.put(b"k", {}), r"store it as JSON: json\.dumps"),
    "ttl 0": (lambda c: c.put(b"k", b"", ttl_seconds=0), "ttl_seconds must be more than 0 seconds"),
    "ttl -5": (lambda c: c.put(b"k", b"", ttl_seconds=-5), "more than 0 seconds, not -5"),
    "ttl nan": (lambda c: c.put(b"k", b"", ttl_seconds=math.nan), "not nan"),
    "ttl inf": (lambda c: c.put(b"k", b"", ttl_seconds=math.inf), "not inf"),
    "ttl '30s'": (lambda c: c.put(b"k", b"", ttl_seconds="30s"), "seconds such as 30, not str"),
    "a timedelta": (
        lambda c: c.put(b"k", b"", ttl_seconds=timedelta(minutes=1)),
        r"use \.total_seconds\(\)",
    ),
    "a lease itself": (lambda c: c.put(b"k", b"", lease=c.lease(5)), r"lease must be a str.*\.id"),
    "if_match": (lambda c: c.put(b"k", b"", if_match="abc"), r'a revision or "\*", not .abc'),
    "if_match 1.5": (lambda c: c.put(b"k", b"", if_match=1.5), "if_match .* not float"),
    "a fence": (lambda c: c.put(b"k", b"", fence=("jobs", 5)), r"fence .*\.fence"),
    "idempotency_key": (
        lambda c: c.put(b"k", b"", idempotency_key="a\r\nX: y"),
        "idempotency_key must be printable ASCII",
    ),
    "by": (lambda c: c.increment(b"k", "1"), "by must be an integer, not str"),
    "revision": (lambda c: c.get(b"k", revision=-1), "revision must be 0 or more, not -1"),
    "min_revision": (lambda c: c.get(b"k", min_revision="x"), "min_revision must be an integer"),
    "consistency": (lambda c: c.get(b"k", consistency="strong"), "one of linearizable, bounded"),
    "max_stale": (
        lambda c: c.get(b"k", max_stale_seconds="5s"),
        "max_stale_seconds must be a number",
    ),
    "after": (lambda c: c.wait_for_change(b"k", after=None), "after must be an integer, not None"),
    "limit": (lambda c: c.list(limit="all"), "limit must be an integer, not str"),
    "cursor": (lambda c: c.list(cursor=b"x"), r"cursor must be a str, not bytes; use \.decode\(\)"),
    "a watched key": (lambda c: c.watch(key=5), "key must be bytes or str, not int"),
    "a watched prefix": (lambda c: c.watch(prefix=5), "prefix must be bytes or str, not int"),
    "from_revision": (
        lambda c: c.watch(key=b"k", from_revision="1"),
        "from_revision must be an integer",
    ),
    "lease ttl": (lambda c: c.lease("10"), "ttl_seconds must be a number of seconds"),
    "grant_lease": (lambda c: c.grant_lease(0), "ttl_seconds must be more than 0"),
    "keep_lease_alive": (lambda c: c.keep_lease_alive(5), "lease must be a str, not int"),
    "get_lease": (lambda c: c.get_lease(None), "lease must be a str, not None"),
    "a lock's name": (
        lambda c: c.lock(b"jobs"),
        r"name must be a str, not bytes; use \.decode\(\)",
    ),
    "a lock's ttl": (lambda c: c.lock("jobs", -1), "ttl_seconds must be more than 0"),
    "a lock's wait": (lambda c: c.lock("jobs", wait_seconds="1"), "wait_seconds must be a number"),
    "acquire_lock": (lambda c: c.acquire_lock("jobs", 5, owner=7), "owner must be a str, not int"),
    "release_lock": (lambda c: c.release_lock("jobs", "7"), "token must be an integer, not str"),
    "compact": (lambda c: c.compact("7"), "revision must be an integer, not str"),
    "remove_member": (lambda c: c.remove_member(7), "member_id must be a str, not int"),
    "transfer_leader": (lambda c: c.transfer_leader(7), "target must be a str, not int"),
    "status": (lambda c: c.status(7), "endpoint must be a URL"),
    "a sign": (lambda _: compare.value(b"k", "==", b""), r"one of = != < >, not '=='"),  # type: ignore[arg-type]
    "a compare to do": (lambda c: c.txn().then(compare.exists(b"k")), r"then\(\) takes .*`op`"),
    "an op to hold": (lambda c: c.txn().when(op.get(b"k")), r"when\(\) takes .*`compare`"),
    "a list of ops": (lambda c: c.txn().then([op.get(b"k")]), "then.* not list"),
    "pending_max": (lambda c: c.writer(pending_max=0), "pending_max must be 1 or more, not 0"),
}


@pytest.mark.parametrize(("call", "pattern"), INVALID.values(), ids=INVALID)
async def test_invalid_argument_is_named_in_the_error(unused_node, idle_client, call, pattern):
    with pytest.raises((TypeError, ValueError), match=pattern):
        await consume(call(idle_client))
    assert not unused_node.relay.requests


@pytest.mark.parametrize(
    ("arguments", "pattern"),
    [
        ({"endpoints": 7400}, "endpoints must be a list"),
        ({"endpoints": [7400]}, "endpoint must be a URL"),
        ({"endpoints": [b"db:7400"]}, "endpoint must be a URL"),
        ({"endpoints": "http://"}, "is not an endpoint"),
        ({"endpoints": ""}, "at least one"),
        ({"timeout_seconds": None}, "timeout_seconds must be a number of seconds"),
        ({"timeout_seconds": 0}, "timeout_seconds must be more than 0"),
        ({"timeout_seconds": math.inf}, "timeout_seconds must be more than 0 seconds, not inf"),
        ({"ssl": Path("ca.pem")}, r"ssl .*ssl_context"),
        ({"token": b"secret"}, r"token must be a str, not bytes; use \.decode\(\)"),
        ({"token": "a\n"}, "token must be printable ASCII"),
        ({"cluster_id": 7}, "cluster_id must be a str"),
    ],
)
def test_invalid_constructor_argument_is_named_in_the_error(
    arguments: dict[str, Any], pattern: str
) -> None:
    with pytest.raises((TypeError, ValueError), match=pattern):
        Client(**{"endpoints": ["db:7400"], **arguments})


@pytest.mark.parametrize(
    "endpoints", ["http://a:1,http://b:2", " a:1, b:2 ", [URL("http://a:1"), "b:2"], ("a:1", "b:2")]
)
def test_endpoint_spellings(endpoints: Any) -> None:
    assert [str(url.origin()) for url in Client(endpoints).endpoints] == [
        "http://a:1",
        "http://b:2",
    ]


async def test_lenient_argument_spellings_stay_accepted(node, client):
    await client.put(b"k", b"1", if_match=None, lease=None)
    await client.get(b"k", revision=None, min_revision=None)  # type: ignore[arg-type]
    written = await client.put(b"k", b"2", if_match=str(node.revision))  # type: ignore[arg-type]
    async with client.lock("jobs", 600, wait_seconds=math.inf) as lock:
        await client.put(b"k", b"3", if_match=written.revision, fence=Fence("jobs", lock.token))
    assert await client.acquire_lock("jobs", 5, owner="me", wait_seconds=-0.1)
    assert (await client.status(node.url))["name"] == "n1"
