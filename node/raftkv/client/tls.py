"""TLS configuration for clients."""

import logging
import ssl
from pathlib import Path
from stat import S_ISREG
from typing import Final

_log: Final = logging.getLogger("raftkv.client")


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
    # Python rejects those by default.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # ``cacert`` may be an intermediate CA
    if cert is not None:
        try:
            context.load_cert_chain(cert, key)
        except (OSError, ssl.SSLError) as error:
            raise ValueError(f"cannot load {cert} and its private key: {error}") from None
    return context


class TlsFiles:
    """The arguments of `ssl_context`, for files that may be renewed while the program runs."""

    def __init__(self, cacert: Path | None, cert: Path | None, key: Path | None) -> None:
        """Raise ValueError if a file is unreadable or invalid."""
        self._paths = [path and path.absolute() for path in (cacert, cert, key)]
        self._versions = self._read_versions()
        self._context = ssl_context(cacert=cacert, cert=cert, key=key)

    def context(self) -> ssl.SSLContext:
        """Return the context for a new connection: that of the latest files that were usable."""
        if (versions := self._read_versions()) != self._versions:
            self._versions = versions  # first, because a logging handler may use the client
            cacert, cert, key = self._paths
            try:
                # A new context, because a failed load would leave the previous one without a key.
                self._context = ssl_context(cacert=cacert, cert=cert, key=key)
            except ValueError as error:
                _log.warning("%s; keeping the previous certificates", error)
        return self._context

    def _read_versions(self) -> list[object]:
        return [path and _version_of(path) for path in self._paths]


def _version_of(path: Path) -> object:
    try:
        status = path.stat()
    except OSError:
        return None
    # A pipe, as from `--key <(command)`, can be read only once.
    return S_ISREG(status.st_mode) and (status.st_ino, status.st_mtime_ns, status.st_size)
