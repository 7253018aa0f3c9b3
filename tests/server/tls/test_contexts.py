"""TLS of a listener: which clients it accepts, and the effect of replacing its files."""

import asyncio
import os
import shutil
import ssl
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, override

import pytest

from raftkv.server.metrics import Metrics
from raftkv.server.process.reload import Reloader, WatchedFiles
from raftkv.server.tls.contexts import (
    ServerTls,
    TlsFiles,
    names_host,
)
from tests.server.tls.support import name_of, shake
from tests.support.certificates import Authority, Issued
from tests.support.timing import time_limit

BOTH_LOOPS = True


class Listener:
    """A listener's TLS files, and a record of its failed handshakes."""

    def __init__(self, directory: Path) -> None:
        self.servers = Authority(directory / "servers", "servers")
        self.clients = Authority(directory / "clients", "clients")
        self.client = self.clients.issue("client", usage="clientAuth")
        self.files = TlsFiles(
            directory / "tls.pem", directory / "tls.key", directory / "tls-ca.pem"
        )
        self.put(self.servers.issue("first"))
        self.put_ca(self.clients)
        self.failures: list[str] = []
        self.tls = ServerTls(self.files, self.failures.append)
        self.metrics = Metrics()
        self.reloader = Reloader(self.metrics)
        self.reloader.add(WatchedFiles("tls", self.files.paths, self.tls.load))

    def put(self, issued: Issued) -> None:
        shutil.copy(issued.cert, self.files.cert)
        shutil.copy(issued.key, self.files.key)

    def put_ca(self, authority: Authority) -> None:
        assert self.files.ca is not None
        shutil.copy(authority.cert, self.files.ca)

    def client_context(self, issued: Issued | None = None) -> ssl.SSLContext:
        """Return a context that trusts the listener and presents ``issued`` or a valid default."""
        return self.servers.client_context(issued or self.client)


@pytest.fixture
def listener(tmp_path: Path) -> Listener:
    return Listener(tmp_path)


def test_mutual_authentication(listener: Listener) -> None:
    here, there = shake(listener.tls.context, listener.client_context())
    assert (name_of(here), name_of(there)) == ("client", "first")
    assert there.version() == "TLSv1.3"
    assert listener.failures == []


@pytest.mark.long
@pytest.mark.parametrize("has_memory_files", [True, False])
def test_the_nodes_own_certificate_needs_no_file(
    listener: Listener, monkeypatch: pytest.MonkeyPatch, has_memory_files: bool
) -> None:
    if not has_memory_files:  # as in some builds of Python
        monkeypatch.delattr(os, "memfd_create", raising=False)
    own = listener.servers.issue("own")
    listener.tls.set_certificate(own.cert.read_bytes() + own.key.read_bytes(), ["localhost"])
    assert name_of(shake(listener.tls.context, listener.client_context())[1]) == "own"


@pytest.mark.long
def test_only_certificates_from_the_ca_are_accepted(listener: Listener) -> None:
    foreign = Authority(listener.files.cert.parent / "foreign")
    nobody = ssl.create_default_context(cafile=str(listener.servers.cert))
    for client, expected in (
        (nobody, "peer did not return a certificate"),
        (listener.client_context(foreign.issue("spy")), "unable to get local issuer certificate"),
        (
            listener.client_context(listener.clients.issue("late", days=-1)),
            "certificate has expired",
        ),
        (listener.client_context(listener.clients.issue("web", usage="serverAuth")), "purpose"),
        (listener.client_context(listener.servers.issue("other")), "self-signed certificate"),
    ):
        listener.failures.clear()
        with pytest.raises(ssl.SSLError):
            shake(listener.tls.context, client)
        [failure] = listener.failures
        assert expected in failure


@pytest.mark.parametrize(
    ("offered", "chosen"),
    [
        (["h2", "http/1.1"], "http/1.1"),  # curl and browsers, who want the HTTP API
        (["h2"], "h2"),  # clients of gRPC
        (["grpc-exp", "h2"], "h2"),
        (["http/1.1"], "http/1.1"),
        ([], None),
    ],
)
def test_alpn_selects_http2_only_without_http1(
    listener: Listener, offered: list[str], chosen: str | None
) -> None:
    client = listener.client_context()
    if offered:
        client.set_alpn_protocols(offered)
    _, seen = shake(listener.tls.context, client)
    assert seen.selected_alpn_protocol() == chosen


