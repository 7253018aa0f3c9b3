"""Certificate renewal and selection in a running node."""

import shutil
import ssl
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv.server.config.flags import parse_flags
from raftkv.server.config.settings import resolve
from raftkv.server.metrics import Metrics
from raftkv.server.process.security import Security, SecurityError
from raftkv.server.tls.certificates import CERTIFICATE_FILE, write_ca
from tests.server.tls.support import shake
from tests.support.certificates import Authority

DAY = 86_400.0


class Clock:
    def __init__(self) -> None:
        self.now = time.time()

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def ca_dir(tmp_path: Path) -> Path:
    write_ca(tmp_path / "certs", ["n1.example"], time.time())
    return tmp_path / "certs"


@pytest.fixture
def security(ca_dir: Path, clock: Clock) -> Callable[..., Security]:
    def make(**flags: Any) -> Security:
        settings = resolve(parse_flags(data=ca_dir, ca_dir=ca_dir, **flags), "localhost")
        made = Security(settings, Metrics(), lambda _: None, clock)
        made.load()
        return made

    return make


def presented(context: ssl.SSLContext, ca_dir: Path, name: str = "localhost") -> str:
    """Return the serial number of the certificate that a client sees."""
    client = ssl.create_default_context(cafile=str(ca_dir / CERTIFICATE_FILE))
    into, out = ssl.MemoryBIO(), ssl.MemoryBIO()
    here = context.wrap_bio(into, out, server_side=True)
    there = client.wrap_bio(out, into, server_hostname=name)
    for end in (there, here, there):
        try:
            end.do_handshake()
        except ssl.SSLWantReadError:
            continue
    certificate: Any = there.getpeercert()
    return str(certificate["serialNumber"])


def test_a_node_renews_its_certificate_while_it_runs(
    security: Callable[..., Security], ca_dir: Path, clock: Clock
) -> None:
    node = security()
    assert node.clients is not None
    assert node.peers is not None
    first = presented(node.clients.context, ca_dir)
    clock.now += 1.9 * DAY
    node.poll()
    assert presented(node.clients.context, ca_dir) == first
    # Jump eight days, as on a suspended machine: longer than the certificate is valid.
    clock.now += 6.1 * DAY
    node.poll()
    second = node._leaf
    assert second is not None
    assert second.issued_at == clock.now
    assert node.warnings() == ()


def test_old_and_renewed_certificates_accept_each_other(
    security: Callable[..., Security], clock: Clock
) -> None:
    old, new = security(), security()
    assert old.peers is not None
    assert new.peers is not None
    clock.now += 2.1 * DAY
    new.poll()
    clock.now -= 2.1 * DAY
    old.poll()
    new.poll()
    shake(old.peers.server, new.peers.client)
    here, _ = shake(new.peers.server, old.peers.client)
    certificate: Any = here.getpeercert()
    assert ("DNS", "localhost") in certificate["subjectAltName"]


def test_failed_renewal_is_logged_once(
    security: Callable[..., Security], ca_dir: Path, clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    node = security()
    clock.now += 3654 * DAY
    for _ in range(3):
        node.poll()
    (logged,) = [record for record in caplog.records if record.levelname == "ERROR"]
    assert "expired" in logged.getMessage()
    assert "has expired" in node.warnings()[0]
    # A new CA is loaded without a restart.
    shutil.rmtree(ca_dir)
    write_ca(ca_dir, ["n1.example"], clock.now)
    node.poll()
    assert node.warnings() == ()


def test_host_outside_the_ca_constraints_stops_the_start(
    security: Callable[..., Security],
) -> None:
    for flags in (
        {"advertise_peer": "n2.example:7401"},
        {"advertise_client": "http://n2.example:7400"},
        {"tls_names": "n1.example, n2.example"},
    ):
        with pytest.raises(SecurityError, match=r"raftkv certs --extend DIR n2.example"):
            security(**flags)


@pytest.fixture
def external(tmp_path: Path, clock: Clock) -> Iterator[tuple[Authority, dict[str, Path]]]:
    """A certificate for other names, from another CA."""
    other = Authority(tmp_path / "other")
    issued = other.issue("public", names="DNS:kv.example.com")
    clock.now = time.time()  # not before the certificate becomes valid
    return other, {"tls_cert": issued.cert, "tls_key": issued.key}


def test_sni_selects_between_own_and_external_certificate(
    security: Callable[..., Security], ca_dir: Path, external: tuple[Authority, dict[str, Path]]
) -> None:
    other, files = external
    node = security(tls_names="n1.example", **files)
    assert node.clients is not None
    assert presented(node.clients.context, ca_dir) == presented(
        node.clients.context, ca_dir, "n1.example"
    )
    shutil.copy(other.cert, other.cert.with_name(CERTIFICATE_FILE))
    assert presented(node.clients.context, other.cert.parent, "kv.example.com")
    with pytest.raises(ssl.SSLCertVerificationError):
        presented(node.clients.context, other.cert.parent, "localhost")


def test_client_certificates_are_required_for_every_server_name(
    security: Callable[..., Security], ca_dir: Path, external: tuple[Authority, dict[str, Path]]
) -> None:
    other, files = external
    node = security(tls_ca=other.cert, **files)
    assert node.clients is not None
    client = ssl.create_default_context(cafile=str(ca_dir / CERTIFICATE_FILE))
    with pytest.raises(ssl.SSLError):
        shake(node.clients.context, client)
    mine = other.issue("client", usage="clientAuth")
    client = ssl.create_default_context(cafile=str(ca_dir / CERTIFICATE_FILE))
    client.load_cert_chain(mine.cert, mine.key)
    shake(node.clients.context, client)
    mine = Authority(ca_dir / "foreign").issue("client")
    client = ssl.create_default_context(cafile=str(ca_dir / CERTIFICATE_FILE))
    client.load_cert_chain(mine.cert, mine.key)
    with pytest.raises(ssl.SSLError):
        shake(node.clients.context, client)
