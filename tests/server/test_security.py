"""Certificates and tokens of one process while it runs: what changes without a restart."""

import shutil
import ssl
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv.server.metrics import Metrics
from raftkv.server.security import Security, SecurityError
from raftkv.server.settings import Flags, resolve
from raftkv.server.tls.certificates import CERTIFICATE_FILE, write_authority
from tests.certificates import Authority
from tests.server.tls.test_contexts import shake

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
def place(tmp_path: Path) -> Path:
    write_authority(tmp_path / "certs", ["n1.example"], time.time())
    return tmp_path / "certs"


@pytest.fixture
def security(place: Path, clock: Clock) -> Callable[..., Security]:
    def make(**flags: Any) -> Security:
        settings = resolve(Flags(data=place, authority=place, **flags), "localhost")
        made = Security(settings, Metrics(), lambda _: None, clock)
        made.load()
        return made

    return make


def shown(context: ssl.SSLContext, place: Path, name: str = "localhost") -> str:
    """The serial number of the certificate that a client sees."""
    client = ssl.create_default_context(cafile=str(place / CERTIFICATE_FILE))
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
    security: Callable[..., Security], place: Path, clock: Clock
) -> None:
    node = security()
    assert node.clients is not None
    assert node.peers is not None
    first = shown(node.clients.context, place)
    clock.now += 1.9 * DAY
    node.poll()
    assert shown(node.clients.context, place) == first
    # Eight days at once, as on a machine that was suspended: longer than a certificate is valid.
    clock.now += 6.1 * DAY
    node.poll()
    second = node._leaf
    assert second is not None
    assert second.made_at == clock.now
    assert node.warnings() == ()


def test_links_shake_hands_with_new_and_old_certificates(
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


def test_a_certificate_that_cannot_be_renewed_is_told_once(
    security: Callable[..., Security], place: Path, clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    node = security()
    clock.now += 3654 * DAY
    for _ in range(3):
        node.poll()
    (told,) = [record for record in caplog.records if record.levelname == "ERROR"]
    assert "cannot be renewed: the authority has expired; make a new one" in told.getMessage()
    assert "has expired" in node.warnings()[0]
    # A new authority is taken into use without a restart.
    shutil.rmtree(place)
    write_authority(place, ["n1.example"], clock.now)
    node.poll()
    assert node.warnings() == ()


def test_a_host_that_the_authority_is_not_for_ends_the_start(
    security: Callable[..., Security],
) -> None:
    for flags in (
        {"advertise_peer": "n2.example:7401"},
        {"advertise_client": "http://n2.example:7400"},
        {"tls_names": "n1.example, n2.example"},
    ):
        with pytest.raises(SecurityError, match=r"not for n2.example; make one that is: raftkv"):
            security(**flags)


@pytest.fixture
def bought(tmp_path: Path) -> Iterator[tuple[Authority, dict[str, Path]]]:
    """A certificate for other names, from another authority."""
    other = Authority(tmp_path / "other")
    issued = other.issue("public", names="DNS:kv.example.com")
    return other, {"tls_cert": issued.cert, "tls_key": issued.key}


def test_who_asks_for_another_name_gets_the_certificate_that_was_given(
    security: Callable[..., Security], place: Path, bought: tuple[Authority, dict[str, Path]]
) -> None:
    other, files = bought
    node = security(tls_names="n1.example", **files)
    assert node.clients is not None
    assert shown(node.clients.context, place) == shown(node.clients.context, place, "n1.example")
    shutil.copy(other.cert, other.cert.with_name(CERTIFICATE_FILE))
    assert shown(node.clients.context, other.cert.parent, "kv.example.com")
    with pytest.raises(ssl.SSLCertVerificationError):
        shown(node.clients.context, other.cert.parent, "localhost")


def test_clients_that_need_a_certificate_need_it_by_every_name(
    security: Callable[..., Security], place: Path, bought: tuple[Authority, dict[str, Path]]
) -> None:
    other, files = bought
    node = security(tls_ca=other.cert, **files)
    assert node.clients is not None
    client = ssl.create_default_context(cafile=str(place / CERTIFICATE_FILE))
    with pytest.raises(ssl.SSLError):
        shake(node.clients.context, client)
    mine = other.issue("client", usage="clientAuth")
    client = ssl.create_default_context(cafile=str(place / CERTIFICATE_FILE))
    client.load_cert_chain(mine.cert, mine.key)
    shake(node.clients.context, client)
    mine = Authority(place / "foreign").issue("client")
    client = ssl.create_default_context(cafile=str(place / CERTIFICATE_FILE))
    client.load_cert_chain(mine.cert, mine.key)
    with pytest.raises(ssl.SSLError):
        shake(node.clients.context, client)
