"""Accepting connections, also when there are no file descriptors left."""

import asyncio
import errno
import os
import resource
import socket
import ssl
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, override

import pytest

from raftkv.server.net import listening
from raftkv.server.net.addresses import Address
from raftkv.server.net.listening import Admit, ListeningSockets, bind, listen
from raftkv.server.tls.certificates import CERTIFICATE_FILE, read_ca, write_ca
from raftkv.server.tls.contexts import ServerTls, TlsFiles, TlsMode
from tests.support.certificates import Authority
from tests.support.timing import time_limit
from tests.support.waiting import until

BOTH_LOOPS = True


class Echo(asyncio.Protocol):
    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport: Any = transport

    @override
    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


@asynccontextmanager
async def echoing(
    admit: Admit = lambda _: Echo(), tls: ServerTls | None = None
) -> AsyncIterator[ListeningSockets]:
    found = await listen(Address("127.0.0.1", 0), admit, None if tls is None else tls.context)
    try:
        yield found
    finally:
        found.close()


async def echo(port: int, **options: Any) -> bytes:
    async with asyncio.timeout(time_limit(5)):
        reader, writer = await asyncio.open_connection("127.0.0.1", port, **options)
        try:
            writer.write(b"hello")
            return await reader.read(5)
        finally:
            writer.transport.abort()


@contextmanager
def no_descriptor_left() -> Iterator[None]:
    """Use up this process's file descriptors until the block ends."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = max(int(each.name) for each in Path("/dev/fd").iterdir())
    filling = []
    resource.setrlimit(resource.RLIMIT_NOFILE, (highest + 1, limits[1]))
    try:
        with suppress(OSError):
            while True:
                filling.append(os.open("/dev/null", os.O_RDONLY))
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        for each in filling:
            os.close(each)


@pytest.mark.skipif(sys.platform != "linux", reason="counts descriptors in /proc")
async def test_without_a_descriptor_connections_wait_and_the_process_does_not_spin(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    attempts: list[float] = []  # that failed for lack of a descriptor
    accept = socket.socket.accept

    def timed_accept(sock: socket.socket) -> tuple[socket.socket, Any]:
        try:
            return accept(sock)
        except OSError as error:
            if error.errno == errno.EMFILE:
                attempts.append(loop.time())
            raise

    monkeypatch.setattr(socket.socket, "accept", timed_accept)
    async with echoing() as found:
        clients = [socket.socket() for _ in range(20)]
        with no_descriptor_left():
            for client in clients:
                client.connect(("127.0.0.1", found.port))
                client.sendall(b"hello")
            await until(lambda: len(attempts) >= 5, what="several attempts to accept")
            pauses = [later - earlier for earlier, later in pairwise(attempts)]
            assert min(pauses) > listening.PAUSE_SECONDS / 2
        for client in clients:
            client.setblocking(False)
            async with asyncio.timeout(time_limit(5)):
                assert await loop.sock_recv(client, 5) == b"hello"
            client.close()
        assert await echo(found.port) == b"hello"
    (told,) = caplog.records
    assert "[Errno 24] Too many open files" in told.message


async def test_waiting_connections_are_admitted_in_order() -> None:
    served_before: list[int] = []  # at each call of `admit`

    def admit(_: int) -> Echo | None:
        served_before.append(sum(task.done() for task in waiting))
        return Echo() if len(served_before) > 3 else None

    async with echoing(admit) as found:
        waiting = [asyncio.create_task(echo(found.port)) for _ in range(3)]
        assert await asyncio.gather(*waiting) == [b"hello"] * 3
    assert served_before[:4] == [0] * 4
    assert len(served_before) == 6


async def test_waiting_connection_is_closed_with_the_listener() -> None:
    async with echoing(lambda _: None) as found:
        waiting = asyncio.create_task(echo(found.port))
        await until(lambda: found._next is not None, what="accepted")
    with suppress(ConnectionError):
        assert await waiting == b""


async def test_admit_gets_the_number_of_opening_connections() -> None:
    """Connections accepted in one batch have not reached their protocols yet."""
    heard: list[int] = []

    def admit(opening: int) -> Echo:
        heard.append(opening)
        return Echo()

    async with echoing(admit) as found:
        clients = [socket.create_connection(("127.0.0.1", found.port)) for _ in range(5)]
        try:
            await until(lambda: len(heard) == 5 and not found._opening, what="all are open")
            assert heard == [0, 1, 2, 3, 4]
            assert await echo(found.port) == b"hello"
            assert heard[-1] == 0
        finally:
            for client in clients:
                client.close()


async def test_stalled_handshake_is_evicted_for_a_new_client(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listening, "HANDSHAKES_MAX", 3)
    monkeypatch.setattr(listening, "HANDSHAKE_SECONDS_MIN", 0.05)
    authority = Authority(tmp_path)
    issued = authority.issue("n1")
    tls = ServerTls(TlsFiles(issued.cert, issued.key, None))
    tls.load()
    context = authority.client_context()

    async with echoing(lambda opening: Echo() if opening < 4 else None, tls) as found:
        silent = [await asyncio.open_connection("127.0.0.1", found.port) for _ in range(4)]
        assert await echo(found.port, ssl=context) == b"hello"
        async with asyncio.timeout(time_limit(5)):
            assert await silent[0][0].read() == b""
        for _, writer in silent:
            writer.transport.abort()


@pytest.fixture
def own(tmp_path: Path) -> tuple[ServerTls, ssl.SSLContext]:
    """A listener's certificate, and a client context that trusts it."""
    write_ca(tmp_path, (), time.time())
    leaf = read_ca(tmp_path).issue("localhost", (), time.time())
    tls = ServerTls(None)
    tls.set_certificate(leaf.pem, leaf.names)
    return tls, ssl.create_default_context(cafile=str(tmp_path / CERTIFICATE_FILE))


