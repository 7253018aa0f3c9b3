"""Tokens and certificates of users."""

import pytest

from raftkv.kv.users import Permission, User, Users, decode_users, encode_users
from raftkv.server.auth.access import AccessRole, Grant, Principal, ReadRange, allows
from raftkv.server.auth.access_file import AccessRules
from raftkv.server.auth.callers import Callers
from raftkv.server.auth.tokens import Tokens
from raftkv.server.auth.users import check_password, grants_of, issue_token
from raftkv.server.config.declaration import SettingsError
from raftkv.server.config.flags import parse_flags
from raftkv.server.config.settings import resolve
from tests.server.auth.protected_node import PROOF, USER

USERS = Users(2, True, {"ann": USER})


def callers_of(ttl: float | None) -> Callers:
    callers = Callers(token_ttl_seconds=ttl, clock=lambda: 1000.0)
    callers.set_users(USERS)
    return callers


@pytest.mark.parametrize("scheme", ["", "Bearer ", "bearer "])
def test_token_expires_after_its_lifetime(scheme):
    callers = callers_of(300)
    lines = [scheme + callers.issue_token(USERS, "ann", PROOF)]
    assert callers.identify(lines, None, 1300.0).user == "ann"
    expired = callers.identify(lines, None, 1300.1)
    assert (expired.problem.kind.status, expired.name, expired.grants) == (401, "user ann", ())
    assert callers_of(None).identify(lines, None, 1e9).user == "ann"


def test_holder_cannot_extend_a_token():
    callers = callers_of(300)
    name, proof, issued_at, signature = callers.issue_token(USERS, "ann", PROOF).split(".")
    for parts in ((), (issued_at,), (f"{issued_at}0", signature), (issued_at, "")):
        token = ".".join((name, proof, *parts))
        assert callers.identify([token], None, 1000.0).problem is not None


def test_token_without_a_lifetime_has_the_released_format():
    token = issue_token("ann", USER, bytes(32), None)
    assert token == "YW5u." + "A" * 43


def test_certificate_names_a_user_unless_there_is_a_token():
    callers = callers_of(None)
    assert callers.identify((), "ann", 0).grants
    assert not callers.identify((), "stranger", 0).grants
    assert callers.identify(["wrong"], "ann", 0).problem is not None


def test_bcrypt_user_has_the_same_record_as_any_other():
    user = decode_users(encode_users(USERS)).users["ann"]
    assert User.__struct_fields__ == ("roles", "salt", "proof_digest")
    assert check_password(user, "password") == PROOF


def test_permission_on_all_keys_covers_the_empty_prefix():
    users = Users(2, True, {"ann": User(("r",))}, {"r": (Permission(b"\0", None, True, False),)})
    assert allows(grants_of(users, "ann"), ReadRange(b"", None))


def test_access_file_grants_rights_to_a_certificate():
    tokens, grants = Tokens(None), (Grant(AccessRole.READ, b"a/"),)
    callers, admin = Callers(tokens), Callers(tokens, is_admin_port=True)
    assert callers.anonymous == "local"
    rules = AccessRules(needs_token=True, by_subject={"cn:app": grants}, client_authorities="PEM")
    tokens.set_rules(rules)
    assert callers.anonymous == "none"
    for users in (Users(), USERS):
        assert callers.identify((), "app", 0, users) == Principal("cn:app", grants)
        assert not admin.identify((), "app", 0, users).grants
    assert callers.identify((), "ann", 0, USERS).user == "ann"
    assert callers.identify((), "ann", 0).problem.kind.status == 403
    tokens.set_rules(AccessRules(needs_token=True))
    assert callers.identify((), "app", 0).problem.kind.status == 401


@pytest.mark.parametrize(("text", "seconds"), [(None, None), ("300", 300), ("1.5h", 5400)])
def test_lifetime_setting_reaches_the_listeners(tmp_path, text, seconds):
    settings = resolve(parse_flags(data=tmp_path, auth_token_ttl=text), "host")
    assert settings.flags.auth_token_ttl == seconds


@pytest.mark.parametrize("text", ["0", "500ms", "-1s", "soon"])
def test_invalid_lifetime_is_rejected(tmp_path, text):
    with pytest.raises(SettingsError, match="--auth-token-ttl"):
        resolve(parse_flags(data=tmp_path, auth_token_ttl=text), "host")
