"""The contents of the audit log, and that it never blocks requests."""

import asyncio
import hashlib
import io
import json
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from raftkv.server.auth import audit as module
from raftkv.server.auth.audit import Audit
from raftkv.server.auth.tokens import Tokens
from raftkv.server.etcd import rpc_pb2 as rpc
from raftkv.server.loop import line_queue
from raftkv.server.loop.line_queue import LineQueue
from tests.server.auth.protected_node import ENABLE, KEY, reset, token_of
from tests.server.etcd.client import RpcError, etcd
from tests.server.http.fake_driver import FakeDriver, store_at
from tests.server.http.harness import serving
from tests.support.waiting import until

BOTH_LOOPS = True


class MemoryLog:
    """An audit log that is kept in memory."""

    def __init__(self, *, has_writes: bool = False) -> None:
        self.file = io.StringIO()
        self.audit = Audit("n1", self.file.write, has_writes=has_writes)

    def lines(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.file.getvalue().splitlines()]


@pytest.fixture
def tokens(tmp_path: Path) -> Tokens:
    def line(token: str, grant: str) -> str:
        return f"{hashlib.sha256(token.encode()).hexdigest()} {grant}\n"

    (tmp_path / "tokens").write_text(line("writer", "write app/") + line("boss", "admin"))
    loaded = Tokens(tmp_path / "tokens")
    loaded.load()
    return loaded


def short(token: str) -> str:
    return f"token {hashlib.sha256(token.encode()).hexdigest()[:8]}"


async def test_refusals_and_cluster_changes_are_always_logged(tokens: Tokens) -> None:
    log = MemoryLog()
    async with serving(tokens=tokens, audit=log.audit) as served:
        for token, method, target, body in (
            (None, "PUT", "/v1/kv/app/a", b"a-value"),
            ("nobody", "PUT", "/v1/kv/app/a", b"a-value"),
            ("writer", "PUT", "/v1/kv/other%0A%22%E4", b"a-value"),
            ("writer", "PUT", "/v1/kv/app/a", b"a-value"),
            ("writer", "GET", "/v1/k/b3RoZXI?consistency=local", None),
            ("boss", "POST", "/v1/maintenance/compact", b'{"revision": 1}'),
            ("boss", "GET", "/v1/status", None),
        ):
            headers = {} if token is None else {"Authorization": f"Bearer {token}"}
            await served.ask(method, target, body=body, headers=headers)
    lines = log.lines()
    assert [(line["who"], line["method"], line["key"], line["status"]) for line in lines] == [
        (None, "PUT", "app/a", 401),
        (short("nobody"), "PUT", "app/a", 401),
        (short("writer"), "PUT", 'other\n"\\xe4', 403),
        (short("writer"), "GET", "other", 403),
        (short("boss"), "POST", None, 200),
    ]
    assert {line["address"] for line in lines} == {"127.0.0.1"}
    assert {(line["logger"], line["node"]) for line in lines} == {("raftkv.audit", "n1")}
    raw = log.file.getvalue()
    assert "a-value" not in raw
    assert not any(token in raw for token in ("nobody", "writer", "boss"))


async def test_writes_are_logged_when_enabled(both_ways: str) -> None:
    log = MemoryLog(has_writes=True)
    async with serving(audit=log.audit) as served:
        for method, target, body in (
            ("PUT", "/v1/kv/a", b"1"),
            ("PUT", "/v1/kv/a%2Fb?prev=true", b"1"),
            ("GET", "/v1/kv/a", None),
            ("DELETE", "/v1/kv/a", None),
        ):
            await served.ask(method, target, body=body)
    found = [(line["method"], line["path"], line["key"], line["address"]) for line in log.lines()]
    assert found == [
        ("PUT", "/v1/kv/{key}", "a", "127.0.0.1"),
        ("PUT", "/v1/kv/{key}", "a/b", "127.0.0.1"),
        ("DELETE", "/v1/kv/{key}", "a", "127.0.0.1"),
    ]


