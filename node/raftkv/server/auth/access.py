"""Authorization: grants, the accesses that a request needs, and the check between them.

Before it does anything else, a handler declares every access of its request:

    caller.must_be_allowed(ReadKey(key))

That includes each comparison and operation of a transaction, a key whose previous value is
returned, and a lease that a key is attached to. The caller keeps the accesses, so that the node can
check them again when the request takes effect, and for as long as a stream stays open.

A refusal never names a key, because the caller may not be allowed to know that it exists.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, NamedTuple, Protocol

from raftkv.kv import commands
from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.kv.ranges import end_of_prefix
from raftkv.kv.users import Users
from raftkv.node.events import Authorize
from raftkv.node.messages import Failure, FailureCode
from raftkv.server.problems import FORBIDDEN, UNAUTHENTICATED, ApiProblem, Refused


class AccessRole(IntEnum):
    """The level of a grant. Each level includes the lower ones."""

    READ = 1
    WRITE = 2
    ADMIN = 3


@dataclass(frozen=True, slots=True)
class Grant:
    """A role on all keys with ``prefix``. An administrator's prefix is empty.

    Grants of etcd users cover the range ``within`` instead, and may be ``write_only``.
    """

    role: AccessRole
    prefix: bytes = b""
    within: tuple[bytes, bytes | None] | None = None
    write_only: bool = False
    may_back_up: bool = False  # an administrator always may

    def covers(self, role: AccessRole, start: bytes, end: bytes | None) -> bool:
        """Return whether the grant allows ``role`` on all of [start, end), even if it is empty."""
        if self.role < role or (self.write_only and role is AccessRole.READ):
            return False
        first, last = self.within or (self.prefix, end_of_prefix(self.prefix))
        return first <= start and (
            last is None or (start < last and end is not None and end <= last)
        )

    @property
    def exact_prefix(self) -> bytes | None:
        """The key prefix that the grant covers, or None if its range is not a prefix."""
        if self.within is None:
            return self.prefix
        first, last = self.within
        return first if last == end_of_prefix(first) else None


class ReadKey(NamedTuple):
    """Read a key's value, revisions or existence."""

    key: bytes


class ReadRange(NamedTuple):
    """Read the keys in [start, end). An end of None is unbounded."""

    start: bytes
    end: bytes | None


class WriteKey(NamedTuple):
    """Write a key. Returning its previous value also needs `ReadKey`."""

    key: bytes


class WriteRange(NamedTuple):
    """Delete the keys in [start, end). An end of None is unbounded."""

    start: bytes
    end: bytes | None


class CreateLease(NamedTuple):
    """Create a lease. Write access to any prefix is enough."""


class ReadLease(NamedTuple):
    """Read a lease that has ``keys`` attached."""

    keys: tuple[bytes, ...]


class WriteLease(NamedTuple):
    """Renew or revoke a lease that has ``keys`` attached, or attach another key to it."""

    keys: tuple[bytes, ...]


class AnyRole(NamedTuple):
    """Read status and metrics. Every authenticated caller is allowed to do so."""


class BackUp(NamedTuple):
    """Download a backup."""


class Admin(NamedTuple):
    """Administer the cluster."""


Access = (
    ReadKey
    | ReadRange
    | WriteKey
    | WriteRange
    | CreateLease
    | ReadLease
    | WriteLease
    | AnyRole
    | BackUp
    | Admin
)


EVERYTHING: Final = (Grant(AccessRole.ADMIN),)

# Details of 401 responses to a request without credentials. etcd's API has an error for each.
TOKEN_NEEDED: Final = "a token is needed: Authorization: Bearer TOKEN"  # noqa: S105
USER_NEEDED: Final = "users are enabled, so a token is needed: Authorization: Bearer TOKEN"
OLD_USERS_REVISION: Final = "users or roles have changed since the token was signed"
_DENIED: Final = ApiProblem(FORBIDDEN, "the token does not allow this")


class Principal(NamedTuple):
    """The result of authentication."""

    name: str | None  # for the audit log
    grants: Sequence[Grant] = ()
    user: str | None = None  # the etcd user, if it is one
    problem: ApiProblem | None = None  # why the credentials are rejected
    is_static_token: bool = False  # ``name`` changes when the token is replaced


def unauthenticated(detail: str, name: str | None = None) -> Principal:
    """Return the result for missing or invalid credentials."""
    return Principal(name, problem=ApiProblem(UNAUTHENTICATED, detail))


