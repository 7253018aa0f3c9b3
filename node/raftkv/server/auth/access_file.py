"""The file by which an operator tells running nodes whom to trust: `--access-file`. Pure.

    {"tls": {"step": 3, "clients": "Optional"},
     "authorities": "PEM of one or two certificates: whom members trust as peers",
     "tokens": {"issuer": "https://...", "audience": "raftkv.io/shop/demo", "jwks": {"keys": []}},
     "operator": "system:serviceaccount:raftkv-system:raftkv-operator",
     "restorer": "system:serviceaccount:shop:demo-node",
     "backups": "system:serviceaccount:shop:demo-node",
     "grants": [{"subject": "system:serviceaccount:shop:checkout", "role": "write", "prefix": "a/"},
                {"sha256": "9f86...", "role": "read"}]}

A cluster goes from plain text to TLS, or back, one step at a time, and its members are never more
than one step apart: so each of them always understands what the others speak.

Unknown fields are ignored, for later versions, unless they look like a misspelled known one.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from difflib import get_close_matches
from enum import IntEnum
from typing import Annotated, Any, Final, Literal

import msgspec

from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.server.auth.access import Grant, Role
from raftkv.server.tls.contexts import TlsMode
from raftkv.text_files import decode_text

FILE_BYTES_MAX: Final = 1 << 20


class Step(IntEnum):
    """How members speak to each other, and the operator to them."""

    PLAIN = 0
    HEARS_BOTH = 1
    SPEAKS_TLS = 2  # where a new connection is made; whoever comes in plain text is heard
    TLS = 3

    @property
    def hears(self) -> TlsMode:
        """What a listener takes."""
        return (TlsMode.DISABLED, TlsMode.OPTIONAL, TlsMode.OPTIONAL, TlsMode.REQUIRED)[self]

    @property
    def encrypts(self) -> bool:
        """Whether a node connects to others by TLS."""
        return self >= Step.SPEAKS_TLS


@dataclass(frozen=True, slots=True)
class TokenRules:
    """Which tokens of ServiceAccounts are good here."""

    issuer: str
    audience: str
    jwks: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class AccessRules:
    """What the file says. Without a file: `AccessRules()`."""

    step: Step = Step.TLS
    clients: TlsMode = TlsMode.OPTIONAL
    authorities: str | None = None  # PEM; None: that of `--authority`
    tokens: TokenRules | None = None
    #: The subjects that may do everything at the administrators' port. The second one is there
    #: only while a new cluster is to get a backup.
    operator: str | None = None
    restorer: str | None = None
    #: The subject that takes backups. It is an administrator on every listener.
    backups: str | None = None
    #: Whether clients need a token. If not, whoever can connect may do everything.
    needs_token: bool = False
    of_subjects: Mapping[str, tuple[Grant, ...]] = field(default_factory=dict)
    of_digests: Mapping[bytes, tuple[Grant, ...]] = field(default_factory=dict)  # by SHA-256
    client_authorities: str | None = None  # PEM: CAs of optional client certificates


def parse_access(data: bytes) -> AccessRules:
    """The rules in a file. Raises ValueError, a sentence that shows nothing of a token."""
    try:
        text = decode_text(data)
        file = msgspec.json.decode(text, type=_File)
        fields = msgspec.json.decode(text)
        _check_spelling(fields, _File)
        for grant_fields in fields.get("grants") or ():
            _check_spelling(grant_fields, _Grant)
    except (msgspec.DecodeError, ValueError) as error:
        raise ValueError(f"the access file is not as it should be: {error}") from None
    of_subjects: dict[str, tuple[Grant, ...]] = {}
    of_digests: dict[bytes, tuple[Grant, ...]] = {}
    for number, each in enumerate(file.grants or (), 1):
        try:
            grant = _grant(each)
        except ValueError as error:
            raise ValueError(f"grant {number} of the access file: {error}") from None
        if each.subject is not None:
            of_subjects[each.subject] = (*of_subjects.get(each.subject, ()), grant)
        if each.sha256 is not None:
            digest = bytes.fromhex(each.sha256)
            of_digests[digest] = (*of_digests.get(digest, ()), grant)
    tokens = file.tokens
    return AccessRules(
        Step(file.tls.step),
        TlsMode(file.tls.clients),
        file.authorities or None,
        None if tokens is None else TokenRules(tokens.issuer, tokens.audience, tokens.jwks),
        file.operator,
        file.restorer,
        file.backups,
        file.grants is not None,
        of_subjects,
        of_digests,
        client_authorities=file.client_authorities or None,
    )


def _check_spelling(fields: Mapping[str, object], shape: type[msgspec.Struct]) -> None:
    """Raise ValueError for a typo such as "grant" or "prefx": ignoring it would widen access."""
    absent = [name for name in shape.__struct_fields__ if name not in fields]
    for name in fields.keys() - set(shape.__struct_fields__):
        if close := get_close_matches(name.lower(), absent, 1, 0.8):
            raise ValueError(f"unknown field {name!r}; did you mean {close[0]!r}?")


def _grant(each: "_Grant") -> Grant:
    if (each.subject is None) == (each.sha256 is None):
        raise ValueError("it is for either a subject or the sha256 of a token")
    role, prefix = _ROLES[each.role], (each.prefix or "").encode()
    if role is Role.ADMIN and prefix:
        raise ValueError("a prefix cannot limit what an administrator does")
    if len(prefix) > KEY_BYTES_MAX:
        raise ValueError(f"the prefix is longer than any key ({KEY_BYTES_MAX} bytes)")
    return Grant(role, prefix)


_ROLES: Final = {"read": Role.READ, "write": Role.WRITE, "admin": Role.ADMIN}


# ---- the shape of the file ------------------------------------------------------------------


class _Tls(msgspec.Struct):
    step: Annotated[int, msgspec.Meta(ge=0, le=3)]
    clients: Literal["Optional", "Required", "Disabled"]


class _Tokens(msgspec.Struct):
    issuer: str
    audience: str
    jwks: dict[str, Any]


class _Grant(msgspec.Struct):
    role: Literal["read", "write", "admin"]
    subject: str | None = None
    sha256: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-fA-F]{64}\Z")] | None = None
    prefix: str | None = None


class _File(msgspec.Struct):
    tls: _Tls
    authorities: str | None = None
    client_authorities: str | None = None
    tokens: _Tokens | None = None
    operator: str | None = None
    restorer: str | None = None
    backups: str | None = None
    grants: Sequence[_Grant] | None = None
