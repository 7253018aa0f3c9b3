"""Verify Kubernetes ServiceAccount tokens (JWTs) offline, with the API server's public keys.

The API server is never contacted, so a deleted pod's token stays valid until it expires. A
verification takes 0.1 to 0.2 ms; `raftkv.server.auth.tokens` caches the result. Times are Unix
time.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

import jwt
from jwt.exceptions import PyJWTError

from raftkv.server.auth.access_file import TokenRules
from raftkv.server.problems import TOKEN_UNCHECKED, UNAUTHENTICATED, Refused

# Asymmetric algorithms only: no HMAC, no `none`.
_ALGORITHMS: Final = ("RS256", "ES256", "ES384", "ES512")
LIFE_SECONDS_MAX: Final = 86_400.0
# The tolerated difference between the clocks of a node and of Kubernetes.
CLOCK_SKEW_SECONDS: Final = 60.0


class Holder(NamedTuple):
    """The subject of a verified token."""

    subject: str  # system:serviceaccount:NAMESPACE:NAME
    valid_until: float
    key_id: str  # identifies the signing key


class ServiceAccounts:
    """Verifies tokens against one set of rules."""

    def __init__(self, rules: TokenRules) -> None:
        self.rules: Final = rules
        self._keys = _signing_keys(rules.jwks)

    def check(self, token: str, now: float) -> Holder:
        """Verify ``token``. Raise Refused with 401, or with 503 if its signing key is unknown."""
        try:
            decoded = jwt.decode_complete(token, options={"verify_signature": False})
        except PyJWTError, ValueError, RecursionError:
            raise _refused("the token is not valid") from None
        # Unverified claims are good enough to reject a token, and give a more useful error.
        valid_until = self._check_claims(decoded["payload"], now)
        key_id = decoded["header"].get("kid")
        if not isinstance(key_id, str):
            raise _refused("the token has no key ID (kid)")
        key = self._keys.get(key_id)
        if key is None:
            detail = "the token's signing key is not known yet; retry in a minute"
            raise Refused(TOKEN_UNCHECKED, detail)
        try:
            jwt.PyJWS().decode_complete(
                token, key, algorithms=_ALGORITHMS, options={"enforce_minimum_key_length": True}
            )
        except PyJWTError, ValueError, TypeError:
            raise _refused("the token's signature is not valid") from None
        return Holder(decoded["payload"]["sub"], valid_until, key_id)

    def still_accepts(self, holder: Holder, before: ServiceAccounts) -> bool:
        """Return whether a token that ``before`` verified is also valid under these rules."""
        own, other = self.rules, before.rules
        key = _jwk(own.jwks, holder.key_id)
        return (
            (own.issuer, own.audience) == (other.issuer, other.audience)
            and key is not None
            and key == _jwk(other.jwks, holder.key_id)
        )

    def _check_claims(self, claims: Mapping[str, Any], now: float) -> float:
        """Return when the token expires. The comparisons are negated so that NaN fails them."""
        rules = self.rules
        audience = claims.get("aud")
        audiences = audience if isinstance(audience, list) else [audience]
        if rules.audience not in audiences:
            raise _refused(f"the token's audience must be {rules.audience}")
        if claims.get("iss") != rules.issuer:
            raise _refused(f"the token's issuer must be {rules.issuer}")
        subject = claims.get("sub")
        if not (isinstance(subject, str) and subject):
            raise _refused("the token has no subject")
        expires_at, issued_at = _time(claims, "exp"), _time(claims, "iat")
        not_before = _time(claims, "nbf") if "nbf" in claims else issued_at
        if not now < expires_at + CLOCK_SKEW_SECONDS:
            raise _refused("the token has expired: reread its file, or create a new one")
        if not max(issued_at, not_before) - CLOCK_SKEW_SECONDS <= now:
            raise _refused(
                "the token is not valid yet: check the clocks of this node and the issuer"
            )
        if not expires_at - issued_at <= LIFE_SECONDS_MAX:
            raise _refused("the token's lifetime must not exceed 24 hours")
        return expires_at + CLOCK_SKEW_SECONDS


def _time(claims: Mapping[str, Any], name: str) -> float:
    seconds = claims.get(name)
    if isinstance(seconds, int | float) and not isinstance(seconds, bool):
        with suppress(OverflowError):
            return float(seconds)
    raise _refused(f"the token's claim {name} is missing or not a number")


def _signing_keys(jwks: Mapping[str, Any]) -> dict[str, jwt.PyJWK]:
    """Return the public keys by ID, skipping those of unsupported types."""
    keys: dict[str, jwt.PyJWK] = {}
    for each in _listed(jwks):
        if each.get("kty") not in ("RSA", "EC"):
            continue
        try:
            key = jwt.PyJWK(each)
        except PyJWTError, ValueError, TypeError:
            continue
        if key.algorithm_name in _ALGORITHMS and isinstance(each.get("kid"), str):
            keys[each["kid"]] = key
    return keys


def _jwk(jwks: Mapping[str, Any], key_id: str) -> Mapping[str, Any] | None:
    return next((each for each in _listed(jwks) if each.get("kid") == key_id), None)


def _listed(jwks: Mapping[str, Any]) -> list[dict[str, Any]]:
    keys = jwks.get("keys")
    return [each for each in keys if isinstance(each, dict)] if isinstance(keys, list) else []


def _refused(detail: str) -> Refused:
    return Refused(UNAUTHENTICATED, detail)
