"""Invalid certificates never replace valid ones, and expiry is reported well in advance."""

import hashlib
import json
import ssl
import time
from pathlib import Path

import pytest

from raftkv.server.config.flags import parse_flags
from raftkv.server.config.settings import resolve
from raftkv.server.metrics import Metrics
from raftkv.server.process.security import Security
from raftkv.server.tls.validity import Validity
from tests.server.tls.support import name_of, shake
from tests.support.certificates import DatedCertificate

pytestmark = pytest.mark.long

DAY = 86_400.0
create = DatedCertificate.create


class Node:
    """A `Security` with a settable clock, and files for clients and for peers or the CA."""

    def __init__(self, directory: Path, *, has_ca_dir: bool = False) -> None:
        self.ca = create("ca", -1, 3650, is_ca=True)
        self.tls = create("first", issuer=self.ca).write(directory / "tls")
        self.peer_tls = create("first", issuer=self.ca).write(directory / "peer_tls")
        self.tls_ca = self.ca.write(directory / "tls_ca")
        self.peer_tls_ca = self.ca.write(directory / "peer_tls_ca")
        self.ca_files = [self.ca.write(directory / name) for name in ("ca.crt", "ca.key")]
        self.access = directory / "access"
        self.write_access()
        self.flags = {"tls_cert": self.tls, "tls_key": self.tls, "tls_ca": self.tls_ca}
        if has_ca_dir:
            self.flags |= {"ca_dir": directory, "access_file": self.access}
        else:
            self.flags |= {"peer_tls_cert": self.peer_tls, "peer_tls_key": self.peer_tls}
            self.flags |= {"peer_tls_ca": self.peer_tls_ca}
        self.client = ssl.create_default_context(cadata=self.ca.pem)
        self.client.load_cert_chain(create("client", issuer=self.ca).write(directory / "client"))
        self.days = 0.0
        self.start()

    def start(self) -> None:
        self.metrics = Metrics()
        settings = resolve(parse_flags(data=Path("unused"), **self.flags), "localhost")
        self.security = Security(
            settings, self.metrics, lambda _: None, lambda: time.time() + self.days * DAY
        )
        self.security.load()

    def write_access(self, **rules: object) -> None:
        self.access.write_text(json.dumps({"tls": {"step": 3, "clients": "Required"}} | rules))

    def presented(self, use: str) -> str:
        self.security.poll()
        context = self.security.clients.context if use == "tls" else self.security.peers.server
        return name_of(shake(context, self.client)[1])

    def expiring(self) -> set[str]:
        """Return the expiring uses, on which status, warnings and metrics must agree."""
        self.security.poll()
        uses = set()
        for status in self.security.certificates():
            labels = {"use": status.use}
            value = self.metrics.registry.get_sample_value
            assert value("raftkv_certificate_expiring", labels) == status.expiring
            not_after = value("raftkv_certificate_expiry_timestamp_seconds", labels)
            assert time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(not_after)) == status.not_after
            warned = any(
                warning.startswith(f"{status.use}: certificate") and status.not_after in warning
                for warning in self.security.warnings()
            )
            assert warned == status.expiring
            if warned:
                uses.add(status.use)
        return uses


@pytest.mark.parametrize("use", ["tls", "peer_tls"])
@pytest.mark.parametrize("fault", ["expired", "future", "other key", "expired issuer"])
def test_invalid_certificate_is_not_loaded(tmp_path: Path, use: str, fault: str) -> None:
    node = Node(tmp_path)
    days = {"expired": (-9, -1), "future": (1, 9)}.get(fault, ())
    issuer = create("old", -9, -1, issuer=node.ca, is_ca=True) if "issuer" in fault else node.ca
    bad = create("bad", *days, issuer=issuer)
    key = node.ca.key_pem if fault == "other key" else bad.key_pem
    getattr(node, use).write_text(bad.pem + issuer.pem + key)
    assert node.presented(use) == "first"
    [warning] = node.security.warnings()
    assert str(getattr(node, use)) in warning
    create("second", issuer=node.ca).write(getattr(node, use))
    assert node.presented(use) == "second"
    assert node.security.warnings() == ()


@pytest.mark.parametrize("fault", ["other host", "other CA"])
def test_certificate_that_peers_would_reject_is_not_loaded(tmp_path: Path, fault: str) -> None:
    node = Node(tmp_path)
    options = {"issuer": node.ca, "host": "n2.example"} if fault == "other host" else {}
    create("bad", **options).write(node.peer_tls)
    assert node.presented("peer_tls") == "first"
    assert str(node.peer_tls) in node.security.warnings()[0]


def test_future_certificate_is_loaded_once_it_is_valid(tmp_path: Path) -> None:
    node = Node(tmp_path)
    create("next", 1, 365, issuer=node.ca).write(node.tls)
    assert node.presented("tls") == "first"
    node.days = 2
    node.security.poll()
    assert node.security.certificates()[0].subject == "CN=next"


