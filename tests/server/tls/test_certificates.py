"""The built-in CA and the certificates that it issues, verified by OpenSSL."""

import ssl
import subprocess
from pathlib import Path

import pytest

from raftkv.server.tls.certificates import (
    CERTIFICATE_FILE,
    KEY_FILE,
    Ca,
    CaError,
    Leaf,
    extend_ca,
    read_ca,
    write_ca,
)
from tests.support.certificates import Authority as OpensslAuthority

NOW = 1_800_000_000.0
DAY = 86_400.0


def ca_for(directory: Path, *hosts: str) -> Ca:
    write_ca(directory, hosts, NOW)
    return read_ca(directory)


def openssl_verify(directory: Path, leaf: Leaf, at: float) -> str:
    """Return the output of `openssl verify`, which is as strict as Python."""
    file = directory / "leaf.pem"
    file.write_bytes(leaf.pem)
    command = ["openssl", "verify", "-x509_strict", "-attime", str(int(at))]
    ended = subprocess.run(
        [*command, "-CAfile", str(directory / CERTIFICATE_FILE), str(file)],
        check=False, capture_output=True, timeout=30, text=True,
    )  # fmt: skip
    return ended.stdout + ended.stderr


def test_a_leaf_is_valid_for_a_week_and_names_the_node(tmp_path: Path) -> None:
    ca = ca_for(tmp_path, "example.com", "10.0.0.0/8")
    leaf = ca.issue("n1.example.com", ("10.0.0.7", "N1.example.com."), NOW)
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


def test_leaf_is_renewed_long_before_it_expires(tmp_path: Path) -> None:
    leaf = ca_for(tmp_path).issue("localhost", (), NOW)
    assert not leaf.is_due(NOW)
    assert not leaf.is_due(NOW + 1.9 * DAY)
    assert leaf.is_due(NOW + 2.1 * DAY)
    assert not leaf.is_due(NOW - 60)
    assert leaf.is_due(NOW - DAY), "the clock was set back to before it is valid"


def test_ca_issues_only_for_its_hosts(tmp_path: Path) -> None:
    ca = ca_for(tmp_path, "n1.example.com", "10.0.0.7")
    for name in ("n2.example.com", "example.com", "xn1.example.com"):
        with pytest.raises(CaError, match=f"raftkv certs --extend DIR {name}"):
            ca.issue(name, (), NOW)
        with pytest.raises(CaError, match=name):
            ca.issue("localhost", (name,), NOW)
    assert "sub.n1.example.com" in ca.issue("sub.n1.example.com", (), NOW).names


def test_stolen_key_cannot_sign_for_other_hosts(tmp_path: Path) -> None:
    """OpenSSL enforces the name constraints that `Ca.issue` checks."""
    ca = ca_for(tmp_path, "n1.example.com")
    ca._permits = lambda _: True  # type: ignore[method-assign]
    for name in ("bank.example", "n2.example.com"):
        leaf = ca.issue(name, (), NOW)
        assert "permitted subtree violation" in openssl_verify(tmp_path, leaf, NOW)


def test_ca_is_never_overwritten_and_its_key_is_private(tmp_path: Path) -> None:
    ca_dir = tmp_path / "new" / "certs"
    write_ca(ca_dir, (), NOW)
    assert (ca_dir / KEY_FILE).stat().st_mode & 0o777 == 0o600
    before = [(ca_dir / name).read_bytes() for name in (CERTIFICATE_FILE, KEY_FILE)]
    for missing in (None, CERTIFICATE_FILE):
        if missing is not None:
            (ca_dir / missing).unlink()
        with pytest.raises(FileExistsError):
            write_ca(ca_dir, (), NOW)
    assert (ca_dir / KEY_FILE).read_bytes() == before[1]


@pytest.mark.parametrize("host", ["", "a b", "a/b", "http://n1", "n1:7401", "a..b", "x" * 64, "*"])
def test_invalid_host_is_rejected_and_writes_nothing(tmp_path: Path, host: str) -> None:
    with pytest.raises(ValueError, match="not a host name"):
        write_ca(tmp_path / "certs", [host], NOW)
    assert not (tmp_path / "certs").exists()


