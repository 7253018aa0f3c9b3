"""The built-in CA of a cluster, and the certificates that its nodes issue from it.

Every node holds the CA key, so it can renew its own certificate without help. A member already
holds all the data; name constraints keep a stolen key from impersonating hosts outside the cluster.
They cover DNS names only, because BoringSSL (gRPC's C core, Envoy) rejects IP address constraints.

Times are Unix timestamps, passed in by the caller.
"""

import ipaddress
import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftkv.files.fsync import sync_file

CERTIFICATE_FILE: Final = "ca.crt"
KEY_FILE: Final = "ca.key"
FILE_BYTES_MAX: Final = 1 << 20

CA_DAYS: Final = 3653
LEAF_SECONDS: Final = 7 * 86_400.0
RENEW_SECONDS: Final = 2 * 86_400.0
# How far the clocks of other nodes and clients may be behind.
CLOCK_SKEW_SECONDS: Final = 3600.0

#: Included in every node certificate, and permitted by every built-in CA.
LOCAL_NAMES: Final = ("localhost", "127.0.0.1", "::1")
_LABEL: Final = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?")
_NAME_LENGTH_MAX: Final = 253
_COMMON_NAME_LENGTH_MAX: Final = 64

_SigningKey = (
    ec.EllipticCurvePrivateKey
    | rsa.RSAPrivateKey
    | ed25519.Ed25519PrivateKey
    | ed448.Ed448PrivateKey
)


class CaError(ValueError):
    """The CA's files cannot be used. The message is meant for the user."""


@dataclass(frozen=True, slots=True)
class Leaf:
    """A node's own certificate."""

    pem: bytes  # the certificate, any intermediate CAs, then the key
    names: tuple[str, ...]
    issuer: str  # SHA-256 of the CA certificate, in hexadecimal
    issued_at: float

    def is_due(self, now: float) -> bool:
        """Return whether to renew: the certificate is old, or the clock was set back."""
        return not -CLOCK_SKEW_SECONDS <= now - self.issued_at < RENEW_SECONDS


class Ca:
    """The CA from which a node issues its certificates."""

    def __init__(self, certificates: Sequence[x509.Certificate], key: _SigningKey) -> None:
        """Load the trusted CAs in ``certificates``, one of which must match ``key``."""
        public = _bytes_of_public(key.public_key())
        own = next((each for each in certificates if _public_bytes(each) == public), None)
        if own is None:
            raise CaError("the key matches none of the certificates")
        self._certificates = certificates
        self._own = own
        self._key = key
        self._chain = b"".join(map(_pem, _intermediates(own, certificates)))
        #: All trusted CAs in PEM format. There are two during a rotation.
        self.trusted: Final = "".join(_pem(each).decode() for each in certificates)

    def issue(self, host: str, names: Iterable[str], now: float) -> Leaf:
        """Issue a certificate for the peer address ``host`` and the client-facing ``names``.

        Raises CaError if the CA is not valid at ``now``, or does not permit these names.
        """
        ends_at = self._own.not_valid_after_utc.timestamp()
        if now >= ends_at:
            raise CaError("the CA has expired; create a new one with `raftkv certs`")
        if now < self._own.not_valid_before_utc.timestamp() - CLOCK_SKEW_SECONDS:
            raise CaError(f"the CA is not valid before {self._own.not_valid_before_utc}")
        required = tuple(dict.fromkeys((host, *names)))
        for name in required:
            if not self._permits(name):
                raise CaError(
                    f"the CA does not permit {name}; run `raftkv certs --extend DIR {name}`, and "
                    f"copy the new {CERTIFICATE_FILE} to all nodes and clients"
                )
        # Local names are a convenience, so they are omitted if the CA does not permit them.
        local = (name for name in LOCAL_NAMES if name not in required and self._permits(name))
        all_names = (*required, *local)
        key = ec.generate_private_key(ec.SECP256R1())
        issuer_id = _extension(self._own, x509.SubjectKeyIdentifier)
        certificate = (
            x509.CertificateBuilder()
            .subject_name(_subject(host))
            .issuer_name(self._own.subject)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(_time(now - CLOCK_SKEW_SECONDS))
            .not_valid_after(_time(min(now + LEAF_SECONDS, ends_at)))
            .add_extension(x509.SubjectAlternativeName(map(_general_name, all_names)), False)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), True)
            .add_extension(_key_usage(is_ca=False), True)
            .add_extension(
                x509.ExtendedKeyUsage(
                    (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
                ),
                False,
            )
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(self._own.public_key())  # type: ignore[arg-type]  # a signing key
                if issuer_id is None
                else x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(issuer_id),
                False,
            )
            .sign(self._key, _hash_for(self._key))
        )
        pem = _pem(certificate) + self._chain + _key_pem(key)
        return Leaf(pem, all_names, fingerprint(self._own), now)

    def extended(self, hosts: Iterable[str]) -> bytes:
        """Return the contents of ca.crt, with a CA certificate that also permits ``hosts``.

        Its subject and key stay the same, so the old and the new certificate both verify the
        certificates of the existing nodes. Raises ValueError.
        """
        own = self._own
        missing = [name for name in _dns_names(hosts) if not self._permits(name.value)]
        if not missing:
            return self.trusted.encode()
        constraints = _extension(own, x509.NameConstraints)
        if own.issuer != own.subject or constraints is None or constraints.excluded_subtrees:
            raise CaError("this CA was not created by `raftkv certs`; ask its issuer for a new one")
        permitted = [*(constraints.permitted_subtrees or ()), *missing]
        builder = x509.CertificateBuilder(
            issuer_name=own.subject,
            subject_name=own.subject,
            public_key=own.public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=own.not_valid_before_utc,
            not_valid_after=own.not_valid_after_utc,
        ).add_extension(x509.NameConstraints(permitted, None), True)
        for extension in own.extensions:
            if not isinstance(extension.value, x509.NameConstraints):
                builder = builder.add_extension(extension.value, extension.critical)
        new = builder.sign(self._key, _hash_for(self._key))
        return b"".join(_pem(new if each is own else each) for each in self._certificates)

    @property
    def constrains_addresses(self) -> bool:
        """Whether the CA has IP address constraints, like CAs created by earlier releases."""
        constraints = _extension(self._own, x509.NameConstraints)
        subtrees = () if constraints is None else constraints.permitted_subtrees or ()
        return any(isinstance(subtree, x509.IPAddress) for subtree in subtrees)

    def _permits(self, name: str) -> bool:
        """Return whether the CA's name constraints permit ``name``."""
        constraints = _extension(self._own, x509.NameConstraints)
        if constraints is None:
            return True
        found = _general_name(name)
        kind = type(found)
        permitted = [each for each in constraints.permitted_subtrees or () if type(each) is kind]
        excluded = [each for each in constraints.excluded_subtrees or () if type(each) is kind]
        return (not permitted or any(_is_within(found, each) for each in permitted)) and not any(
            _is_within(found, each) for each in excluded
        )