@pytest.mark.parametrize("days", [(-9, -1), (1, 9)])
@pytest.mark.parametrize("use", ["tls_ca", "peer_tls_ca", "ca_dir", "access"])
def test_invalid_ca_is_not_loaded(tmp_path: Path, use: str, days: tuple[int, int]) -> None:
    node = Node(tmp_path, has_ca_dir=use in ("ca_dir", "access"))
    bad = create("bad", *days, is_ca=True)
    if use == "access":
        node.write_access(authorities=bad.pem)
    else:
        for path in node.ca_files if use == "ca_dir" else [getattr(node, use)]:
            bad.write(path)
    assert node.presented("tls")  # the handshakes still succeed
    assert node.presented("peer_tls")
    assert len(node.security.warnings()) == 1


def test_broken_renewal_does_not_keep_a_removed_client_ca(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.tls.write_text("")
    create("other", is_ca=True).write(node.tls_ca)
    with pytest.raises(ssl.SSLError):
        node.presented("tls")


def test_grants_are_revoked_after_the_ca_expired(tmp_path: Path) -> None:
    node = Node(tmp_path, has_ca_dir=True)
    node.days = 4000
    node.write_access(grants=[])
    node.security.poll()
    assert node.security.tokens.auth_enabled


def test_status_names_the_access_file_in_force(tmp_path: Path) -> None:
    node = Node(tmp_path, has_ca_dir=True)
    node.write_access(grants=[])
    digest = hashlib.sha256(node.access.read_bytes()).hexdigest()
    assert node.security.tls_status(0, 0).access_sha256 != digest
    node.security.poll()
    node.access.write_text("{")
    node.security.poll()
    assert node.security.tls_status(0, 0).access_sha256 == digest


@pytest.mark.parametrize(
    ("has_ca_dir", "day", "uses"),
    [
        (False, 334, set()),
        (False, 336, {"tls", "peer_tls"}),
        (False, 3561, {"tls", "peer_tls", "tls_ca", "peer_tls_ca"}),
        (True, 3559, {"tls"}),
        (True, 3561, {"tls", "tls_ca", "cluster_ca"}),
        (True, 3651, {"tls", "tls_ca", "cluster_ca", "node"}),
    ],
)
def test_expiry_is_reported(tmp_path: Path, has_ca_dir: bool, day: int, uses: set[str]) -> None:
    node = Node(tmp_path, has_ca_dir=has_ca_dir)
    assert node.expiring() == set()
    node.days = day
    assert node.expiring() == uses


def test_node_starts_with_an_expired_certificate_and_warns(tmp_path: Path) -> None:
    node = Node(tmp_path)
    create("old", -9, -1, issuer=node.ca).write(node.peer_tls)
    node.start()
    assert node.expiring() == {"peer_tls"}


def test_short_lived_certificate_is_not_expiring_before_its_renewal() -> None:
    one_day = Validity("CN=a", 0, DAY, is_ca=False)
    assert not one_day.is_expiring(0.7 * DAY)
    assert one_day.is_expiring(0.8 * DAY)


@pytest.mark.parametrize("server_name", ["localhost", None])
def test_access_file_makes_client_certificates_optional(
    tmp_path: Path, server_name: str | None
) -> None:
    node = Node(tmp_path, has_ca_dir=True)
    del node.flags["tls_ca"]
    node.start()
    clients, ca = node.security.clients, create("apps", -300, 10, is_ca=True)

    def identity(context: ssl.SSLContext, issuer: DatedCertificate | None) -> str | None:
        client = ssl.create_default_context(cadata=node.ca.pem)
        client.check_hostname = False
        if issuer is not None:
            client.load_cert_chain(create("app", issuer=issuer).write(tmp_path / "app"))
        server, _ = shake(context, client, server_name)
        return name_of(server) if server.getpeercert() else None

    for cas in (ca.pem, "broken"):  # a broken bundle leaves the previous one in force
        node.write_access(client_authorities=cas)
        assert node.expiring() == {"tls_ca"}
        assert identity(clients.context, ca) == "app"
        assert identity(clients.context, None) is None
        assert identity(clients.admin_context, ca) is None
        with pytest.raises(ssl.SSLError):
            identity(clients.context, node.ca)
    node.write_access()
    assert node.expiring() == set()
    assert identity(clients.context, ca) is None
    assert (
        node.metrics.registry.get_sample_value("raftkv_certificate_expiring", {"use": "tls_ca"})
        is None
    )


def test_client_cas_next_to_the_access_file_are_trusted_and_reloaded(tmp_path: Path) -> None:
    node = Node(tmp_path, has_ca_dir=True)
    del node.flags["tls_ca"]
    path = tmp_path / "access.client-ca.crt"
    path.write_text("broken")
    node.start()
    assert str(path) in " ".join(node.security.warnings())
    for name in ("first", "second"):
        ca = create(name, -1, 3650, is_ca=True)
        path.write_text(ca.pem)
        node.write_access(grants=[])
        node.security.poll()
        client = ssl.create_default_context(cadata=node.ca.pem)
        client.load_cert_chain(create(f"app-{name}", issuer=ca).write(tmp_path / "app"))
        assert name_of(shake(node.security.clients.context, client)[0]) == f"app-{name}"
