"""Validity periods of PEM certificates. Times are Unix timestamps, passed in by the caller."""

import hashlib
import re
import ssl
import warnings
from collections.abc import Sequence
from typing import Final, NamedTuple

from raftkv.times import format_time

# Replacing a CA involves every client, so its warning comes earlier.
WARN_SECONDS: Final = 30 * 86_400.0
CA_WARN_SECONDS: Final = 90 * 86_400.0

_CERTIFICATE: Final = re.compile(
    "-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----", re.ASCII
)


class Validity(NamedTuple):
    """The subject and validity period of one certificate."""

    subject: str
    not_before: float
    not_after: float
    is_ca: bool

    def is_expiring(self, now: float) -> bool:
        """Return whether the certificate has expired or should have been renewed by now.

        A short-lived certificate is reported only in the last quarter of its lifetime, because
        issuers such as cert-manager renew certificates after two thirds of it.
        """
        margin = CA_WARN_SECONDS if self.is_ca else WARN_SECONDS
        return self.not_after - now <= min(margin, (self.not_after - self.not_before) / 4)

    def error(self, now: float) -> str | None:
        """Return why the certificate is invalid at ``now``, or None if it is valid."""
        if now >= self.not_after:
            end = format_time(self.not_after * 1000, "seconds")
            return f"certificate {self.subject!r} expired at {end}"
        if now < self.not_before:
            start = format_time(self.not_before * 1000, "seconds")
            return f"certificate {self.subject!r} is not valid before {start}"
        return None


def validities(pem: str) -> tuple[Validity, ...]:
    """Return the validity of each certificate in ``pem``, in order."""
    # Imported lazily, to save 6 MB on nodes that do not use TLS.
    from cryptography import x509  # noqa: PLC0415

    found = []
    for text in _CERTIFICATE.findall(pem):
        try:
            with warnings.catch_warnings(action="ignore"):
                certificate = x509.load_pem_x509_certificate(text.encode())
                is_ca = any(
                    isinstance(extension.value, x509.BasicConstraints) and extension.value.ca
                    for extension in certificate.extensions
                )
                subject = certificate.subject.rfc4514_string()
        except ValueError, x509.InvalidVersion, x509.DuplicateExtension:
            continue  # OpenSSL is more lenient than this parser, and it decides what loads
        start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
        found.append(Validity(subject, start.timestamp(), end.timestamp(), is_ca))
    return tuple(found)


def check_chain(chain: Sequence[Validity], now: float, source: object) -> None:
    """Raise ValueError if the leaf of ``chain`` or its issuer is invalid at ``now``.

    Later certificates are not checked: public chains may end in an expired cross-signature.
    """
    for certificate in chain[:2]:
        if error := certificate.error(now):
            raise ValueError(f"{source}: {error}")


def check_bundle(bundle: Sequence[Validity], now: float, source: object) -> None:
    """Raise ValueError if no CA in ``bundle`` is valid at ``now``."""
    errors = [certificate.error(now) for certificate in bundle]
    if errors and all(errors):
        raise ValueError(f"{source}: {errors[0]}")


def fingerprints(pem: str) -> tuple[str, ...]:
    """Return the SHA-256 of each certificate in ``pem``, in hexadecimal."""
    return tuple(
        hashlib.sha256(ssl.PEM_cert_to_DER_cert(text)).hexdigest()
        for text in _CERTIFICATE.findall(pem)
    )
