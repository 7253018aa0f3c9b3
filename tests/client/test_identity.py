"""Mounted credentials, and the arguments that override them."""

import asyncio
import ssl
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli.main import main
from raftkv.client import Client, UnreachableError, ssl_context
from raftkv.client import identity as module
from tests.addresses import REFUSED
from tests.certificates import Authority
from tests.client.contract_server import ContractServer, contract_server


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "ours")


@pytest.fixture
def mounted(tmp_path: Path, ca: Authority, monkeypatch: pytest.MonkeyPatch) -> Path:
    place = tmp_path / "raftkv"
    place.mkdir()
    (place / "token").write_text("first\n")
    (place / "ca.crt").write_bytes("# für alle\n".encode() + ca.cert.read_bytes())
    monkeypatch.setenv("RAFTKV_IDENTITY", str(place))
    return place


def context(ca: Authority) -> ssl.SSLContext:
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    node = ca.issue("node")
    made.load_cert_chain(node.cert, node.key)
    return made


def shown(server: ContractServer) -> str | None:
    return server.requests[-1].headers.get("Authorization")


async def test_endpoint_without_scheme_uses_https_and_the_mounted_token(
    mounted: Path, ca: Authority
) -> None:
    async with contract_server(context(ca)) as server:
        async with Client([server.url.removeprefix("https://")], fail_fast=True) as client:
            assert client.endpoints[0].scheme == "https"
            await client.put(b"k", b"v")
        assert shown(server) == "Bearer first"
        arguments = ["get", "k", "--endpoint", server.url.removeprefix("https://")]
        found = await asyncio.to_thread(CliRunner().invoke, main, arguments)
        assert (found.exit_code, found.output) == (0, "v")
        assert shown(server) == "Bearer first"


async def test_rotated_token_and_ca_are_reloaded(
    mounted: Path, ca: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    monkeypatch.setattr(module, "monotonic", lambda: now)
    other = Authority(tmp_path / "other", "other")
    async with (
        contract_server(context(ca)) as server,
        contract_server(context(other)) as new,
        Client([server.url, new.url], prefer_leader=False) as client,
    ):
        await client.put(b"k", b"v")
        (mounted / "token").write_text("second")
        (mounted / "ca.crt").write_bytes(other.cert.read_bytes())
        now = 59.0
        await client.put(b"k", b"v")
        assert shown(server) == "Bearer first"
        now = 61.0
        await client.put(b"k", b"v")
        assert shown(server) == "Bearer second"
        await client.status(new.url)
        assert shown(new) == "Bearer second"
        # A partly written update must not discard the current credentials.
        (mounted / "token").write_text("")
        now = 122.0
        await client.put(b"k", b"v")
        assert shown(server) == "Bearer second"


async def test_arguments_override_mounted_credentials(
    mounted: Path, ca: Authority, tmp_path: Path
) -> None:
    async with contract_server() as server:
        async with Client([server.url], token="mine") as client:
            assert client.endpoints[0].scheme == "http"
            await client.put(b"k", b"v")
            assert shown(server) == "Bearer mine"
        async with Client([server.url]) as client:
            await client.put(b"k", b"v")
            assert shown(server) == "Bearer first"
    theirs = Authority(tmp_path / "theirs", "theirs")
    async with contract_server(context(ca)) as server:
        given = ssl_context(cacert=theirs.cert)
        async with Client([server.url], ssl=given, fail_fast=True) as client:
            with pytest.raises(UnreachableError, match="certificate is not trusted"):
                await client.put(b"k", b"v")
        assert not server.requests, "nothing was said to a stranger"


async def test_no_mounted_credentials(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(module, "USUAL_PLACE", tmp_path / "none")
    for value in (None, ""):
        if value is None:
            monkeypatch.delenv("RAFTKV_IDENTITY", raising=False)
        else:
            monkeypatch.setenv("RAFTKV_IDENTITY", value)
        async with contract_server() as server:
            async with Client([server.url.removeprefix("http://")]) as client:
                await client.put(b"k", b"v")
            assert shown(server) is None


def test_invalid_credentials_name_the_file(mounted: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, data, says in (
        ("token", b"two words", "token does not contain"),
        ("token", b"\xff\x00", "cannot be used"),
        ("ca.crt", b"not a certificate", "cannot be used"),
    ):
        before = (mounted / name).read_bytes()
        (mounted / name).write_bytes(data)
        with pytest.raises(ValueError, match=says) as caught:
            Client([REFUSED])
        assert "two words" not in str(caught.value)
        refused = CliRunner().invoke(
            main, ["get", "k", "--endpoint", REFUSED.removeprefix("http://")]
        )
        assert refused.exit_code == 2
        assert says in " ".join(refused.stderr.split())
        (mounted / name).write_bytes(before)
    monkeypatch.setenv("RAFTKV_IDENTITY", str(mounted / "gone"))
    with pytest.raises(ValueError, match="has neither a token nor a"):
        Client([REFUSED])
