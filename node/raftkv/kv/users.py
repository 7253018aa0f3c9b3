"""The users, roles and permissions of etcd's API, stored as a single record.

The state machine does not know etcd's rules for them. The server computes each change from the
current record, and `ChangeUsers` applies it only if the record's revision is still the same.
"""

import hashlib
import hmac
import re
from typing import Final

import msgspec


class Permission(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A role's access to a key range. The bounds follow `raftkv.kv.commands.EtcdRange`."""

    start: bytes
    end: bytes | None
    reads: bool
    writes: bool


RolePermissions = tuple[Permission, ...]


class User(msgspec.Struct, frozen=True, array_like=True):
    """A user's roles and password verifier. `raftkv.server.auth.users` describes the scheme."""

    roles: tuple[str, ...] = ()
    salt: bytes = b""
    proof_digest: bytes = b""  # empty: the user has no password


class Users(msgspec.Struct, frozen=True, array_like=True):
    """All users and roles, by name."""

    revision: int = 1  # incremented by every change
    auth_enabled: bool = False
    users: dict[str, User] = msgspec.field(default_factory=dict)
    roles: dict[str, RolePermissions] = msgspec.field(default_factory=dict)


#: The state before any user or role is created. The hot path compares it by identity.
NO_USERS: Final = Users()

# Each increment doubles the login time, which is several seconds at 16. etcd's default is 10.
BCRYPT_COST_MAX: Final = 16
_BCRYPT_HASH: Final = re.compile(rb"\$2[aby]\$([0-9]{2})\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}")
BCRYPT_SETTING_BYTES: Final = 29  # version, cost and salt

# Sorted keys give every replica the same bytes, whatever the order of insertion.
encode_users: Final = msgspec.msgpack.Encoder(order="deterministic").encode
decode_users: Final = msgspec.msgpack.Decoder(Users).decode  # raises ValueError if malformed


def user_of_bcrypt_hash(hashed: bytes, nonce: bytes) -> User:
    """Return a user without roles whose password has this bcrypt hash.

    ``nonce`` is 16 random bytes; it keeps the hash alone from being enough to forge a token.

    Raises:
        ValueError: ``hashed`` is not a bcrypt hash, or its cost is too high.
    """
    match = _BCRYPT_HASH.fullmatch(hashed)
    if match is None:
        raise ValueError("not a bcrypt hash")
    if not 4 <= int(match[1]) <= BCRYPT_COST_MAX:
        raise ValueError(f"the bcrypt cost must be between 4 and {BCRYPT_COST_MAX}")
    salt = hashed[:BCRYPT_SETTING_BYTES] + nonce
    return User((), salt, hashlib.sha256(hmac.digest(salt, hashed, "sha256")).digest())
