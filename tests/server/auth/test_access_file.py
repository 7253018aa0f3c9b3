"""The file by which an operator tells nodes whom to trust."""

import json
from typing import Any

import pytest

from raftkv.server.auth.access import Grant, Role
from raftkv.server.auth.access_file import AccessRules, Step, TokenRules, parse_access
from raftkv.server.tls.contexts import TlsMode

HASH = "9f" * 32
TLS = {"step": 3, "clients": "Optional"}


def parsed(**fields: Any) -> AccessRules:
    return parse_access(json.dumps({"tls": TLS, **fields}).encode())


def test_everything_that_it_may_say() -> None:
    tokens = {"issuer": "https://k8s", "audience": "raftkv.io/shop/demo", "jwks": {"keys": []}}
    checkout = "system:serviceaccount:shop:checkout"
    rules = parsed(
        authorities="PEM",
        tokens={**tokens, "new": 1},
        operator="system:serviceaccount:ops:raftkv",
        restorer="system:serviceaccount:shop:demo-node",
        grants=[
            {"subject": checkout, "role": "write", "prefix": "ä%2F/"},
            {"subject": checkout, "role": "read"},
            {"sha256": HASH.upper(), "role": "admin", "since": "0.3"},
        ],
        something="of a later version",
    )
    assert rules == AccessRules(
        Step.TLS,
        TlsMode.OPTIONAL,
        "PEM",
        TokenRules("https://k8s", "raftkv.io/shop/demo", {"keys": []}),
        "system:serviceaccount:ops:raftkv",
        "system:serviceaccount:shop:demo-node",
        needs_token=True,
        of_subjects={checkout: (Grant(Role.WRITE, "ä%2F/".encode()), Grant(Role.READ))},
        of_digests={bytes.fromhex(HASH): (Grant(Role.ADMIN),)},
    )


def test_without_grants_nobody_needs_a_token_and_with_none_everybody_does() -> None:
    assert not parsed().needs_token
    assert not parsed(grants=None).needs_token
    assert parsed(grants=[]).needs_token


def test_members_one_step_apart_understand_each_other() -> None:
    for mine in Step:
        for theirs in Step:
            if abs(mine - theirs) > 1:
                continue
            spoken = TlsMode.REQUIRED if mine.encrypts else TlsMode.DISABLED
            assert theirs.hears in (spoken, TlsMode.OPTIONAL), (mine, theirs)


@pytest.mark.parametrize(
    ("fields", "says"),
    [
        ({"tls": {"step": 4, "clients": "Optional"}}, "step"),
        ({"tls": {"step": 3, "clients": "optional"}}, "clients"),
        ({"tls": None}, r"\$\.tls"),
        ({"grants": [{"role": "read"}]}, "grant 1 .* either a subject or the sha256"),
        ({"grants": [{"role": "read", "subject": "a", "sha256": HASH}]}, "grant 1 .* either"),
        ({"grants": [{"role": "owner", "subject": "a"}]}, "role"),
        ({"grants": [{"role": "read", "sha256": "a-token"}]}, "sha256"),
        ({"grants": [{"role": "admin", "subject": "a", "prefix": "b"}]}, "cannot limit"),
        ({"grants": [{"role": "read", "subject": "a", "prefix": "ä" * 256}]}, "longer than any"),
        ({"tokens": {"issuer": "i", "audience": "a"}}, "jwks"),
    ],
)
def test_what_is_wrong_is_named(fields: dict[str, Any], says: str) -> None:
    with pytest.raises(ValueError, match=says) as caught:
        parsed(**fields)
    assert "a-token" not in str(caught.value)


@pytest.mark.parametrize("data", [b"", b"{", b"[]", b'{"tls"', b"\xff\xfe", b"[" * 100_000])
def test_what_is_no_such_file_at_all(data: bytes) -> None:
    with pytest.raises(ValueError, match="the access file is not as it should be"):
        parse_access(data)