class Identify(Protocol):
    """Authenticates one request again, because its credentials can be revoked at any time."""

    def __call__(self, users: Users | None = None) -> Principal:
        """Return the principal given ``users``, or else the node's current users."""


@dataclass(slots=True, kw_only=True)
class Caller:
    """The sender of one request, and the accesses that were allowed for it."""

    #: None for an anonymous request to a listener that requires no credentials.
    identify: Identify | None = None
    who: str | None = None  # for the audit log
    user: str | None = None
    #: Whether the request is exempt from user checks: it is internal or has a file token.
    is_exempt: bool = False
    #: Whether the handler has authorized the request. An unchecked request fails closed.
    is_allowed: bool = False
    accesses: tuple[Access, ...] = ()
    #: The scheme for the member URLs that this caller is given; None leaves them as advertised.
    scheme: str | None = None
    #: The users that `accesses` were checked against. The node repeats that only if they changed.
    checked_users: Users | None = None

    def fork(self) -> Caller:
        """Return a caller with the same credentials, for one operation of a stream."""
        return Caller(
            identify=self.identify, who=self.who, user=self.user, is_exempt=self.is_exempt
        )

    def grants(self) -> Sequence[Grant]:
        """Return the current grants. Raise Refused if the credentials are not valid."""
        if self.identify is None:
            return EVERYTHING
        principal = self.identify()
        if principal.problem is not None:
            raise Refused.because(principal.problem)
        return principal.grants

    def must_be_allowed(self, *accesses: Access) -> None:
        """Raise Refused unless all ``accesses`` are allowed. Keep them for later checks."""
        if self.identify is not None:
            self.accesses += accesses
            if (problem := _problem_of(self.identify(), accesses)) is not None:
                self.checked_users = None
                raise Refused.because(problem)
            self.is_allowed = True

    def allow_if_missing(self, *details: str) -> bool:
        """Allow the request and return True if it lacks credentials for one of these reasons."""
        problem = None if self.identify is None else self.identify().problem
        self.is_allowed = problem is not None and problem.detail in details
        return self.is_allowed

    def recheck(self) -> None:
        """Raise Refused if any previously allowed access is no longer allowed."""
        if self.identify is not None and (problem := _problem_of(self.identify(), self.accesses)):
            raise Refused.because(problem)

    @property
    def first_key(self) -> bytes | None:
        """The key for the audit log: the first key or range start written, or else read."""
        for kinds in ((WriteKey, WriteRange), (ReadKey, ReadRange)):
            for access in self.accesses:
                if isinstance(access, kinds) and access[0]:
                    return access[0]
        return None

    @property
    def authorize(self) -> Authorize | None:
        """The callback that the node uses to recheck the accesses when the request takes effect."""
        return None if self.is_exempt else self._authorize

    def _authorize(self, users: Users) -> Failure | None:
        if self.identify is None:
            return _authorize_anonymous(users)
        if users is self.checked_users:
            return None
        principal = self.identify(users)
        self.who = principal.name or self.who
        if (problem := _problem_of(principal, self.accesses)) is None:
            return None
        if problem.kind.retryable:
            return Failure(FailureCode.UNINITIALISED, problem.detail)
        code = FailureCode.FORBIDDEN if problem.kind.status == 403 else FailureCode.UNAUTHENTICATED
        return Failure(code, problem.detail)


def _authorize_anonymous(users: Users) -> Failure | None:
    return Failure(FailureCode.UNAUTHENTICATED, USER_NEEDED) if users.auth_enabled else None


class _Anonymous(Caller):
    authorize = staticmethod(_authorize_anonymous)  # saves a call on the fast path


#: Shared by requests without credentials. It allows nothing once users are enabled.
ANONYMOUS: Final[Caller] = _Anonymous()
#: For the node's own requests, and for later pages of a read that was authorized.
NODE: Final = Caller(is_exempt=True)


def allows(grants: Sequence[Grant], access: Access) -> bool:
    """Return whether ``grants`` allow ``access``. A range must fit into a single grant."""
    match access:
        case ReadKey():
            return _covers_key(grants, AccessRole.READ, access.key)
        case WriteKey():
            return _covers_key(grants, AccessRole.WRITE, access.key)
        case ReadRange():
            return _covers_range(grants, AccessRole.READ, access.start, access.end)
        case WriteRange():
            return _covers_range(grants, AccessRole.WRITE, access.start, access.end)
        case ReadLease():
            return _covers_keys(grants, AccessRole.READ, access.keys)
        case WriteLease():
            return _covers_keys(grants, AccessRole.WRITE, access.keys)
        case CreateLease():
            return _has(grants, AccessRole.WRITE)
        case AnyRole():
            return _has(grants, AccessRole.READ)
        case BackUp():
            return any(grant.may_back_up or grant.role is AccessRole.ADMIN for grant in grants)
        case Admin():
            return _has(grants, AccessRole.ADMIN)


