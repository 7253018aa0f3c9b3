"""Certificate verification and TLS error messages."""

import ssl
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli.main import main
from raftkv.client import Client, OutcomeUnknownError, UnreachableError, ssl_context
from tests.certificates import Authority, Issued, be_strict
from tests.client.contract_server import contract_server


@pytest.fixture
def ours(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "ours")


@pytest.fixture
def mine(ours: Authority) -> Issued:
    return ours.issue("client")


@pytest.fixture
def theirs(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "theirs")


def server_context(ca: Authority, *, asks_clients: bool = False) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    node = ca.issue("node")
    context.load_cert_chain(node.cert, node.key)
    if asks_clients:
        context.load_verify_locations(str(ca.cert))
        context.verify_mode = ssl.CERT_REQUIRED
    return context


async def test_trusted_node_is_accepted(ours: Authority, mine: Issued) -> None:
    async with contract_server(server_context(ours, asks_clients=True)) as server:
        context = ssl_context(cacert=ours.cert, cert=mine.cert, key=mine.key)
        async with Client([server.url], ssl=context) as client:
            await client.put(b"k", b"v")
        assert len(server.executed) == 1


async def test_ca_without_key_identifiers_is_trusted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    be_strict(monkeypatch)
    old = Authority(tmp_path, is_old=True)
    async with contract_server(server_context(old)) as server:
        async with Client([server.url], ssl=ssl_context(cacert=old.cert), fail_fast=True) as client:
            await client.put(b"k", b"v")
        monkeypatch.setenv("SSL_CERT_FILE", str(old.cert))  # stands in for a system CA
        async with Client([server.url], fail_fast=True) as client:
            await client.put(b"k", b"v")
    assert len(server.executed) == 2


async def test_untrusted_node_receives_no_request(ours: Authority, theirs: Authority) -> None:
    async with contract_server(server_context(theirs)) as server:
        context = ssl_context(cacert=ours.cert)
        async with Client([server.url], ssl=context, token="s3cret", fail_fast=True) as client:
            with pytest.raises(UnreachableError, match="certificate is not trusted"):
                await client.put(b"k", b"v")
        assert not server.requests


async def test_http_to_an_https_port_fails_immediately_with_a_hint(ours: Authority) -> None:
    async with contract_server(server_context(ours)) as server:
        plain = server.url.replace("https", "http")
        pattern = f"{plain} requires https: use {server.url}"
        async with Client([plain], timeout_seconds=30) as client:
            with pytest.raises(UnreachableError, match=pattern):
                await client.get(b"k")
            with pytest.raises(OutcomeUnknownError, match=pattern):
                await client.put(b"k", b"v")
        async with Client([plain], timeout_seconds=0.3) as client:
            with pytest.raises(UnreachableError, match=pattern):
                await client.watch(key=b"k").__aenter__()
        assert not server.requests


async def test_https_to_an_http_port_fails_with_a_hint(ours: Authority) -> None:
    async with contract_server() as server:
        secure = server.url.replace("http", "https")
        async with Client([secure], fail_fast=True) as client:
            with pytest.raises(UnreachableError, match=f"not https: use {server.url}"):
                await client.put(b"k", b"v")
        assert not server.requests


async def test_missing_client_certificate_fails(ours: Authority) -> None:
    async with contract_server(server_context(ours, asks_clients=True)) as server:
        context = ssl_context(cacert=ours.cert)
        async with Client([server.url], ssl=context, timeout_seconds=0.5) as client:
            with pytest.raises(UnreachableError):
                await client.get(b"k")
        assert not server.requests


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
