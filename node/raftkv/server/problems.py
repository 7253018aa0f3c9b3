"""The errors of the API, independent of protocol.

Each error has a stable code, and indicates whether a retry can help, and whether the request
took effect. Handlers raise them as `Refused`, and each protocol encodes them in its own way.

Invariant: a write that may have reached the log never gets the outcome "not_committed", because its
client would then repeat it.
"""

from dataclasses import dataclass, replace
from typing import Final, Literal, NamedTuple

from raftkv.kv import outcomes
from raftkv.kv.outcomes import PlainOutcome
from raftkv.kv.slots import session_name
from raftkv.node.messages import Failure, FailureCode

CommitOutcome = Literal["not_committed", "committed", "unknown"]


class Kind(NamedTuple):
    """A class of errors."""

    code: str  # stable: programs depend on it
    status: int  # HTTP status
    title: str
    retryable: bool = False  # the same request may succeed later, and repeating it is safe
    outcome: CommitOutcome = "not_committed"
    retry_after_seconds: int | None = None


MALFORMED: Final = Kind("malformed", 400, "Malformed request")
BAD_KEY: Final = Kind("bad_key", 400, "Invalid key")
BAD_PARAMETER: Final = Kind("bad_parameter", 400, "Bad query parameter")
BAD_HEADER: Final = Kind("bad_header", 400, "Bad header")
BAD_ID: Final = Kind("bad_id", 400, "Invalid id")
BAD_BODY: Final = Kind("bad_body", 400, "Bad request body")
INVALID: Final = Kind("invalid", 400, "Invalid request")
FUTURE_REVISION: Final = Kind("future_revision", 400, "Revision is in the future")
UNAUTHENTICATED: Final = Kind("unauthenticated", 401, "No valid token")
FORBIDDEN: Final = Kind("forbidden", 403, "Not allowed")
LOCAL_ONLY: Final = Kind("local_only", 403, "Node serves only its own machine")
FOREIGN_ORIGIN: Final = Kind("foreign_origin", 403, "Request from a foreign web page")
FOREIGN_HOST: Final = Kind("foreign_host", 403, "Host header does not name this machine")
KEY_NOT_FOUND: Final = Kind("key_not_found", 404, "Key not found")
LEASE_NOT_FOUND: Final = Kind("lease_not_found", 404, "Lease not found")
LOCK_NOT_FOUND: Final = Kind("lock_not_found", 404, "Lock is not held")
UNKNOWN_PATH: Final = Kind("unknown_path", 404, "No such path")
METHOD_NOT_ALLOWED: Final = Kind("method_not_allowed", 405, "Method not allowed")
BODY_TIMEOUT: Final = Kind("body_timeout", 408, "Request body did not arrive in time")
CONFLICT: Final = Kind("conflict", 409, "Conflict")
NOT_A_COUNTER: Final = Kind("not_a_counter", 409, "Value is not a counter")
COUNTER_OVERFLOW: Final = Kind("counter_overflow", 409, "Counter would overflow")
TOO_MANY_KEYS: Final = Kind("too_many_keys", 409, "Too many keys")
LEASE_FULL: Final = Kind("lease_full", 409, "Too many keys for one lease")
LOCK_HELD: Final = Kind("lock_held", 409, "Lock is held by another owner")
COMPACTED: Final = Kind("compacted", 410, "Revision is compacted")
EPOCH_CHANGED: Final = Kind("epoch_changed", 410, "Revision belongs to another cluster")
CHANGE_REFUSED: Final = Kind("change_refused", 409, "Membership change refused")
CONFIG_CHANGED: Final = Kind("config_changed", 412, "Configuration has changed")
CONDITION_FAILED: Final = Kind("condition_failed", 412, "Condition failed")
LOCK_LOST: Final = Kind("lock_lost", 412, "Lock is not held under this token")
TOO_LARGE: Final = Kind("too_large", 413, "Too large")
TARGET_TOO_LONG: Final = Kind("target_too_long", 414, "Request target is too long")
CONTENT_ENCODING: Final = Kind("content_encoding", 415, "Content-Encoding is not accepted")
EXPECTATION_FAILED: Final = Kind("expectation_failed", 417, "Expectation failed")
WRONG_CLUSTER: Final = Kind("wrong_cluster", 421, "Wrong cluster")
IDEMPOTENCY_MISMATCH: Final = Kind(
    "idempotency_mismatch", 422, "Idempotency-Key belongs to another request"
)
SESSION_REQUIRED: Final = Kind("session_required", 428, "Idempotency-Key needs a session")
STALE_WRITE: Final = Kind("stale_write", 428, "Idempotency-Key is outdated", outcome="unknown")
HEAD_TOO_LARGE: Final = Kind("head_too_large", 431, "Request headers are too large")
OVERLOADED: Final = Kind("overloaded", 429, "Node is overloaded", True, retry_after_seconds=1)
IDEMPOTENCY_FULL: Final = Kind(
    "idempotency_full", 429, "Too many idempotency records", True, retry_after_seconds=5
)
INTERNAL: Final = Kind("internal", 500, "Internal error", outcome="unknown")
QUOTA: Final = Kind("quota", 507, "Quota reached")
NO_LEADER: Final = Kind("no_leader", 503, "No leader", True, retry_after_seconds=1)
UNINITIALISED: Final = Kind("uninitialised", 503, "Not in a cluster", True, retry_after_seconds=1)
TOKEN_UNCHECKED: Final = Kind(
    "token_unchecked", 503, "Token cannot be checked yet", True, retry_after_seconds=5
)
CREDENTIALS_MISSING: Final = Kind(
    "credentials_missing", 503, "Node cannot check credentials", True, retry_after_seconds=1
)
STOPPING: Final = Kind("stopping", 503, "Node is stopping", True, retry_after_seconds=1)
DEADLINE: Final = Kind("deadline", 504, "Deadline exceeded", True)
UNKNOWN: Final = Kind("unknown", 504, "Outcome unknown", outcome="unknown")

