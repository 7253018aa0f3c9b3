"""Tokens of ServiceAccounts: which are good here, and what is said of those that are not."""

import base64
import hashlib
import hmac
import json
import time
from collections.abc import Callable, Mapping
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from jwt.algorithms import ECAlgorithm, RSAAlgorithm

from raftkv.server.api.problems import Refused
from raftkv.server.auth.access import Admin, Grant, Role, allows
from raftkv.server.auth.access_file import AccessRules, Step, TokenRules
from raftkv.server.auth.service_accounts import ServiceAccounts
from raftkv.server.auth.tokens import Tokens
from tests.server.auth.support import authenticate, authenticate_admin

ISSUER = "https://kubernetes.default.svc.cluster.local"
AUDIENCE = "raftkv.io/shop/demo"
CHECKOUT = "system:serviceaccount:shop:checkout"
OPERATOR = "system:serviceaccount:ops:raftkv-operator"
NOW = 1_800_000_000.0

RSA = rsa.generate_private_key(65537, 2048)
EC = ec.generate_private_key(ec.SECP256R1())


def jwks(**keys: Any) -> dict[str, Any]:
    """As `/openid/v1/jwks` shows them."""
    listed = []
    for name, key in keys.items():
        public = key.public_key()
        kind, algorithm = (
            (RSAAlgorithm, "RS256")
            if isinstance(public, rsa.RSAPublicKey)
            else (ECAlgorithm, "ES256")
        )
        made = json.loads(kind.to_jwk(public))
        made.pop("key_ops", None)
        listed.append({**made, "kid": name, "alg": algorithm, "use": "sig"})
    return {"keys": listed}


def token(
    key: Any = RSA, kid: str | None = "first", algorithm: str = "RS256", **claims: Any
) -> str:
    """Claims that are None are left out."""
    said = {
        "iss": ISSUER, "aud": [AUDIENCE], "sub": CHECKOUT,
        "iat": NOW - 60, "nbf": NOW - 60, "exp": NOW + 3540, **claims,
    }  # fmt: skip
    given = {name: value for name, value in said.items() if value is not None}
    return jwt.encode(given, key, algorithm, headers={} if kid is None else {"kid": kid})


def raw_token(
    header: Mapping[str, Any], claims: Mapping[str, Any], sign: Callable[[bytes], bytes]
) -> str:
    def part(data: bytes) -> bytes:
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    signed = part(json.dumps(header).encode()) + b"." + part(json.dumps(claims).encode())
    return (signed + b"." + part(sign(signed))).decode()


RULES = TokenRules(ISSUER, AUDIENCE, jwks(first=RSA, second=EC))


@pytest.fixture
def accounts() -> ServiceAccounts:
    return ServiceAccounts(RULES)


def test_a_good_token_says_whose_it_is(accounts: ServiceAccounts) -> None:
    assert accounts.check(token(), NOW).subject == CHECKOUT
    assert accounts.check(token(aud=AUDIENCE), NOW).subject == CHECKOUT
    assert accounts.check(token(EC, "second", "ES256"), NOW).subject == CHECKOUT


def test_clocks_may_differ_by_a_minute(accounts: ServiceAccounts) -> None:
    for now in (NOW - 110, NOW + 3590):
        assert accounts.check(token(), now).good_until == NOW + 3600


PUBLIC = RSA.public_key().public_bytes(
    serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
)
CLAIMS = {"iss": ISSUER, "aud": AUDIENCE, "sub": CHECKOUT, "iat": NOW, "exp": NOW + 60}


def with_hmac(signed: bytes) -> bytes:
    return hmac.digest(PUBLIC, signed, hashlib.sha256)


