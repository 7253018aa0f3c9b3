"""Users, roles and permissions of etcd's API: one value, which is a part of the state. Pure.

The state machine knows none of etcd's rules for them. Whoever changes something makes the users
and roles that there are to be out of those that it knows, and says at which revision of them that
was (`raftkv.kv.commands.ChangeUsers`): if somebody else was faster, it begins again.
"""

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

# The same bytes on all replicas, whatever the order in which names were added.
_ENCODER: Final = msgspec.msgpack.Encoder(order="deterministic")
_DECODER: Final = msgspec.msgpack.Decoder(Users)


def encode_users(users: Users) -> bytes:
    """The value of META's record."""
    return _ENCODER.encode(users)


def decode_users(data: bytes) -> Users:
    """Inverse of `encode_users`. Raises ``ValueError`` on anything else."""
    return _DECODER.decode(data)
