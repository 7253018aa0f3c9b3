"""The API client: server verification, authentication and credential renewal."""

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from raftkv_operator.kube.api_client import load_api_client
from raftkv_operator.kube.rest import Kube
from raftkv_operator.model.errors import ForbiddenError, KubeError
from raftkv_operator.resources import CONFIG_MAP
from tests.operator.kubeconfig import Kubeconfig
from tests.support.certificates import LOOPBACK, Authority


class ApiServer:
    """A server that accepts one token."""

    def __init__(self, good_token: str) -> None:
        self.good_token = good_token
        self.shown: list[str] = []

    async def response(self, request: web.Request) -> web.Response:
        self.shown.append(request.headers.get("Authorization", ""))
        if self.shown[-1] != f"Bearer {self.good_token}":
            return web.json_response({"message": "Unauthorized"}, status=401)
        return web.json_response({"metadata": {"name": "a"}})

    @asynccontextmanager
    async def serve(self, ca: Authority, *, names: str = LOOPBACK) -> AsyncIterator[str]:
        issued = ca.issue("kubernetes", names=names)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(issued.cert, issued.key)
        app = web.Application()
        app.router.add_get("/{path:.*}", self.response)
        server = TestServer(app)
        await server.start_server(ssl=context)
        try:
            yield str(server.make_url("")).rstrip("/")
        finally:
            await server.close()


async def test_ca_without_key_identifiers_is_trusted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca = Authority(tmp_path, is_old=True)
    async with ApiServer("a").serve(ca) as url:
        kubeconfig = Kubeconfig(tmp_path, url, ca)
        kubeconfig.hand_out("a")
        monkeypatch.setenv("KUBECONFIG", str(kubeconfig.path))
        async with Kube(await load_api_client()) as kube:
            assert await kube.get(CONFIG_MAP, "default", "a")


async def test_unknown_ca_is_not_trusted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    api_server = ApiServer("a")
    async with api_server.serve(Authority(tmp_path / "theirs")) as url:
        kubeconfig = Kubeconfig(tmp_path, url, Authority(tmp_path / "ours"))
        kubeconfig.hand_out("a")
        monkeypatch.setenv("KUBECONFIG", str(kubeconfig.path))
        async with Kube(await load_api_client()) as kube:
            with pytest.raises(KubeError, match="certificate verify failed"):
                await kube.get(CONFIG_MAP, "default", "a")
    assert not api_server.shown


async def test_tls_server_name_from_kubeconfig_is_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca = Authority(tmp_path)
    async with ApiServer("a").serve(ca, names="DNS:inside.example") as url:
        kubeconfig = Kubeconfig(tmp_path, url, ca, **{"tls-server-name": "inside.example"})
        kubeconfig.hand_out("a")
        monkeypatch.setenv("KUBECONFIG", str(kubeconfig.path))
        async with Kube(await load_api_client()) as kube:
            assert await kube.get(CONFIG_MAP, "default", "a")


async def test_login_plugin_runs_again_when_its_token_expires(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ca, api_server = Authority(tmp_path), ApiServer("first")
    async with api_server.serve(ca) as url:
        kubeconfig = Kubeconfig(tmp_path, url, ca)
        kubeconfig.hand_out("first")
        monkeypatch.setenv("KUBECONFIG", str(kubeconfig.path))
        async with Kube(await load_api_client()) as kube:
            assert await kube.get(CONFIG_MAP, "default", "a")
            api_server.good_token = "second"
            kubeconfig.hand_out("second")
            assert await kube.get(CONFIG_MAP, "default", "a")
            assert api_server.shown == ["Bearer first", "Bearer first", "Bearer second"]
            # A permanent rejection must not cause endless retries.
            api_server.good_token = "third"
            with pytest.raises(ForbiddenError, match="Unauthorized"):
                await kube.get(CONFIG_MAP, "default", "a")
            assert len(api_server.shown) == 4


@pytest.mark.parametrize("text", [None, "", "- a", "a: [", "current-context: a"])
async def test_error_names_an_empty_kubeconfig(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str | None
) -> None:
    path = tmp_path / "my-config"
    if text is not None:
        path.write_text(text)
    monkeypatch.setenv("KUBECONFIG", str(path))
    with pytest.raises(KubeError, match=r"no access to Kubernetes is configured: .*my-config: "):
        await load_api_client()