async def test_one_port_serves_tls_and_plain_text(own: tuple[ServerTls, ssl.SSLContext]) -> None:
    tls, context = own
    tls.context.mode = TlsMode.OPTIONAL
    async with echoing(tls=tls) as found:
        for _ in range(3):
            assert await echo(found.port) == b"hello"
            assert await echo(found.port, ssl=context) == b"hello"


async def test_changing_the_tls_mode_keeps_open_connections(
    own: tuple[ServerTls, ssl.SSLContext],
) -> None:
    tls, context = own
    async with echoing(tls=tls) as found:
        kept = []
        for speaks, plain, encrypted in (
            (TlsMode.DISABLED, b"hello", None),
            (TlsMode.OPTIONAL, b"hello", b"hello"),
            (TlsMode.REQUIRED, None, b"hello"),
            (TlsMode.OPTIONAL, b"hello", b"hello"),
        ):
            tls.context.mode = speaks
            for options, expected in (({}, plain), ({"ssl": context}, encrypted)):
                if expected is not None:
                    assert await echo(found.port, **options) == expected
                    kept.append(await asyncio.open_connection("127.0.0.1", found.port, **options))
                    continue
                with suppress(OSError):  # includes TLS errors
                    assert await echo(found.port, **options) != b"hello"
        for reader, writer in kept:
            writer.write(b"still")
            async with asyncio.timeout(time_limit(5)):
                assert await reader.readexactly(5) == b"still"
            writer.transport.abort()


async def test_plain_text_client_can_get_an_explanation(
    own: tuple[ServerTls, ssl.SSLContext],
) -> None:
    class Refusing(Echo):
        @override
        def data_received(self, data: bytes) -> None:
            self.transport.write(b"no!!!")

    tls, context = own
    tls.context.refuse_plain = Refusing
    async with echoing(tls=tls) as found:
        assert await echo(found.port) == b"no!!!"
        assert await echo(found.port, ssl=context) == b"hello"


def open_descriptors() -> int:
    """Return 0 if the system cannot count them."""
    place = Path("/proc/self/fd")
    return len(list(place.iterdir())) if place.exists() else 0


async def test_silent_client_does_not_block_others(own: tuple[ServerTls, ssl.SSLContext]) -> None:
    """Some protocols wait for the server to speak first."""
    tls, context = own
    tls.context.mode = TlsMode.OPTIONAL
    silences = []
    tls.context.on_silence = lambda: silences.append(1)
    async with echoing(tls=tls) as found:
        assert await echo(found.port, ssl=context) == b"hello"
        threads = set(threading.enumerate())
        silent = [await asyncio.open_connection("127.0.0.1", found.port) for _ in range(40)]
        assert await echo(found.port) == b"hello"
        assert await echo(found.port, ssl=context) == b"hello"
        assert set(threading.enumerate()) <= threads
        silent[0][1].write_eof()
        async with asyncio.timeout(time_limit(5)):
            assert await silent[0][0].read() == b""
        for _, writer in silent:
            writer.transport.abort()
        await until(lambda: not found._opening, what="all are gone")
        assert not silences, "they left by themselves"


