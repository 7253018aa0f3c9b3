"""Certificate verification and TLS error messages."""

import gc
import logging
import shutil
import subprocess
import sys
import warnings
from contextlib import closing
from functools import partial
from http.client import HTTPSConnection
from pathlib import Path

import pytest
import uvloop
from click.testing import CliRunner

from raftkv.cli.main import main
from raftkv.cli.support.session import Session
from raftkv.client import Client, OutcomeUnknownError, SyncClient, UnreachableError, ssl_context
from tests.client.support import served_routes, skippable_clock, tls_flags
from tests.support.certificates import Authority, Issued
from tests.support.embedded import EmbeddedNode, embedded_node


@pytest.fixture
def ours(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "ours")


@pytest.fixture
def mine(ours: Authority) -> Issued:
    return ours.issue("client")


@pytest.fixture
def theirs(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "theirs")


@pytest.fixture
def mutual_node(ours: Authority, mine: Issued, tmp_path: Path):
    """A node that requires a client certificate."""

    class MutualNode(EmbeddedNode):
        def call(self, method, target, body=None):
            context = ours.client_context(mine)
            with closing(HTTPSConnection("127.0.0.1", self.port, context=context)) as connection:
                connection.request(method, target, body)
                response = connection.getresponse()
                return response.status, response.read()

    with MutualNode(tmp_path, tls_ca=ours.cert, **tls_flags(ours)) as node:
        node.wait_ready()
        yield node


async def test_trusted_node_is_accepted(ours: Authority, mine: Issued, mutual_node) -> None:
    before = mutual_node.revision
    context = ssl_context(cacert=ours.cert, cert=mine.cert, key=mine.key)
    async with Client([mutual_node.url], ssl=context, timeout_seconds=60) as client:
        await client.put(b"k", b"v")
    assert (mutual_node.get("k"), mutual_node.revision) == (b"v", before + 1)


@pytest.fixture
def from_environment(ours: Authority, mutual_node, tmp_path: Path, monkeypatch) -> Issued:
    """The files in RAFTKV_CERT and RAFTKV_KEY, which hold an expired certificate."""
    expired = ours.issue("application", days=-1)
    monkeypatch.setenv("RAFTKV_ENDPOINTS", mutual_node.url)
    for name, path in (("CACERT", ours.cert), ("CERT", expired.cert), ("KEY", expired.key)):
        monkeypatch.setenv(f"RAFTKV_{name}", str(path))
    return expired


def test_new_connections_use_the_latest_usable_certificate(
    ours: Authority, mine: Issued, from_environment: Issued, caplog
) -> None:
    with SyncClient(timeout_seconds=60, prefer_leader=False) as client:
        with SyncClient(timeout_seconds=0.5) as impatient, pytest.raises(UnreachableError):
            impatient.get("k")
        assert ours.issue("application") == from_environment
        client.put("k", "v")

        for damage in (partial(shutil.copy, mine.key), Path.unlink):
            damage(from_environment.key)
            caplog.clear()
            for _ in range(2):
                client.close()  # the next call needs a new connection
                assert client.get("k").text == "v"
            assert caplog.text.count("keeping the previous certificates") == 1


def test_logging_handler_can_use_the_client_while_the_files_are_unusable(
    ours: Authority, from_environment: Issued, monkeypatch
) -> None:
    ours.issue("application")
    with SyncClient(timeout_seconds=60, prefer_leader=False) as client:
        handler = logging.Handler()
        handler.emit = lambda _record: client.increment("warnings")
        monkeypatch.setattr(logging.getLogger("raftkv.client"), "handlers", [handler])
        from_environment.key.unlink()
        assert client.get("warnings").text == "1"


def test_command_uses_a_certificate_that_is_renewed_while_it_runs(
    ours: Authority, from_environment: Issued, mutual_node, monkeypatch
) -> None:
    create_client = Session.client

    def renew_after_creating(*arguments, **options):
        client = create_client(*arguments, **options)
        ours.issue("application")
        return client

    monkeypatch.setattr(Session, "client", renew_after_creating)
    assert CliRunner().invoke(main, ["put", "k", "v", "--timeout", "60s"]).exit_code == 0
    assert mutual_node.get("k") == b"v"


PATCHED_LATER = """
import os, sys
from gevent import monkey
from raftkv.client import SyncClient, ssl_context

url, cacert, forks = sys.argv[1:]
client = SyncClient(url, ssl=ssl_context(cacert=cacert), timeout_seconds=30)
if forks == "True" and os.fork():
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
monkey.patch_all()
with client.lock("jobs"):
    client.put("k", "v")
"""


