"""The proxy variables apply to the API server, and never to nodes."""

import asyncio
import os
from collections.abc import AsyncIterator

import aiohttp
import pytest
from kubernetes.aio.client import Configuration

from raftkv_operator.kube.api_client import ApiClient, proxy_for
from raftkv_operator.kube.rest import Kube
from raftkv_operator.model.errors import KubeError, NodeError
from raftkv_operator.nodes.client import HttpNodes, open_node_session
from raftkv_operator.resources import CONFIG_MAP
from tests.support.dead_addresses import REFUSED

PROXY = "http://proxy.example:3128"
# Only the test's proxy sees this name, and it connects to nothing.
BEHIND_PROXY = "https://kubernetes.invalid"

# The forms that the manual names.
DIRECT = [
    ("10.96.0.1:443", ".svc, 10.96.0.0/12"),
    ("10.96.0.1:443", "10.96.0.1"),
    ("[fd00:10:96::1]:443", "fd00:10:96::/112"),
    ("api.example.com", "example.com"),
    ("api.example.com", ".example.com"),
    ("api.example.com", "*"),
]
PROXIED = [
    ("10.96.0.1:443", "10.97.0.0/16"),
    ("myexample.com", "example.com"),
    ("api.example.com", "*.example.com"),
    ("127.0.0.1:6443", ""),
]


@pytest.mark.parametrize(("server", "no_proxy"), DIRECT)
def test_exempt_server_is_reached_directly(server: str, no_proxy: str) -> None:
    assert proxy_for(f"https://{server}", {"HTTPS_PROXY": PROXY, "NO_PROXY": no_proxy}) is None


@pytest.mark.parametrize(("server", "no_proxy"), PROXIED)
def test_other_server_is_reached_through_the_proxy(server: str, no_proxy: str) -> None:
    assert proxy_for(f"https://{server}", {"HTTPS_PROXY": PROXY, "NO_PROXY": no_proxy}) == PROXY


@pytest.mark.parametrize(
    ("scheme", "variables", "expected"),
    [
        ("https", {}, None),
        ("https", {"https_proxy": PROXY}, PROXY),
        ("https", {"HTTPS_PROXY": PROXY, "https_proxy": "http://other"}, PROXY),
        ("https", {"HTTPS_PROXY": "", "https_proxy": PROXY}, PROXY),
        ("https", {"HTTPS_PROXY": "proxy.example:3128"}, PROXY),
        ("https", {"HTTP_PROXY": PROXY, "ALL_PROXY": PROXY}, None),
        ("http", {"HTTP_PROXY": PROXY, "HTTPS_PROXY": "http://other"}, PROXY),
        ("https", {"HTTPS_PROXY": PROXY, "no_proxy": "*"}, None),
        ("https", {"HTTPS_PROXY": PROXY, "NO_PROXY": "", "no_proxy": "*"}, None),
        ("https", {"HTTPS_PROXY": PROXY, "NO_PROXY": "other", "no_proxy": "*"}, PROXY),
        ("https", {"HTTPS_PROXY": "socks5://other", "NO_PROXY": "*"}, None),
    ],
)
def test_choice_of_variable(scheme: str, variables: dict[str, str], expected: str | None) -> None:
    assert proxy_for(f"{scheme}://10.96.0.1", variables) == expected


@pytest.mark.parametrize("proxy", ["socks5://me:secret@a", "http://me:secret@a:port", "http://"])
def test_unusable_proxy_is_reported_without_its_password(proxy: str) -> None:
    with pytest.raises(KubeError, match="HTTPS_PROXY must be") as caught:
        proxy_for("https://10.96.0.1", {"HTTPS_PROXY": proxy})
    assert "secret" not in str(caught.value)


@pytest.fixture
async def proxied(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[str]]:
    """Set the variables to a proxy that refuses everything, and yield the requests it gets."""
    requests: list[str] = []

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.append((await reader.readuntil(b"\r\n\r\n")).decode())
        writer.write(b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
            monkeypatch.delenv(name)
        for name in ("HTTP_PROXY", "HTTPS_PROXY"):
            monkeypatch.setenv(
                name, f"http://me:secret@127.0.0.1:{server.sockets[0].getsockname()[1]}"
            )
        yield requests


async def test_calls_and_watches_go_through_the_proxy(proxied: list[str]) -> None:
    async with Kube(ApiClient(Configuration(host=BEHIND_PROXY))) as kube:
        with pytest.raises(KubeError, match="proxy responded with 503") as caught:
            await kube.get(CONFIG_MAP, "default", "a")
        with pytest.raises(KubeError, match="proxy responded with 503"):
            await anext(kube.watch(CONFIG_MAP, None, since="1"))
    assert "secret" not in str(caught.value)
    assert len(proxied) == 2
    for request in proxied:
        assert request.startswith("CONNECT kubernetes.invalid:443 ")
        assert f"Proxy-Authorization: {aiohttp.encode_basic_auth('me', 'secret')}" in request


async def test_exempt_server_bypasses_the_proxy(
    proxied: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NO_PROXY", "127.0.0.0/8")
    async with Kube(ApiClient(Configuration(host=REFUSED))) as kube:
        with pytest.raises(KubeError, match="Cannot connect"):
            await kube.get(CONFIG_MAP, "default", "a")
    assert not proxied


async def test_proxy_url_of_the_kubeconfig_overrides_the_variables(
    proxied: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NO_PROXY", "*")
    configuration = Configuration(host=REFUSED, proxy=os.environ["HTTP_PROXY"])
    async with Kube(ApiClient(configuration)) as kube:
        with pytest.raises(KubeError, match="503"):
            await kube.get(CONFIG_MAP, "default", "a")
    assert len(proxied) == 1


async def test_nodes_are_never_reached_through_a_proxy(proxied: list[str]) -> None:
    async with open_node_session() as session:
        with pytest.raises(NodeError):
            await HttpNodes(session, port=int(REFUSED.rpartition(":")[2])).status("127.0.0.1")
    assert not proxied
