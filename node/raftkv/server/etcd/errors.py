"""etcd's errors. Clients compare both the code and the text, so the texts must match exactly."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.kv.outcomes import EtcdReason
from raftkv.quantities import format_bytes
from raftkv.raft.errors import RefusalReason
from raftkv.server import problems
from raftkv.server.admission.shares import ResultTooLargeError
from raftkv.server.auth.access import OLD_USERS_REVISION, USER_NEEDED
from raftkv.server.auth.closed import NOT_LOCAL
from raftkv.server.grpc.call import Code
from raftkv.server.problems import ApiProblem, Kind, Refused


class RpcStatus(NamedTuple):
    """The final status of a failed call."""

    code: Code
    text: str


class EtcdError(Exception):
    """Raised by a handler to end its call with ``status``."""

    def __init__(self, status: RpcStatus) -> None:
        super().__init__(status.text)
        self.status = status


EMPTY_KEY: Final = RpcStatus(Code.INVALID_ARGUMENT, "etcdserver: key is not provided")
LONG_KEY: Final = RpcStatus(
    Code.INVALID_ARGUMENT, f"etcdserver: key is longer than {KEY_BYTES_MAX} bytes"
)
KEY_NOT_FOUND: Final = RpcStatus(Code.INVALID_ARGUMENT, "etcdserver: key not found")
VALUE_PROVIDED: Final = RpcStatus(Code.INVALID_ARGUMENT, "etcdserver: value is provided")
LEASE_PROVIDED: Final = RpcStatus(Code.INVALID_ARGUMENT, "etcdserver: lease is provided")
TOO_MANY_OPS: Final = RpcStatus(
    Code.INVALID_ARGUMENT, "etcdserver: too many operations in txn request"
)
DUPLICATE_KEY: Final = RpcStatus(
    Code.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request"
)
BAD_SORT: Final = RpcStatus(Code.INVALID_ARGUMENT, "etcdserver: invalid sort option")
BAD_COMPARE: Final = RpcStatus(Code.INVALID_ARGUMENT, "etcdserver: invalid comparison")
# etcd's Go client recognizes this error by its exact text, so it cannot name the key or the flag.
TOO_LARGE: Final = RpcStatus(Code.INVALID_ARGUMENT, "etcdserver: request is too large")
TOO_MANY_KEYS: Final = RpcStatus(
    Code.RESOURCE_EXHAUSTED, "etcdserver: request touches too many keys"
)
RESPONSE_TOO_LARGE: Final = RpcStatus(
    Code.RESOURCE_EXHAUSTED,
    "etcdserver: response is too large: above 2 GiB, set a limit or narrow the range",
)
COMPACTED: Final = RpcStatus(
    Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted"
)
FUTURE_REVISION: Final = RpcStatus(
    Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision"
)
NO_SPACE: Final = RpcStatus(Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")
LEASE_NOT_FOUND: Final = RpcStatus(Code.NOT_FOUND, "etcdserver: requested lease not found")
LEASE_EXISTS: Final = RpcStatus(Code.FAILED_PRECONDITION, "etcdserver: lease already exists")
LEASE_FULL: Final = RpcStatus(
    Code.RESOURCE_EXHAUSTED, "etcdserver: too many keys are attached to the lease"
)
LEASE_ID_RESERVED: Final = RpcStatus(
    Code.INVALID_ARGUMENT, "etcdserver: the lowest 2^46 lease IDs are reserved for the HTTP API"
)
UNSUPPORTED_ALARM: Final = RpcStatus(Code.UNIMPLEMENTED, "etcdserver: only NOSPACE can be raised")
ALARM_PORT: Final = RpcStatus(
    Code.PERMISSION_DENIED, "etcdserver: alarms are changed only on the admin port (--admin-addr)"
)
TOO_MANY_ALARMS: Final = RpcStatus(Code.RESOURCE_EXHAUSTED, "etcdserver: too many alarms")
STREAM_SORT: Final = RpcStatus(
    Code.UNIMPLEMENTED, "RangeStream does not support custom sort orders"
)
STREAM_FILTER: Final = RpcStatus(
    Code.UNIMPLEMENTED, "RangeStream does not support revision filters"
)
UNKNOWN_SERVICE: Final = RpcStatus(Code.NOT_FOUND, "unknown service")
LEASE_TTL_TOO_LARGE: Final = RpcStatus(Code.OUT_OF_RANGE, "etcdserver: too large lease TTL")
TOO_MANY_REQUESTS: Final = RpcStatus(Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
NO_LEADER: Final = RpcStatus(Code.UNAVAILABLE, "etcdserver: no leader")
NOT_LEADER: Final = RpcStatus(Code.FAILED_PRECONDITION, "etcdserver: not leader")
MEMBER_NOT_FOUND: Final = RpcStatus(Code.NOT_FOUND, "etcdserver: member not found")
MEMBER_EXISTS: Final = RpcStatus(Code.FAILED_PRECONDITION, "etcdserver: member ID already exist")
MEMBER_URL_EXISTS: Final = RpcStatus(
    Code.FAILED_PRECONDITION, "etcdserver: Peer URLs already exists"
)
UNHEALTHY: Final = RpcStatus(Code.UNAVAILABLE, "etcdserver: unhealthy cluster")
TOO_MANY_LEARNERS: Final = RpcStatus(
    Code.FAILED_PRECONDITION, "etcdserver: too many learner members in cluster"
)
NOT_FOR_LEARNER: Final = RpcStatus(
    Code.FAILED_PRECONDITION, "etcdserver: rpc not supported for learner"
)
LEADER_CHANGED: Final = RpcStatus(Code.UNAVAILABLE, "etcdserver: leader changed")
BAD_MEMBER_URLS: Final = RpcStatus(
    Code.INVALID_ARGUMENT, "etcdserver: given member URLs are invalid"
)
NO_LEARNER: Final = RpcStatus(
    Code.FAILED_PRECONDITION, "etcdserver: can only promote a learner member"
)
LEARNER_LAGS: Final = RpcStatus(
    Code.FAILED_PRECONDITION,
    "etcdserver: can only promote a learner member which is in sync with leader",
)
WOULD_LOSE_QUORUM: Final = RpcStatus(
    Code.FAILED_PRECONDITION,
    "etcdserver: re-configuration failed due to not enough started members",
)
BAD_TRANSFEREE: Final = RpcStatus(Code.FAILED_PRECONDITION, "etcdserver: bad leader transferee")
TIMED_OUT: Final = RpcStatus(Code.UNAVAILABLE, "etcdserver: request timed out")
STOPPED: Final = RpcStatus(Code.UNAVAILABLE, "etcdserver: server stopped")
INVALID_TOKEN: Final = RpcStatus(Code.UNAUTHENTICATED, "etcdserver: invalid auth token")
AUTH_NOT_ENABLED: Final = RpcStatus(
    Code.FAILED_PRECONDITION, "etcdserver: authentication is not enabled"
)
AUTH_FAILED: Final = RpcStatus(
    Code.INVALID_ARGUMENT, "etcdserver: authentication failed, invalid user ID or password"
)
USER_EMPTY: Final = RpcStatus(Code.INVALID_ARGUMENT, "etcdserver: user name is empty")
#: Clients see this as `USER_EMPTY`. The audit log distinguishes the two by object identity.
NO_CREDENTIALS: Final = RpcStatus(*USER_EMPTY)
NO_PASSWORD: Final = RpcStatus(
    Code.UNKNOWN, "auth: authentication failed, password was given for no password user"
)
USER_EXISTS: Final = RpcStatus(Code.FAILED_PRECONDITION, "etcdserver: user name already exists")
USER_NOT_FOUND: Final = RpcStatus(Code.FAILED_PRECONDITION, "etcdserver: user name not found")
ROLE_EMPTY: Final = RpcStatus(Code.INVALID_ARGUMENT, "etcdserver: role name is empty")
ROLE_EXISTS: Final = RpcStatus(Code.FAILED_PRECONDITION, "etcdserver: role name already exists")
ROLE_NOT_FOUND: Final = RpcStatus(Code.FAILED_PRECONDITION, "etcdserver: role name not found")
ROLE_NOT_GRANTED: Final = RpcStatus(
    Code.FAILED_PRECONDITION, "etcdserver: role is not granted to the user"
)
PERMISSION_NOT_GIVEN: Final = RpcStatus(Code.INVALID_ARGUMENT, "etcdserver: permission not given")
PERMISSION_NOT_GRANTED: Final = RpcStatus(
    Code.FAILED_PRECONDITION, "etcdserver: permission is not granted to the role"
)
NO_ROOT_USER: Final = RpcStatus(Code.FAILED_PRECONDITION, "etcdserver: root user does not exist")
NO_ROOT_ROLE: Final = RpcStatus(
    Code.FAILED_PRECONDITION, "etcdserver: root user does not have root role"
)
INVALID_MANAGEMENT: Final = RpcStatus(Code.INVALID_ARGUMENT, "etcdserver: invalid auth management")
OLD_USERS: Final = RpcStatus(Code.INVALID_ARGUMENT, "etcdserver: revision of auth store is old")
#: Clients see this as `OLD_USERS`. The audit log counts it as a failed authentication.
OLD_TOKEN: Final = RpcStatus(*OLD_USERS)
TOO_MANY_USERS: Final = RpcStatus(
    Code.RESOURCE_EXHAUSTED, "etcdserver: user and role limit reached"
)
PERMISSION_DENIED: Final = RpcStatus(Code.PERMISSION_DENIED, "etcdserver: permission denied")

_BY_REASON: Final = {
    EtcdReason.KEY_NOT_FOUND: KEY_NOT_FOUND,
    EtcdReason.LEASE_NOT_FOUND: LEASE_NOT_FOUND,
    EtcdReason.LEASE_EXISTS: LEASE_EXISTS,
    EtcdReason.LEASE_FULL: LEASE_FULL,
    EtcdReason.FUTURE_REVISION: FUTURE_REVISION,
    EtcdReason.COMPACTED: COMPACTED,
    EtcdReason.TOO_MANY_KEYS: TOO_MANY_KEYS,
    EtcdReason.TOO_LARGE: RESPONSE_TOO_LARGE,
    EtcdReason.USERS_CHANGED: OLD_USERS,
}

_BY_KIND: Final[dict[Kind, RpcStatus]] = {
    problems.COMPACTED: COMPACTED,
    problems.FUTURE_REVISION: FUTURE_REVISION,
    problems.LEASE_NOT_FOUND: LEASE_NOT_FOUND,
    problems.LEASE_FULL: LEASE_FULL,
    problems.QUOTA: NO_SPACE,
    problems.TOO_LARGE: TOO_LARGE,
    problems.TOO_MANY_KEYS: TOO_MANY_KEYS,
    problems.OVERLOADED: TOO_MANY_REQUESTS,
    problems.NO_LEADER: NO_LEADER,
    problems.UNINITIALISED: NO_LEADER,
    # On this status, clients retry reads but not writes.
    problems.UNKNOWN: TIMED_OUT,
    problems.DEADLINE: TIMED_OUT,
    problems.STOPPING: STOPPED,
    problems.UNAUTHENTICATED: INVALID_TOKEN,
    problems.FORBIDDEN: PERMISSION_DENIED,
}


_BY_REFUSED_CHANGE: Final[dict[int | str, RpcStatus]] = {
    RefusalReason.UNKNOWN_MEMBER: MEMBER_NOT_FOUND,
    RefusalReason.ALREADY_MEMBER: MEMBER_EXISTS,
    RefusalReason.NOT_A_LEARNER: NO_LEARNER,
    RefusalReason.LEARNER_LAGS: LEARNER_LAGS,
    RefusalReason.WOULD_LOSE_QUORUM: WOULD_LOSE_QUORUM,
}

#: The HTTP status for each code, as in etcd's gateway. All other codes map to 400.
HTTP_STATUS: Final[Mapping[int, int]] = {
    Code.OK: 200,
    Code.CANCELLED: 499,
    Code.UNKNOWN: 500,
    Code.DEADLINE_EXCEEDED: 504,
    Code.NOT_FOUND: 404,
    Code.PERMISSION_DENIED: 403,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.UNIMPLEMENTED: 501,
    Code.INTERNAL: 500,
    Code.UNAVAILABLE: 503,
    Code.DATA_LOSS: 500,
    Code.UNAUTHENTICATED: 401,
}


def status_of_reason(reason: EtcdReason) -> RpcStatus:
    """Return the status for a command that the state machine rejected."""
    return _BY_REASON[reason]


def status_of_problem(problem: ApiProblem) -> RpcStatus:
    """Translate a protocol-neutral problem into etcd's status."""
    text = f"etcdserver: {problem.detail}"
    if problem.detail == USER_NEEDED:
        return NO_CREDENTIALS
    if problem.detail == NOT_LOCAL.detail:
        return RpcStatus(Code.PERMISSION_DENIED, text)
    if problem.detail == OLD_USERS_REVISION:
        return OLD_TOKEN
    if problem.kind is problems.CHANGE_REFUSED:
        reason = dict(problem.fields).get("reason", "")
        return _BY_REFUSED_CHANGE.get(reason) or RpcStatus(Code.FAILED_PRECONDITION, text)
    # Clients reopen a stream after UNAVAILABLE, and treat UNKNOWN as final.
    code = Code.UNAVAILABLE if problem.kind.status == 503 else Code.UNKNOWN
    return _BY_KIND.get(problem.kind) or RpcStatus(code, text)


def status_of(error: BaseException) -> RpcStatus | None:
    """Return the status for an exception of a handler, or None if the exception is a bug."""
    match error:
        case EtcdError():
            return error.status
        case Refused():
            return status_of_problem(error.problem)
        case ResultTooLargeError():
            text = (
                "etcdserver: response is too large: it needs more than "
                f"{format_bytes(error.bytes_max)} of memory, so set a limit or use several calls"
            )
            return RpcStatus(Code.RESOURCE_EXHAUSTED, text)
        case DecodeError():
            return RpcStatus(Code.INTERNAL, "grpc: failed to unmarshal the received message")
        case _:
            return None


def sort_too_large(bytes_max: int) -> RpcStatus:
    limit = f"at most {format_bytes(bytes_max)} can be sorted or filtered, so set a limit"
    return RpcStatus(Code.RESOURCE_EXHAUSTED, f"etcdserver: response is too large: {limit}")
