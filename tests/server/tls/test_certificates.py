"""The authority of a cluster, and what nodes make from it: judged by OpenSSL."""

import ssl
import subprocess
from pathlib import Path

import pytest

from raftkv.server.tls.certificates import (
    CERTIFICATE_FILE,
    KEY_FILE,
    Authority,
    AuthorityError,
    Leaf,
    read_authority,
    write_authority,
)
from tests.certificates import Authority as OpensslAuthority

NOW = 1_800_000_000.0
DAY = 86_400.0


def authority_for(directory: Path, *hosts: str) -> Authority:
    write_authority(directory, hosts, NOW)
    return read_authority(directory)


def openssl_verify(directory: Path, leaf: Leaf, at: float) -> str:
    """What `openssl verify` says of ``leaf``, as strictly as Python 3.13."""
    file = directory / "leaf.pem"
    file.write_bytes(leaf.pem)
    command = ["openssl", "verify", "-x509_strict", "-attime", str(int(at))]
    ended = subprocess.run(
        [*command, "-CAfile", str(directory / CERTIFICATE_FILE), str(file)],
        check=False, capture_output=True, timeout=30, text=True,
    )  # fmt: skip
    return ended.stdout + ended.stderr


def test_a_leaf_is_valid_for_a_week_and_names_the_node(tmp_path: Path) -> None:
    authority = authority_for(tmp_path, "example.com", "10.0.0.0/8")
    leaf = authority.issue("n1.example.com", ("10.0.0.7", "N1.example.com."), NOW)
    for at in (NOW - 3000, NOW, NOW + 6.9 * DAY):
        assert openssl_verify(tmp_path, leaf, at).endswith(": OK\n")
    assert "expired" in openssl_verify(tmp_path, leaf, NOW + 7.1 * DAY)
    text = subprocess.run(
        ["openssl", "x509", "-noout", "-text"],
        input=leaf.pem, check=True, capture_output=True, timeout=30,
    ).stdout.decode()  # fmt: skip
    for expected in (
        "DNS:n1.example.com, IP Address:10.0.0.7",
        "DNS:localhost, IP Address:127.0.0.1, IP Address:0:0:0:0:0:0:0:1",
        "TLS Web Server Authentication, TLS Web Client Authentication",
    ):
        assert expected in text


def test_the_next_one_is_made_long_before(tmp_path: Path) -> None:
    leaf = authority_for(tmp_path).issue("localhost", (), NOW)
    assert not leaf.is_due(NOW)
    assert not leaf.is_due(NOW + 1.9 * DAY)
    assert leaf.is_due(NOW + 2.1 * DAY)
    assert not leaf.is_due(NOW - 60)
    assert leaf.is_due(NOW - DAY), "the clock was set back to before it is valid"


def test_an_authority_is_for_its_nodes_alone(tmp_path: Path) -> None:
    authority = authority_for(tmp_path, "n1.example.com", "10.0.0.7")
    for name in ("n2.example.com", "example.com", "xn1.example.com", "10.0.0.8", "fd00::1"):
        with pytest.raises(AuthorityError, match=f"not for {name}; make one .* DIR {name}"):
            authority.issue(name, (), NOW)
        with pytest.raises(AuthorityError, match=name):
            authority.issue("localhost", (name,), NOW)
    assert "sub.n1.example.com" in authority.issue("sub.n1.example.com", (), NOW).names


def test_a_stolen_key_is_of_no_use_elsewhere(tmp_path: Path) -> None:
    """OpenSSL refuses what `Authority.issue` would not make."""
    authority = authority_for(tmp_path, "n1.example.com")
    authority._is_for = lambda _: True  # type: ignore[method-assign]
    for name in ("bank.example", "192.0.2.1", "2001:db8::1"):
        leaf = authority.issue(name, (), NOW)
        assert "permitted subtree violation" in openssl_verify(tmp_path, leaf, NOW)


def test_an_authority_is_never_replaced_and_its_key_is_private(tmp_path: Path) -> None:
    place = tmp_path / "new" / "certs"
    write_authority(place, (), NOW)
    assert (place / KEY_FILE).stat().st_mode & 0o777 == 0o600
    before = [(place / name).read_bytes() for name in (CERTIFICATE_FILE, KEY_FILE)]
    for missing in (None, CERTIFICATE_FILE):
        if missing is not None:
            (place / missing).unlink()
        with pytest.raises(FileExistsError):
            write_authority(place, (), NOW)
    assert (place / KEY_FILE).read_bytes() == before[1]


