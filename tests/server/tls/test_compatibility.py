"""The built-in CAs and intermediate CAs, verified by the TLS libraries that clients really use."""

import asyncio
import shutil
import ssl
import subprocess
import sys
import time
from datetime import UTC, datetime
from ipaddress import ip_network
from pathlib import Path

import pytest
from cryptography import x509

from raftkv.client import ssl_context
from raftkv.server.config.flags import parse_flags
from raftkv.server.config.settings import resolve
from raftkv.server.metrics import Metrics
from raftkv.server.process.security import Security
from raftkv.server.tls.certificates import CaError, create_ca, read_ca
from raftkv.server.tls.contexts import ServerTls, TlsFiles
from raftkv_operator.nodes.ca import generate_ca
from tests.server.tls.support import name_of, shake
from tests.support.certificates import DatedCertificate
from tests.support.cluster import Cluster

create = DatedCertificate.create

# Each program takes a CA file and a port, and connects by name and by address.
GRPCIO = """
import grpc, sys
credentials = grpc.ssl_channel_credentials(open(sys.argv[1], "rb").read())
options = [("grpc.enable_http_proxy", 0), ("grpc.dns_enable_srv_queries", 0)]
for host in ("localhost", "127.0.0.1"):
    with grpc.secure_channel(f"{host}:{sys.argv[2]}", credentials, options) as channel:
        channel.unary_unary("/etcdserverpb.Maintenance/Status")(b"", timeout=20)
"""
OBSTORE = """
import sys
from obstore.store import HTTPStore
options = {"root_certificate": open(sys.argv[1]).read()}
for host in ("localhost", "127.0.0.1"):
    url = f"https://{host}:{sys.argv[2]}"
    HTTPStore.from_url(url, client_options=options, retry_config={"max_retries": 0}).get("livez")
"""
PYTHON = """
import http.client, ssl, sys
context = ssl.create_default_context(cafile=sys.argv[1])
context.verify_flags |= ssl.VERIFY_X509_STRICT
for host in ("localhost", "127.0.0.1"):
    http.client.HTTPSConnection(host, int(sys.argv[2]), context=context).connect()
"""
GO = """
package main
import ("crypto/tls"; "crypto/x509"; "os")
func main() {
    pem, _ := os.ReadFile(os.Args[1])
    roots := x509.NewCertPool()
    roots.AppendCertsFromPEM(pem)
    for _, host := range []string{"localhost", "127.0.0.1"} {
        if _, err := tls.Dial("tcp", host+":"+os.Args[2], &tls.Config{RootCAs: roots}); err != nil {
            panic(err)
        }
    }
}
"""
JAVA = """
import java.security.*;
import javax.net.ssl.*;
class Main {
    public static void main(String[] args) throws Exception {
        var store = KeyStore.getInstance("PKCS12");
        store.load(null, null);
        store.setCertificateEntry("ca", java.security.cert.CertificateFactory.getInstance("X.509")
            .generateCertificate(new java.io.FileInputStream(args[0])));
        var trust = TrustManagerFactory.getInstance("PKIX");
        trust.init(store);
        var context = SSLContext.getInstance("TLS");
        context.init(null, trust.getTrustManagers(), null);
        for (var host : new String[] {"localhost", "127.0.0.1"}) {
            var socket = (SSLSocket) context.getSocketFactory()
                .createSocket(host, Integer.parseInt(args[1]));
            var parameters = socket.getSSLParameters();
            parameters.setEndpointIdentificationAlgorithm("HTTPS");
            socket.setSSLParameters(parameters);
            socket.startHandshake();
        }
    }
}
"""
# By library: the command, the program's file name, and its source.
CLIENTS = {
    "BoringSSL": ((sys.executable,), "client.py", GRPCIO),
    "rustls": ((sys.executable,), "client.py", OBSTORE),
    "OpenSSL": ((sys.executable,), "client.py", PYTHON),
    "Go": (("go", "run"), "client.go", GO),
    "Java": (("java",), "Main.java", JAVA),
}


def built_in_ca(creator: str) -> tuple[str, str]:
    if creator == "node":
        certificate, key = create_ca(["example.com", "10.0.0.0/8"], time.time())
        return certificate.decode(), key.decode()
    ca = generate_ca("demo", "shop", cluster_domain="cluster.local", now=datetime.now(UTC))
    return ca.certificate, ca.key


def write_ca_dir(directory: Path, certificates: str, key: str) -> Path:
    directory.mkdir()
    (directory / "ca.crt").write_text(certificates)
    (directory / "ca.key").write_text(key)
    return directory


