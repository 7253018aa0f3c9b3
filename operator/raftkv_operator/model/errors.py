"""The errors that the operator expects.

Any other exception is a bug: it is logged with a traceback, counted, and retried with backoff.
"""


class OperatorError(Exception):
    """Base class of all expected errors."""


class InvalidSpecError(OperatorError):
    """The spec is invalid. The message is shown in a condition until the user corrects it."""


class KubeError(OperatorError):
    """A request to the API server was rejected or failed."""

    def __init__(self, message: str, *, code: int = 0, reason: str = "") -> None:
        super().__init__(message)
        self.code = code  # HTTP status, or 0 without a response
        self.reason = reason  # from the API's Status object, such as "AlreadyExists"


class NotFoundError(KubeError):
    """HTTP 404. Usually the cache was stale."""


class ConflictError(KubeError):
    """HTTP 409, and some 422: a resourceVersion or UID precondition failed, or the name exists."""


class ForbiddenError(KubeError):
    """HTTP 401 or 403."""


class RejectedError(KubeError):
    """HTTP 400 or 422: the object is invalid, so a retry cannot succeed."""


class GoneError(KubeError):
    """HTTP 410: the watch's resourceVersion is too old, and a new list is needed."""


class NodeError(OperatorError):
    """A node is unreachable or sent an invalid response."""


class NodeRefusedError(NodeError):
    """A node responded with an error status."""

    def __init__(self, message: str, *, status: int, reason: str = "") -> None:
        super().__init__(message)
        self.status = status
        self.reason = reason  # why a membership change was rejected, such as "learner_lags"

    @property
    def is_transient(self) -> bool:
        """Whether the error is expected to clear without intervention."""
        return self.status in _TRANSIENT_STATUSES or self.reason in _TRANSIENT_REASONS


# Configuration changed, overloaded, no leader, outcome unknown.
_TRANSIENT_STATUSES = frozenset({412, 429, 503, 504})
_TRANSIENT_REASONS = frozenset({"not_leader", "not_ready", "change_in_progress", "learner_lags"})


def describe_error(error: BaseException) -> str:
    """Return the error's message, or its type name if it has none (such as a timeout)."""
    return str(error) or type(error).__name__