_BY_FAILURE: Final = {
    FailureCode.NO_LEADER: NO_LEADER,
    FailureCode.UNKNOWN: UNKNOWN,
    FailureCode.DEADLINE: DEADLINE,
    FailureCode.OVERLOADED: OVERLOADED,
    FailureCode.UNINITIALISED: UNINITIALISED,
    FailureCode.CONFLICT: CONFLICT,
    FailureCode.INVALID: INVALID,
    FailureCode.STOPPED: STOPPING,
    FailureCode.FUTURE_REVISION: FUTURE_REVISION,
    FailureCode.QUOTA: QUOTA,
    FailureCode.COMPACTED: COMPACTED,
    FailureCode.IDEMPOTENCY_FULL: IDEMPOTENCY_FULL,
    FailureCode.REFUSED: CHANGE_REFUSED,
    FailureCode.PRECONDITION: CONFIG_CHANGED,
    FailureCode.UNAUTHENTICATED: UNAUTHENTICATED,
    FailureCode.FORBIDDEN: FORBIDDEN,
}


_BY_OUTCOME: Final[dict[type[PlainOutcome], tuple[Kind, str]]] = {
    outcomes.TooLarge: (TOO_LARGE, "the result would have {0.value_bytes} bytes"),
    outcomes.CounterOverflow: (COUNTER_OVERFLOW, "the sum with {0.value} would overflow 64 bits"),
    outcomes.NotYetReached: (FUTURE_REVISION, "the store is at revision {0.revision}"),
    outcomes.NotACounter: (NOT_A_COUNTER, "the value is not an integer"),
    # Only the replay of an old idempotency record has this outcome.
    outcomes.TooManyKeys: (TOO_MANY_KEYS, "the command would change too many keys"),
    outcomes.LeaseNotFound: (LEASE_NOT_FOUND, "the lease does not exist"),
    outcomes.LeaseFull: (LEASE_FULL, "the lease has the maximum number of keys"),
    outcomes.LeaseForbidden: (FORBIDDEN, "the token does not allow this"),
    outcomes.LockBusy: (LOCK_HELD, "another owner holds the lock"),
    outcomes.LockQueued: (LOCK_HELD, "another owner holds the lock"),
    outcomes.LockLost: (LOCK_LOST, "the lock is not currently held with this token"),
    outcomes.IdempotencyMismatch: (
        IDEMPOTENCY_MISMATCH,
        "this Idempotency-Key was used for another request",
    ),
}


