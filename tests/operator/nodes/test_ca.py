"""The generated CA, and TLS connections to nodes that use it."""

import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from raftkv_operator.model.errors import NodeError, NodeRefusedError
from raftkv_operator.model.status import CaRecord
from raftkv_operator.nodes.ca import generate_ca
from raftkv_operator.nodes.client import Channel, HttpNodes
from raftkv_operator.planner.actions import CreateCa, describe
from raftkv_operator.planner.encryption import fingerprint
from tests.operator.nodes.support import STATUS

NOW = datetime.now(UTC)
SERVICE = "demo.shop.svc"


def ca(name: str = "demo", namespace: str = "shop") -> CreateCa:
    return generate_ca(name, namespace, cluster_domain="cluster.local", now=NOW)


def leaf(result: CreateCa, path: Path, *hosts: str) -> ssl.SSLContext:
    """Run a server with a certificate issued as a node would issue it."""
    issuer = x509.load_pem_x509_certificate(result.certificate.encode())
    issuer_key = serialization.load_pem_private_key(result.key.encode(), None)
    assert isinstance(issuer_key, ec.EllipticCurvePrivateKey)
    key = ec.generate_private_key(ec.SECP256R1())
    names = [x509.DNSName(host) for host in hosts if not host[0].isdigit()]
    addresses = [x509.IPAddress(ip_address(host)) for host in hosts if host[0].isdigit()]
    authority_key = x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key())
    certificate = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "node")]))
        .issuer_name(issuer.subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(NOW - timedelta(hours=1))
        .not_valid_after(NOW + timedelta(days=7))
        .add_extension(x509.SubjectAlternativeName([*names, *addresses]), critical=False)
        .add_extension(authority_key, critical=False)
        .sign(issuer_key, hashes.SHA256())
    )
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    path.write_bytes(certificate.public_bytes(serialization.Encoding.PEM) + private)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path)
    return context


@asynccontextmanager
async def served(
    context: ssl.SSLContext | None, handler: Callable[[web.Request], Awaitable[web.Response]]
) -> AsyncIterator[HttpNodes]:
    app = web.Application()
    app.router.add_route("*", "/{path:.*}", handler)
    server = TestServer(app)
    await server.start_server(ssl=context)
    async with aiohttp.ClientSession() as session:
        try:
            yield HttpNodes(session, port=server.port or 0)
        finally:
            await server.close()


async def says_who(request: web.Request) -> web.Response:
    if request.headers.get("Authorization") != "Bearer secret":
        return web.json_response({"detail": "who are you?"}, status=401)
    return web.json_response(STATUS)


def channel(result: CreateCa, token: str | None = "secret") -> Channel:
    context = ssl.create_default_context(cadata=result.certificate)
    return Channel(context, SERVICE, token)


async def test_node_with_a_valid_certificate_receives_the_token(tmp_path: Path) -> None:
    result = ca()
    context = leaf(
        result, tmp_path / "leaf.pem", SERVICE, "demo-0.demo-peers.shop.svc", "127.0.0.1"
    )
    async with served(context, says_who) as nodes:
        status = await nodes.through(channel(result)).status("127.0.0.1")
        assert status.name == "demo-0"
        with pytest.raises(NodeRefusedError, match="who are you"):
            await nodes.through(channel(result, None)).status("127.0.0.1")


async def test_token_is_not_sent_to_other_servers(tmp_path: Path) -> None:
    """Covers another cluster's node, the same name under another CA, and plain text."""
    result, other = ca(), ca()
    asked: list[str | None] = []

    async def listen(request: web.Request) -> web.Response:
        asked.append(request.headers.get("Authorization"))
        return web.json_response(STATUS)

    stranger = leaf(other, tmp_path / "other.pem", SERVICE)
    misnamed = leaf(result, tmp_path / "misnamed.pem", "localhost")
    for context in (stranger, misnamed, None):
        async with served(context, listen) as nodes:
            with pytest.raises(NodeError):
                await nodes.through(channel(result)).status("127.0.0.1")
    assert asked == []


@pytest.mark.parametrize("host", ["example.com", "other.shop.svc", "demo.other.svc"])
async def test_stolen_key_can_impersonate_only_this_cluster(tmp_path: Path, host: str) -> None:
    result = ca()
    context = leaf(result, tmp_path / "leaf.pem", SERVICE, host)
    async with served(context, says_who) as nodes:
        with pytest.raises(NodeError, match="permitted subtree violation"):
            await nodes.through(channel(result)).status("127.0.0.1")


@pytest.mark.parametrize(
    "host",
    [
        "demo",
        "demo.shop",
        "demo.shop.svc.cluster.local",
        "demo-4.demo-peers.shop.svc",
        "demo-4.demo-peers.shop.svc.cluster.local",
        "localhost",
        "127.0.0.1",
    ],
)
async def test_every_name_of_the_cluster_may_be_in_a_certificate(tmp_path: Path, host: str) -> None:
    result = ca()
    context = leaf(result, tmp_path / "leaf.pem", SERVICE, host)
    async with served(context, says_who) as nodes:
        assert (await nodes.through(channel(result)).status("127.0.0.1")).name == "demo-0"


def test_longest_names_fit_into_a_certificate() -> None:
    result = ca("a" * 40, "b" * 63)
    record = CaRecord(secret=result.secret, certificate=result.certificate, at="")
    assert result.secret == f"{'a' * 40}-ca-{fingerprint(record)[:8]}"


def test_key_is_never_logged() -> None:
    result = ca()
    assert "PRIVATE" in result.key
    assert "PRIVATE" not in f"{result!r} {result} {describe(result)} {[result]}"
