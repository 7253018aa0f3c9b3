"""The decisions of one call: where and when to send each attempt, and when the call is over.

A request is retried only when there is no risk of applying it twice:

- if it was never sent, or a node responded that it was not committed, or refused its token;
- after any failure, if it is a read or idempotent (`Repeat.SAFE`);
- after any failure, if it has an Idempotency-Key (`Repeat.KEYED`). The key covers the whole
  request, so every attempt is byte-identical, including its `timeout` parameter.

Such a request is also *hedged*: if a node stays silent, another attempt starts on a new connection,
and the first response counts. The earlier attempt continues, because the node may only be slow.

    0 s   attempt 1 to node A |------------------------ silent ------------------------
    2 s                         attempt 2 to node B |-- 503 --|
    3 s                                                  attempt 3 to node C |-- 200

Silence is only a suspicion, so no attempt is given up before the call's deadline. It counts from
the last sign of progress. On a congested link, hedging would double the traffic, so a call also
tolerates twice the delay of the slowest recent response (`Endpoint.patience_seconds`).

An attempt is *overdue* once the timeout that its node was given has passed. The call then proceeds
as if it had failed, but still accepts its response: a large body may have been slow to arrive.
"""

import re
from math import inf
from typing import Final

from raftkv.client.errors import ClientError, OutcomeUnknownError, UnreachableError
from raftkv.client.protocol.endpoints import Endpoint, Endpoints, Refusals
from raftkv.client.protocol.requests import SMALL_BODY_BYTES, Repeat, Request
from raftkv.client.protocol.responses import Response
from raftkv.client.protocol.slots import Slot, Slots
from raftkv.client.protocol.wire import failure

#: Extra time for a response that the node sends right at its deadline.
RESPONSE_GRACE_SECONDS: Final = 1.0
# An address that drops packets must not consume the time needed to try other endpoints.
_CONNECT_SECONDS_MAX: Final = 2.0
# The least time for an attempt. A shorter one would only replace the call's error with a timeout.
_ATTEMPT_SECONDS_MIN: Final = 0.25
# The silence before the second attempt of a call. Later attempts follow after half of that.
_HEDGE_SECONDS: Final = 2.0
# A response that takes less than this says nothing about the link.
_SLOW_SECONDS: Final = 0.1
# Limits on the concurrent attempts of one call, since the cause of the silence may be overload.
_ATTEMPTS_MAX: Final = 3
_URGENT_ATTEMPTS_MAX: Final = 8
# Nodes replay these statuses for an applied write, which resolves an earlier unknown outcome.
_APPLIED_STATUSES: Final = frozenset({200, 201, 404, 409, 412})
_SESSION: Final = re.compile("[0-9a-f]{20}")


class NotSentError(Exception):
    """The connection failed, so the node cannot have received the request."""


class InterruptedRequestError(Exception):
    """The connection broke or timed out, so the node may have received the request."""


class WrongSchemeError(InterruptedRequestError):
    """A plaintext request was sent to a TLS port, so retrying is pointless."""


AttemptError = NotSentError | InterruptedRequestError


class Attempt:
    """One transmission of a request."""

    __slots__ = (
        "connect_seconds", "endpoint", "ends_at", "heard_at", "key", "needs_new_connection",
        "seconds", "sent_at", "wait_seconds",
    )  # fmt: skip

    def __init__(
        self, endpoint: Endpoint, seconds: float, now: float, ends_at: float, key: str = ""
    ) -> None:
        self.endpoint = endpoint
        self.seconds = seconds  # the timeout that the node is given
        self.wait_seconds = 0.0  # the part of it for which the node is asked to wait
        self.sent_at = self.heard_at = now  # the latter is when data last arrived
        self.ends_at = ends_at  # when the client stops waiting for the response
        self.key = key  # that of the write's slot, if it has one
        self.needs_new_connection = False
        self.connect_seconds = _CONNECT_SECONDS_MAX  # if there are other endpoints to try

    @property
    def overdue_at(self) -> float:
        timeout_at = self.sent_at + self.seconds + RESPONSE_GRACE_SECONDS
        return max(timeout_at, self.heard_at + RESPONSE_GRACE_SECONDS)