def _intermediates(
    own: x509.Certificate, certificates: Sequence[x509.Certificate]
) -> list[x509.Certificate]:
    """Return ``own`` and its issuers among ``certificates``, up to but excluding the root."""
    by_subject = {certificate.subject: certificate for certificate in certificates}
    chain: list[x509.Certificate] = []
    current: x509.Certificate | None = own
    while current is not None and current.issuer != current.subject and current not in chain:
        chain.append(current)
        current = by_subject.get(current.issuer)
    return chain


def create_ca(hosts: Iterable[str], now: float) -> tuple[bytes, bytes]:
    """Return the certificate and key of a new CA, in PEM format.

    The CA is limited to localhost and the DNS names among ``hosts``, including their subdomains.
    Addresses and networks are accepted but not recorded. Raises ValueError for an invalid host.
    """
    permitted = _dns_names((*hosts, "localhost"))
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _subject(f"RaftKV {x509.random_serial_number() & 0xFFFFFFFF:08x}")
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_time(now - CLOCK_SKEW_SECONDS))
        .not_valid_after(_time(now) + timedelta(days=CA_DAYS))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), True)
        .add_extension(_key_usage(is_ca=True), True)
        .add_extension(x509.NameConstraints(permitted, None), True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
        .sign(key, hashes.SHA256())
    )
    return _pem(certificate), _key_pem(key)


def write_ca(directory: Path, hosts: Iterable[str], now: float) -> None:
    """Create a CA in ``directory``. Raises ValueError, or FileExistsError if there is one."""
    certificate, key = create_ca(hosts, now)
    directory.mkdir(parents=True, exist_ok=True)
    if (directory / CERTIFICATE_FILE).exists():
        raise FileExistsError(str(directory / CERTIFICATE_FILE))
    for name, data, mode in ((KEY_FILE, key, 0o600), (CERTIFICATE_FILE, certificate, 0o644)):
        descriptor = os.open(directory / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)