@pytest.mark.long
@pytest.mark.parametrize("forks", [False, True])
def test_given_context_is_used_after_its_class_was_replaced(ours: Authority, forks: bool) -> None:
    with embedded_node(**tls_flags(ours)) as node:
        program = [sys.executable, "-Wignore", "-c", PATCHED_LATER]
        subprocess.run([*program, node.url, ours.cert, str(forks)], check=True, timeout=100)
        assert node.get("k") == b"v"


async def test_ca_without_key_identifiers_is_trusted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = Authority(tmp_path, is_old=True)
    options = {"fail_fast": True, "timeout_seconds": 60}
    with embedded_node(**tls_flags(old)) as node:
        async with Client([node.url], ssl=ssl_context(cacert=old.cert), **options) as client:
            await client.increment(b"n")
        monkeypatch.setenv("SSL_CERT_FILE", str(old.cert))  # stands in for a system CA
        async with Client([node.url], **options) as client:
            await client.increment(b"n")
        assert node.get("n") == b"2"


async def test_untrusted_node_receives_no_request(ours: Authority, theirs: Authority) -> None:
    with embedded_node(**tls_flags(theirs)) as node:
        context = ssl_context(cacert=ours.cert)
        async with Client(
            [node.url], ssl=context, token="s3cret", fail_fast=True, timeout_seconds=60
        ) as client:
            with pytest.raises(UnreachableError, match="certificate is not trusted"):
                await client.put(b"k", b"v")
        assert not served_routes(node)


async def test_http_to_an_https_port_fails_immediately_with_a_hint(ours: Authority) -> None:
    skip = skippable_clock()
    with embedded_node(**tls_flags(ours)) as node:
        plain = node.url.replace("https", "http")
        pattern = f"{plain} requires https: use {node.url}"
        async with Client([plain], timeout_seconds=3600) as client:
            with pytest.raises(UnreachableError, match=pattern):
                await client.get(b"k")
            with pytest.raises(OutcomeUnknownError, match=pattern):
                await client.put(b"k", b"v")
            watch = client.watch(key=b"k")  # it retries until its deadline
            watch.on_status = lambda error: skip(3600 if pattern in str(error) else 0)
            with pytest.raises(UnreachableError, match=pattern):
                await watch.__aenter__()
        assert not served_routes(node)


async def test_https_to_an_http_port_fails_with_a_hint(node) -> None:
    secure = node.direct_url.replace("http", "https")
    async with Client([secure], fail_fast=True, timeout_seconds=60) as client:
        with pytest.raises(UnreachableError, match=f"not https: use {node.direct_url}"):
            await client.put(b"k", b"v")
    assert served_routes(node) <= {"(none)"}  # the handshake counts as a malformed request


async def test_missing_client_certificate_fails(ours: Authority, mutual_node) -> None:
    context = ssl_context(cacert=ours.cert)
    async with Client([mutual_node.url], ssl=context, timeout_seconds=0.5) as client:
        with pytest.raises(UnreachableError):
            await client.get(b"k")
    assert not served_routes(mutual_node)


def test_closing_leaves_no_socket_of_an_interrupted_request(ours: Authority) -> None:
    with embedded_node(**tls_flags(ours)) as node, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", ResourceWarning)
        context = ssl_context(cacert=ours.cert)
        for _ in range(10):  # the node's side of the TLS shutdown can happen to be in time
            with SyncClient(node.url, ssl=context, timeout_seconds=60) as client:
                client.put("k", "v")  # starts the search for the leader
                client.watch(key="k").__enter__()
        gc.collect()
    assert [str(warning.message) for warning in caught] == []


def test_tls_works_with_uvloop(ours: Authority) -> None:
    async def read(url):
        async with Client(url, ssl=ssl_context(cacert=ours.cert), timeout_seconds=60) as client:
            return await client.get("k")

    with embedded_node(**tls_flags(ours)) as node:
        node.put("k", "v")
        assert uvloop.run(read(node.url)).value == b"v"


def test_invalid_files_are_named(ours: Authority, mine: Issued, theirs: Authority) -> None:
    with pytest.raises(ValueError, match=r"CA .*client\.key"):
        ssl_context(cacert=mine.key)
    with pytest.raises(ValueError, match=r"CA .*gone\.pem"):
        ssl_context(cacert=ours.cert.with_name("gone.pem"))
    with pytest.raises(ValueError, match=r"client\.pem .* key"):
        ssl_context(cert=mine.cert, key=theirs.issue("client").key)
    with pytest.raises(ValueError, match=r"key .* certificate"):
        ssl_context(key=mine.key)


def test_command_line_names_invalid_files(mine: Issued) -> None:
    for flags in (("--cacert", str(mine.key)), ("--key", str(mine.key)), ("--cert", "/gone")):
        failed = CliRunner().invoke(main, ["get", "k", *flags])
        assert failed.exit_code == 2
        assert failed.stderr.count("Error") == 1