def test_old_tls_versions_are_rejected(listener: Listener) -> None:
    old = listener.client_context()
    old.set_ciphers("ALL:@SECLEVEL=0")
    with pytest.warns(DeprecationWarning, match="TLSv1"):
        old.minimum_version = ssl.TLSVersion.TLSv1
    with pytest.warns(DeprecationWarning, match="TLSv1_1"):
        old.maximum_version = ssl.TLSVersion.TLSv1_1
    with pytest.raises(ssl.SSLError):
        shake(listener.tls.context, old)
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    _, there = shake(listener.tls.context, old)
    assert there.version() == "TLSv1.2"


def test_new_certificate_applies_to_new_connections(listener: Listener) -> None:
    before = shake(listener.tls.context, listener.client_context())
    listener.put(listener.servers.issue("second"))
    listener.reloader.poll()
    _, there = shake(listener.tls.context, listener.client_context())
    assert name_of(there) == "second"
    before[0].write(b"still here")
    assert before[1].read() == b"still here"


def test_new_ca_applies_to_new_connections(listener: Listener) -> None:
    other = Authority(listener.files.cert.parent / "other", "other")
    new_client = listener.client_context(other.issue("new"))
    with pytest.raises(ssl.SSLError):
        shake(listener.tls.context, new_client)
    listener.put_ca(other)
    listener.reloader.poll()
    shake(listener.tls.context, new_client)
    with pytest.raises(ssl.SSLError):
        shake(listener.tls.context, listener.client_context())


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_session_cannot_be_resumed_after_the_ca_changes(
    listener: Listener, version: ssl.TLSVersion
) -> None:
    """A resumed session would skip certificate verification."""
    client = listener.client_context()
    client.maximum_version = version
    _, there = shake(listener.tls.context, client)
    session = there.session
    assert session is not None

    def resume() -> bool:
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        here = listener.tls.context.wrap_bio(to_server, to_client, server_side=True)
        again = client.wrap_bio(to_client, to_server, server_hostname="localhost", session=session)
        for _ in range(5):
            for end in (again, here):
                try:
                    end.do_handshake()
                except ssl.SSLWantReadError:
                    continue
        again.write(b"x")
        assert here.read() == b"x"
        return bool(again.session_reused)

    assert resume()
    listener.put_ca(Authority(listener.files.cert.parent / "other", "other"))
    listener.reloader.poll()
    with pytest.raises(ssl.SSLError):
        resume()


def test_old_pair_stays_in_use_until_both_files_are_replaced(
    listener: Listener, caplog: pytest.LogCaptureFixture
) -> None:
    second = listener.servers.issue("second")
    shutil.copy(second.cert, listener.files.cert)
    for _ in range(3):
        listener.reloader.poll()
    [record] = caplog.records
    assert "tls.pem and " in record.getMessage()
    assert "key values mismatch" in record.getMessage()
    [warning] = (problem.message for problem in listener.reloader.problems())
    assert "tls.pem" in warning
    value = listener.metrics.registry.get_sample_value
    assert value("raftkv_reload_failing", {"files": "tls"}) == 1
    _, there = shake(listener.tls.context, listener.client_context())
    assert name_of(there) == "first"

    shutil.copy(second.key, listener.files.key)
    listener.reloader.poll()
    assert listener.reloader.problems() == ()
    assert value("raftkv_reload_failing", {"files": "tls"}) == 0
    assert value("raftkv_reloads_total", {"files": "tls"}) == 1
    _, there = shake(listener.tls.context, listener.client_context())
    assert name_of(there) == "second"


def test_broken_files_are_named_at_the_start(listener: Listener) -> None:
    cert, key, ca = listener.files.paths
    locked = key.with_name("locked.key")
    protect = ("openssl", "pkey", "-in", str(key), "-aes256", "-passout", "pass:secret")
    subprocess.run([*protect, "-out", str(locked)], check=True, capture_output=True, timeout=30)
    noise = key.with_name("noise.pem")
    noise.write_bytes(b"\0\xff" * 1000)
    gone = key.with_name("gone.pem")
    for files, expected in (
        (TlsFiles(gone, key, ca), "gone.pem"),
        (TlsFiles(cert, gone, ca), "gone.pem"),
        (TlsFiles(cert, key, gone), "gone.pem"),
        (TlsFiles(cert, cert, None), "are not a PEM certificate"),
        (TlsFiles(noise, key, None), "noise.pem and "),
        (TlsFiles(cert, locked, None), "locked.key are not"),
        (TlsFiles(cert, key, noise), "noise.pem holds no certificates"),
        (TlsFiles(cert, key, key), "tls.key holds no certificates"),
        (TlsFiles(cert.parent, key, None), "Is a directory"),
    ):
        with pytest.raises((OSError, ValueError)) as caught:
            ServerTls(files).load()
        assert expected in str(caught.value)