@pytest.mark.parametrize(
    ("made", "status", "says"),
    [
        (token(aud="raftkv.io/shop/other"), 401, f"ask for one with the audience {AUDIENCE}"),
        (token(aud=["https://kubernetes.default.svc"]), 401, "ask for one with the audience"),
        (token(aud=None), 401, "ask for one with the audience"),
        (token(aud=[]), 401, "ask for one with the audience"),
        (token(aud={AUDIENCE: 1}), 401, "ask for one with the audience"),
        (token(iss="https://elsewhere"), 401, f"does not come from {ISSUER}"),
        (token(exp=NOW - 61, iat=NOW - 3600), 401, "has expired: read its file again"),
        (token(exp=None), 401, "does not say from when until when"),
        (token(iat=None), 401, "does not say from when until when"),
        (token(iat=NOW + 61), 401, "not good yet"),
        (token(nbf=NOW + 61), 401, "not good yet"),
        (token(exp=NOW + 86_400), 401, "more than 24 hours"),
        (token(exp=1e300), 401, "more than 24 hours"),
        (token(exp=10**400), 401, "does not say from when"),
        (token(sub=None), 401, "does not say whose it is"),
        (token(sub=""), 401, "does not say whose it is"),
        (token(kid=None), 401, "does not name the key"),
        (token(kid="third"), 503, "not known here yet; try again"),
        (token(EC, "first", "ES256"), 401, "signature is wrong"),
        (token(rsa.generate_private_key(65537, 2048)), 401, "signature is wrong"),
        (token()[:-8] + "AAAAAAAA", 401, "signature is wrong"),
        (raw_token({"alg": "none", "kid": "first"}, CLAIMS, lambda _: b""), 401, "signature is"),
        (raw_token({"alg": "HS256", "kid": "first"}, CLAIMS, with_hmac), 401, "signature is wrong"),
        (raw_token({"alg": "HS256", "kid": "first"}, {**CLAIMS, "exp": float("nan")}, with_hmac),
         401, "expired"),
        ("a.b.c", 401, "not valid"),
        ("..", 401, "not valid"),
    ],
)  # fmt: skip
def test_any_other_is_refused_and_told_why(
    accounts: ServiceAccounts, made: str, status: int, says: str
) -> None:
    with pytest.raises(Refused) as caught:
        accounts.check(made, NOW)
    problem = caught.value.problem
    assert (problem.kind.status, problem.kind.retryable) == (status, status == 503)
    assert says in problem.detail
    assert not any(part in problem.detail for part in made.split(".") if len(part) > 8)


def test_a_published_secret_is_no_key() -> None:
    secret = {"kty": "oct", "kid": "first", "k": base64.urlsafe_b64encode(b"x" * 32).decode()}
    keys = {"keys": [secret, {"kty": "RSA", "kid": "broken"}, "text", jwks(second=EC)["keys"][0]]}
    accounts = ServiceAccounts(TokenRules(ISSUER, AUDIENCE, keys))
    with pytest.raises(Refused, match="not known here yet"):
        accounts.check(token(b"x" * 32, "first", "HS256"), NOW)
    assert accounts.check(token(EC, "second", "ES256"), NOW).subject == CHECKOUT


# ---- what nodes do with them ----------------------------------------------------------------


class Clock:
    now = NOW

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


GRANTS = {CHECKOUT: (Grant(Role.WRITE, b"a/"),)}


def rules(**changes: Any) -> AccessRules:
    said = {"tokens": RULES, "needs_token": True, "of_subjects": GRANTS, "operator": OPERATOR}
    return AccessRules(**{**said, **changes})


@pytest.fixture
def tokens(clock: Clock) -> Tokens:
    made = Tokens(None, clock)
    made.follow(rules())
    return made


def bearer(text: str) -> list[str]:
    return [f"Bearer {text}"]


