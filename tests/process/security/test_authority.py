"""Real nodes that issue their own certificates from a CA, as in docs/security.md."""

import json
import ssl
import subprocess
import time
from pathlib import Path

import aiohttp
import pytest

from raftkv.server.tls.certificates import read_ca
from tests.process.security.credentials import curl, make_authority, metric
from tests.support.cluster import COMMAND, Cluster
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.process


@pytest.mark.long
async def test_one_port_serves_http_and_https_with_matching_member_urls(tmp_path: Path) -> None:
    certs = make_authority(tmp_path / "certs")
    trusted = ("--cacert", str(certs / "ca.crt"))
    async with Cluster(tmp_path, extra=("--authority", str(certs))) as cluster:
        leader = await cluster.wait_leader()
        follower = next(node for node in cluster.nodes if node is not leader)
        plain, secure = follower.url, follower.url.replace("http", "https")
        put = curl(*trusted, "-X", "PUT", "--data-binary", "hello", f"{secure}/v1/kv/a")
        assert '"revision"' in put
        assert curl(f"{plain}/v1/kv/a") == "hello"
        assert curl(*trusted, f"{secure}/v1/kv/a") == "hello"
        assert "certificate" in curl(f"{secure}/v1/kv/a"), "nobody else vouches for it"
        for scheme, url in (("http", plain), ("https", secure)):
            members = json.loads(curl(*trusted, f"{url}/v1/cluster"))["members"]
            assert {member["client_url"].partition(":")[0] for member in members} == {scheme}
            moved = curl(*trusted, "-i", "-X", "PUT", "-d", "1", f"{url}/v1/kv/a?redirect=true")
            port = f"127.0.0.1:{leader.port}"
            assert f"location: {scheme}://{port}/v1/kv/a" in moved.lower()


@pytest.mark.long
async def test_peers_without_a_certificate_are_rejected(tmp_path: Path) -> None:
    certs = make_authority(tmp_path / "certs")
    foreign = make_authority(tmp_path / "foreign")
    async with Cluster(tmp_path, extra=("--authority", str(certs))) as cluster:
        victim = cluster.nodes[0]
        good = victim.arguments
        for arguments, says in (
            (good[:-2], "the peer disconnected"),
            ([*good[:-1], str(foreign)], "TLS: self-signed certificate"),
        ):
            victim.kill()
            victim.arguments = arguments
            victim.start()

            async def is_told(output: str = says) -> bool | None:
                return (
                    f"127.0.0.1:{cluster.nodes[1].peer_port}: {output}" in victim.log_tail() or None
                )

            await until(is_told, 20, what="the victim says why")
            assert curl(f"{victim.url}/readyz").startswith("[-]")
            leader = await cluster.wait_leader()
            assert '"revision"' in curl("-X", "PUT", "-d", "1", f"{leader.url}/v1/kv/a")
        refused = 'raftkv_peer_connections_refused_total{reason="tls"}'
        assert metric(cluster.nodes[1].url, refused) >= 1
        assert "wrong version number" in cluster.nodes[1].log.read_text()
        victim.kill()
        victim.arguments = good
        victim.start()
        await cluster.wait_ready()


@pytest.mark.long
async def test_own_server_certificate_disables_plain_http(tmp_path: Path) -> None:
    certs = make_authority(tmp_path / "certs")
    other = make_authority(tmp_path / "other")
    pair = tmp_path / "pair.pem"
    pair.write_bytes(read_ca(other).issue("localhost", (), time.time()).pem)
    flags = ("--authority", str(certs), "--tls-cert", str(pair), "--tls-key", str(pair))
    context = ssl.create_default_context(cafile=str(other / "ca.crt"))
    async with Cluster(tmp_path, 1, flags, tls=context) as cluster:
        (node,) = cluster.nodes
        plain = node.url.replace("https", "http")
        for method in ("GET", "PUT"):
            output = curl("-i", "-X", method, "-d", "1" * 100_000, f"{plain}/v1/kv/a")
            assert output.startswith("HTTP/1.1 400")
            assert "requires TLS" in output
        async with aiohttp.ClientSession() as session, session.get(f"{plain}/readyz") as response:
            assert response.status == 400


@pytest.mark.long
def test_ca_for_other_hosts_fails_startup_with_a_short_error(tmp_path: Path) -> None:
    certs = make_authority(tmp_path / "certs", "n1.example")
    ended = subprocess.run(
        [
            *COMMAND, "node", "--data", str(tmp_path / "data"), "--authority", str(certs),
            "--addr", f"127.0.0.1:{free_port()}", "--advertise-peer", "n2.example:7401",
        ],
        capture_output=True, check=False, timeout=30, text=True,
    )  # fmt: skip
    assert ended.returncode == 1
    assert "raftkv certs --extend DIR n2.example" in ended.stderr
    assert "Traceback" not in ended.stderr
    assert not (tmp_path / "data").exists()
