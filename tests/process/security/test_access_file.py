"""Three real nodes migrate to TLS and back, driven by an access file as on Kubernetes."""

import asyncio
import json
import signal
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from tests.process.security.credentials import (
    AUDIENCE,
    CHECKOUT,
    ISSUER,
    KEY,
    OPERATOR,
    AccessFile,
    curl,
    make_authority,
    metric,
    token,
)
from tests.server.auth.service_accounts import jwks
from tests.support.cluster import Cluster, NodeProcess
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.process


class Load:
    """Writes through each node in turn and records the failures."""

    def __init__(self, cluster: Cluster, tls: ssl.SSLContext | None = None) -> None:
        self._cluster = cluster
        self._tls = tls
        self.failures: list[str] = []
        self.written = 0
        self.restarting: set[str] = set()  # nodes that are being restarted

    async def run(self, number: int) -> None:
        timeout = aiohttp.ClientTimeout(total=10)
        async with aiohttp.ClientSession(timeout=timeout) as session:
            while True:
                for node in self._cluster.nodes:
                    if node.name in self.restarting:
                        continue
                    try:
                        scheme = "http" if self._tls is None else "https"
                        url = f"{scheme}://127.0.0.1:{node.port}/v1/kv/{number}"
                        async with session.put(url, data=b"1", ssl=self._tls or True) as response:
                            if response.status >= 300:
                                self.failures.append(f"{response.status} {await response.text()}")
                    except (aiohttp.ClientError, OSError) as error:
                        if node.name not in self.restarting:
                            self.failures.append(repr(error))
                    self.written += 1
                await asyncio.sleep(0.005)


def tls_of(status: dict[str, Any] | None) -> dict[str, Any]:
    assert status is not None
    found: dict[str, Any] = status["tls"]
    return found


async def reached(cluster: Cluster, step: int, nodes: Sequence[NodeProcess] = ()) -> None:
    async def poll() -> bool:
        statuses = [await cluster.status(node) for node in nodes or cluster.nodes]
        return all(each and tls_of(each)["step"] == step for each in statuses)

    await until(poll, 20, what=f"step {step} everywhere")


async def restart(cluster: Cluster, node: NodeProcess, load: Load) -> None:
    """Restart a node gracefully after moving its clients elsewhere, as Kubernetes does."""
    load.restarting.add(node.name)
    node.send_signal(signal.SIGTERM)
    await node.wait_exit(30)
    node.start()
    await cluster.wait_ready()
    load.restarting.discard(node.name)


@pytest.mark.long
@pytest.mark.timeout(300)  # six sequential restarts
async def test_from_plain_text_to_tls_and_back_without_a_failed_request(tmp_path: Path) -> None:
    access = AccessFile(tmp_path)
    access.write(0)
    certs = make_authority(tmp_path / "certs")
    flags = ("--authority", str(certs), "--access-file", str(access.path), "--drain-seconds", "1")
    async with Cluster(tmp_path, extra=flags) as cluster:
        await cluster.wait_leader()
        load = Load(cluster)
        workers = [asyncio.create_task(load.run(number)) for number in range(3)]
        for step in (1, 2):
            access.write(step)
            await reached(cluster, step)
        plain = [tls_of(await cluster.status(node))["plain_links"] for node in cluster.nodes]
        assert all(plain), "links that live are not cut"
        for node in cluster.nodes:
            await restart(cluster, node, load)
        plain = [tls_of(await cluster.status(node))["plain_links"] for node in cluster.nodes]
        assert plain == [0, 0, 0]
        for step in (3, 2, 1):
            access.write(step)
            await reached(cluster, step)
        for node in cluster.nodes:
            await restart(cluster, node, load)
        plain = [tls_of(await cluster.status(node))["plain_links"] for node in cluster.nodes]
        assert all(plain)
        access.write(0)
        await reached(cluster, 0)
        for worker in workers:
            worker.cancel()
        assert load.failures == []
        assert load.written > 200


@pytest.mark.long
@pytest.mark.timeout(300)  # four sequential restarts
async def test_ca_rotation_without_a_failed_request(tmp_path: Path) -> None:
    """Clients verify certificates and trust both CAs, as they do for a day on Kubernetes."""
    old, new = (make_authority(tmp_path / name) for name in ("old", "new"))
    trust = [(place / "ca.crt").read_text() for place in (old, new)]
    access = AccessFile(tmp_path)
    access.write(3, authorities=trust[0])
    flags = ("--authority", str(old), "--access-file", str(access.path), "--drain-seconds", "1")
    async with Cluster(tmp_path, extra=flags) as cluster:
        await cluster.wait_leader()
        load = Load(cluster, ssl.create_default_context(cadata="".join(trust)))
        workers = [asyncio.create_task(load.run(number)) for number in range(3)]

        async def trusted(count: int) -> bool:
            said = [tls_of(await cluster.status(node)) for node in cluster.nodes]
            return all(len(each["authorities"]) == count for each in said)

        access.write(3, authorities="".join(trust))
        await until(lambda: trusted(2), 20, what="all trust both")
        for node in cluster.nodes:
            node.arguments = [str(new) if each == str(old) else each for each in node.arguments]
            await restart(cluster, node, load)
        access.write(3, authorities=trust[1])
        await until(lambda: trusted(1), 20, what="the old one is forgotten")
        said = [tls_of(await cluster.status(node)) for node in cluster.nodes]
        assert all([each["issued_by"]] == each["authorities"] for each in said)
        await restart(cluster, cluster.nodes[0], load)  # it reconnects using only the new CA
        for worker in workers:
            worker.cancel()
        await asyncio.gather(*workers, return_exceptions=True)
        assert load.failures == []
        assert load.written > 100