@pytest.fixture
def blocked() -> Iterator[LineQueue]:
    """A queue for a full pipe that nobody reads."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    try:
        while True:
            os.write(writer, bytes(4096))
    except BlockingIOError:
        os.set_blocking(writer, True)
    # Closing the file fails to flush its buffer.
    with suppress(BrokenPipeError), os.fdopen(writer, "w") as file:
        queue = LineQueue(file, "audit")
        queue.count_lost = Mock()
        yield queue
        os.close(reader)
        assert queue.drain(10)


@pytest.mark.parametrize(
    ("path", "is_logged"),
    [("kv/put", True), ("lease/revoke", True), ("kv/lease/revoke", True), ("kv/range", False)],
)
async def test_gateway_writes_are_logged_under_every_path(path: str, is_logged: bool) -> None:
    log = MemoryLog(has_writes=True)
    async with serving(FakeDriver(store=store_at(0)), audit=log.audit) as served:
        await served.ask("POST", f"/v3/{path}", body=b'{"key": "aw=="}')
    assert [line["path"] for line in log.lines()] == [f"/v3/{path}"] * is_logged


async def test_blocked_log_does_not_block_requests(
    blocked: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(line_queue, "LINES_WAITING_MAX", 100)
    audit = Audit("n1", blocked.write, has_writes=True)
    async with serving(audit=audit) as served:
        for _ in range(150):
            await served.ask("PUT", "/v1/kv/a", body=b"1")
    assert blocked.count_lost.call_count == 50
    assert not blocked.drain(0.05)


def test_waiting_lines_are_bounded_by_size(blocked: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(line_queue, "CHARACTERS_WAITING_MAX", 50_000)
    audit = Audit("n1", blocked.write, has_writes=True)
    for _ in range(20):
        audit.record(None, None, module.AuditEvent("PUT", "/v1/kv/{key}", b"k" * 8192, 403, None))
    assert blocked.count_lost.call_count == 14


async def test_etcd_users_streams_and_locks_are_logged() -> None:
    log = MemoryLog(has_writes=True)
    guest, writer = token_of("user without roles"), token_of("writer")
    watch = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=KEY))
    async with etcd(audit=log.audit) as client:
        reset(client.driver, ENABLE)
        for path, request, token in (
            ("etcdserverpb.KV/Put", rpc.PutRequest(key=KEY), ""),
            ("etcdserverpb.Watch/Watch", watch, guest),
            ("etcdserverpb.Lease/LeaseKeepAlive", rpc.LeaseKeepAliveRequest(ID=7), guest),
            ("v3electionpb.Election/Observe", rpc.LeaderRequest(name=KEY), guest),
            ("v3lockpb.Lock/Unlock", rpc.UnlockRequest(key=KEY), writer),
            ("etcdserverpb.Auth/Authenticate", rpc.AuthenticateRequest(name="reader"), ""),
            ("etcdserverpb.Auth/Authenticate", rpc.AuthenticateRequest(name="typo"), ""),
            ("etcdserverpb.Auth/AuthDisable", rpc.AuthDisableRequest(), token_of("root")),
        ):
            stream = client.open(f"/{path}", rpc.WatchResponse, **{"token": token} if token else {})
            stream.send(request)
            stream.end()
            with suppress(RpcError):
                await stream.next()
    found = [(ln["who"], ln["path"].split("/")[-1], ln["key"], ln["status"]) for ln in log.lines()]
    assert found == [
        (None, "Put", "app/key", 401),
        ("user user without roles", "Watch", "app/key", 403),
        ("user user without roles", "LeaseKeepAlive", None, 403),
        ("user user without roles", "Observe", "app/key/", 403),
        ("user writer", "Unlock", "app/key", 200),
        ("user reader", "Authenticate", None, 401),
        (None, "Authenticate", None, 401),
        ("user root", "AuthDisable", None, 200),
    ]


async def test_backups_and_refusals_by_the_node_are_logged(both_ways: str) -> None:
    log = MemoryLog()
    async with serving(audit=log.audit) as served:
        served.driver.unapplied = ENABLE
        await served.ask("GET", "/v1/kv/a")
        await served.ask("POST", "/v3/kv/range", body=b'{"key": "YQ=="}')
        await served.ask("GET", "/v1/backup", headers={"Authorization": token_of("root")})
    assert [(line["who"], line["path"], line["status"]) for line in log.lines()] == [
        (None, "/v1/kv/{key}", 401),
        (None, "/v3/kv/range", 401),
        ("user root", "/v1/backup", 200),
    ]


async def test_write_is_logged_if_its_client_leaves(both_ways: str) -> None:
    log = MemoryLog(has_writes=True)
    async with serving(FakeDriver(gate=asyncio.Event()), audit=log.audit) as served:
        async with served.connect() as raw:
            raw.send(b"PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n")
            await until(lambda: served.driver.waiting)
        await until(lambda: served.driver.cancelled)
    assert [(line["key"], line["status"]) for line in log.lines()] == [("a", 499)]


def test_unprintable_characters_are_escaped() -> None:
    log = MemoryLog()
    text = "\u00e4\x1b\x7f\x9b\u202e\u2066\u2028\U000e0001"
    log.audit.record(text, None, module.AuditEvent("PUT", "/", text.encode(), 403, None))
    (line,) = log.lines()
    assert line["who"] == line["key"] == text
    raw = log.file.getvalue().removesuffix("\n")
    assert raw.isprintable()
    assert "\u00e4" in raw