# ---- on real sockets ------------------------------------------------------------------------


@asynccontextmanager
async def echoing(listener: Listener) -> AsyncIterator[int]:
    """Yield the port of a TLS echo server."""

    class Echo(asyncio.Protocol):
        @override
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            self.transport: Any = transport

        @override
        def data_received(self, data: bytes) -> None:
            self.transport.write(data)

    server = await asyncio.get_running_loop().create_server(
        Echo, "127.0.0.1", 0, ssl=listener.tls.context
    )
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()


Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def connect(port: int, context: ssl.SSLContext) -> Streams:
    return await asyncio.open_connection("127.0.0.1", port, ssl=context)


async def echo(streams: Streams, data: bytes) -> bytes:
    streams[1].write(data)
    async with asyncio.timeout(time_limit(5)):
        return await streams[0].readexactly(len(data))


def server_name(streams: Streams) -> str:
    return name_of(streams[1].get_extra_info("ssl_object"))


@pytest.mark.long
async def test_listener_reloads_certificate_and_ca_while_serving(
    listener: Listener,
) -> None:
    async with echoing(listener) as port:
        old = await connect(port, listener.client_context())
        assert await echo(old, b"a") == b"a"
        other = Authority(listener.files.cert.parent / "other", "other")
        listener.put(listener.servers.issue("second"))
        listener.put_ca(other)
        listener.reloader.poll()
        new = await connect(port, listener.client_context(other.issue("new")))
        assert server_name(old) == "first"
        assert server_name(new) == "second"
        assert await echo(new, b"b") == b"b"
        assert await echo(old, b"c") == b"c"
        refused = await connect(port, listener.client_context())
        with pytest.raises((OSError, asyncio.IncompleteReadError)):
            await echo(refused, b"d")
        for streams in (old, new, refused):
            streams[1].transport.abort()
    assert listener.failures == ["unable to get local issuer certificate"]


async def test_plain_text_client_is_disconnected_and_counted(listener: Listener) -> None:
    async with echoing(listener) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        async with asyncio.timeout(time_limit(5)):
            assert b"HTTP" not in await reader.read()
        writer.close()
    [failure] = listener.failures
    assert "http request" in failure


# ---- names ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("names", "host", "is_named"),
    [
        ((("DNS", "n-0.peers.ns.svc"),), "n-0.peers.ns.svc", True),
        ((("DNS", "N-0.Peers.ns.svc"),), "n-0.peers.ns.SVC.", True),
        ((("DNS", "n-1.peers.ns.svc"),), "n-0.peers.ns.svc", False),
        ((("DNS", "*.peers.ns.svc"),), "n-0.peers.ns.svc", True),
        ((("DNS", "*.peers.ns.svc"),), "peers.ns.svc", False),
        ((("DNS", "*.peers.ns.svc"),), "a.n-0.peers.ns.svc", False),
        ((("DNS", "*"),), "localhost", False),
        ((("DNS", "n*.svc"),), "n1.svc", False),
        ((("DNS", "*.svc"),), ".svc", False),
        ((("DNS", "10.0.0.1"),), "10.0.0.1", False),
        ((("DNS", "a"), ("IP Address", "10.0.0.1")), "10.0.0.1", True),
        ((("IP Address", "10.0.0.1"),), "10.0.0.2", False),
        ((("IP Address", "0:0:0:0:0:0:0:1"),), "::1", True),
        ((("IP Address", "<invalid>"),), "::1", False),
        ((("URI", "localhost"), ("email", "localhost")), "localhost", False),
        ((), "localhost", False),
    ],
)
def test_alternative_names(names: tuple[Any, ...], host: str, is_named: bool) -> None:
    certificate = {"subject": ((("commonName", host),),), "subjectAltName": names}
    assert names_host(certificate, host) is is_named
