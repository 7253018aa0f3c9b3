"""TLS configuration for clients."""

import ssl
from pathlib import Path


def ssl_context(
    *, cacert: Path | None = None, cert: Path | None = None, key: Path | None = None
) -> ssl.SSLContext:
    """Create a TLS context for https endpoints.

    ``cacert`` is the PEM file of the CA to trust instead of the system's CAs. ``cert`` and ``key``
    are the client certificate and its private key, for mutual TLS.

    Raises:
        ValueError: a file is unreadable or invalid.
    """
    if (key is not None) and (cert is None):
        raise ValueError("a private key requires a client certificate")
    try:
        context = ssl.create_default_context(cafile=None if cacert is None else str(cacert))
    except (OSError, ssl.SSLError) as error:
        raise ValueError(f"cannot load CA certificates from {cacert}: {error}") from None
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # Like curl, accept a CA without key identifiers, as created by a plain `openssl req -x509`.
    # Python 3.13 rejects those by default.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # ``cacert`` may be an intermediate CA
    if cert is not None:
        try:
            context.load_cert_chain(cert, key)
        except (OSError, ssl.SSLError) as error:
            raise ValueError(f"cannot load {cert} and its private key: {error}") from None
    return context
