"""A stream ends for good only if trying again cannot help, and a deadline ends every call."""

import asyncio
import json
import time

import pytest

from raftkv.kv.commands import ChangeUsers, Put, encode_command
from raftkv.kv.users import Permission
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.api.settings import ApiSettings
from raftkv.server.auth.access import Caller
from raftkv.server.config.flags import Flags
from raftkv.server.etcd import errors
from raftkv.server.etcd import rpc_pb2 as rpc
from raftkv.server.etcd.stream_ends import STREAM_ENDS, status_of_stream
from raftkv.server.grpc.call import Call, Code
from raftkv.server.problems import Refused, problem_of
from tests.server.auth.protected_node import ENABLE, KEY, reset, token_of
from tests.server.etcd.client import RpcError, etcd
from tests.server.etcd.support import Watching, b64, enable, post
from tests.server.http.fake_driver import FakeDriver, store_at
from tests.support.waiting import until

ONLY_KEY = ChangeUsers(2, True, {}, {"reader": (Permission(KEY, KEY + b"\0", True, False),)})


def is_retried(code, text):
    """Look a status up in the table."""
    return next(e.is_retried for e in STREAM_ENDS if e.code == code and e.text in (text, None))


def test_table_agrees_with_the_rule_of_the_go_client():
    for end in STREAM_ENDS:
        is_transient = end.code in (Code.UNAVAILABLE, Code.INTERNAL)
        assert end.is_retried == (is_transient and end.text != errors.NO_LEADER.text)


@pytest.mark.parametrize("code", ["OVERLOADED", "UNKNOWN", "DEADLINE", "STOPPED"])
def test_transient_failure_does_not_end_a_stream_for_good(code):
    refused = Refused.because(problem_of(Failure(FailureCode[code], "injected")))
    assert is_retried(*status_of_stream(refused))


async def test_revoked_permission_cancels_only_its_watch(client):
    reset(client.driver, ENABLE)
    watching = Watching(client, token=token_of("reader"))
    for key in (b"app/other", KEY):
        await watching.create(key=key)
    client.driver.apply(*map(encode_command, (ONLY_KEY, Put(b"app/other", b""), Put(KEY, b""))))
    responses = sorted([await watching.next(), await watching.next()], key=lambda r: r.watch_id)
    assert [(r.canceled, len(r.events)) for r in responses] == [(True, 0), (False, 1)]


async def test_gateway_stream_ends_with_its_last_permitted_watch(client):
    reset(client.driver, ENABLE)
    body = json.dumps({"create_request": {"key": b64(b"app/other")}})
    head = f"Host: localhost\r\nConnection: close\r\nAuthorization: {token_of('reader')}"
    async with client.served.connect() as raw:
        raw.send(
            f"POST /v3/watch HTTP/1.1\r\n{head}\r\nContent-Length: {len(body)}\r\n\r\n".encode()
        )
        raw.send(body.encode())
        await until(lambda: client.served.watches.count)
        client.driver.apply(encode_command(ONLY_KEY))
        assert b'"code":7' in await raw.until_closed()


async def test_client_that_must_log_in_again_resumes_before_the_events_it_missed(
    client, monkeypatch
):
    monkeypatch.setattr("raftkv.server.etcd.watch._WATCHES_PER_TURN", 1)
    reset(client.driver, ENABLE)
    watching = Watching(client, token=token_of("reader"))
    for _ in range(20):
        await watching.create(key=KEY, progress_notify=True)
    client.driver.apply_put(b"elsewhere")
    revision = client.driver.revision
    await until(lambda: client.served.watches.live_revision == revision)
    client.driver.apply(
        *map(encode_command, (ChangeUsers(2, True, {"reader": None}), Put(KEY, b"")))
    )
    for _ in range(20):
        response = await watching.next()
        assert (response.header.revision, len(response.events)) == (revision, 0)
    with pytest.raises(RpcError) as ended:
        await watching.next()
    assert is_retried(ended.value.code, ended.value.text)


@pytest.mark.parametrize("is_go_client", [False, True])
async def test_each_new_watch_checks_that_the_token_has_not_expired(is_go_client):
    settings = ApiSettings("n1", Flags(auth_token_ttl=300))
    async with etcd(FakeDriver(store=store_at(0)), settings=settings) as client:
        token = await enable(client)
        version = {"client-api-version": "3.6"} if is_go_client else {}
        watching = Watching(client, token=token, **version)
        await watching.create(key=b"k")
        client.served.server.api.callers._clock = lambda: time.time() + 301
        if is_go_client:
            with pytest.raises(RpcError, match="log in again"):
                await watching.create(key=b"k")
            return
        refused = await watching.create(key=b"k")
        assert refused.cancel_reason.endswith("invalid auth token")
        client.driver.apply_put(b"k")
        assert len(await watching.events(1)) == 1