def load(ca_dir: Path) -> Security:
    settings = resolve(parse_flags(data=ca_dir, ca_dir=ca_dir), "localhost")
    security = Security(settings, Metrics(), lambda _: None)
    security.load()
    return security


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize("library", CLIENTS)
async def test_real_clients_accept_every_kind_of_ca(tmp_path: Path, library: str) -> None:
    command, file_name, source = CLIENTS[library]
    if shutil.which(command[0]) is None:
        pytest.skip(f"{command[0]} is not installed")
    (tmp_path / file_name).write_text(source)
    root = create("root", is_ca=True)
    intermediate = create("intermediate", issuer=root, is_ca=True)
    cas = {
        "node": built_in_ca("node"),
        "operator": built_in_ca("operator"),
        "intermediate": (intermediate.pem, intermediate.key_pem),
    }

    async def connect(trusted: str, port: int) -> subprocess.CompletedProcess[str]:
        (tmp_path / "trusted.pem").write_text(trusted)
        arguments = [*command, file_name, "trusted.pem", str(port)]
        return await asyncio.to_thread(
            subprocess.run, arguments, cwd=tmp_path, capture_output=True, text=True, timeout=300
        )

    for kind, (certificate, key) in cas.items():
        directory = write_ca_dir(tmp_path / kind, certificate, key)
        async with Cluster(directory, 1, ("--ca-dir", str(directory))) as cluster:
            port = cluster.nodes[0].port
            result = await connect(root.pem if kind == "intermediate" else certificate, port)
            assert result.returncode == 0, f"{kind}: {result.stderr}"
            if kind == "node":
                assert (await connect(root.pem, port)).returncode != 0, "the client verifies"


def test_node_and_operator_create_equivalent_cas() -> None:
    def profile(creator: str) -> object:
        ca = x509.load_pem_x509_certificate(built_in_ca(creator)[0].encode())
        extension = ca.extensions.get_extension_for_class
        subtrees = extension(x509.NameConstraints).value.permitted_subtrees
        assert {type(subtree) for subtree in subtrees} == {x509.DNSName}
        assert x509.DNSName("localhost") in subtrees
        return (
            ca.not_valid_after_utc - ca.not_valid_before_utc,
            ca.public_key().curve.name,
            ca.signature_algorithm_oid,
            {each.oid: each.critical for each in ca.extensions},
            extension(x509.BasicConstraints).value,
            extension(x509.KeyUsage).value,
        )

    assert profile("node") == profile("operator")


def test_ca_with_address_constraints_still_works_and_is_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    permitted = [x509.DNSName("localhost"), x509.IPAddress(ip_network("127.0.0.0/8"))]
    ca = create("released", is_ca=True, permitted=permitted)
    directory = write_ca_dir(tmp_path / "ca", ca.pem, ca.key_pem)
    shake(load(directory).clients.context, ssl.create_default_context(cadata=ca.pem))
    assert "BoringSSL" in caplog.text
    with pytest.raises(CaError, match=r"10\.0\.0\.8"):
        read_ca(directory).issue("10.0.0.8", (), time.time())


@pytest.mark.parametrize("has_root", [False, True])
def test_intermediate_as_ca_dir(tmp_path: Path, has_root: bool) -> None:
    root = create("root", is_ca=True)
    upper = create("upper", issuer=root, is_ca=True)
    lower = create("lower", issuer=upper, is_ca=True)
    bundle = root.pem * has_root + upper.pem + lower.pem
    directory = write_ca_dir(tmp_path / "ca", bundle, lower.key_pem)
    node, other = load(directory), load(directory)
    shake(node.peers.server, other.peers.client)
    for trusted in (root, upper, lower):
        shake(node.clients.context, ssl_context(cacert=trusted.write(tmp_path / "trusted")))


def test_intermediate_as_client_ca_admits_only_its_own_clients(tmp_path: Path) -> None:
    root = create("root", is_ca=True)
    team, sibling = (create(name, issuer=root, is_ca=True) for name in ("team", "sibling"))
    server = create("server", issuer=root).write(tmp_path / "server")
    tls = ServerTls(TlsFiles(server, server, team.write(tmp_path / "team")))
    tls.load()

    def connect(issuer: DatedCertificate) -> str:
        leaf, client = create("app", issuer=issuer), ssl.create_default_context(cadata=root.pem)
        (tmp_path / "app").write_text(leaf.pem + issuer.pem + leaf.key_pem)
        client.load_cert_chain(tmp_path / "app")
        return name_of(shake(tls.context, client)[0])

    assert connect(team) == "app"
    for issuer in (root, sibling):
        with pytest.raises(ssl.SSLError):
            connect(issuer)
