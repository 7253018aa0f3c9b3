"""Verifies the JWTs that another program signs for etcd users (`--auth-token`).

As in etcd, the claims are ``username``, ``revision`` and optionally ``exp`` and ``nbf``. The
revision is that of the users and roles (`etcdctl auth status`), so any change to them revokes the
token. Only the configured algorithm and key are used, whatever the token's header says.
"""

import math
from pathlib import Path
from typing import Any, Final

import jwt
import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

_CACHED_MAX: Final = 10_000


class Claims(msgspec.Struct, frozen=True):
    """The claims of a token whose signature is valid. Times are Unix times."""

    username: str
    revision: float
    exp: float = math.inf
    nbf: float = -math.inf


class UserJwts:
    """The key that verifies tokens, and the tokens that it has verified."""

    def __init__(self, method: str, path: Path) -> None:
        """``method`` is a JWT algorithm such as RS256. Call `load` before use."""
        self.path = path
        self._method = method
        self._key: Any = None
        self._verified: dict[str, Claims] = {}

    def load(self) -> None:
        """Read the key. On OSError or ValueError, the old key stays in use."""
        data = self.path.read_bytes()
        try:
            if not data:
                raise ValueError("the file is empty")  # noqa: TRY301 - reported like the others
            if b"-----BEGIN CERTIFICATE-----" in data:
                public = x509.load_pem_x509_certificate(data).public_key()
                data = public.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
            key = jwt.Key.load(data, self._method)
        except (jwt.PyJWTError, TypeError, ValueError) as error:
            raise ValueError(f"{self.path} is not a key for {self._method}: {error}") from None
        if hasattr(key.prepared, "public_key"):
            key = jwt.Key.load(key.prepared.public_key(), self._method)
        self._key = key
        self._verified.clear()

    def claims_of(self, token: str) -> Claims | None:
        """Return the claims, or None unless this key signed the token. Times are not checked."""
        if token not in self._verified:
            try:
                payload = jwt.PyJWS().decode(token, self._key)
                claims = msgspec.json.decode(payload, type=Claims)
            except jwt.PyJWTError, ValueError:
                return None
            if len(self._verified) >= _CACHED_MAX:
                self._verified.clear()
            self._verified[token] = claims
        return self._verified[token]
