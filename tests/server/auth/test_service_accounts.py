"""Verification and caching of ServiceAccount tokens."""

import base64
import hashlib
import hmac
import json
import time
from collections.abc import Callable, Mapping
from typing import Any

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from raftkv.server.auth.access import AccessRole, Admin, Grant, allows
from raftkv.server.auth.access_file import AccessRules, Step, TokenRules
from raftkv.server.auth.service_accounts import ServiceAccounts
from raftkv.server.auth.tokens import Tokens
from raftkv.server.problems import Refused
from tests.server.auth.service_accounts import (
    AUDIENCE,
    CHECKOUT,
    EC,
    ISSUER,
    NOW,
    RSA,
    RULES,
    jwks,
    token,
)
from tests.server.auth.support import authenticate, authenticate_admin
from tests.support.timing import IS_TIMED

OPERATOR = "system:serviceaccount:ops:raftkv-operator"


def raw_token(
    header: Mapping[str, Any], claims: Mapping[str, Any], sign: Callable[[bytes], bytes]
) -> str:
    def part(data: bytes) -> bytes:
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    signed = part(json.dumps(header).encode()) + b"." + part(json.dumps(claims).encode())
    return (signed + b"." + part(sign(signed))).decode()


@pytest.fixture
def accounts() -> ServiceAccounts:
    return ServiceAccounts(RULES)


def test_valid_token_yields_its_subject(accounts: ServiceAccounts) -> None:
    assert accounts.check(token(), NOW).subject == CHECKOUT
    assert accounts.check(token(aud=AUDIENCE), NOW).subject == CHECKOUT
    assert accounts.check(token(EC, "second", "ES256"), NOW).subject == CHECKOUT


def test_clocks_may_differ_by_a_minute(accounts: ServiceAccounts) -> None:
    for now in (NOW - 110, NOW + 3590):
        assert accounts.check(token(), now).valid_until == NOW + 3600


PUBLIC = RSA.public_key().public_bytes(
    serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
)
CLAIMS = {"iss": ISSUER, "aud": AUDIENCE, "sub": CHECKOUT, "iat": NOW, "exp": NOW + 60}


def with_hmac(signed: bytes) -> bytes:
    return hmac.digest(PUBLIC, signed, hashlib.sha256)


@pytest.mark.parametrize(
    ("value", "status", "expected"),
    [
        (token(aud="raftkv.io/shop/other"), 401, AUDIENCE),
        (token(aud=["https://kubernetes.default.svc"]), 401, "audience"),
        (token(aud=None), 401, "audience"),
        (token(aud=[]), 401, "audience"),
        (token(aud={AUDIENCE: 1}), 401, "audience"),
        (token(iss="https://elsewhere"), 401, ISSUER),
        (token(exp=NOW - 61, iat=NOW - 3600), 401, "expired"),
        (token(exp=None), 401, "claim exp"),
        (token(iat=None), 401, "claim iat"),
        (token(iat=NOW + 61), 401, "clocks"),
        (token(nbf=NOW + 61), 401, "clocks"),
        (token(exp=NOW + 86_400), 401, "24 hours"),
        (token(exp=1e300), 401, "24 hours"),
        (token(exp=10**400), 401, "claim exp"),
        (token(sub=None), 401, "subject"),
        (token(sub=""), 401, "subject"),
        (token(kid=None), 401, "kid"),
        (token(kid="third"), 503, "signing key"),
        (token(EC, "first", "ES256"), 401, "signature"),
        (token(rsa.generate_private_key(65537, 2048)), 401, "signature"),
        (token()[:-8] + "AAAAAAAA", 401, "signature"),
        (raw_token({"alg": "none", "kid": "first"}, CLAIMS, lambda _: b""), 401, "signature"),
        (raw_token({"alg": "HS256", "kid": "first"}, CLAIMS, with_hmac), 401, "signature"),
        (raw_token({"alg": "HS256", "kid": "first"}, {**CLAIMS, "exp": float("nan")}, with_hmac),
         401, "expired"),
        ("a.b.c", 401, "not valid"),
        ("..", 401, "not valid"),
    ],
)  # fmt: skip
def test_invalid_token_is_rejected_with_a_reason(
    accounts: ServiceAccounts, value: str, status: int, expected: str
) -> None:
    with pytest.raises(Refused) as caught:
        accounts.check(value, NOW)
    problem = caught.value.problem
    assert (problem.kind.status, problem.kind.retryable) == (status, status == 503)
    assert expected in problem.detail
    assert not any(part in problem.detail for part in value.split(".") if len(part) > 8)


def test_symmetric_key_in_the_key_set_is_ignored() -> None:
    secret = {"kty": "oct", "kid": "first", "k": base64.urlsafe_b64encode(b"x" * 32).decode()}
    keys = {"keys": [secret, {"kty": "RSA", "kid": "broken"}, "text", jwks(second=EC)["keys"][0]]}
    accounts = ServiceAccounts(TokenRules(ISSUER, AUDIENCE, keys))
    with pytest.raises(Refused, match="signing key"):
        accounts.check(token(b"x" * 32, "first", "HS256"), NOW)
    assert accounts.check(token(EC, "second", "ES256"), NOW).subject == CHECKOUT


# ---- caching and grants ---------------------------------------------------------------------


class Clock:
    now = NOW

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


GRANTS = {CHECKOUT: (Grant(AccessRole.WRITE, b"a/"),)}


def rules(**changes: Any) -> AccessRules:
    fields = {"tokens": RULES, "needs_token": True, "by_subject": GRANTS, "operator": OPERATOR}
    return AccessRules(**{**fields, **changes})


