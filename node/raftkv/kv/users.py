"""Users, roles and permissions of etcd's API: one value, which is a part of the state. Pure.

The state machine knows none of etcd's rules for them. Whoever changes something makes the users
and roles that there are to be out of those that it knows, and says at which revision of them that
was (`raftkv.kv.commands.ChangeUsers`): if somebody else was faster, it begins again.
"""

import hashlib
import hmac
import re
from typing import Final

import msgspec


class Permission(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a role may do with the keys of a range, as `raftkv.kv.commands.EtcdRange` has them."""

    start: bytes
    end: bytes | None
    reads: bool
    writes: bool


Role = tuple[Permission, ...]


class User(msgspec.Struct, frozen=True, array_like=True):
    """Who may have a password, and what is known of it: see `raftkv.server.auth.users`."""

    roles: tuple[str, ...] = ()
    salt: bytes = b""
    proof_digest: bytes = b""  # empty: there is no password


class Users(msgspec.Struct, frozen=True, array_like=True):
    """All of them, by their names."""

    #: Counts the changes.
    revision: int = 1
    #: Whether clients must be one of them.
    are_needed: bool = False
    users: dict[str, User] = msgspec.field(default_factory=dict)
    roles: dict[str, Role] = msgspec.field(default_factory=dict)

    @property
    def were_changed(self) -> bool:
        """Whether the cluster has ever had a user or a role."""
        return self.revision > 1 or self.are_needed


NO_USERS: Final = Users()

# Each step doubles the time of a login; this one takes several seconds. etcd's default is 10.
BCRYPT_COST_MAX: Final = 16
_BCRYPT_HASH: Final = re.compile(rb"\$2[aby]\$([0-9]{2})\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}")
BCRYPT_SETTING_BYTES: Final = 29  # version, cost and salt

# The same bytes on all replicas, whatever the order in which names were added.
_ENCODER: Final = msgspec.msgpack.Encoder(order="deterministic")
_DECODER: Final = msgspec.msgpack.Decoder(Users)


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


def encode_users(users: Users) -> bytes:
    """The value of META's record."""
    return _ENCODER.encode(users)


def decode_users(data: bytes) -> Users:
    """Inverse of `encode_users`. Raises ``ValueError`` on anything else."""
    return _DECODER.decode(data)