async def test_silent_client_is_disconnected(
    own: tuple[ServerTls, ssl.SSLContext], monkeypatch: pytest.MonkeyPatch
) -> None:
    tls, _ = own
    tls.context.mode = TlsMode.OPTIONAL
    silences = []
    tls.context.on_silence = lambda: silences.append(1)
    async with echoing(tls=tls) as found:
        assert await echo(found.port) == b"hello"
        before = open_descriptors()
        monkeypatch.setattr(listening, "HANDSHAKE_SECONDS_MAX", 0.1)
        silent = [await asyncio.open_connection("127.0.0.1", found.port) for _ in range(40)]
        for reader, writer in silent:
            async with asyncio.timeout(time_limit(5)):
                assert await reader.read() == b""
            writer.transport.abort()
        await until(lambda: not found._opening, what="all are gone")
        assert len(silences) == 40
        await until(lambda: open_descriptors() <= before, what="no descriptor is held")


async def test_oldest_silent_client_is_evicted(
    own: tuple[ServerTls, ssl.SSLContext], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listening, "HANDSHAKES_MAX", 3)
    monkeypatch.setattr(listening, "HANDSHAKE_SECONDS_MIN", 0.05)
    tls, _ = own
    tls.context.mode = TlsMode.OPTIONAL
    async with echoing(lambda opening: Echo() if opening < 4 else None, tls) as found:
        silent = [await asyncio.open_connection("127.0.0.1", found.port) for _ in range(4)]
        assert await echo(found.port) == b"hello"
        async with asyncio.timeout(time_limit(5)):
            assert await silent[0][0].read() == b""
        for _, writer in silent:
            writer.transport.abort()


@pytest.mark.parametrize("mode", [TlsMode.OPTIONAL, TlsMode.REQUIRED])
async def test_client_that_is_evicted_in_its_own_batch_is_closed(own, monkeypatch, mode):
    monkeypatch.setattr(listening, "HANDSHAKES_MAX", 1)
    monkeypatch.setattr(listening, "HANDSHAKE_SECONDS_MIN", 0)
    tls, _ = own
    tls.context.mode = mode
    accept, accepted = socket.socket.accept, []  # keeps the collector from closing them

    def record_accept(sock):
        accepted.append(accept(sock))
        return accepted[-1]

    monkeypatch.setattr(socket.socket, "accept", record_accept)
    async with echoing(tls=tls) as found:
        address = "127.0.0.1", found.port
        with socket.create_connection(address), socket.create_connection(address):
            await until(lambda: accepted and accepted[0][0].fileno() == -1, what="it is closed")
        await until(lambda: all(each.fileno() == -1 for each, _ in accepted))


def test_unavailable_address_family_is_skipped() -> None:
    """For example "localhost" on a machine without IPv6."""
    here = (socket.AF_INET, ("127.0.0.1", 0))
    elsewhere = (socket.AF_INET6, ("2001:db8::1", 0, 0, 0))
    (found,) = bind([elsewhere, here, here])
    assert found.getsockname()[0] == "127.0.0.1"
    found.close()
    with pytest.raises(OSError, match="assign"):
        bind([elsewhere])


async def test_an_occupied_port_is_an_error_and_leaves_nothing_open() -> None:
    async with echoing() as found:
        with pytest.raises(OSError) as caught:  # noqa: PT011 errno is checked below
            await listen(Address("127.0.0.1", found.port), lambda _: Echo())
        assert caught.value.errno == errno.EADDRINUSE


@pytest.mark.parametrize("host", ["0.0.0.0", "::"])
@pytest.mark.parametrize("has_ipv6", [True, False])
async def test_a_wildcard_stands_for_both_families(host, has_ipv6, monkeypatch) -> None:
    create_server, bound = socket.create_server, []

    def on_loopback(address, *, family, **options):
        if family == socket.AF_INET6 and not has_ipv6:
            raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
        bound.append((family, address))
        return create_server(("127.0.0.1", 0), **options)

    monkeypatch.setattr(socket, "create_server", on_loopback)
    (await listen(Address(host, 7400), lambda _: None)).close()
    families = [socket.AF_INET, socket.AF_INET6] if has_ipv6 else [socket.AF_INET]
    assert bound == [(family, ("", 7400)) for family in families]


async def test_an_idle_connection_is_probed_within_half_a_minute() -> None:
    protocol = Echo()
    async with echoing(lambda _: protocol) as found:
        with socket.create_connection(("127.0.0.1", found.port)):
            await until(lambda: hasattr(protocol, "transport"), what="the connection")
            sock = protocol.transport.get_extra_info("socket")
            idle = getattr(socket, "TCP_KEEPIDLE", None) or socket.TCP_KEEPALIVE
            assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            assert sock.getsockopt(socket.IPPROTO_TCP, idle) < 30
            protocol.transport.close()
