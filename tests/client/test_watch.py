"""Watches deliver each event exactly once, whatever breaks."""

import asyncio
import itertools
import json
from collections.abc import AsyncIterable, AsyncIterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.client import (
    Client,
    CompactedError,
    EpochChangedError,
    Event,
    RequestFailedError,
    UnreachableError,
)
from raftkv.client.protocol.sse import SseEvent, SseParser
from raftkv.client.transport.streams import BrokenStreamError, lines
from raftkv.testing import LocalCluster
from tests.support.dead_addresses import REFUSED
from tests.support.embedded import embedded_node
from tests.support.http_relay import Fault, in_turn, refusal


def client_of(*endpoints):
    return Client([each.url for each in endpoints], timeout_seconds=60, prefer_leader=False)


def put_together(node, keys, value):
    """Write the keys at one revision, and return it."""
    puts = [{"op": "put", "key": key, "value": value} for key in keys]
    return node.json("POST", "/v1/txn", {"success": puts})["revision"]


def resumed_from(relay):
    """Return the Last-Event-ID of each request for a watch."""
    return [each.headers["Last-Event-ID"] for each in relay.requests if each.path == "/v1/watch"]


async def take(events: AsyncIterable[Event], count: int) -> list[Event]:
    taken: list[Event] = []
    async with asyncio.timeout(60):
        async for event in events:
            taken.append(event)
            if len(taken) == count:
                break
    return taken


async def test_watch_sees_changes_after_it_starts(node, client):
    start = node.put("a", b"before")
    async with client.watch(prefix=b"a", prev=True) as watch:
        assert watch.revision == start
        await client.put(b"a", b"1")
        await client.put(b"b", b"another")
        await client.delete(b"a")
        put, delete = await take(watch, 2)
    assert (put.kind, put.key, put.revision) == ("put", b"a", start + 1)
    assert put.item is not None
    assert put.prev is not None
    assert (put.item.value, put.prev.value) == (b"1", b"before")
    assert (delete.kind, delete.item, delete.revision) == ("delete", None, start + 3)
    assert node.relay.requests[0].query["prev"] == "true"


async def test_a_watch_of_one_key_from_a_revision(node, client):
    revisions = [node.put("k", str(number)) for number in range(5)]
    async with client.watch(key=b"k", from_revision=revisions[1]) as watch:
        events = await take(watch, 3)
    assert [event.revision for event in events] == revisions[2:]


@pytest.mark.long
@pytest.mark.parametrize("cut_after", range(8))
async def test_watch_resumes_without_loss_or_duplicates(node, client, cut_after):
    start = node.put("before", b"")
    async with client.watch(prefix=b"") as watch:
        # Mix single changes with groups of three, so that some disconnects split a group.
        for number in range(3):
            await client.put(b"single", str(number).encode())
            put_together(node, ["g0", "g1", "g2"], str(number))
        events = await take(watch, 12)
    uncut = [(event.revision, event.key) for event in events]
    node.relay.faults = in_turn(*[Fault(after_events=cut_after)] * 3)
    async with client.watch(prefix=b"", from_revision=start) as watch:
        events = await take(watch, 12)
    assert [(event.revision, event.key) for event in events] == uncut
    assert len(resumed_from(node.relay)) > 2


async def test_groups_contain_whole_revisions(node, client):
    node.relay.faults = in_turn(Fault(after_events=2))
    async with client.watch(prefix=b"") as watch:
        epoch, start = watch.last_event_id.split(":")
        assert int(start) == node.revision
        put_together(node, "abc", "1")
        last = node.put("a", b"2")
        groups = aiter(watch.groups())
        first = await anext(groups)
        second = await anext(groups)
    assert [event.key for event in first] == [b"a", b"b", b"c"]
    assert [event.revision for event in second] == [last]
    assert resumed_from(node.relay) == [None, f"{epoch}:{start}"]
    assert watch.last_event_id == f"{epoch}:{last}"


async def test_iteration_can_resume_within_a_revision(node, client):
    async with client.watch(prefix=b"") as watch:
        put_together(node, "ab", "1")
        node.put("c", b"1")
        seen = [(await take(watch, 1))[0].key for _ in range(3)]
    assert seen == [b"a", b"b", b"c"]


async def test_cancelled_iteration_can_be_resumed(client):
    async with client.watch(prefix=b"") as watch:
        await client.put(b"a", b"1")
        seen = await take(watch, 1)
        waiting = asyncio.ensure_future(take(watch, 1))
        await asyncio.sleep(0.05)
        waiting.cancel()
        await asyncio.wait((waiting,))
        await client.put(b"b", b"1")
        await client.put(b"c", b"1")
        seen += await take(watch, 2)
    assert [event.key for event in seen] == [b"a", b"b", b"c"]


async def test_watch_fails_over_to_another_endpoint(node):
    one, other = node.relay, node.add_relay()
    async with client_of(one, other) as client, client.watch(prefix=b"") as watch:
        epoch, _ = watch.last_event_id.split(":")
        revisions = [node.put("k", b"1"), node.put("k", b"2")]
        first = await take(watch, 2)
        one.faults = lambda _: Fault(before=True)
        one.disconnect()
        revisions.append(node.put("k", b"3"))
        (last,) = await take(watch, 1)
    assert [event.revision for event in (*first, last)] == revisions
    assert resumed_from(other) == [f"{epoch}:{revisions[1]}"]


