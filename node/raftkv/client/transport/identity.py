"""Credentials mounted by Kubernetes, in `RAFTKV_IDENTITY` or the default directory.

    /var/run/raftkv/token     the bearer token, which Kubernetes rotates before it expires
    /var/run/raftkv/ca.crt    CA certificates, trusted in addition to the system's

Both are reloaded every minute. Arguments passed to the client take precedence.
"""

import os
import ssl
from pathlib import Path
from time import monotonic
from typing import Final

from raftkv.client.arguments import ArgumentError
from raftkv.client.defaults import IDENTITY_VARIABLE, identity_directory, mounted_text

READ_AGAIN_SECONDS: Final = 60.0


class Identity:
    """A mounted token and CA bundle, either of which may be missing."""

    def __init__(self, directory: Path) -> None:
        """Load the files; raise OSError or ValueError if one is unreadable or invalid."""
        self._directory = directory
        self._read_at = monotonic()
        self._token = _token(directory / "token")
        self._ca_pem = _read_ca(directory / "ca.crt")
        self._context: ssl.SSLContext | None = None

    @property
    def is_empty(self) -> bool:
        return self._token is None and self._ca_pem is None

    @property
    def has_ca(self) -> bool:
        return self._ca_pem is not None

    def token(self) -> str | None:
        """Return the current token, reloading the files if the reload interval has passed."""
        if monotonic() - self._read_at >= READ_AGAIN_SECONDS:
            self._reload()
        return self._token

    def trust(self, context: ssl.SSLContext) -> None:
        """Add the CA bundle to ``context``, now and whenever it is reloaded."""
        self._context = context
        if self._ca_pem is not None:
            context.load_verify_locations(cadata=self._ca_pem)

    def _reload(self) -> None:
        """Reload the files, keeping the previous values on failure."""
        self._read_at = monotonic()
        try:
            self._token = _token(self._directory / "token") or self._token
            ca_pem = _read_ca(self._directory / "ca.crt")
            if ca_pem not in (None, self._ca_pem) and self._context is not None:
                self._context.load_verify_locations(cadata=ca_pem)
            self._ca_pem = ca_pem or self._ca_pem
        except OSError, ValueError:
            return


def find_identity() -> Identity | None:
    """Return the mounted credentials, if any. `RAFTKV_IDENTITY` must not name an empty folder."""
    directory = identity_directory()
    if directory is None:
        return None
    try:
        found = Identity(directory)
        if found.has_ca:
            found.trust(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    except (OSError, ValueError) as error:
        raise ArgumentError(f"the identity in {directory} cannot be used: {error}") from None
    if not found.is_empty:
        return found
    if IDENTITY_VARIABLE not in os.environ or (directory / "endpoints").exists():
        return None
    raise ArgumentError(
        f"{IDENTITY_VARIABLE} names {directory}, which has no token, ca.crt or endpoints"
    )


def _token(path: Path) -> str | None:
    text = mounted_text(path)
    if text is None:
        return None
    token = text.strip()
    if not (token and token.isascii() and token.isprintable() and " " not in token):
        raise ValueError(f"{path} does not contain a valid token")
    return token


def _read_ca(path: Path) -> str | None:
    text = mounted_text(path)
    # OpenSSL accepts only ASCII, but comments between certificates may contain anything.
    return None if text is None else text.encode("ascii", "ignore").decode()