@pytest.mark.parametrize("host", ["", "a b", "a/b", "http://n1", "n1:7401", "a..b", "x" * 64, "*"])
def test_what_is_no_host_is_refused_and_writes_nothing(tmp_path: Path, host: str) -> None:
    with pytest.raises(ValueError, match="neither a host's name nor an address"):
        write_authority(tmp_path / "certs", [host], NOW)
    assert not (tmp_path / "certs").exists()


def test_an_authority_made_by_other_tools_will_do(tmp_path: Path) -> None:
    """As of cert-manager: any kind of key, no constraints, and not always a key identifier."""
    for kind in ("ec", "old", "rsa", "ed25519"):
        place = tmp_path / kind
        if kind in ("ec", "old"):
            made = OpensslAuthority(place, is_old=kind == "old")
            made.cert.rename(place / CERTIFICATE_FILE)
            made._key.rename(place / KEY_FILE)
        else:
            place.mkdir()
            subprocess.run(
                [
                    *("openssl", "req", "-x509", "-newkey", kind, "-nodes", "-subj", "/CN=other"),
                    *("-keyout", str(place / KEY_FILE), "-out", str(place / CERTIFICATE_FILE)),
                ],
                check=True, capture_output=True, timeout=30,
            )  # fmt: skip
        authority = read_authority(place)
        now = authority._own.not_valid_before_utc.timestamp() + 60
        leaf = authority.issue("n1.any.example", (), now)
        client = ssl.create_default_context(cafile=str(place / CERTIFICATE_FILE))
        client.verify_flags &= ~ssl.VERIFY_X509_STRICT
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        (place / "leaf.pem").write_bytes(leaf.pem)
        server.load_cert_chain(place / "leaf.pem")
        into, out = ssl.MemoryBIO(), ssl.MemoryBIO()
        here = server.wrap_bio(into, out, server_side=True)
        there = client.wrap_bio(out, into, server_hostname="n1.any.example")
        for end in (there, here, there):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
        assert there.version() == "TLSv1.3"


def test_while_one_authority_replaces_another_both_are_trusted(tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    write_authority(old, (), NOW)
    write_authority(new, (), NOW)
    both = (old / CERTIFICATE_FILE).read_bytes() + (new / CERTIFICATE_FILE).read_bytes()
    (new / CERTIFICATE_FILE).write_bytes(both)
    authority = read_authority(new)
    assert authority.trusted.encode() == both
    leaf = authority.issue("localhost", (), NOW)
    assert leaf.issuer != read_authority(old).issue("localhost", (), NOW).issuer
    assert openssl_verify(new, leaf, NOW).endswith(": OK\n")


def test_an_authority_that_has_run_out_says_so(tmp_path: Path) -> None:
    authority = authority_for(tmp_path)
    end = NOW + 3653 * DAY
    last = authority.issue("localhost", (), end - DAY)
    assert openssl_verify(tmp_path, last, end - 60).endswith(": OK\n")
    with pytest.raises(AuthorityError, match="has expired; make a new one"):
        authority.issue("localhost", (), end + 1)


def test_files_that_cannot_be_used_are_named(tmp_path: Path) -> None:
    write_authority(tmp_path / "a", (), NOW)
    write_authority(tmp_path / "b", (), NOW)
    certificate, key = tmp_path / "a" / CERTIFICATE_FILE, tmp_path / "a" / KEY_FILE
    good_certificate, good_key = certificate.read_bytes(), key.read_bytes()
    locked = subprocess.run(
        ["openssl", "pkey", "-aes256", "-passout", "pass:secret"],
        input=good_key, check=True, capture_output=True, timeout=30,
    ).stdout  # fmt: skip
    leaf = read_authority(tmp_path / "a").issue("localhost", (), NOW).pem
    for changed, data, says in (
        (certificate, b"", r"ca\.crt: no certificates in PEM"),
        (certificate, b"\0\xff" * 100, r"ca\.crt: no certificates in PEM"),
        (certificate, leaf, r"ca\.crt: a certificate in it is not of an authority"),
        (certificate, b"x" * (2 << 20), r"ca\.crt is larger than"),
        (key, b"nothing", r"ca\.key is not a private key without a password"),
        (key, locked, r"ca\.key is not a private key without a password"),
        (key, (tmp_path / "b" / KEY_FILE).read_bytes(), "belongs to none of the certificates"),
    ):
        certificate.write_bytes(good_certificate)
        key.write_bytes(good_key)
        changed.write_bytes(data)
        with pytest.raises(AuthorityError, match=says) as caught:
            read_authority(tmp_path / "a")
        assert "PRIVATE" not in str(caught.value)
    certificate.unlink()
    with pytest.raises(FileNotFoundError, match=r"ca\.crt"):
        read_authority(tmp_path / "a")
