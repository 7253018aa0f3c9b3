"""Code shared by the etcd API handlers: callers, response headers, preconditions and writes.

A call that needs a single request to the node is served by callbacks. Any other call runs in a
task, which is canceled when the client cancels the call.
"""

import asyncio
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from functools import lru_cache, partial
from math import inf
from typing import Any, Final, cast

from google.protobuf.message import Message

from raftkv.kv.commands import Command, encode_command
from raftkv.kv.outcomes import EtcdRefused, Outcome, PlainOutcome
from raftkv.kv.users import Users
from raftkv.node.events import RequestEtcd, Result
from raftkv.node.messages import Failure
from raftkv.node.waits import HandlerWait
from raftkv.server.api.service import Service
from raftkv.server.auth.access import ANONYMOUS, Caller
from raftkv.server.auth.audit import Audit, AuditClass, AuditEvent
from raftkv.server.auth.callers import Callers
from raftkv.server.driver.driver import LINEARIZABLE
from raftkv.server.etcd import errors
from raftkv.server.etcd.errors import EtcdError, status_of_reason
from raftkv.server.etcd.rpc_pb2 import ResponseHeader
from raftkv.server.etcd.stream_ends import LOG_IN_AGAIN
from raftkv.server.etcd.wire import field, varint
from raftkv.server.grpc.call import PATIENCE_SECONDS, Call, Code
from raftkv.server.problems import UNAUTHENTICATED, Refused

#: Encodes an outcome as a response, without the header, or returns None if a task will respond.
Respond = Callable[[Any], bytes | None]
Handler = Callable[[Call, bytes], None]
#: A handler that runs in a task and returns the response.
type AsyncHandler[Request: Message] = Callable[[Caller, Request], Awaitable[Message]]

TIMEOUT_SECONDS: Final = LINEARIZABLE.timeout_seconds
# The node's deadline is this much later than the client's, so that the latter ends the call.
_MARGIN_SECONDS: Final = 0.1
# The call that the current task serves, if it has an `AsyncHandler`.
_CALL: Final[ContextVar[Call | None]] = ContextVar("call", default=None)
#: A stream that requires a leader ends after this long without one: about three elections.
_LEADERLESS_SECONDS_MAX: Final = 3.0
_LEADER_POLL_SECONDS: Final = 0.5
# How long a read waits for the API to be enabled, which moves an empty store to revision 1.
_READ_WAIT_SECONDS: Final = 2.0
_REFUSALS: Final = (Code.UNAUTHENTICATED, Code.PERMISSION_DENIED)
# Refusals that etcd reports with other codes.
_NOT_AUTHENTICATED: Final = (
    errors.NO_CREDENTIALS,
    errors.AUTH_FAILED,
    errors.NO_PASSWORD,
    errors.OLD_TOKEN,
)

_REVISION_TAG: Final = b"\x18"  # field 3 of a ResponseHeader


@lru_cache(maxsize=4)
def cluster_number(cluster_id: str) -> int:
    """Return the first 64 bits of the SHA-256 of a cluster ID."""
    return int.from_bytes(hashlib.sha256(cluster_id.encode()).digest()[:8], "big")