@pytest.mark.long
async def test_a_node_without_the_flags_is_served_until_the_others_connect_by_tls(
    tmp_path: Path,
) -> None:
    access = AccessFile(tmp_path)
    access.write(1)
    certs = make_authority(tmp_path / "certs")
    flags = ("--authority", str(certs), "--access-file", str(access.path))
    cluster = Cluster(tmp_path, extra=flags)
    plain = cluster.nodes[1]
    others = [node for node in cluster.nodes if node is not plain]
    good = plain.arguments
    plain.arguments = good[: -len(flags)]
    async with cluster:
        for node in cluster.nodes:
            assert '"revision"' in curl("-X", "PUT", "-d", "1", f"{node.url}/v1/kv/a")
        for node in others:
            assert tls_of(await cluster.status(node))["plain_links"] > 0
        assert "tls" not in (await cluster.status(plain) or {})
        for node in cluster.nodes:
            node.kill()
            node.start()
            await cluster.wait_ready()
            assert curl(f"{node.url}/v1/kv/a") == "1"
        # At the next step, no node falls back to plain text for it.
        access.write(2)
        await reached(cluster, 2, others)
        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            node.start()
        hung_up = f"{plain.peer_port}: the peer disconnected during the TLS handshake"
        await until(lambda: hung_up in others[0].log.read_text(), 20, what="the reason is logged")
        plain.kill()
        plain.arguments = good
        plain.start()
        await cluster.wait_ready()

        async def encrypted() -> bool:
            statuses = [tls_of(await cluster.status(node)) for node in cluster.nodes]
            return not any(status["plain_links"] for status in statuses)

        await until(encrypted, 10, what="all links are encrypted")
        access.write(3)
        await reached(cluster, 3)
        plain.kill()
        plain.arguments = good[: -len(flags)]
        plain.start()
        refused = 'raftkv_peer_connections_refused_total{reason="tls"}'

        async def counted() -> bool:
            return metric(others[0].url, refused) > 0

        await until(counted, 20, what="plain text is refused and counted")
        assert curl(f"{plain.url}/readyz").startswith("[-]")
        assert '"revision"' in curl("-X", "PUT", "-d", "1", f"{others[0].url}/v1/kv/a")


@pytest.mark.long
async def test_service_account_tokens_work_on_both_ports(tmp_path: Path) -> None:
    access, admin_port = AccessFile(tmp_path), free_port()
    said = {
        "operator": OPERATOR,
        "tokens": {"issuer": ISSUER, "audience": AUDIENCE, "jwks": jwks(one=KEY)},
    }
    access.write(3, **said)
    certs = make_authority(tmp_path / "certs")
    flags = (
        *("--authority", str(certs), "--access-file", str(access.path)),
        *("--admin-addr", f"127.0.0.1:{admin_port}"),
    )
    trusted = ("--cacert", str(certs / "ca.crt"))

    def ask(url: str, subject: str | None, *more: str, **how: Any) -> int:
        shown = () if subject is None else ("-H", f"Authorization: Bearer {token(subject, **how)}")
        options = ("-o", str(tmp_path / "answer"), "-w", "%{http_code}")
        return int(curl(*trusted, *options, *shown, *more, url))

    async with Cluster(tmp_path, 1, flags) as cluster:
        (node,) = cluster.nodes
        secure = node.url.replace("http", "https")
        admin = f"https://127.0.0.1:{admin_port}"
        put = ("-X", "PUT", "-d", "1")
        assert ask(f"{secure}/v1/kv/a/b", None, *put) == 201, "no grants: as today"
        assert ask(f"{admin}/v1/status", None) == 401
        assert ask(f"{admin}/v1/status", CHECKOUT) == 403
        assert ask(f"{admin}/v1/status", OPERATOR) == 200
        assert ask(f"{admin}/v1/maintenance/snapshot", OPERATOR, "-X", "POST") == 200

        access.write(3, **said, grants=[{"subject": CHECKOUT, "role": "write", "prefix": "a/"}])

        async def closed() -> bool:
            return ask(f"{secure}/v1/kv/a/b", None, *put) == 401

        await until(closed, 10, what="a token is needed")
        assert ask(f"{secure}/v1/kv/a/b", CHECKOUT, *put) == 200
        assert ask(f"{secure}/v1/kv/b", CHECKOUT, *put) == 403
        assert ask(f"{secure}/v1/kv/a/b", CHECKOUT, *put, audience="raftkv.io/shop/other") == 401
        assert f"audience must be {AUDIENCE}" in (tmp_path / "answer").read_text()
        assert ask(f"{secure}/v1/kv/a/b", CHECKOUT, *put, seconds=-100) == 401
        assert ask(f"{secure}/v1/kv/a/b", "system:serviceaccount:shop:spy", *put) == 403
        status = await cluster.status(node)
        assert status is None or "tls" not in status, "a token is needed for it, too"

        access.write(3, "Required", **said)
        plain = f"{node.url}/v1/kv/a/b"

        async def told() -> bool:
            return "requires TLS" in curl(*put, plain)

        await until(told, 10, what="plain text is refused")
        assert ask(f"{secure}/v1/kv/a/b", None, *put) == 200
        lines = [line for line in node.log.read_text().splitlines() if "raftkv.audit" in line]
        told_of = [(each["who"], each["status"]) for each in map(json.loads, lines)]
        assert ("ops/raftkv-operator", 200) in told_of
        assert ("shop/checkout", 403) in told_of
        assert not any("eyJ" in line for line in lines), "no token is shown"