def test_a_token_is_checked_once_and_forgotten_when_it_ends(
    tokens: Tokens, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    shown = token()
    grants = authenticate(tokens, bearer(shown))
    monkeypatch.setattr(ServiceAccounts, "check", None)
    assert authenticate(tokens, bearer(shown))() == grants() == GRANTS[CHECKOUT]
    monkeypatch.undo()
    clock.now = NOW + 3599
    tokens.forget_ended()
    assert grants()
    clock.now = NOW + 3601
    tokens.forget_ended()
    with pytest.raises(Refused, match="expired"):
        grants()
    with pytest.raises(Refused, match="expired"):
        authenticate(tokens, bearer(shown))


def test_who_has_no_grant_is_told_by_name(tokens: Tokens) -> None:
    with pytest.raises(Refused, match="shop:spy has no grant in this cluster") as caught:
        authenticate(tokens, bearer(token(sub="system:serviceaccount:shop:spy")))
    assert caught.value.problem.kind.status == 403


def test_changed_rules_count_at_once_and_good_tokens_stay_known(
    tokens: Tokens, monkeypatch: pytest.MonkeyPatch
) -> None:
    grants = authenticate(tokens, bearer(token()))
    with monkeypatch.context() as patched:
        patched.setattr(ServiceAccounts, "check", None)
        more = TokenRules(ISSUER, AUDIENCE, jwks(third=EC, first=RSA))
        tokens.follow(rules(tokens=more, of_subjects={CHECKOUT: (Grant(Role.READ),)}))
        assert grants() == (Grant(Role.READ),)
    tokens.follow(rules(of_subjects={}))
    with pytest.raises(Refused, match="no grant"):
        grants()
    for changed in (
        TokenRules(ISSUER, AUDIENCE, jwks(first=EC)),
        TokenRules(ISSUER, AUDIENCE, jwks(second=EC)),
        TokenRules("https://elsewhere", AUDIENCE, RULES.jwks),
        TokenRules(ISSUER, "raftkv.io/shop/other", RULES.jwks),
        None,
    ):
        tokens.follow(rules())
        grants = authenticate(tokens, bearer(token()))
        tokens.follow(rules(tokens=changed))
        with pytest.raises(Refused) as caught:
            grants()
        is_key_unknown = changed is not None and changed.jwks == jwks(second=EC)
        assert caught.value.problem.kind.status == (503 if is_key_unknown else 401)


def test_the_operator_may_do_everything_at_its_own_port_alone(tokens: Tokens) -> None:
    shown = bearer(token(sub=OPERATOR))
    assert allows(authenticate_admin(tokens, shown)(), Admin())
    with pytest.raises(Refused) as caught:
        authenticate(tokens, shown)
    assert caught.value.problem.kind.status == 403
    assert not allows(authenticate_admin(tokens, bearer(token()))(), Admin())
    with pytest.raises(Refused, match="a token is needed"):
        authenticate_admin(tokens, [])


def test_who_brings_a_backup_is_an_administrator_for_that_time(tokens: Tokens) -> None:
    shown = bearer(token())
    tokens.follow(rules(restorer=CHECKOUT, needs_token=False, of_subjects={}))
    grants = authenticate_admin(tokens, shown)
    assert allows(grants(), Admin())
    tokens.follow(rules(needs_token=False, of_subjects={}))
    with pytest.raises(Refused, match="no grant"):
        grants()


def test_on_the_way_to_tls_administrators_need_no_token(tokens: Tokens) -> None:
    for step in (Step.PLAIN, Step.HEARS_BOTH, Step.SPEAKS_TLS):
        tokens.follow(rules(step=step, needs_token=False))
        grants = authenticate_admin(tokens, [])
        assert allows(grants(), Admin())
        assert allows(authenticate_admin(tokens, bearer("anything"))(), Admin())
    tokens.follow(rules())
    with pytest.raises(Refused, match="a token is needed"):
        grants()


def test_a_token_may_become_needed_while_somebody_watches(tokens: Tokens) -> None:
    tokens.follow(rules(needs_token=False))
    grants = authenticate(tokens, [])
    assert allows(grants(), Admin())
    assert allows(authenticate(tokens, bearer("of an older time"))(), Admin())
    tokens.follow(rules())
    with pytest.raises(Refused, match="a token is needed"):
        grants()


def test_only_so_many_are_remembered(tokens: Tokens, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.server.auth.tokens.HOLDERS_MAX", 3)
    for number in range(5):
        authenticate(tokens, bearer(token(jti=str(number))))
    assert len(tokens._holders) == len(tokens._grants) == 3


def test_a_listed_token_may_look_like_any(clock: Clock) -> None:
    tokens = Tokens(None, clock)
    digest = hashlib.sha256(b"a.b.c").digest()
    tokens.follow(rules(of_digests={digest: (Grant(Role.READ),)}))
    assert authenticate(tokens, bearer("a.b.c"))() == (Grant(Role.READ),)


def test_a_check_is_quick_enough_for_the_event_loop(accounts: ServiceAccounts) -> None:
    shown, began_at = token(), time.process_time()
    for _ in range(100):
        accounts.check(shown, NOW)
    assert (time.process_time() - began_at) / 100 < 0.005