class EtcdService:
    def __init__(
        self, service: Service, callers: Callers, audit: Audit | None, *, is_admin_port: bool
    ) -> None:
        self.service = service
        self.driver = service.driver
        self.callers = callers
        self.is_admin_port = is_admin_port
        self._audit = audit
        self._audits_writes = audit is not None and audit.has_writes
        # The identity and the term, and the encoded header for them, which has no revision.
        self._last_header: tuple[object, bytes] = None, b""
        self._need_leader: dict[Call, float] = {}  # streams, and when they were opened
        self._leader_timer: asyncio.TimerHandle | None = None

    def header(self, revision: int) -> ResponseHeader:
        """Return a response header with the store's ``revision``."""
        identity, term = self.driver.view.identity, self.driver.view.term
        return ResponseHeader(
            cluster_id=cluster_number((identity and identity.cluster_id) or ""),
            member_id=0 if identity is None else identity.member_id,
            revision=revision,
            raft_term=term,
        )

    def current_header(self) -> ResponseHeader:
        return self.header(self.service.acknowledged_revision)

    def header_field(self, revision: int) -> bytes:
        """Return `header` encoded as field 1, to which the other encoded fields can be appended."""
        key = self.driver.view.identity, self.driver.view.term
        if key != self._last_header[0]:
            self._last_header = key, self.header(revision=0).SerializeToString()
        return field(1, self._last_header[1] + _REVISION_TAG + varint(revision))

    def caller(self, call: Call) -> Caller:
        """Return the caller. Invalid credentials are rejected by its first access check."""
        caller = call.caller = Caller(scheme=call.scheme)
        lines = call.headers.authorization
        self.callers.attach(caller, lines, call.certified, is_local=call.is_local)
        return caller

    def audit(self, kind: AuditClass, call: Call, code: int) -> None:
        """Audit a call that has ended, if it was refused or its ``kind`` is logged."""
        audit = self._audit
        if audit is None or (not code and kind is AuditClass.READ):
            return
        if code and any(call.failure is each for each in _NOT_AUTHENTICATED):
            code = Code.UNAUTHENTICATED
        if audit.covers(kind) or code in _REFUSALS:
            self.record(call, call.caller or ANONYMOUS, errors.HTTP_STATUS.get(code, 400))

    def record(self, call: Call, caller: Caller, status: int) -> None:
        """Write an audit line."""
        if self._audit is not None:
            address, method, path = call.origin
            event = AuditEvent(method, path, caller.first_key, status, None)
            self._audit.record(caller.who, address, event)

    # ---- methods ----------------------------------------------------------------------------

    def callback_method(
        self, handler: Callable[[Call, Caller, bytes], None], *, is_read: bool
    ) -> Handler:
        """Wrap a handler that starts a request and responds from the driver's callback."""

        def start(call: Call, message: bytes) -> None:
            if self.callers.is_open[call.is_local] and not self._audits_writes:
                # Skip all checks. If users were enabled in the meantime, the node refuses the
                # call, and only then are its credentials examined.
                call.on_failure = partial(restart, message)
                handler(call, ANONYMOUS, message)
                return
            caller = self.caller(call)
            handler(call, caller, message)
            _assert_authorized(caller)

        def handle(call: Call, message: bytes) -> None:
            if not self.driver.view.etcd_enabled:
                call.run(handle_when_enabled(call, message))
                return
            try:
                start(call, message)
            except Refused as refused:
                call.run(retry(call, message, refused, self.driver.view.users))

        def restart(message: bytes, call: Call, error: BaseException) -> bool:
            is_refused = isinstance(error, Refused) and error.problem.kind is UNAUTHENTICATED
            if is_refused:
                call.run(handle_when_enabled(call, message))
            return is_refused

        async def handle_when_enabled(call: Call, message: bytes) -> None:
            if await self._admit_or_time_out(call, _READ_WAIT_SECONDS if is_read else None):
                handle(call, message)
            else:  # a read proposes no command, so it also works while the API cannot be enabled
                handler(call, caller := self.caller(call), message)
                _assert_authorized(caller)

        async def retry(call: Call, message: bytes, refused: Refused, users: Users | None) -> None:
            if not await self.service.authorizer.may_retry(refused, users):
                raise refused
            start(call, message)

        return handle

    def async_method[Request: Message](
        self, kind: type[Request], handler: AsyncHandler[Request], *, is_gated: bool
    ) -> Handler:
        """Wrap a handler that runs in a task. If ``is_gated``, wait for the API to be enabled."""

        async def attempt(call: Call, request: Request) -> None:
            _CALL.set(call)
            caller = await self.admit(call, is_gated=is_gated)
            response = await handler(caller, request)
            _assert_authorized(caller)
            call.respond(response.SerializeToString())

        def handle(call: Call, message: bytes) -> None:
            request = call.state = kind.FromString(message)
            call.run(self.service.authorizer.retry_if_outdated(partial(attempt, call, request)))

        return handle

    async def _admit_or_time_out(self, call: Call, seconds: float | None) -> bool:
        try:
            async with asyncio.timeout(seconds):
                await self.admit(call, is_gated=True)
        except TimeoutError:
            return False
        return True

    async def admit(self, call: Call, *, is_gated: bool) -> Caller:
        """Authenticate first, so that an unauthenticated client cannot enable this API."""
        caller = self.caller(call)
        if is_gated and not self.driver.view.etcd_enabled:
            if self.driver.view.knows_users():
                caller.grants()
            if not self.driver.view.etcd_enabled:
                await self.wait_until_enabled()
            caller = self.caller(call)
        return caller

    # ---- preconditions ----------------------------------------------------------------------

    def require_leader(self, call: Call) -> None:
        """End ``call`` if there is no leader. A stream also ends after a long leaderless period."""
        status = self.driver.view.status()
        # A node that has just started gets time to find the leader: etcd would not listen yet.
        if status.leader is None and status.seconds_since_leader is not None:
            call.end(*errors.NO_LEADER)
        elif call.headers.method is not None and call.headers.method.is_stream:
            loop = asyncio.get_running_loop()
            self._need_leader[call] = loop.time()
            if self._leader_timer is None:
                self._leader_timer = loop.call_later(_LEADER_POLL_SECONDS, self._check_leader)

    def _check_leader(self) -> None:
        if self.service.is_stopping:  # its streams have ended, and the store is closing
            return
        loop = asyncio.get_running_loop()
        status = self.driver.view.status()
        for call, opened_at in list(self._need_leader.items()):
            seconds = status.seconds_since_leader
            if (loop.time() - opened_at if seconds is None else seconds) > _LEADERLESS_SECONDS_MAX:
                call.stop(*errors.NO_LEADER)
            if call.is_over:
                del self._need_leader[call]
        self._leader_timer = None
        if self._need_leader:
            self._leader_timer = loop.call_later(_LEADER_POLL_SECONDS, self._check_leader)

    @asynccontextmanager
    async def while_permitted(
        self, caller: Caller, *, is_unary: Callable[[], bool] = lambda: False
    ) -> AsyncIterator[None]:
        """Run a stream until ``caller`` loses permission, or must log in again to keep it."""
        was_valid = caller.identify is None or caller.identify().problem is None
        try:
            async with self.service.authorizer.until_revoked(caller):
                yield
        except Refused as refused:
            if was_valid and refused.problem.kind is UNAUTHENTICATED and not is_unary():
                raise EtcdError(LOG_IN_AGAIN) from None
            raise

    async def wait_until_enabled(self, *, waits_for_leader: bool = False) -> None:
        """Wait until the cluster has enabled etcd's API, and ask the leader to enable it.

        This happens once in a cluster's life, for its first etcd client. A starting node also waits
        here until it has opened its store.

        ``waits_for_leader`` suppresses the "no leader" error, on which etcd's Go client closes its
        watches permanently.
        """
        view, until, reason = self.driver.view, self.service.until, HandlerWait.ETCD_API

        def is_enabled() -> bool:
            if not view.etcd_enabled:
                self.driver.post(RequestEtcd())
            return view.etcd_enabled

        def needs_leader() -> bool:
            return waits_for_leader and view.status().leader is None

        while not view.etcd_enabled:
            if needs_leader():
                await until(lambda: is_enabled() or not needs_leader(), reason)
            elif not await until(lambda: is_enabled() or needs_leader(), reason, TIMEOUT_SECONDS):
                has_leader = view.status().leader is not None
                raise EtcdError(errors.TIMED_OUT if has_leader else errors.NO_LEADER)

    def check_value(self, value: bytes | None) -> None:
        """Reject a value that exceeds the limit."""
        if value and len(value) > self.service.settings.etcd_value_bytes_max:
            raise EtcdError(errors.TOO_LARGE)

    # ---- commands ---------------------------------------------------------------------------

    def timeout_of(self, call: Call) -> float:
        """Return how long the node may take for the read or write of ``call``.

        That is until the client's deadline. But a node without a leader does not use up a long one,
        because the client could try another node instead.
        """
        seconds = call.timeout_seconds
        if seconds is None:
            return PATIENCE_SECONDS
        call.why_give_up = self._time_out_without_leader
        return seconds + _MARGIN_SECONDS

    def _time_out_without_leader(self) -> tuple[int, str] | None:
        return errors.TIMED_OUT if self.driver.view.status().leader is None else None

    def start_write(self, call: Call, command: Command, respond: Respond, caller: Caller) -> None:
        """Propose ``command``, then send the response that ``respond`` builds from its outcome."""
        request = self.driver.write_request(
            encode_command(command), self.timeout_of(call), caller.authorize, call.left_seconds
        )
        call.on_cancel = partial(self.driver.cancel, request.id)
        self.driver.submit(request, partial(self._on_write, call, respond))

    def _on_write(self, call: Call, respond: Respond, result: Result) -> None:
        """Respond to a write. This runs inside the driver, so it must not raise."""
        try:
            # A cast, because isinstance() against this large union would dominate the fast path.
            done = self.service.done(cast("Outcome | Failure", result))
            if isinstance(done.outcome, EtcdRefused):
                call.end(*status_of_reason(done.outcome.reason))
                return
            if (body := respond(done.outcome)) is not None:
                call.respond(self.header_field(done.revision) + body)
        except Exception as error:  # noqa: BLE001 - reported to the client
            call.failed(error)

    async def write[Expected: PlainOutcome](
        self, command: Command, kind: type[Expected], caller: Caller, *, outlives_call: bool = False
    ) -> Expected:
        """Propose ``command`` and return its outcome, which is of type ``kind`` on success.

        With ``outlives_call``, the outcome is needed even after a short deadline of the client.
        """
        call = _CALL.get()
        seconds = TIMEOUT_SECONDS if call is None else self.timeout_of(call)
        left_seconds = inf if call is None else call.left_seconds
        if outlives_call:
            seconds, left_seconds = max(seconds, PATIENCE_SECONDS), inf
        outcome = (await self.service.write(command, seconds, caller, left_seconds)).outcome
        if call is not None:
            call.why_give_up = None  # a lock may now wait for as long as its client does
        if isinstance(outcome, EtcdRefused):
            raise EtcdError(status_of_reason(outcome.reason))
        assert isinstance(outcome, kind)
        return outcome


def _assert_authorized(caller: Caller) -> None:
    """Fail closed if a handler did not authorize its call."""
    assert caller.identify is None or caller.is_allowed, "a handler did not authorize"
