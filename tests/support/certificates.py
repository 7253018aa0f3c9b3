"""Throwaway CAs and certificates for tests."""

import os
import ssl
import subprocess
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

_CONFIG = """
[req]
distinguished_name = name
[name]
[authority]
basicConstraints = critical,CA:TRUE
keyUsage = critical,keyCertSign,cRLSign
subjectKeyIdentifier = hash
[leaf]
basicConstraints = CA:FALSE
subjectAltName = ${ENV::NAMES}
extendedKeyUsage = ${ENV::USAGE}
authorityKeyIdentifier = keyid
[old-authority]
basicConstraints = CA:TRUE
subjectKeyIdentifier = none
[old-leaf]
subjectAltName = ${ENV::NAMES}
authorityKeyIdentifier = none
"""
_NEW_KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")
LOOPBACK = "IP:127.0.0.1,DNS:localhost"
BOTH_WAYS = "serverAuth,clientAuth"


@dataclass(frozen=True)
class Issued:
    """A certificate and its key, as PEM files."""

    cert: Path
    key: Path


class Authority:
    """Issues certificates into a directory."""

    def __init__(self, directory: Path, name: str = "ca", *, is_old: bool = False) -> None:
        """Create a CA; with ``is_old``, omit key identifiers as older tools do."""
        self._prefix = "old-" if is_old else ""
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._config = directory / f"{name}.cnf"
        self._config.write_text(_CONFIG)
        self.cert = directory / f"{name}.pem"
        self._key = directory / f"{name}.key"
        self._openssl(
            *("req", "-x509", "-extensions", f"{self._prefix}authority", *_NEW_KEY),
            *("-subj", f"/CN={name}"),
            *("-keyout", str(self._key), "-out", str(self.cert), "-days", "2"),
        )

    def issue(
        self, name: str, *, names: str = LOOPBACK, usage: str = BOTH_WAYS, days: int = 1
    ) -> Issued:
        """Issue a certificate; ``days=-1`` gives an expired one."""
        request = self._directory / f"{name}.csr"
        issued = Issued(self._directory / f"{name}.pem", self._directory / f"{name}.key")
        self._openssl(
            *("req", *_NEW_KEY, "-subj", f"/CN={name}"),
            *("-keyout", str(issued.key), "-out", str(request)),
        )
        self._openssl(
            *("x509", "-req", "-in", str(request), "-CA", str(self.cert)),
            *("-CAkey", str(self._key), "-CAcreateserial", "-days", str(abs(days))),
            *(
                "-extfile",
                str(self._config),
                "-extensions",
                f"{self._prefix}leaf",
                "-out",
                str(issued.cert),
            ),
            NAMES=names,
            USAGE=usage,
        )
        if days < 0:
            self._backdate(issued.cert, timedelta(days=-2 * days))
        return issued

    def client_context(self, issued: Issued | None = None) -> ssl.SSLContext:
        """Return a client context that trusts this CA and presents ``issued``."""
        context = ssl.create_default_context(cafile=str(self.cert))
        if issued is not None:
            context.load_cert_chain(issued.cert, issued.key)
        return context

    def _backdate(self, path: Path, offset: timedelta) -> None:
        """Newer versions of `openssl` reject negative days, and older ones accept no dates."""
        original = x509.load_pem_x509_certificate(path.read_bytes())
        builder = x509.CertificateBuilder(
            original.issuer,
            original.subject,
            original.public_key(),
            original.serial_number,
            (original.not_valid_before_utc - offset).replace(tzinfo=None),
            (original.not_valid_after_utc - offset).replace(tzinfo=None),
            list(original.extensions),
        )
        key = serialization.load_pem_private_key(self._key.read_bytes(), None)
        backdated = builder.sign(key, hashes.SHA256())
        path.write_bytes(backdated.public_bytes(serialization.Encoding.PEM))

    def _openssl(self, *arguments: str, **variables: str) -> None:
        command = ["openssl", *arguments]
        if arguments[0] == "req":
            command += ["-config", str(self._config)]
        environment = {**os.environ, "NAMES": "DNS:unused", "USAGE": "serverAuth", **variables}
        subprocess.run(command, check=True, capture_output=True, timeout=30, env=environment)


@dataclass(frozen=True)
class DatedCertificate:
    """A certificate for loopback with any validity period, which `openssl` cannot backdate."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @classmethod
    def create(
        cls,
        name: str,
        from_day: float = -1,
        to_day: float = 365,
        *,
        issuer: DatedCertificate | None = None,
        is_ca: bool = False,
        host: str = "localhost",
        permitted: list[x509.GeneralName] | None = None,
    ) -> DatedCertificate:
        """Days count from now. Without ``issuer`` the certificate is self-signed."""
        key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
        subject = x509.Name.from_rfc4514_string(f"CN={name}")
        signer = key if issuer is None else issuer.key
        names: list[x509.GeneralName] = [x509.DNSName(host)]
        if host == "localhost":
            names.append(x509.IPAddress(ip_address("127.0.0.1")))
        usage = x509.KeyUsage(True, False, False, False, False, is_ca, is_ca, False, False)
        builder = (
            x509.CertificateBuilder(
                subject if issuer is None else issuer.certificate.subject,
                subject,
                key.public_key(),
                x509.random_serial_number(),
                (now + timedelta(days=from_day)).replace(tzinfo=None),
                (now + timedelta(days=to_day)).replace(tzinfo=None),
            )
            .add_extension(x509.BasicConstraints(is_ca, None), True)
            .add_extension(usage, True)
            .add_extension(x509.SubjectAlternativeName(names), False)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), False
            )
        )
        if permitted is not None:
            builder = builder.add_extension(x509.NameConstraints(permitted, None), True)
        return cls(builder.sign(signer, hashes.SHA256()), key)

    @property
    def pem(self) -> str:
        return self.certificate.public_bytes(serialization.Encoding.PEM).decode()

    @property
    def key_pem(self) -> str:
        form = serialization.PrivateFormat.PKCS8
        plain = serialization.NoEncryption()
        return self.key.private_bytes(serialization.Encoding.PEM, form, plain).decode()

    def write(self, path: Path) -> Path:
        """Write the certificate and its key to one file."""
        path.write_text(self.pem + self.key_pem)
        return path
