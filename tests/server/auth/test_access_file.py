"""Parsing of the access file."""

import json
from typing import Any

import pytest

from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.server.auth.access import AccessRole, Grant
from raftkv.server.auth.access_file import AccessRules, Step, TokenRules, parse_access
from raftkv.server.tls.contexts import TlsMode

HASH = "9f" * 32
TLS = {"step": 3, "clients": "Optional"}


def parsed(**fields: Any) -> AccessRules:
    return parse_access(json.dumps({"tls": TLS, **fields}).encode())


def test_all_fields_are_parsed() -> None:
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
            {"sha256": HASH.upper(), "role": "admin", "since": "May"},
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
        by_subject={checkout: (Grant(AccessRole.WRITE, "ä%2F/".encode()), Grant(AccessRole.READ))},
        by_digest={bytes.fromhex(HASH): (Grant(AccessRole.ADMIN),)},
    )


def test_empty_grants_require_a_token_but_absent_grants_do_not() -> None:
    assert not parsed().needs_token
    assert not parsed(grants=None).needs_token
    assert parsed(grants=[]).needs_token


def test_members_one_step_apart_can_communicate() -> None:
    for mine in Step:
        for theirs in Step:
            if abs(mine - theirs) > 1:
                continue
            outgoing = TlsMode.REQUIRED if mine.encrypts else TlsMode.DISABLED
            assert theirs.accepts in (outgoing, TlsMode.OPTIONAL), (mine, theirs)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"tls": {"step": 4, "clients": "Optional"}}, "step"),
        ({"tls": {"step": 3, "clients": "optional"}}, "clients"),
        ({"tls": None}, r"\$\.tls"),
        ({"grants": [{"role": "read"}]}, "grant 1 .* either a subject or the sha256"),
        ({"grants": [{"role": "read", "subject": "a", "sha256": HASH}]}, "grant 1 .* either"),
        ({"grants": [{"role": "owner", "subject": "a"}]}, "role"),
        ({"grants": [{"role": "read", "sha256": "a-token"}]}, "sha256"),
        ({"grants": [{"role": "admin", "subject": "a", "prefix": "b"}]}, "admin"),
        (
            {
                "grants": [
                    {"role": "read", "subject": "a", "prefix": "ä" * (KEY_BYTES_MAX // 2 + 1)}
                ]
            },
            str(KEY_BYTES_MAX),
        ),
        ({"tokens": {"issuer": "i", "audience": "a"}}, "jwks"),
    ],
)
def test_error_names_the_invalid_field(fields: dict[str, Any], expected: str) -> None:
    with pytest.raises(ValueError, match=expected) as caught:
        parsed(**fields)
    assert "a-token" not in str(caught.value)


@pytest.mark.parametrize("data", [b"", b"{", b"[]", b'{"tls"', b"\xff\xfe", b"[" * 100_000])
def test_malformed_file_is_rejected(data: bytes) -> None:
    with pytest.raises(ValueError, match="invalid access file"):
        parse_access(data)