@dataclass(frozen=True, slots=True)
class ApiProblem:
    """The error that a request failed with."""

    kind: Kind
    detail: str  # human-readable
    revision: int | None = None  # the store's revision, if the failed result had one
    fields: tuple[tuple[str, int | str], ...] = ()  # additional machine-readable details
    mod_revision: int = 0  # the key's revision, if it exists and a condition on it failed
    is_replay: bool = False  # the stored result of an earlier call with this idempotency key
    allowed_methods: str = ""  # the Allow header of a 405 response


class Refused(Exception):  # noqa: N818 a response, not a server fault
    """Aborts a call, which then responds with ``problem``."""

    def __init__(self, kind: Kind, detail: str) -> None:
        super().__init__(detail)
        self.problem = ApiProblem(kind, detail)

    @classmethod
    def because(cls, problem: ApiProblem) -> Refused:
        """Wrap an existing ``problem``, keeping all its fields."""
        refused = cls(problem.kind, problem.detail)
        refused.problem = problem
        return refused


def problem_of(failure: Failure) -> ApiProblem:
    """Convert a failure reported by the node into an API error."""
    fields: tuple[tuple[str, int | str], ...] = ()
    if failure.code is FailureCode.COMPACTED:
        fields = (("oldest_revision", failure.revision),)
    elif failure.code is FailureCode.REFUSED:
        fields = (("reason", failure.reason),)
    return ApiProblem(_BY_FAILURE[failure.code], failure.detail, fields=fields)


def problem_of_outcome(outcome: PlainOutcome) -> ApiProblem | None:
    """Return why an applied command changed nothing, or None if it succeeded."""
    if isinstance(outcome, outcomes.Returned):
        return None
    revision = outcome.revision
    match outcome:
        case outcomes.ConditionFailed(mod_revision=current):
            detail = f"the key is at revision {current}" if current else "no such key"
            return ApiProblem(CONDITION_FAILED, detail, revision, mod_revision=current)
        case outcomes.TxnFailed():
            return _problem_of_txn(outcome)
        case _ if type(outcome) in _BY_OUTCOME:
            kind, template = _BY_OUTCOME[type(outcome)]
            return ApiProblem(kind, template.format(outcome), revision)
        case _:
            return None


def problem_of_session(
    outcome: outcomes.SessionRequired | outcomes.StaleWrite, cluster_id: str
) -> ApiProblem:
    """Return the refusal of a write in a slot, which offers the client a new session."""
    fields = (("session", session_name(cluster_id, outcome.ends_at_ms)),)
    if isinstance(outcome, outcomes.SessionRequired):
        detail = "send this write again, in the given session"
        return ApiProblem(SESSION_REQUIRED, detail, outcome.revision, fields)
    detail = "the cluster no longer remembers whether an earlier attempt was applied"
    return ApiProblem(STALE_WRITE, detail, outcome.revision, fields)


def _problem_of_txn(failed: outcomes.TxnFailed) -> ApiProblem:
    branch = "success" if failed.succeeded else "failure"
    reason = problem_of_outcome(failed.reason)
    assert reason is not None, "only a failed operation can fail a transaction"
    return ApiProblem(
        reason.kind,
        f"{branch}[{failed.op}]: {reason.detail}",
        revision=failed.revision,
        fields=(("branch", branch), ("op", failed.op)),
    )


def value_too_large(name: str, key: bytes, bytes_max: int) -> Refused:
    """Return the refusal of a value above the limit. ``name`` says where the request has it."""
    limit = f"the limit of {bytes_max} bytes (--max-value-bytes)"
    return Refused(TOO_LARGE, f"{name} of key {_quoted_key(key)} is larger than {limit}")


def append_too_large(problem: ApiProblem, key: bytes) -> ApiProblem:
    """Add the key and the flag to a `TooLarge`, which knows neither, if an append caused it."""
    reason = f"the value of key {_quoted_key(key)} would exceed --max-value-bytes"
    return replace(problem, detail=f"{problem.detail}, so {reason}")


def _quoted_key(key: bytes) -> str:
    return quoted(key.decode(errors="replace"))


def quoted(text: str) -> str:
    """Escape and truncate a client's text for use in an error message."""
    escaped = ascii(text[:64])
    return escaped if len(text) <= 64 else f"{escaped} and {len(text) - 64} more characters"