async def test_periodic_check_covers_a_bounded_number_of_idle_watches(client, monkeypatch):
    monkeypatch.setattr("raftkv.server.api.hub.CHECKED_WATCHES_MAX", 3)
    watching, hub, checked = Watching(client), client.served.watches, []
    hub._has_check_timer = True  # so only this test starts checks
    for _ in range(7):
        await watching.create(key=b"k")
    monkeypatch.setattr(Caller, "recheck", lambda caller: checked.append(id(caller)))
    for count in (3, 6, 7):
        hub.check_soon()
        await until(lambda: hub._is_idle)
        assert len(set(checked)) == count


# ---- deadlines ------------------------------------------------------------------------------


async def hold_lock(client):
    for lease in (1, 2):
        await client.call("Lease/LeaseGrant", rpc.LeaseGrantRequest(TTL=60, ID=lease))
    await client.put(b"lock/1", lease=1)


def lock(client, timeout):
    stream = client.open("/v3lockpb.Lock/Lock", rpc.LockResponse, **{"grpc-timeout": timeout})
    stream.send(rpc.LockRequest(name=b"lock", lease=2))
    stream.end()
    return stream


@pytest.fixture
def expire_only_after(monkeypatch):
    """Hold back deadlines until a condition shows that the call has come far enough."""

    def hold_back(condition, expire=Call._expire):
        async def expire_later(call, seconds):
            await until(condition)
            await expire(call, seconds)

        monkeypatch.setattr(Call, "_expire", expire_later)

    return hold_back


async def test_deadline_takes_a_lock_waiter_out_of_the_queue(client, expire_only_after):
    await hold_lock(client)
    expire_only_after(lambda: b"lock/2" in client.driver.items)
    for timeout in ("60m", "70000u"):  # the headers of the second call come from the cache
        before = client.driver.revision
        with pytest.raises(RpcError) as late:
            await lock(client, timeout).next()
        assert late.value.code == Code.DEADLINE_EXCEEDED
        await until(lambda: client.driver.revision == before + 2)  # noqa: B023
        assert list(client.driver.items) == [b"lock/1"]


async def test_deadline_does_not_end_a_call_early(client):
    await hold_lock(client)
    waiting = lock(client, "1H")
    with pytest.raises(RpcError):
        await Watching(client, **{"grpc-timeout": "100m"}).next()
    await client.delete(b"lock/1")
    assert (await waiting.next()).key == b"lock/2"


async def test_deadline_while_joining_the_queue_leaves_no_key(client, expire_only_after):
    async def write_slowly(*arguments, write=client.driver.write):
        client.driver.gate = gate  # only now, because the call reads its key first
        return await write(*arguments)

    await hold_lock(client)
    expire_only_after(lambda: client.driver.waiting)
    before, gate, client.driver.write = client.driver.revision, asyncio.Event(), write_slowly
    with pytest.raises(RpcError):
        await lock(client, "30m").next()
    gate.set()
    await until(lambda: client.driver.revision == before + 2)
    assert list(client.driver.items) == [b"lock/1"]


async def test_deadline_cancels_a_write_that_waits(client, expire_only_after):
    await client.get(b"k")
    expire_only_after(lambda: client.driver.waiting)
    client.driver.gate = asyncio.Event()
    with pytest.raises(RpcError, match="deadline exceeded"):
        await client.call("KV/Put", rpc.PutRequest(key=b"k"), **{"grpc-timeout": "30m"})
    await until(lambda: client.driver.cancelled)


async def test_gateway_takes_the_deadline_from_a_header(client):
    await hold_lock(client)
    request = {"name": b64(b"lock"), "lease": 2}
    late = await post(client.served, "lock/lock", request, **{"Grpc-Timeout": "100m"})
    assert (late.status, late.json()["code"]) == (504, Code.DEADLINE_EXCEEDED)
    await until(lambda: list(client.driver.items) == [b"lock/1"])
    malformed = await post(client.served, "lock/lock", request, **{"Grpc-Timeout": "5s"})
    assert malformed.status == 400
    assert "Grpc-Timeout" in malformed.json()["message"]