def accesses_of(txn: commands.Txn) -> list[Access]:
    """Return the accesses of both branches of a transaction, except those to leases."""
    accesses: list[Access] = [ReadKey(each.key) for each in txn.compares]
    for op in (*txn.success, *txn.failure):
        match op:
            case commands.ReadKey():
                accesses.append(ReadKey(op.key))
            case commands.DeleteRange():
                accesses.append(WriteRange(op.start, op.end))
            case _:
                accesses += accesses_of_write(op)
    return accesses


def accesses_of_write(command: commands.KeyCommand) -> tuple[Access, ...]:
    """Return the accesses of a write to one key.

    The result of an increment, an append or a condition reveals the value, its size or its
    revision, so these also read the key.
    """
    if command.condition is None and isinstance(command, commands.Put | commands.Delete):
        return (WriteKey(command.key),)
    return WriteKey(command.key), ReadKey(command.key)


def has_every_prefix(grants: Sequence[Grant], access: type[ReadLease | WriteLease]) -> bool:
    """Return whether ``grants`` cover every key that a lease could have."""
    role = AccessRole.READ if access is ReadLease else AccessRole.WRITE
    return _covers_range(grants, role, b"", None)


def prefix_to_revoke(caller: Caller, keys: tuple[bytes, ...]) -> bytes:
    """Return the prefix that all keys of a lease must have when its revocation is applied.

    ``keys`` were authorized earlier. The prefix protects keys that others attach in between.
    """
    prefixes = [
        prefix
        for grant in caller.grants()
        if grant.role >= AccessRole.WRITE
        and (prefix := grant.exact_prefix) is not None
        and all(key.startswith(prefix) for key in keys)
    ]
    if prefixes:
        return min(prefixes, key=len)
    if caller.user is None:
        raise Refused.because(_DENIED)
    # A user's permissions can be single keys or ranges. No key has the overlong prefix.
    if not keys:
        return bytes(KEY_BYTES_MAX + 1)
    first, last = min(keys), max(keys)
    return next(first[:n] for n in range(len(first), -1, -1) if last.startswith(first[:n]))


def cursor_within(grants: Sequence[Grant], last: bytes) -> bytes | None:
    """Return the cursor that continues a list after ``last``, or None if nothing readable follows.

    Clients can decode cursors, so an unreadable name is replaced by the position just before the
    next granted prefix.
    """
    if allows(grants, ReadKey(last)):
        return last
    starts = (grant.prefix if grant.within is None else grant.within[0] for grant in grants)
    next_start = min((start for start in starts if start > last), default=None)
    return None if next_start is None else _before(next_start)


def _before(key: bytes) -> bytes:
    """Return the greatest possible key below the non-empty ``key``."""
    *front, byte = key
    if byte == 0:
        return bytes(front)
    return bytes((*front, byte - 1)) + b"\xff" * (KEY_BYTES_MAX - len(key))


def _problem_of(principal: Principal, accesses: Iterable[Access]) -> ApiProblem | None:
    """Return why ``principal`` is denied one of ``accesses``, or None."""
    if principal.problem is None and principal.grants is not EVERYTHING:
        for access in accesses:
            if not allows(principal.grants, access):
                return _DENIED
    return principal.problem


def _has(grants: Iterable[Grant], role: AccessRole) -> bool:
    return any(grant.role >= role for grant in grants)


def _covers_key(grants: Iterable[Grant], role: AccessRole, key: bytes) -> bool:
    for grant in grants:
        if grant.role < role or (grant.write_only and role is AccessRole.READ):
            continue
        first, last = grant.within or (grant.prefix, None)
        if key.startswith(grant.prefix) and first <= key and (last is None or key < last):
            return True
    return False


def _covers_keys(grants: Sequence[Grant], role: AccessRole, keys: Iterable[bytes]) -> bool:
    return _has(grants, role) and all(_covers_key(grants, role, key) for key in keys)


def _covers_range(
    grants: Iterable[Grant], role: AccessRole, start: bytes, end: bytes | None
) -> bool:
    return any(grant.covers(role, start, end) for grant in grants)
