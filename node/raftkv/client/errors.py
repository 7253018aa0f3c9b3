"""Exceptions raised by the client.

ClientError
├── UnreachableError            no connection, or no response to a read
├── RequestFailedError          a node returned an error; a write did not take effect
│   ├── NotFoundError           404: no such lease, lock or member
│   ├── ConditionFailedError    412: if_match, create_only or the fence failed
│   ├── LockHeldError           409: another owner held the lock for the whole wait
│   ├── AccessError             401 or 403: missing, invalid or insufficient credentials
│   └── HistoryLostError        410: the requested revision is no longer available
│       ├── CompactedError          the history before ``oldest_revision`` was compacted
│       └── EpochChangedError       the store was restored from a backup, or has restarted empty
├── OutcomeUnknownError         a write may or may not have taken effect, or still may
├── ValuesUnavailableError      a retried write took effect, but the values that it read are gone
├── LeaseLostError              a lease expired or could not be renewed
│   └── LockLostError           likewise for a lock, which may have a new holder
├── StaleCacheError             a cache is older than its ``max_stale_seconds``
├── InvalidSettingsError        the stored settings do not fit their model
└── DamagedBackupError          a downloaded backup is truncated or corrupt

Each has ``status`` (0 without a response), the API's stable ``code``, ``outcome`` and ``detail``.
"""

from typing import Final, Literal

Outcome = Literal["not_committed", "committed", "unknown"]

_TRANSIENT_STATUSES: Final = frozenset({429, 500, 502, 503, 504})


class ClientError(Exception):
    """Base class of all errors from a call."""

    def __init__(
        self,
        detail: str,
        *,
        status: int = 0,
        code: str = "",
        outcome: Outcome = "not_committed",
    ) -> None:
        super().__init__(detail)
        self.detail = detail  # the message
        self.status = status  # the HTTP status, or 0 without a response
        self.code = code  # the API's stable name for the error, such as "no_leader"
        self.outcome: Outcome = outcome  # whether a write took effect

    @property
    def is_transient(self) -> bool:
        """Whether the cause, such as an outage or overload, may pass without intervention.

        Check ``outcome`` before repeating a write that is not idempotent.
        """
        if self.status:
            return self.status in _TRANSIENT_STATUSES
        return isinstance(
            self, (UnreachableError, OutcomeUnknownError, LeaseLostError, StaleCacheError)
        )


class UnreachableError(ClientError):
    """No endpoint accepted a connection or responded to a read. Nothing was changed."""

    def __init__(self, detail: str) -> None:
        super().__init__(detail, code="unreachable")


class RequestFailedError(ClientError):
    """A node rejected or failed the request; ``code`` gives the reason, such as "no_leader"."""


class NotFoundError(RequestFailedError):
    """The lease, lock or member does not exist. Reading a missing key returns None instead."""


class ConditionFailedError(RequestFailedError):
    """A condition on the key failed, or the fence's lock is no longer held.

    ``mod_revision`` is the key's current revision, or None if it is absent or the fence failed.
    """

    def __init__(
        self,
        detail: str,
        *,
        mod_revision: int | None = None,
        status: int = 412,
        code: str = "condition_failed",
    ) -> None:
        super().__init__(detail, status=status, code=code)
        self.mod_revision = mod_revision


class LockHeldError(RequestFailedError):
    """Another owner still held the lock when the wait timed out."""


class AccessError(RequestFailedError):
    """The token is missing or invalid (401), or does not permit the call (403)."""


class HistoryLostError(RequestFailedError):
    """The requested revision is unavailable. Read the current state and continue from there."""


class CompactedError(HistoryLostError):
    """The history before ``oldest_revision`` (0 if not reported) was compacted."""

    def __init__(self, detail: str, *, oldest_revision: int = 0, code: str = "compacted") -> None:
        super().__init__(detail, status=410, code=code)
        self.oldest_revision = oldest_revision


class EpochChangedError(HistoryLostError):
    """The store was restored or has restarted empty, so earlier revisions are no longer valid."""

    def __init__(self, detail: str) -> None:
        super().__init__(detail, status=410, code="epoch_changed")


class OutcomeUnknownError(ClientError):
    """The write was sent, but the response was lost or the node does not know the outcome."""

    def __init__(self, reason: str, *, status: int = 0, code: str = "unknown") -> None:
        # pickle and Celery rebuild an exception from its message, which already has the prefix.
        prefix = "the write may or may not have taken effect: "
        super().__init__(
            prefix + str(reason).removeprefix(prefix),
            status=status,
            code=code,
            outcome="unknown",
        )


class ValuesUnavailableError(ClientError):
    """The write took effect, but its retry could not return the values that it had read.

    That happens if the history was compacted in between, or if the node could not read it in time.
    """

    def __init__(self, detail: str, *, result: object = None) -> None:
        super().__init__(detail, code="values_unavailable", outcome="committed")
        self.result = result  # what the call would have returned, with None for those values


class LeaseLostError(ClientError):
    """The lease expired or could not be renewed within its TTL."""


class LockLostError(LeaseLostError):
    """The lock expired or could not be renewed. Another client may hold it now."""


class StaleCacheError(ClientError):
    """The cache is disconnected and too old to be read, or has never been loaded."""


class InvalidSettingsError(ClientError):
    """The stored settings do not fit their model."""


class DamagedBackupError(ClientError):
    """The download ended early or failed its checksum."""