def connect_seconds(request: Request, attempt: Attempt, endpoint_count: int) -> float:
    """Return how long an attempt may take to connect."""
    seconds = max(attempt.seconds, _ATTEMPT_SECONDS_MIN)
    is_hurried = endpoint_count > 1 or request.wait_seconds
    return min(seconds, attempt.connect_seconds) if is_hurried else seconds


class Call:
    """One call. Its transport calls `start_attempt` at `due_at`, and `finish` for each attempt."""

    __slots__ = (
        "_attempts", "_deadline", "_endpoints", "_fail_fast", "_has_hedged", "_last_sent_at",
        "_planned", "_refusals", "_rejection", "_request", "_since", "_slot", "_slots",
        "_total_seconds", "_unconnected", "_unknown", "due_at",
    )  # fmt: skip

    def __init__(
        self,
        request: Request,
        endpoints: Endpoints,
        slots: Slots,
        timeout_seconds: float,
        *,
        since: float,
        now: float,
        fail_fast: bool = False,
    ) -> None:
        """The timeout counts from ``since``, which is before ``now`` if the call had to wait."""
        self._request = request
        self._endpoints = endpoints
        self._slots = slots
        self._fail_fast = fail_fast
        self._total_seconds = timeout_seconds + request.wait_seconds
        self._since = since
        self._deadline = since + self._total_seconds
        self._last_sent_at = now
        self._unconnected = 0  # consecutive attempts that could not connect
        self._refusals: Refusals = []
        self._start_over(now)

    def _start_over(self, now: float) -> None:
        """Plan the first attempt of a request, or of a write under a new key."""
        request = self._request
        takes_slot = request.repeat is Repeat.KEYED and "Idempotency-Key" not in request.headers
        self._slot: Slot | None = self._slots.take(now) if takes_slot else None
        self._attempts: list[Attempt] = []  # in flight
        self._has_hedged = False
        # Set once an attempt may have taken effect. Only a definite outcome can override it.
        self._unknown: OutcomeUnknownError | None = None
        # A rejection says nothing about other attempts of the same write, so it waits for them.
        self._rejection: Response | None = None
        #: When `start_attempt` is to be called next, and where that attempt goes unless it hedges.
        self.due_at = now
        self._planned: Endpoint | None = None
        if not self._plan(now):
            self._planned, _ = self._endpoints.pick(now, for_write=request.to_leader)

    def start_attempt(self, now: float) -> Attempt | None:
        """Return the attempt that is due, or None if there is none after all."""
        if self._planned is None:
            self._hedge(now)
        endpoint = self._planned
        if endpoint is None or now < self.due_at:
            return None
        left = max(0.001, self._deadline - now)
        wait_seconds = self._request.wait_seconds and self._wait_left(now)
        seconds = self._attempt_seconds(left, wait_seconds)
        # Two waits of one call would compete for its place in a lock's queue, so those do end.
        ends_at = now + (seconds if self._request.wait_seconds else left) + RESPONSE_GRACE_SECONDS
        attempt = Attempt(endpoint, seconds, now, ends_at, self._slot.key if self._slot else "")
        attempt.wait_seconds = wait_seconds
        if self._attempts:  # the idle connections may be as dead as the silent one
            attempt.needs_new_connection = True
        if self._unconnected:  # if no endpoint was reached in time, the link may be slow
            attempt.connect_seconds *= 1 + self._unconnected // self._endpoints.count
        self._attempts.append(attempt)
        self._planned, self._last_sent_at = None, now
        self._wait_from(now)
        return attempt

    def hear(self, attempt: Attempt, now: float) -> None:
        """Note that data has arrived for an attempt."""
        attempt.heard_at = now
        if now - attempt.sent_at > _SLOW_SECONDS and not self._request.wait_seconds:
            attempt.endpoint.saw_delay(now - attempt.sent_at, now)

    def finish(
        self,
        attempt: Attempt,
        outcome: Response | AttemptError,
        now: float,
        *,
        has_other_token: bool = False,
    ) -> Response | None:
        """Take an attempt's outcome. Return the final response, or None if the call continues.

        ``has_other_token`` means that the node refused a token which has since been replaced.

        Raises:
            UnreachableError: no node responded; a write was certainly not committed.
            OutcomeUnknownError: a write was sent, but no node reported its outcome.
            RequestFailedError: the nodes still refused the request when the time was up.
        """
        if attempt not in self._attempts:
            return None  # it had a key that the write has since given up
        self._attempts.remove(attempt)
        if not isinstance(outcome, Response):
            return self._retry(self._error_without_response(attempt.endpoint, outcome, now), now)
        self._unconnected = 0
        if has_other_token:
            return self._retry(failure(outcome, is_write=self._request.is_write), now)
        if outcome.status >= 429 and self._can_retry(outcome):
            self._back_off(attempt.endpoint, outcome, now)
            return self._retry(failure(outcome, is_write=self._request.is_write), now)
        self._endpoints.succeeded(attempt.endpoint)
        if outcome.status in _APPLIED_STATUSES or not self._request.is_write:
            return outcome
        if outcome.status == 428 and self._changes_session(outcome, now):
            return None
        self._rejection, self._planned, self.due_at = outcome, None, inf
        if self._attempts and self._request.repeat is Repeat.KEYED:
            return None
        return self._rejected(outcome)

    def close(self) -> None:
        """End the call, with or without a result."""
        if self._slot is not None:
            self._slots.give_back(self._slot)

    # ---- when and where ---------------------------------------------------------------------

    def _plan(self, now: float, *, is_hedge: bool = False) -> bool:
        """Choose the endpoint and the time of the next attempt; return False if it is too late."""
        request = self._request
        endpoint, wait_seconds = self._endpoints.pick(
            now, for_write=request.to_leader, refusals=self._refusals
        )
        at = now + wait_seconds
        if request.retry_seconds is not None:
            at = max(now, min(at, self._last_sent_at + request.retry_seconds))
        needed_seconds = 0.0
        if (is_hedge or self._has_hedged) and request.repeat is Repeat.KEYED:
            # Giving up before the node does would turn a definite failure into an unknown outcome.
            needed_seconds = self._attempt_seconds(inf) - RESPONSE_GRACE_SECONDS / 2
        if at + needed_seconds >= self._deadline:
            return False
        self._planned, self.due_at = endpoint, at
        return True

    def _wait_left(self, now: float) -> float:
        """Return the rest of the request's wait. It never reaches zero, which would not wait."""
        seconds = self._request.wait_seconds
        return max(seconds - (now - self._since), min(seconds, 0.001))

    def _attempt_seconds(self, left: float, wait_seconds: float = 0.0) -> float:
        """Return the timeout for one attempt, leaving time to retry on another endpoint."""
        request = self._request
        if request.repeat is Repeat.KEYED:  # constant, because the key covers it
            return max(self._total_seconds / 2, min(self._total_seconds, 1.0))
        if self._endpoints.count == 1 or request.repeat is Repeat.NEVER:
            return left
        half = (left - wait_seconds) / 2
        return min(left, wait_seconds + max(half, _ATTEMPT_SECONDS_MIN))

    def _hedge_seconds(self) -> float:
        """Return how long the attempts in flight may stay silent before another one starts."""
        request = self._request
        if request.retry_seconds is not None:
            return request.retry_seconds if len(self._attempts) < _URGENT_ATTEMPTS_MAX else inf
        if (
            (request.repeat is not Repeat.KEYED and request.is_write)
            or request.wait_seconds
            or len(request.body or b"") > SMALL_BODY_BYTES
            or len(self._attempts) >= _ATTEMPTS_MAX
        ):
            return inf
        return _HEDGE_SECONDS / 2 if self._has_hedged else _HEDGE_SECONDS

    def _wait_from(self, now: float) -> None:
        """Wait until the attempts in flight may be silent for too long, or overdue."""
        self.due_at = now + self._hedge_seconds()
        if self._request.repeat is not Repeat.NEVER and not self._request.wait_seconds:
            self.due_at = min(self.due_at, self._attempts[-1].overdue_at)

    def _are_overdue(self, now: float) -> bool:
        return all(now >= attempt.overdue_at for attempt in self._attempts)

    def _hedge(self, now: float) -> None:
        """Plan another attempt if those in flight are suspect. Otherwise keep waiting."""
        endpoint, is_overdue = self._attempts[-1].endpoint, self._are_overdue(now)
        heard_at = max(attempt.heard_at for attempt in self._attempts)
        # Leave time for the other attempt, however slow the endpoint has been.
        seconds_max = self._total_seconds / 2 + RESPONSE_GRACE_SECONDS
        normal_until = heard_at + min(endpoint.patience_seconds(now), seconds_max)
        suspect_at = heard_at + self._hedge_seconds()
        if self._request.retry_seconds is None:
            suspect_at = max(suspect_at, normal_until)
        if now >= suspect_at or is_overdue:
            if now >= normal_until:
                endpoint.generation += 1
            self._endpoints.avoid(endpoint)
            if self._plan(now, is_hedge=not is_overdue):
                self._has_hedged |= not is_overdue
                return
            suspect_at = inf
        overdue_at = inf if is_overdue else max(each.overdue_at for each in self._attempts)
        self.due_at = min(suspect_at, overdue_at)

    # ---- failures ---------------------------------------------------------------------------

    def _can_retry(self, response: Response) -> bool:
        problem = response.problem()
        can_repeat = self._request.repeat is not Repeat.NEVER
        if problem is None:  # a proxy's error page says nothing about a write
            return can_repeat
        if problem.outcome == "unknown" and self._request.is_write:
            return can_repeat
        return problem.retryable

    def _back_off(self, endpoint: Endpoint, response: Response, now: float) -> None:
        if response.status == 429:
            self._endpoints.refused(endpoint, now, response.retry_after_seconds, self._refusals)
        else:
            self._endpoints.failed(endpoint, now, response.retry_after_seconds)
            endpoint.generation += 1

    def _error_without_response(
        self, endpoint: Endpoint, error: AttemptError, now: float
    ) -> ClientError:
        """Return the error of a failed attempt, or raise it if a retry is pointless."""
        self._endpoints.failed(endpoint, now)
        endpoint.generation += 1
        if isinstance(error, NotSentError):
            self._unconnected += 1
            return UnreachableError(f"cannot connect to {error}")
        self._unconnected = 0
        has_wrong_scheme = isinstance(error, WrongSchemeError)
        lost: ClientError
        if self._request.is_write:
            lost = OutcomeUnknownError(str(error))
        elif has_wrong_scheme:
            lost = UnreachableError(str(error))
        else:
            lost = UnreachableError(f"{endpoint.origin} did not respond: {error}")
        if has_wrong_scheme and self._endpoints.count == 1:
            raise lost
        return lost

    def _retry(self, error: ClientError, now: float) -> Response | None:
        """Continue after an attempt has failed with ``error``, or end the call."""
        if isinstance(error, OutcomeUnknownError):
            if self._request.repeat is Repeat.NEVER:
                raise error
            self._unknown = error
        if self._request.wait_seconds and not self._unconnected:
            self._fail_fast = False  # the address is right, so wait out the outage
        if self._rejection is not None:
            return None if self._attempts else self._rejected(self._rejection)
        if self._planned is not None:
            return None
        if self._attempts:
            if not self._are_overdue(now):
                self._wait_from(now)
            elif not self._plan(now):
                self.due_at = inf
            return None
        is_hopeless = self._fail_fast and self._unconnected >= self._endpoints.count
        if (is_hopeless and self._unknown is None) or not self._plan(now):
            raise self._unknown or error
        return None

    def _rejected(self, rejection: Response) -> Response:
        if self._unknown is not None:
            raise self._unknown
        return rejection

    def _changes_session(self, response: Response, now: float) -> bool:
        """Adopt the session that a node offers. Start over if the write was certainly not applied.

        Otherwise the response stands, and reports an unknown outcome.
        """
        problem = response.problem()
        if self._slot is None or problem is None or not _SESSION.fullmatch(problem.session):
            return False
        self._slots.refused(self._slot, problem.session, now)
        if problem.outcome == "unknown" and (self._unknown or self._attempts or self._rejection):
            self._unknown = OutcomeUnknownError(problem.detail, status=428, code=problem.code)
            return False
        if now >= self._deadline + RESPONSE_GRACE_SECONDS:
            raise UnreachableError("no node accepted the write's session in time")
        self._start_over(now)
        return True
