"""Silence starts another attempt, and only a deadline ends the work. See also `test_silence`."""

import asyncio

import pytest

from raftkv.client import Client, DamagedBackupError, UnreachableError
from raftkv.client.protocol.requests import Repeat, Request
from raftkv.client.protocol.responses import Response
from raftkv.client.protocol.retries import NotSentError, connect_seconds
from tests.client.outages import endpoints, fill, start
from tests.support.proxy import CLIENT, Proxy
from tests.support.timing import time_limit

OK = Response(200, {}, b"")
GET = Request("GET", "/v1/kv/a")
LARGE_PUT = Request("PUT", "/v1/kv/a", body=bytes(1 << 20), repeat=Repeat.KEYED)
RENEWAL = Request("POST", "/v1/leases/1/keepalive", retry_seconds=0.25)


def next_attempt(call):
    """Let the time pass in silence until the call starts another attempt."""
    while (attempt := call.start_attempt(call.due_at)) is None:
        assert call.due_at < 1000
    return attempt


def respond(known, sent_at, seconds):
    call, attempt = start(GET, known, sent_at)
    call.hear(attempt, sent_at + seconds)
    call.finish(attempt, OK, sent_at + seconds)


# ---- in virtual time ------------------------------------------------------------------------


def test_silent_call_is_hedged_although_others_succeed_quickly():
    known = endpoints()
    call, first = start(GET, known)
    respond(known, 1.9, 0.05)
    hedge = next_attempt(call)
    assert (hedge.sent_at, hedge.needs_new_connection, first.endpoint.generation) == (2, True, 1)


def test_call_waits_for_as_long_as_a_slow_link_delivers_to_others():
    known = endpoints()
    call, first = start(GET, known)
    other, receiving = start(GET, known)
    for now in range(1, 20):
        other.hear(receiving, now)
        assert now < call.due_at or call.start_attempt(now) is None
    assert (call.finish(first, OK, 20), first.endpoint.generation) == (OK, 0)


def test_patience_is_bounded_and_ends():
    known = endpoints()
    respond(known, 0, 3)
    assert next_attempt(start(GET, known, 3)[0]).sent_at == 3 + 6
    assert next_attempt(start(GET, known, 3, timeout_seconds=5)[0]).sent_at == 3 + 3.5
    assert next_attempt(start(GET, known, 20)[0]).sent_at == 20 + 2


def test_response_that_stops_halfway_is_hedged():
    call, first = start(GET, endpoints())
    call.hear(first, 0.05)
    assert next_attempt(call).sent_at == 2.05


def test_renewal_is_repeated_on_a_slow_link_but_keeps_the_pool():
    known = endpoints()
    respond(known, 0, 1)
    call, first = start(RENEWAL, known, 1)
    assert (next_attempt(call).sent_at, first.endpoint.generation) == (1.25, 0)


def test_overdue_upload_is_repeated_but_not_given_up():
    call, first = start(LARGE_PUT, endpoints(), timeout_seconds=5)
    assert (next_attempt(call).sent_at, first.ends_at) == (3.5, 6)
    assert call.finish(first, OK, 4.5) is OK


def test_time_to_connect_grows_once_every_endpoint_has_failed():
    known, seconds = endpoints(2), []
    call, attempt = start(GET, known)
    for _ in range(4):
        seconds.append(connect_seconds(GET, attempt, 2))
        call.finish(attempt, NotSentError(), attempt.sent_at + seconds[-1])
        attempt = next_attempt(call)
    assert seconds == [2, 2, 4, 4]


# ---- on real connections --------------------------------------------------------------------


@pytest.mark.long
async def test_streams_end_when_the_silence_lasts(node, monkeypatch):
    for module in ("backup", "ranges"):
        monkeypatch.setattr(f"raftkv.client.{module}._READ_TIMEOUT_SECONDS", time_limit(2))
    fill(node)

    async def fails(values, error):
        with pytest.raises(error):
            async for _ in values:
                pass

    async with (
        Proxy(node.direct_url) as front,
        Client(front.url, timeout_seconds=time_limit(2)) as client,
        client.backup() as backup,
    ):
        items = client.stream(b"k")
        await anext(items)
        front.links.cut(CLIENT, node.direct_url)
        await asyncio.gather(fails(backup, DamagedBackupError), fails(items, UnreachableError))


@pytest.mark.long
async def test_watch_adapts_to_a_link_that_is_slower_than_its_heartbeats(node, monkeypatch):
    monkeypatch.setattr("raftkv.client.watch._HEARTBEAT_TIMEOUT_SECONDS", 0.3)
    async with Client(node.url) as client, client.watch(key="k") as watch:
        with pytest.raises(TimeoutError):
            await watch.get(4)
    assert 2 <= len(node.relay.requests) <= 4  # with a fixed limit, there would be a dozen