async def test_compaction_raises(node, client):
    first, _, oldest, _ = (node.put("k", b"v") for _ in range(4))
    node.json("POST", "/v1/maintenance/compact", {"revision": oldest})
    with pytest.raises(CompactedError) as caught:
        async with client.watch(prefix=b"", from_revision=first):
            pass
    assert caught.value.oldest_revision == oldest


async def test_epoch_change_raises(node):
    with embedded_node() as of_another_cluster:
        async with client_of(node, of_another_cluster) as client, client.watch(prefix=b"") as watch:
            for each in (node, of_another_cluster):
                each.put("k", b"1")
            await take(watch, 1)
            node.relay.faults = lambda _: Fault(before=True)
            node.relay.disconnect()
            with pytest.raises(EpochChangedError):
                await take(watch, 1)


async def test_watch_that_cannot_start_raises() -> None:
    async with unreachable_client() as client:
        with pytest.raises(UnreachableError, match="connection refused"):
            async with client.watch(prefix=b""):
                pass


def unreachable_client() -> Client:
    return Client([REFUSED], timeout_seconds=0.3)


async def test_transient_rejection_is_retried(node, client):
    node.relay.faults = in_turn(refusal(503, "no_leader"), refusal(429, "overloaded"))
    async with client.watch(prefix=b""):
        assert len(node.relay.requests) == 3


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nContent-Length: 2\r\n\r\nhi",
        b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nContent-Length: 0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\nevent: put\ndata: x\n\n",
        b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\nid: x\n\n",
    ],
)
async def test_response_that_is_not_an_event_stream_raises(response: bytes) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        writer.close()

    listening = await asyncio.start_server(serve, "127.0.0.1", 0)
    port = listening.sockets[0].getsockname()[1]
    async with listening, Client([f"127.0.0.1:{port}"], timeout_seconds=0.3) as client:
        with pytest.raises((UnreachableError, RequestFailedError)):
            await asyncio.wait_for(client.watch(prefix=b"").__aenter__(), 60)


async def test_misuse_raises() -> None:
    async with unreachable_client() as client:
        with pytest.raises(ValueError, match="either a key or a prefix"):
            client.watch()
        with pytest.raises(ValueError, match="either a key or a prefix"):
            client.watch(key=b"k", prefix=b"p")
        with pytest.raises(RuntimeError, match="context manager"):
            async for _ in client.watch(prefix=b""):
                pass


# ---- the parser -----------------------------------------------------------------------------


def parse(text: bytes) -> list[SseEvent]:
    parser = SseParser()
    one_by_one = [event for line in text.split(b"\n") for event in parser.feed([line])]
    assert SseParser().feed(text.split(b"\n")) == one_by_one
    return one_by_one


def test_events_are_parsed() -> None:
    stream = b": hello\n\nevent: put\ndata: 1\ndata:2\n\nevent:delete\nid: e:7\ndata: x\n\nfoo: 1\n"
    assert parse(stream) == [SseEvent("put", b"1\n2", None), SseEvent("delete", b"x", "e:7")]


async def chunks_of(data: bytes, sizes: list[int]) -> AsyncIterator[bytes]:
    at = 0
    for size in itertools.chain(sizes, [len(data)]):
        yield data[at : at + size]
        at += size


@given(st.binary(max_size=60), st.lists(st.integers(0, 9), max_size=12))
def test_line_splitting_is_independent_of_chunking(data: bytes, sizes: list[int]) -> None:
    async def collect() -> list[bytes]:
        return [line async for each in lines(chunks_of(data, sizes), 1000) for line in each]

    expected = [line.removesuffix(b"\r") for line in data.split(b"\n")[:-1]]
    assert asyncio.run(collect()) == expected


async def test_overlong_line_raises() -> None:
    with pytest.raises(BrokenStreamError, match="longer than 100 bytes"):
        async for _ in lines(chunks_of(b"x" * 300, [50] * 6), 100):
            pass


def test_json_of_events_is_text() -> None:
    assert json.loads(parse(b'data: {"a": "\xc3\xa9"}\n\n')[0].data) == {"a": "é"}


async def test_revision_with_more_than_10000_events_is_delivered():
    """Deleting a range changes any number of keys in one revision."""
    with embedded_node(max_txn_ops=10_000) as node:
        put_together(node, map(str, range(10_000)), "")
        start = node.put("one more", b"")
        node.json("DELETE", "/v1/kv?all=true")
        async with client_of(node) as client, client.watch(prefix="", from_revision=start) as watch:
            assert len(await anext(watch.groups())) == 10_001


@pytest.mark.long
@pytest.mark.process
def test_large_value_of_control_characters_is_streamed() -> None:
    value = b"\x01" * (9 << 20)  # 54 MiB as JSON
    with LocalCluster(flags=["--max-value-bytes", "16MiB"]) as cluster:
        client = cluster.client(timeout_seconds=30)
        with client.watch(key="a") as watch:
            client.put("a", value)
            assert next(iter(watch)).item.value == value
        assert [item.value for item in client.stream()] == [value]