@pytest.fixture
def tokens(clock: Clock) -> Tokens:
    value = Tokens(None, clock)
    value.set_rules(rules())
    return value


def bearer(text: str) -> list[str]:
    return [f"Bearer {text}"]


def test_token_is_cached_until_it_expires(
    tokens: Tokens, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    presented = token()
    grants = authenticate(tokens, bearer(presented))
    monkeypatch.setattr(ServiceAccounts, "check", None)
    assert authenticate(tokens, bearer(presented))() == grants() == GRANTS[CHECKOUT]
    monkeypatch.undo()
    clock.now = NOW + 3599
    tokens.evict_expired()
    assert grants()
    clock.now = NOW + 3601
    tokens.evict_expired()
    with pytest.raises(Refused, match="expired"):
        grants()
    with pytest.raises(Refused, match="expired"):
        authenticate(tokens, bearer(presented))


def test_refusal_names_an_account_without_grants(tokens: Tokens) -> None:
    with pytest.raises(Refused, match="shop:spy has no grant in this cluster") as caught:
        authenticate(tokens, bearer(token(sub="system:serviceaccount:shop:spy")))
    assert caught.value.problem.kind.status == 403


def test_new_rules_apply_immediately_and_keep_the_cache(
    tokens: Tokens, monkeypatch: pytest.MonkeyPatch
) -> None:
    grants = authenticate(tokens, bearer(token()))
    with monkeypatch.context() as patched:
        patched.setattr(ServiceAccounts, "check", None)
        more = TokenRules(ISSUER, AUDIENCE, jwks(third=EC, first=RSA))
        tokens.set_rules(rules(tokens=more, by_subject={CHECKOUT: (Grant(AccessRole.READ),)}))
        assert grants() == (Grant(AccessRole.READ),)
    tokens.set_rules(rules(by_subject={}))
    with pytest.raises(Refused, match="no grant"):
        grants()
    for changed in (
        TokenRules(ISSUER, AUDIENCE, jwks(first=EC)),
        TokenRules(ISSUER, AUDIENCE, jwks(second=EC)),
        TokenRules("https://elsewhere", AUDIENCE, RULES.jwks),
        TokenRules(ISSUER, "raftkv.io/shop/other", RULES.jwks),
        None,
    ):
        tokens.set_rules(rules())
        grants = authenticate(tokens, bearer(token()))
        tokens.set_rules(rules(tokens=changed))
        with pytest.raises(Refused) as caught:
            grants()
        is_key_unknown = changed is not None and changed.jwks == jwks(second=EC)
        assert caught.value.problem.kind.status == (503 if is_key_unknown else 401)


def test_operator_is_an_administrator_only_on_the_admin_port(tokens: Tokens) -> None:
    presented = bearer(token(sub=OPERATOR))
    assert allows(authenticate_admin(tokens, presented)(), Admin())
    with pytest.raises(Refused) as caught:
        authenticate(tokens, presented)
    assert caught.value.problem.kind.status == 403
    assert not allows(authenticate_admin(tokens, bearer(token()))(), Admin())
    with pytest.raises(Refused, match="a token is needed"):
        authenticate_admin(tokens, [])


def test_restorer_is_an_administrator_while_it_is_listed(tokens: Tokens) -> None:
    presented = bearer(token())
    tokens.set_rules(rules(restorer=CHECKOUT, needs_token=False, by_subject={}))
    grants = authenticate_admin(tokens, presented)
    assert allows(grants(), Admin())
    tokens.set_rules(rules(needs_token=False, by_subject={}))
    with pytest.raises(Refused, match="no grant"):
        grants()


def test_local_caller_needs_no_token_on_the_admin_port_before_the_last_tls_step(
    tokens: Tokens,
) -> None:
    for step in (Step.PLAIN, Step.ACCEPTS_TLS, Step.CONNECTS_BY_TLS):
        tokens.set_rules(rules(step=step, needs_token=False))
        grants = authenticate_admin(tokens, [])
        assert allows(grants(), Admin())
        assert allows(authenticate_admin(tokens, bearer("anything"))(), Admin())
    tokens.set_rules(rules())
    with pytest.raises(Refused, match="a token is needed"):
        grants()


def test_anonymous_request_loses_its_rights_when_tokens_become_required(tokens: Tokens) -> None:
    tokens.set_rules(rules(needs_token=False))
    grants = authenticate(tokens, [])
    assert allows(grants(), Admin())
    assert allows(authenticate(tokens, bearer("of an older time"))(), Admin())
    tokens.set_rules(rules())
    with pytest.raises(Refused, match="a token is needed"):
        grants()


def test_cache_is_bounded(tokens: Tokens, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.server.auth.tokens.HOLDERS_MAX", 3)
    for number in range(5):
        authenticate(tokens, bearer(token(jti=str(number))))
    assert len(tokens._holders) == len(tokens._grants) == 3


def test_listed_token_may_resemble_a_jwt(clock: Clock) -> None:
    tokens = Tokens(None, clock)
    digest = hashlib.sha256(b"a.b.c").digest()
    tokens.set_rules(rules(by_digest={digest: (Grant(AccessRole.READ),)}))
    assert authenticate(tokens, bearer("a.b.c"))() == (Grant(AccessRole.READ),)


@pytest.mark.skipif(not IS_TIMED, reason="needs a quiet machine, and TIME_FACTOR=1")
def test_verification_is_fast_enough_for_the_event_loop(accounts: ServiceAccounts) -> None:
    presented, began_at = token(), time.process_time()
    for _ in range(100):
        accounts.check(presented, NOW)
    assert (time.process_time() - began_at) / 100 < 0.005
