"""JWTs that another program signs for etcd users."""

import time

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from raftkv.kv.users import User, Users
from raftkv.server.auth.access import EVERYTHING
from raftkv.server.auth.callers import Callers
from raftkv.server.auth.tokens import Tokens
from raftkv.server.auth.user_jwts import UserJwts
from raftkv.server.etcd import errors
from raftkv.server.tls.certificates import write_ca

KEY, OTHER_KEY = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
USERS = Users(revision=5, auth_enabled=True, users={"ann": User(("root",))})
NOW = 1000.0


def public_pem(key):
    return key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)


def sign(key=KEY, algorithm="ES256", **claims):
    claims = {"username": "ann", "revision": 5, "exp": NOW + 1} | claims
    return jwt.encode(claims, key and jwt.Key.load(key, algorithm), algorithm)


@pytest.fixture
def jwts(tmp_path):
    (tmp_path / "key").write_bytes(public_pem(KEY))
    jwts = UserJwts("ES256", tmp_path / "key")
    jwts.load()
    return jwts


def identify(jwts, token, now=NOW):
    tokens = Tokens(None)
    tokens.user_jwts = jwts
    return Callers(tokens).identify([token], None, now, USERS)


def test_a_signed_token_has_its_users_grants_until_it_expires(jwts):
    token = sign()
    principal = identify(jwts, token)
    assert (principal.user, principal.grants, principal.problem) == ("ann", EVERYTHING, None)
    assert errors.status_of_problem(identify(jwts, token, NOW + 1).problem) == errors.INVALID_TOKEN
    assert identify(jwts, sign(username="nobody")).grants == ()


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        ({"key": OTHER_KEY}, errors.INVALID_TOKEN),
        ({"key": None, "algorithm": "none"}, errors.INVALID_TOKEN),
        ({"key": "s" * 32, "algorithm": "HS256"}, errors.INVALID_TOKEN),
        ({"username": 7}, errors.INVALID_TOKEN),
        ({"revision": None}, errors.INVALID_TOKEN),
        ({"nbf": NOW + 1}, errors.INVALID_TOKEN),
        ({"revision": 4}, errors.OLD_USERS),
    ],
)
def test_other_tokens_are_refused(jwts, arguments, status):
    principal = identify(jwts, sign(**arguments))
    assert (errors.status_of_problem(principal.problem), principal.grants) == (status, ())


def test_a_new_key_revokes_tokens_and_an_invalid_one_is_not_used(jwts):
    token = sign()
    jwts.path.write_text("not a key")
    with pytest.raises(ValueError, match="is not a key for ES256"):
        jwts.load()
    assert jwts.claims_of(token) is not None
    jwts.path.write_bytes(public_pem(OTHER_KEY))
    jwts.load()
    assert jwts.claims_of(token) is None


@pytest.mark.parametrize("name", ["ca.crt", "ca.key"])
def test_the_key_may_be_a_certificate_or_a_private_key(tmp_path, name):
    write_ca(tmp_path / "ca", ["127.0.0.1"], time.time())
    jwts = UserJwts("ES256", tmp_path / "ca" / name)
    jwts.load()
    assert jwts.claims_of(sign((tmp_path / "ca" / "ca.key").read_bytes())).username == "ann"
