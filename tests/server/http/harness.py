"""A listener on a real loopback socket with a `FakeDriver` behind it, and raw clients for it."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

from multidict import CIMultiDict

from raftkv.server.api.process_state import ProcessState
from raftkv.server.api.service import Service
from raftkv.server.api.settings import ApiSettings, Listener
from raftkv.server.api.watches import WatchHub
from raftkv.server.auth.audit import Audit
from raftkv.server.auth.tokens import Tokens
from raftkv.server.listener import ApiServer, create_server
from raftkv.server.metrics import Metrics
from raftkv.server.net.addresses import Address
from raftkv.server.net.listening import listen
from raftkv.server.net.plain_clients import PlainClients
from tests.server.http.fake_driver import FakeDriver
from tests.support.timing import time_limit

# Whether listeners use the fast path. `both_ways` also runs each test without it.
is_fast = True

# Every exchange with a loopback server ends within this, or the test fails.
SECONDS_MAX = time_limit(10.0)


@dataclass(frozen=True)
class Answer:
    """One parsed response."""

    status: int
    headers: CIMultiDict[str]
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)

    def code(self) -> str:
        """Return a problem's code, after checking the fields that every problem has."""
        assert self.headers["Content-Type"] == "application/problem+json"
        problem = self.json()
        members = {"type", "title", "status", "detail", "code", "retryable", "outcome"}
        assert members <= set(problem) <= members | {"branch", "oldest_revision", "op", "reason"}
        assert problem["status"] == self.status
        code = problem["code"]
        assert isinstance(code, str)
        return code


class Raw:
    """A client that sends exactly the bytes it is given."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    def send(self, data: bytes) -> None:
        self.writer.write(data)

    async def answer(self, *, is_head: bool = False) -> Answer:
        """Read the next response, skipping interim ones."""
        async with asyncio.timeout(SECONDS_MAX):
            while True:
                head = (await self.reader.readuntil(b"\r\n\r\n")).decode()
                status_line, *lines = head.strip().split("\r\n")
                status = int(status_line.split(" ")[1])
                if status >= 200:
                    break
            headers: CIMultiDict[str] = CIMultiDict()
            for line in lines:
                name, _, value = line.partition(": ")
                headers.add(name, value)
            has_body = not is_head and status != 304
            length = int(headers.get("Content-Length", "0")) if has_body else 0
            return Answer(status, headers, await self.reader.readexactly(length))

    async def until_closed(self) -> bytes:
        """Read until the server closes the connection."""
        async with asyncio.timeout(SECONDS_MAX):
            try:
                return await self.reader.read()
            except ConnectionResetError:
                return b""

    async def close(self) -> None:
        self.writer.close()
        with suppress(ConnectionError):
            await self.writer.wait_closed()


@dataclass(frozen=True)
class Served:
    """A running listener."""

    driver: FakeDriver
    server: ApiServer
    metrics: Metrics
    port: int

    @property
    def watches(self) -> WatchHub:
        """The listener's watches."""
        return self.server.api.service.watches

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Raw]:
        raw = Raw(*await asyncio.open_connection("127.0.0.1", self.port))
        try:
            yield raw
        finally:
            await raw.close()

    async def ask(
        self,
        method: str,
        target: str,
        *,
        body: bytes | None = None,
        headers: dict[str, str] | list[tuple[str, str]] | None = None,
    ) -> Answer:
        """One request on a connection of its own, with the target exactly as given."""
        lines = dict(headers).items() if isinstance(headers, dict) else headers or []
        head = f"{method} {target} HTTP/1.1\r\n"
        if not any(name.lower() == "host" for name, _ in lines):
            head += "Host: localhost\r\n"
        head += "".join(f"{name}: {value}\r\n" for name, value in lines)
        if body is not None:
            head += f"Content-Length: {len(body)}\r\n"
        async with self.connect() as raw:
            raw.send(head.encode("latin-1") + b"\r\n" + (body or b""))
            return await raw.answer(is_head=method == "HEAD")


@asynccontextmanager
async def serving(
    driver: FakeDriver | None = None,
    *,
    listener: Listener = Listener.CLIENT | Listener.ADMIN,
    settings: ApiSettings | None = None,
    host: str = "127.0.0.1",
    tokens: Tokens | None = None,
    audit: Audit | None = None,
    new_cluster: object = None,
    process: ProcessState | None = None,
    plain_clients: PlainClients | None = None,
) -> AsyncIterator[Served]:
    """Serve on a free port until the block ends, as if bound to ``host``."""
    driver = driver or FakeDriver()
    metrics = Metrics()
    settings = settings or ApiSettings(node_name="n1")
    server = create_server(
        listener,
        Service(driver, settings, metrics, new_cluster, process),
        host=host,
        tokens=tokens,
        audit=audit,
        plain_clients=plain_clients,
        is_fast=is_fast,
    )
    listening = await listen(Address("127.0.0.1", 0), server.admit)
    try:
        yield Served(driver, server, metrics, listening.port)
    finally:
        listening.close()
        server.pre_shutdown()
        await server.shutdown(0.1)