def extend_ca(directory: Path, hosts: Iterable[str]) -> None:
    """Make the CA in ``directory`` permit ``hosts`` too. Raises OSError or ValueError."""
    data = read_ca(directory).extended(hosts)
    # Running nodes reload the file, and must never see a part of it.
    temporary = directory / f"{CERTIFICATE_FILE}.tmp"
    with temporary.open("wb") as file:
        file.write(data)
        file.flush()
        sync_file(file.fileno())
    temporary.chmod(0o644)
    temporary.replace(directory / CERTIFICATE_FILE)


def read_ca(directory: Path) -> Ca:
    """Load the CA in ``directory``. Raises OSError or CaError."""
    certificate_file, key_file = directory / CERTIFICATE_FILE, directory / KEY_FILE
    certificates = parse_certificates(_read(certificate_file), str(certificate_file))
    try:
        key = serialization.load_pem_private_key(_read(key_file), None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        key = None
    if not isinstance(key, _SigningKey):
        raise CaError(f"{key_file} is not an unencrypted private key in PEM format")
    try:
        return Ca(certificates, key)
    except CaError as error:
        raise CaError(f"{certificate_file} and {key_file}: {error}") from None


def parse_certificates(data: bytes, source: str) -> list[x509.Certificate]:
    """Parse a PEM bundle of CA certificates. Raises CaError, which names ``source``."""
    try:
        certificates = x509.load_pem_x509_certificates(data)
        are_cas = all(
            (constraints := _extension(each, x509.BasicConstraints)) is not None and constraints.ca
            for each in certificates
        )
    except ValueError:
        raise CaError(f"{source}: no certificates in PEM format") from None
    if not are_cas:
        raise CaError(f"{source}: contains a certificate that is not a CA")
    return certificates


def fingerprint(certificate: x509.Certificate) -> str:
    """Return the SHA-256 of the certificate, in hexadecimal."""
    return certificate.fingerprint(hashes.SHA256()).hex()


# ---- names ----------------------------------------------------------------------------------


def _general_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        return x509.DNSName(_normalize_host(name))


def _dns_names(hosts: Iterable[str]) -> list[x509.DNSName]:
    names = (_normalize_host(host) for host in hosts if not _is_network(host))
    return [x509.DNSName(name) for name in dict.fromkeys(names)]


def _is_network(host: str) -> bool:
    try:
        ipaddress.ip_network(host, strict=False)
    except ValueError:
        return False
    return True


def _normalize_host(name: str) -> str:
    """Validate a host name, and return it in lower case without a trailing dot."""
    name = name.lower().removesuffix(".")
    if len(name) > _NAME_LENGTH_MAX or not all(map(_LABEL.fullmatch, name.split("."))):
        raise CaError(f"{name!r} is not a host name or IP address")
    return name


def _is_within(name: x509.GeneralName, constraint: x509.GeneralName) -> bool:
    """Match a name against a constraint of the same type (RFC 5280, 4.2.1.10)."""
    if isinstance(name, x509.IPAddress) and isinstance(constraint, x509.IPAddress):
        address, network = name.value, constraint.value
        return (
            isinstance(address, ipaddress.IPv4Address | ipaddress.IPv6Address)
            and isinstance(network, ipaddress.IPv4Network | ipaddress.IPv6Network)
            and address in network
        )
    required, given = str(constraint.value).lower(), str(name.value)
    return not required or given == required or given.endswith("." + required.removeprefix("."))


# ---- parts of certificates ------------------------------------------------------------------


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:_COMMON_NAME_LENGTH_MAX])])


def _key_usage(*, is_ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )


def _extension[Extension: x509.ExtensionType](
    certificate: x509.Certificate, kind: type[Extension]
) -> Extension | None:
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound:
        return None


def _hash_for(key: _SigningKey) -> hashes.SHA256 | None:
    """Return the hash algorithm for signing, or None for EdDSA, which has a built-in one."""
    if isinstance(key, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey):
        return None
    return hashes.SHA256()


def _time(seconds: float) -> datetime:
    return datetime.fromtimestamp(int(seconds), UTC)


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )


def _public_bytes(certificate: x509.Certificate) -> bytes:
    return _bytes_of_public(certificate.public_key())


def _bytes_of_public(key: object) -> bytes:
    return key.public_bytes(  # type: ignore[attr-defined,no-any-return]  # every key type
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )


def _read(path: Path) -> bytes:
    with path.open("rb") as file:
        data = file.read(FILE_BYTES_MAX + 1)
    if len(data) > FILE_BYTES_MAX:
        raise CaError(f"{path} is larger than {FILE_BYTES_MAX} bytes")
    return data
