"""Who may do what: roles on prefixes of keys, and what a call touches. Pure.

A token has grants (`raftkv.server.auth.tokens` knows which); a call touches keys, ranges, leases or
the cluster. Whoever handles a call says what it touches, before anything else happens:

    caller.must_be_allowed(ReadKey(key))

and says *everything*: each comparison and operation of a transaction, the key whose previous value
is returned, the lease that a key is attached to. A long answer (a watch, a stream) says it again
from time to time: the token is looked up anew, and may have been revoked.

A refusal never names a key: a caller that may not read it must not learn that it exists.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

from raftkv.kv import commands
from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.kv.ranges import end_of_prefix
from raftkv.server.api.problems import FORBIDDEN, Refused


class Role(IntEnum):
    """What a grant allows; each role includes those before it."""

    READ = 1
    WRITE = 2
    ADMIN = 3


@dataclass(frozen=True, slots=True)
class Grant:
    """``role`` over all keys that begin with ``prefix``; an administrator's prefix is empty.

    Those of etcd's users are over a range, ``within``, in place of a prefix; and who may change
    keys there may not read them (``is_blind``), unless another grant says so.
    """

    role: Role
    prefix: bytes = b""
    within: tuple[bytes, bytes | None] | None = None
    is_blind: bool = False

    def covers_key(self, role: Role, key: bytes) -> bool:
        """Whether it allows ``role`` on a key."""
        if self.within is not None:
            return self.covers(role, key, key + b"\0")
        return self.role >= role and key.startswith(self.prefix)

    def covers(self, role: Role, start: bytes, end: bytes | None) -> bool:
        """Whether it allows ``role`` on all of [start, end), also where the range is empty."""
        if self.role < role or (self.is_blind and role is Role.READ):
            return False
        first, last = self.within or (self.prefix, end_of_prefix(self.prefix))
        return first <= start and (
            last is None or (start < last and end is not None and end <= last)
        )

    @property
    def common_prefix(self) -> bytes:
        """One that all its keys have."""
        if self.within is None:
            return self.prefix
        first, last = self.within
        return first if last in (end_of_prefix(first), first + b"\0") else b""


class ReadKey(NamedTuple):
    """Look at a key: its value, its revisions, or whether it exists."""

    key: bytes


class ReadRange(NamedTuple):
    """Look at the keys from ``start`` to before ``end`` (None: to the last key)."""

    start: bytes
    end: bytes | None


class WriteKey(NamedTuple):
    """Change a key. Answering with its previous item is reading it, and stated beside."""

    key: bytes


class WriteRange(NamedTuple):
    """Remove the keys from ``start`` to before ``end`` (None: to the last key)."""

    start: bytes
    end: bytes | None


class CreateLease(NamedTuple):
    """Make a lease, which has no keys yet: any prefix will do."""


class ReadLease(NamedTuple):
    """Look at a lease that has ``keys`` attached."""

    keys: tuple[bytes, ...]


class WriteLease(NamedTuple):
    """Keep a lease alive, revoke it, or attach a key to it, which has ``keys`` attached."""

    keys: tuple[bytes, ...]


class AnyRole(NamedTuple):
    """What every valid token may: the node's and the cluster's status, and metrics."""


class Admin(NamedTuple):
    """Change or copy the cluster as a whole."""


Access = (
    ReadKey
    | ReadRange
    | WriteKey
    | WriteRange
    | CreateLease
    | ReadLease
    | WriteLease
    | AnyRole
    | Admin
)


#: From the Authorization lines of a call to what its token allows *now*, which is asked each time:
#: the token may be revoked. Both raise Refused (401).
Authenticate = Callable[[Sequence[str]], Callable[[], Sequence[Grant]]]


@dataclass(slots=True)
class Caller:
    """Who makes a call."""

    #: What the token allows now, see `Authenticate`; None: there are no tokens.
    grants: Callable[[], Sequence[Grant]] | None = field(default=None, kw_only=True)
    #: Which user of the cluster it is, if it is one.
    user: str | None = field(default=None, kw_only=True)
    #: Whether what the call touches was looked at, and is allowed.
    is_allowed: bool = field(default=False, kw_only=True)

    def must_be_allowed(self, *accesses: Access) -> None:
        """Refuse the call unless the token allows all of ``accesses``."""
        if self.grants is None:
            return
        grants = self.grants()
        if not all(allows(grants, access) for access in accesses):
            raise Refused(FORBIDDEN, "the token does not allow this")
        self.is_allowed = True


def allows(grants: Sequence[Grant], access: Access) -> bool:
    """Whether ``access`` is within the grants of one token.

    A range must lie within one grant; the keys of a lease each within any.
    """
    match access:
        case ReadKey():
            return _covers_key(grants, Role.READ, access.key)
        case WriteKey():
            return _covers_key(grants, Role.WRITE, access.key)
        case ReadRange():
            return _covers_range(grants, Role.READ, access.start, access.end)
        case WriteRange():
            return _covers_range(grants, Role.WRITE, access.start, access.end)
        case ReadLease():
            return _covers_keys(grants, Role.READ, access.keys)
        case WriteLease():
            return _covers_keys(grants, Role.WRITE, access.keys)
        case CreateLease():
            return _has(grants, Role.WRITE)
        case AnyRole():
            return _has(grants, Role.READ)
        case Admin():
            return _has(grants, Role.ADMIN)


def accesses_of(txn: commands.Txn) -> list[Access]:
    """Everything that a transaction may look at or change, but for leases."""
    accesses: list[Access] = [ReadKey(each.key) for each in txn.compares]
    for op in (*txn.success, *txn.failure):
        match op:
            case commands.ReadKey():
                accesses.append(ReadKey(op.key))
            case commands.DeleteRange():
                accesses.append(WriteRange(op.start, op.end))
            case _:
                accesses.append(WriteKey(op.key))
    return accesses


def has_every_prefix(grants: Sequence[Grant], access: type[ReadLease | WriteLease]) -> bool:
    """Whether no key of a lease could be beyond the grants."""
    role = Role.READ if access is ReadLease else Role.WRITE
    return any(grant.covers(role, b"", None) for grant in grants)


def prefix_to_revoke(caller: Caller, keys: tuple[bytes, ...]) -> bytes:
    """The prefix that all ``keys`` of a lease must still have when it is revoked; empty: any.

    Keys are looked at before: this is for what somebody else attaches to the lease meanwhile.
    """
    if caller.grants is None:
        return b""
    prefixes = [
        grant.common_prefix
        for grant in caller.grants()
        if grant.role >= Role.WRITE and all(grant.covers_key(Role.WRITE, key) for key in keys)
    ]
    if not prefixes:
        raise Refused(FORBIDDEN, "the token does not allow this")
    return min(prefixes, key=len)


def cursor_within(grants: Sequence[Grant], last: bytes) -> bytes | None:
    """Where a list of names goes on behind ``last``; None: nothing may be read from there on.

    A name that may not be read does not become a cursor, which the client could decode: the place
    before the next prefix of the grants serves as well, since nothing between may be read.
    """
    if allows(grants, ReadKey(last)):
        return last
    starts = (grant.prefix if grant.within is None else grant.within[0] for grant in grants)
    beyond = min((start for start in starts if start > last), default=None)
    return None if beyond is None else _before(beyond)


def _before(key: bytes) -> bytes:
    """The last name before ``key``, which is not empty."""
    *front, byte = key
    if byte == 0:
        return bytes(front)
    return bytes((*front, byte - 1)) + b"\xff" * (KEY_BYTES_MAX - len(key))


def _has(grants: Iterable[Grant], role: Role) -> bool:
    return any(grant.role >= role for grant in grants)


def _covers_key(grants: Iterable[Grant], role: Role, key: bytes) -> bool:
    return any(grant.covers_key(role, key) for grant in grants)


def _covers_keys(grants: Sequence[Grant], role: Role, keys: Iterable[bytes]) -> bool:
    return _has(grants, role) and all(_covers_key(grants, role, key) for key in keys)


def _covers_range(grants: Iterable[Grant], role: Role, start: bytes, end: bytes | None) -> bool:
    return any(grant.covers(role, start, end) for grant in grants)