def test_ca_from_other_tools_is_accepted(tmp_path: Path) -> None:
    """Like cert-manager's: any key type, no constraints, and sometimes no key identifier."""
    for kind in ("ec", "old", "rsa", "ed25519"):
        ca_dir = tmp_path / kind
        if kind in ("ec", "old"):
            made = OpensslAuthority(ca_dir, is_old=kind == "old")
            made.cert.rename(ca_dir / CERTIFICATE_FILE)
            made._key.rename(ca_dir / KEY_FILE)
        else:
            ca_dir.mkdir()
            subprocess.run(
                [
                    *("openssl", "req", "-x509", "-newkey", kind, "-nodes", "-subj", "/CN=other"),
                    *("-keyout", str(ca_dir / KEY_FILE), "-out", str(ca_dir / CERTIFICATE_FILE)),
                ],
                check=True, capture_output=True, timeout=30,
            )  # fmt: skip
        ca = read_ca(ca_dir)
        now = ca._own.not_valid_before_utc.timestamp() + 60
        leaf = ca.issue("n1.any.example", (), now)
        client = ssl.create_default_context(cafile=str(ca_dir / CERTIFICATE_FILE))
        client.verify_flags &= ~ssl.VERIFY_X509_STRICT
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        (ca_dir / "leaf.pem").write_bytes(leaf.pem)
        server.load_cert_chain(ca_dir / "leaf.pem")
        into, out = ssl.MemoryBIO(), ssl.MemoryBIO()
        here = server.wrap_bio(into, out, server_side=True)
        there = client.wrap_bio(out, into, server_hostname="n1.any.example")
        for end in (there, here, there):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
        assert there.version() == "TLSv1.3"


def test_both_cas_are_trusted_during_rotation(tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    write_ca(old, (), NOW)
    write_ca(new, (), NOW)
    both = (old / CERTIFICATE_FILE).read_bytes() + (new / CERTIFICATE_FILE).read_bytes()
    (new / CERTIFICATE_FILE).write_bytes(both)
    ca = read_ca(new)
    assert ca.trusted.encode() == both
    leaf = ca.issue("localhost", (), NOW)
    assert leaf.issuer != read_ca(old).issue("localhost", (), NOW).issuer
    assert openssl_verify(new, leaf, NOW).endswith(": OK\n")


def test_expired_ca_cannot_issue(tmp_path: Path) -> None:
    ca = ca_for(tmp_path)
    end = NOW + 3653 * DAY
    last = ca.issue("localhost", (), end - DAY)
    assert openssl_verify(tmp_path, last, end - 60).endswith(": OK\n")
    with pytest.raises(CaError, match="expired"):
        ca.issue("localhost", (), end + 1)


def test_errors_name_the_unusable_file(tmp_path: Path) -> None:
    write_ca(tmp_path / "a", (), NOW)
    write_ca(tmp_path / "b", (), NOW)
    certificate, key = tmp_path / "a" / CERTIFICATE_FILE, tmp_path / "a" / KEY_FILE
    good_certificate, good_key = certificate.read_bytes(), key.read_bytes()
    locked = subprocess.run(
        ["openssl", "pkey", "-aes256", "-passout", "pass:secret"],
        input=good_key, check=True, capture_output=True, timeout=30,
    ).stdout  # fmt: skip
    leaf = read_ca(tmp_path / "a").issue("localhost", (), NOW).pem
    for changed, data, expected in (
        (certificate, b"", r"ca\.crt: no certificates in PEM"),
        (certificate, b"\0\xff" * 100, r"ca\.crt: no certificates in PEM"),
        (certificate, leaf, r"ca\.crt: .* not a CA"),
        (certificate, b"x" * (2 << 20), r"ca\.crt is larger than"),
        (key, b"nothing", r"ca\.key is not an unencrypted"),
        (key, locked, r"ca\.key is not an unencrypted"),
        (key, (tmp_path / "b" / KEY_FILE).read_bytes(), "matches none"),
    ):
        certificate.write_bytes(good_certificate)
        key.write_bytes(good_key)
        changed.write_bytes(data)
        with pytest.raises(CaError, match=expected) as caught:
            read_ca(tmp_path / "a")
        assert "PRIVATE" not in str(caught.value)
    certificate.unlink()
    with pytest.raises(FileNotFoundError, match=r"ca\.crt"):
        read_ca(tmp_path / "a")


def test_an_extended_ca_permits_a_new_name_and_verifies_earlier_leaves(tmp_path: Path) -> None:
    ca = ca_for(tmp_path, "n1.example.com")
    earlier = ca.issue("n1.example.com", (), NOW)
    with pytest.raises(CaError, match=r"raftkv certs --extend DIR n4\.example\.com"):
        ca.issue("n4.example.com", (), NOW)
    extend_ca(tmp_path, ["N4.example.com", "10.0.0.4"])
    extended = read_ca(tmp_path)
    renewed = extended.issue("n1.example.com", (), NOW)
    for leaf in (earlier, renewed, extended.issue("n4.example.com", (), NOW)):
        assert openssl_verify(tmp_path, leaf, NOW).endswith(": OK\n")
    with pytest.raises(CaError, match="does not permit"):
        extended.issue("n5.example.com", (), NOW)
    (tmp_path / CERTIFICATE_FILE).write_text(ca.trusted)  # a client that has the old file
    assert openssl_verify(tmp_path, renewed, NOW).endswith(": OK\n")
