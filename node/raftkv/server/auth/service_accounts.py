"""Tokens of Kubernetes' ServiceAccounts, checked with the keys that the API server publishes.

No server is asked: a token says who holds it, for whom it is meant and until when, and its
signature says that Kubernetes wrote that. So the token of a deleted pod is good until it ends.

`raftkv.server.auth.tokens` remembers what was checked here: a check takes 0.1 to 0.2 ms. Pure;
times are seconds since 1970.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

import jwt
from jwt.exceptions import PyJWTError

from raftkv.server.api.problems import TOKEN_UNCHECKED, UNAUTHENTICATED, Refused
from raftkv.server.auth.access_file import TokenRules

# None that a secret or nothing at all would do for.
_ALGORITHMS: Final = ("RS256", "ES256", "ES384", "ES512")
LIFE_SECONDS_MAX: Final = 86_400.0
# The clocks of nodes and of Kubernetes may differ by so much.
CLOCK_SKEW_SECONDS: Final = 60.0


class Holder(NamedTuple):
    """Whom a good token belongs to."""

    subject: str  # system:serviceaccount:NAMESPACE:NAME
    good_until: float
    key_id: str  # of the key that signed it


class ServiceAccounts:
    """Knows good tokens."""

    def __init__(self, rules: TokenRules) -> None:
        self.rules: Final = rules
        self._keys = _signing_keys(rules.jwks)

    def check(self, token: str, now: float) -> Holder:
        """Whose ``token`` it is. Raises Refused: 401, or 503 when its key is not known yet."""
        try:
            said = jwt.decode_complete(token, options={"verify_signature": False})
        except (PyJWTError, ValueError, RecursionError):
            raise _refused("the token is not valid") from None
        # What it says against itself can be believed before the signature is looked at.
        good_until = self._check_claims(said["payload"], now)
        key_id = said["header"].get("kid")
        if not isinstance(key_id, str):
            raise _refused("the token does not name the key that signed it")
        key = self._keys.get(key_id)
        if key is None:
            detail = "the key that signed the token is not known here yet; try again in a minute"
            raise Refused(TOKEN_UNCHECKED, detail)
        try:
            jwt.PyJWS().decode_complete(
                token, key, algorithms=_ALGORITHMS, options={"enforce_minimum_key_length": True}
            )
        except (PyJWTError, ValueError, TypeError):
            raise _refused("the token is not valid: its signature is wrong") from None
        return Holder(said["payload"]["sub"], good_until, key_id)

    def still_vouches(self, holder: Holder, before: "ServiceAccounts") -> bool:
        """Whether a token that ``before`` knew is good by these rules too."""
        own, other = self.rules, before.rules
        key = _jwk(own.jwks, holder.key_id)
        return (
            (own.issuer, own.audience) == (other.issuer, other.audience)
            and key is not None
            and key == _jwk(other.jwks, holder.key_id)
        )

    def _check_claims(self, claims: Mapping[str, Any], now: float) -> float:
        """When the token ends. Comparisons are so that no number at all fails them."""
        rules = self.rules
        audience = claims.get("aud")
        audiences = audience if isinstance(audience, list) else [audience]
        if rules.audience not in audiences:
            raise _refused(
                f"the token is for somebody else: ask for one with the audience {rules.audience}"
            )
        if claims.get("iss") != rules.issuer:
            raise _refused(f"the token does not come from {rules.issuer}")
        subject = claims.get("sub")
        if not (isinstance(subject, str) and subject):
            raise _refused("the token does not say whose it is")
        ends_at, made_at = _time(claims, "exp"), _time(claims, "iat")
        begins_at = _time(claims, "nbf") if "nbf" in claims else made_at
        if not now < ends_at + CLOCK_SKEW_SECONDS:
            raise _refused("the token has expired: read its file again, or make a new one")
        if not max(made_at, begins_at) - CLOCK_SKEW_SECONDS <= now:
            raise _refused("the token is not good yet: a clock is wrong, here or where it was made")
        if not ends_at - made_at <= LIFE_SECONDS_MAX:
            raise _refused("the token is good for more than 24 hours: ask for a shorter time")
        return ends_at + CLOCK_SKEW_SECONDS


def _time(claims: Mapping[str, Any], name: str) -> float:
    seconds = claims.get(name)
    if isinstance(seconds, int | float) and not isinstance(seconds, bool):
        with suppress(OverflowError):
            return float(seconds)
    raise _refused("the token does not say from when until when it is good")


def _signing_keys(jwks: Mapping[str, Any]) -> dict[str, jwt.PyJWK]:
    """By their ids. What is no public key that we know is left out: others may be there."""
    keys: dict[str, jwt.PyJWK] = {}
    for each in _listed(jwks):
        if each.get("kty") not in ("RSA", "EC"):
            continue
        try:
            key = jwt.PyJWK(each)
        except (PyJWTError, ValueError, TypeError):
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
