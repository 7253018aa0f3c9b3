"""Mounted credentials, and the arguments that override them."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli.main import main
from raftkv.client import AccessError, Client, SyncClient, UnreachableError, defaults, ssl_context
from raftkv.client.transport import identity as module
from tests.client.support import node_with_tokens, served_routes, shown, tls_flags
from tests.support.certificates import Authority
from tests.support.dead_addresses import REFUSED
from tests.support.embedded import embedded_node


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


async def test_endpoint_without_scheme_uses_https_and_the_mounted_token(
    mounted: Path, ca: Authority, tmp_path: Path
) -> None:
    with node_with_tokens(tmp_path, "first", **tls_flags(ca)) as node:
        address = node.url.removeprefix("https://")
        async with Client([address], fail_fast=True, timeout_seconds=60) as client:
            assert client.endpoints[0].scheme == "https"
            await client.put(b"first/k", b"v")
        arguments = ["get", "first/k", "--endpoint", address, "--timeout", "60s"]
        found = await asyncio.to_thread(CliRunner().invoke, main, arguments)
        assert (found.exit_code, found.output) == (0, "v")


async def test_rotated_token_and_ca_are_reloaded(
    mounted: Path, ca: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0.0
    monkeypatch.setattr(module, "monotonic", lambda: now)
    other = Authority(tmp_path / "other", "other")
    with (
        node_with_tokens(tmp_path, "first", "second", **tls_flags(ca)) as node,
        node_with_tokens(tmp_path, "second", **tls_flags(other)) as new,
    ):
        async with Client([node.url], prefer_leader=False, timeout_seconds=60) as client:
            await client.put(b"first/k", b"v")
            (mounted / "token").write_text("second")
            (mounted / "ca.crt").write_bytes(other.cert.read_bytes())
            now = 59.0
            await client.put(b"first/k", b"v")
            now = 61.0
            await client.put(b"second/k", b"v")
            with pytest.raises(AccessError):
                await client.put(b"first/k", b"v")
            await client.status(new.url)
            assert served_routes(new) == {"/v1/status"}
            # A partly written update must not discard the current credentials.
            (mounted / "token").write_text("")
            now = 122.0
            await client.put(b"second/k", b"v")


def test_threads_that_connect_together_all_trust_the_mounted_ca(mounted, ca, monkeypatch) -> None:
    """The first write of a `SyncClient` starts a thread that looks for the leader."""

    def load_slowly():
        monkeypatch.setattr("raftkv.client.transport.context.ssl_context", ssl_context)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(client.put, "k", "v").result()
        return ssl_context()

    monkeypatch.setattr("raftkv.client.transport.context.ssl_context", load_slowly)
    with (
        embedded_node(**tls_flags(ca)) as node,
        SyncClient(node.url, fail_fast=True, prefer_leader=False, timeout_seconds=60) as client,
    ):
        assert client.get("k").text == "v"


def test_ca_is_reloaded_also_with_a_given_token(mounted, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(module, "READ_AGAIN_SECONDS", 0)
    new = Authority(tmp_path / "new")
    with (
        node_with_tokens(tmp_path, "given", **tls_flags(new)) as node,
        SyncClient(node.url, token="given", fail_fast=True, timeout_seconds=60) as client,
    ):
        with pytest.raises(UnreachableError, match="not trusted"):
            client.get("given/k")
        (mounted / "ca.crt").write_bytes(new.cert.read_bytes())
        assert client.get("given/k") is None


async def test_arguments_override_mounted_credentials(
    mounted: Path, ca: Authority, tmp_path: Path
) -> None:
    with node_with_tokens(tmp_path, "first", "mine") as node:
        async with Client([node.url], token="mine", timeout_seconds=60) as client:
            assert client.endpoints[0].scheme == "http"
            await client.put(b"mine/k", b"v")
            assert shown(node) == {"Bearer mine"}
        async with Client([node.url], timeout_seconds=60) as client:
            await client.put(b"first/k", b"v")
    theirs = Authority(tmp_path / "theirs", "theirs")
    with embedded_node(**tls_flags(ca)) as node:
        given = ssl_context(cacert=theirs.cert)
        async with Client([node.url], ssl=given, fail_fast=True, timeout_seconds=60) as client:
            with pytest.raises(UnreachableError, match="certificate is not trusted"):
                await client.put(b"k", b"v")
        assert not served_routes(node), "nothing was said to a stranger"


def test_mounted_endpoints_are_used_unless_others_are_configured(
    node, mounted: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def uses_the_node(*arguments: str) -> bool:
        with SyncClient(*arguments, fail_fast=True) as client:
            has_node = node.url in [str(each).rstrip("/") for each in client.endpoints]
        options = [f"--endpoint={each}" for each in arguments]
        assert (CliRunner().invoke(main, ["put", "k", "v", *options]).exit_code == 0) is has_node
        return has_node

    (mounted / "token").unlink()
    (mounted / "ca.crt").unlink()
    monkeypatch.delenv("RAFTKV_ENDPOINTS", raising=False)
    (mounted / "endpoints").write_text(f"\ufeff{REFUSED}, {node.url}\r\n")
    assert uses_the_node()
    assert not uses_the_node(REFUSED)
    monkeypatch.setenv("RAFTKV_ENDPOINTS", REFUSED)
    assert not uses_the_node()


async def test_no_mounted_credentials(
    node, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(defaults, "USUAL_PLACE", tmp_path / "none")
    for value in (None, ""):
        if value is None:
            monkeypatch.delenv("RAFTKV_IDENTITY", raising=False)
        else:
            monkeypatch.setenv("RAFTKV_IDENTITY", value)
        async with Client([node.url.removeprefix("http://")], timeout_seconds=60) as client:
            await client.put(b"k", b"v")
        assert shown(node) == {None}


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
    with pytest.raises(ValueError, match=r"has no token, ca\.crt or endpoints"):
        Client([REFUSED])
