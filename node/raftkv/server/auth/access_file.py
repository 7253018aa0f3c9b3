"""Parse `--access-file`, through which the operator gives running nodes their CAs and grants.

    {"tls": {"step": 3, "clients": "Optional"},
     "authorities": "PEM of one or two CAs that are trusted for peers",
     "tokens": {"issuer": "https://...", "audience": "raftkv.io/shop/demo", "jwks": {"keys": []}},
     "operator": "system:serviceaccount:raftkv-system:raftkv-operator",
     "restorer": "system:serviceaccount:shop:demo-node",
     "backups": "system:serviceaccount:shop:demo-node",
     "allow_anonymous": false,
     "grants": [{"subject": "system:serviceaccount:shop:checkout", "role": "write", "prefix": "a/"},
                {"subject": "system:serviceaccount:shop:*", "role": "read"},
                {"subject": "cn:COMMON-NAME", "role": "read"},
                {"sha256": "9f86...", "role": "read"}]}

Unknown fields are ignored for forward compatibility, unless they look like a typo of a known one.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from difflib import get_close_matches
from enum import IntEnum
from typing import Annotated, Any, Final, Literal

import msgspec

from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.server.auth.access import AccessRole, Grant
from raftkv.server.tls.contexts import TlsMode
from raftkv.text_files import decode_text

FILE_BYTES_MAX: Final = 1 << 20


class Step(IntEnum):
    """A stage of the migration to or from TLS. Members one step apart can always communicate."""

    PLAIN = 0
    ACCEPTS_TLS = 1
    CONNECTS_BY_TLS = 2  # on new connections; plain text is still accepted
    TLS = 3

    @property
    def accepts(self) -> TlsMode:
        """The TLS mode of the peer and admin listeners."""
        return (TlsMode.DISABLED, TlsMode.OPTIONAL, TlsMode.OPTIONAL, TlsMode.REQUIRED)[self]

    @property
    def encrypts(self) -> bool:
        """Whether a node uses TLS for outgoing connections."""
        return self >= Step.CONNECTS_BY_TLS


@dataclass(frozen=True, slots=True)
class TokenRules:
    """The requirements for ServiceAccount tokens."""

    issuer: str
    audience: str
    jwks: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class AccessRules:
    """The contents of an access file. The defaults apply when there is none."""

    step: Step = Step.TLS
    clients: TlsMode = TlsMode.OPTIONAL
    authorities: str | None = None  # PEM, or None to use the CA in `--ca-dir`
    tokens: TokenRules | None = None
    #: Administrators on the admin port. The restorer is set only during a restore.
    operator: str | None = None
    restorer: str | None = None
    #: The subject that takes backups. It may also read all keys.
    backups: str | None = None
    #: Whether clients need a token even if users are not enabled.
    needs_token: bool = False
    by_subject: Mapping[str, tuple[Grant, ...]] = field(default_factory=dict)
    by_digest: Mapping[bytes, tuple[Grant, ...]] = field(default_factory=dict)  # by SHA-256
    client_authorities: str | None = None  # PEM: CAs of optional client certificates
    allows_anonymous: bool = False  # has no effect if there are grants


def parse_access(data: bytes) -> AccessRules:
    """Parse an access file. Raise ValueError with a message that contains no token."""
    try:
        text = decode_text(data)
        file = msgspec.json.decode(text, type=_File)
        fields = msgspec.json.decode(text)
        _check_spelling(fields, _File)
        for grant_fields in fields.get("grants") or ():
            _check_spelling(grant_fields, _Grant)
    except (msgspec.DecodeError, ValueError) as error:
        raise ValueError(f"invalid access file: {error}") from None
    by_subject: dict[str, tuple[Grant, ...]] = {}
    by_digest: dict[bytes, tuple[Grant, ...]] = {}
    for number, each in enumerate(file.grants or (), 1):
        try:
            grant = _grant(each)
        except ValueError as error:
            raise ValueError(f"grant {number} of the access file: {error}") from None
        if each.subject is not None:
            by_subject[each.subject] = (*by_subject.get(each.subject, ()), grant)
        if each.sha256 is not None:
            digest = bytes.fromhex(each.sha256)
            by_digest[digest] = (*by_digest.get(digest, ()), grant)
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
        by_subject,
        by_digest,
        client_authorities=file.client_authorities or None,
        allows_anonymous=file.allow_anonymous,
    )


def _check_spelling(fields: Mapping[str, object], shape: type[msgspec.Struct]) -> None:
    """Raise ValueError for a typo such as "grant" or "prefx": ignoring it would widen access."""
    absent = [name for name in shape.__struct_fields__ if name not in fields]
    for name in fields.keys() - set(shape.__struct_fields__):
        if close := get_close_matches(name.lower(), absent, 1, 0.8):
            raise ValueError(f"unknown field {name!r}; did you mean {close[0]!r}?")


def _grant(each: _Grant) -> Grant:
    if (each.subject is None) == (each.sha256 is None):
        raise ValueError("give either a subject or the sha256 of a token")
    role, prefix = _ROLES[each.role], (each.prefix or "").encode()
    if role is AccessRole.ADMIN and prefix:
        raise ValueError("the role admin takes no prefix")
    if len(prefix) > KEY_BYTES_MAX:
        raise ValueError(f"the prefix is longer than {KEY_BYTES_MAX} bytes")
    return Grant(role, prefix)


_ROLES: Final = {"read": AccessRole.READ, "write": AccessRole.WRITE, "admin": AccessRole.ADMIN}


# ---- JSON schema ----------------------------------------------------------------------------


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
    allow_anonymous: bool = False
