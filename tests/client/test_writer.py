"""The writer shares transactions between tasks, and each caller gets its own result."""

import asyncio

import pytest

from raftkv.client import Client, OutcomeUnknownError, RequestFailedError, Writer
from tests.client.support import transaction_sizes
from tests.support.http_relay import Fault


def stored_keys(node):
    return [item["key"] for item in node.json("GET", "/v1/kv?keys_only=true")["items"]]


async def test_concurrent_writes_share_transactions_of_128(node, client):
    start = node.revision
    async with client.writer() as writer:
        done = await asyncio.gather(*(writer.put(b"k%03d" % n, b"v") for n in range(300)))
        assert transaction_sizes(node) == [128, 128, 44]
        assert [each.version for each in done] == [1] * 300
        assert {each.revision for each in done} == {start + 1, start + 2, start + 3}


async def test_single_write_is_sent_immediately_and_later_ones_accumulate(node, client):
    async with client.writer() as writer:
        first = asyncio.create_task(writer.put(b"a", b"1"))
        # One turn queues the write and one takes it. Any delay would add the next writes to it.
        for _ in range(2):
            await asyncio.sleep(0)
        appended, again, total = await asyncio.gather(
            writer.append(b"a", b"2"), writer.append(b"a", b"3"), writer.increment(b"n", 5)
        )
        assert transaction_sizes(node) == [1, 3]
        assert ((await first).version, appended.version, again.version, total) == (1, 2, 3, 5)
        assert node.get("a") == b"123"
        assert (await writer.delete(b"a")).deleted == 1
        assert (await writer.delete(b"a")).deleted == 0


async def test_a_transaction_is_bounded_in_bytes(node, client):
    async with client.writer() as writer:
        value = b"x" * 400_000
        await asyncio.gather(*(writer.put(b"k%d" % n, value) for n in range(5)))
        assert transaction_sizes(node) == [2, 2, 1]


async def test_invalid_write_fails_alone(node, client):
    node.put("bad", b"text")
    async with client.writer() as writer:
        writes = [writer.put(b"a", b"1"), writer.increment(b"bad"), writer.put(b"c", b"1")]
        first, second, third = await asyncio.gather(*writes, return_exceptions=True)
        assert transaction_sizes(node) == [3, 1, 1, 1]
        assert not isinstance(first, BaseException)
        assert not isinstance(third, BaseException)
        assert isinstance(second, RequestFailedError)
        assert second.code == "not_a_counter"
        assert [node.get(key) for key in ("a", "bad", "c")] == [b"1", b"text", b"1"]


async def test_unknown_outcome_applies_to_all_writes_without_retry(node):
    client = Client([node.url], timeout_seconds=60, prefer_leader=False, retry_writes=False)
    node.relay.faults = lambda _: Fault(after=True)
    async with client, client.writer() as writer:
        writes = (writer.append(b"a", b"%d" % n) for n in range(3))
        outcomes = await asyncio.gather(*writes, return_exceptions=True)
    assert [type(each) for each in outcomes] == [OutcomeUnknownError] * 3
    assert node.get("a") == b"012"
    assert len(node.relay.requests) == 1


async def test_write_cancelled_before_sending_is_not_sent(node, client):
    async with client.writer() as writer:
        given_up = asyncio.create_task(writer.put(b"given up", b"1"))
        kept = asyncio.create_task(writer.put(b"kept", b"1"))
        asyncio.get_running_loop().call_soon(given_up.cancel)
        await asyncio.sleep(0)
        await kept
        assert given_up.cancelled()
        assert stored_keys(node) == ["kept"]


async def test_pending_writes_are_bounded(node, client):
    async with client.writer(pending_max=4) as writer:
        await asyncio.gather(*(writer.put(b"k%d" % n, b"v") for n in range(12)))
        assert max(transaction_sizes(node)) <= 4
        assert len(stored_keys(node)) == 12


async def test_exit_waits_for_pending_writes_and_closes(node, client):
    async with client.writer() as writer:
        held = asyncio.create_task(writer.put(b"k", b"v"))
        await asyncio.sleep(0)
    assert stored_keys(node) == ["k"]
    assert (await held).version == 1
    with pytest.raises(RuntimeError, match="closed"):
        await writer.put(b"k", b"v")


async def test_exit_waits_for_blocked_calls(node, client):
    async with client.writer(pending_max=2) as writer:
        calls = [asyncio.create_task(writer.put(b"k%d" % n, b"v")) for n in range(7)]
        await asyncio.sleep(0)  # start all calls; five are blocked
    assert all(call.done() for call in calls)
    assert [call.result().version for call in calls] == [1] * 7
    assert len(stored_keys(node)) == 7


async def test_exit_with_an_exception_drops_unsent_writes(node, client):
    held: list[asyncio.Task[object]] = []

    async def fail() -> None:
        async with client.writer() as writer:
            held.append(asyncio.create_task(_put(writer)))
            await asyncio.sleep(0)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await fail()
    await asyncio.wait(held)
    assert held[0].cancelled()
    assert not node.relay.requests


async def _put(writer: Writer) -> object:
    return await writer.put(b"k", b"v")
