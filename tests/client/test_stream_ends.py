"""`stream` behind a proxy that makes a cut response look complete."""

import socket

import pytest

from raftkv.client import Client, CompactedError, UnreachableError
from tests.client.support import tls_flags
from tests.support.certificates import Authority
from tests.support.embedded import embedded_node
from tests.support.http_relay import Scripted, in_turn

KEYS = [b"k0", b"k1", b"k2"]
LINES = "application/x-ndjson"
END_LINE = {"X-RaftKV-End-Line": "true"}


def first_lines(node, count, rest=b""):
    """Store the keys, and script a well-formed response with only ``count`` of them."""
    for key in KEYS:
        node.put(key, b"v")
    lines = node.call("GET", "/v1/kv", headers={"Accept": LINES})[1].splitlines(keepends=True)
    headers = {"Content-Type": LINES, "X-RaftKV-Revision": str(node.revision), **END_LINE}
    return Scripted(200, b"".join(lines[:count]) + rest, headers)


def compact(node):
    node.json("POST", "/v1/maintenance/compact", {"revision": node.put("other", b"")})


async def keys_of(items):
    return [item.key async for item in items]


@pytest.mark.parametrize("query", ["", "?limit=1", "?prefix=none", "?delimiter=k"])
def test_the_end_line_is_sent_only_on_request(node, query):
    for key in KEYS:
        node.put(key, b"v")
    _, plain = node.call("GET", f"/v1/kv{query}", headers={"Accept": LINES})
    _, marked = node.call("GET", f"/v1/kv{query}", headers={"Accept": LINES, **END_LINE})
    assert marked == plain + b'{"end":true}\n'


async def test_a_complete_stream_takes_one_request(node, client):
    node.put("k", b'\n{"end":true}\n')
    node.relay.requests.clear()
    assert await keys_of(client.stream("k")) == [b"k"]
    assert len(node.relay.requests) == 1


@pytest.mark.parametrize(("count", "rest"), [(0, b""), (1, b""), (2, b'{"key'), (3, b"")])
async def test_a_cut_stream_continues_at_its_revision(node, client, count, rest):
    node.relay.faults = in_turn(first_lines(node, count, rest))
    node.put("k3", b"later")
    assert await keys_of(client.stream("k")) == KEYS


async def test_a_cut_stream_raises_if_its_revision_is_compacted(node, client):
    node.relay.faults = in_turn(first_lines(node, 1))
    compact(node)
    with pytest.raises(CompactedError):
        await keys_of(client.stream("k"))


async def test_a_stream_that_is_always_cut_gives_up(node):
    empty = first_lines(node, 0)
    node.relay.faults = lambda _: empty
    async with Client(node.url, timeout_seconds=0.2) as client:
        with pytest.raises(UnreachableError):
            await keys_of(client.stream("k"))


@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize("connection", ["close", "keep-alive"])
def test_a_complete_stream_over_http_1_0_ends_without_a_reset(tmp_path, has_tls, connection):
    authority = Authority(tmp_path)
    with embedded_node(**(tls_flags(authority) if has_tls else {})) as node:
        for number in range(10):
            node.put(f"k{number}", b"v" * 900_000)
        sock = socket.create_connection(("127.0.0.1", node.port))
        if has_tls:
            sock = authority.client_context().wrap_socket(sock, server_hostname="127.0.0.1")
        with sock, sock.makefile("rb") as response:
            headers = f"Accept: {LINES}\r\nConnection: {connection}\r\n"
            sock.sendall(f"GET /v1/kv HTTP/1.0\r\n{headers}\r\n".encode())
            assert response.read().count(b"}\n") == 10
