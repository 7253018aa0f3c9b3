"""The loop that executes a call, written once for blocking and for asyncio programs.

Its methods are coroutines, but only `Transport._wait` and `Transport.wait_for_permit` ever wait. In
`asynchronous` they suspend the caller's task. In `blocking` they block the caller's thread instead,
so there a coroutine never suspends, and needs no event loop (`blocking.run_here`).
"""

import ssl
from abc import ABC, abstractmethod
from collections.abc import AsyncIterable, AsyncIterator, Callable, Collection, Coroutine
from concurrent.futures import Future
from contextlib import asynccontextmanager
from math import inf
from typing import Any, Final

from raftkv.client.errors import UnreachableError
from raftkv.client.protocol.endpoints import Endpoint
from raftkv.client.protocol.origin import Origin
from raftkv.client.protocol.requests import CallKind, Request, encode_chunk
from raftkv.client.protocol.responses import Response
from raftkv.client.protocol.retries import (
    RESPONSE_GRACE_SECONDS,
    Attempt,
    AttemptError,
    Call,
    NotSentError,
    WrongSchemeError,
    connect_seconds,
)
from raftkv.client.runtime.home import Home
from raftkv.client.transport.connection import Connection
from raftkv.client.transport.context import Context, unverified_tls
from raftkv.client.transport.pool import (
    BULK_CONNECTIONS_MAX,
    CONNECTIONS_MAX,
    LockWaits,
    Permits,
    Pool,
    open_files_max,
)

_TLS_PROBE_SECONDS: Final = 1.0
# How long the request that starts a periodic reload waits for it. A late renewal loses its lock.
_RELOAD_WAIT_SECONDS: Final = 0.25
_RELOAD_POLL_SECONDS: Final = 0.002
# A single attempt may need the token of its file, then the new one, and then the previous one.
_TOKENS_MAX: Final = 3
# When a call makes its connection patient. Most are over by then, and save those system calls.
_PATIENT_AFTER_SECONDS: Final = 1.0
# A node leaves its fast path to refuse a request, so only these statuses show that it has stayed.
_FAST_STATUSES: Final = frozenset({200, 201, 404, 409, 412, 428})


class Transport(ABC):
    """Sends the requests of one client, with failover between its endpoints."""

    def __init__(self, context: Context) -> None:
        self.context = context
        self._pool = Pool()
        self._files_max = open_files_max()
        # With 256 files, that is 25, which leaves enough for data and for the program.
        share = self._share = int(max(1, min(CONNECTIONS_MAX, self._files_max / 10)))
        sizes = {CallKind.DATA: CONNECTIONS_MAX, CallKind.CONTROL: share, CallKind.RENEWAL: share}
        self._permits = [Permits(sizes.get(kind, inf)) for kind in CallKind]
        self.lock_waits = LockWaits(share)
        self._bulk_writes, self._lists = (
            Permits(BULK_CONNECTIONS_MAX),
            Permits(BULK_CONNECTIONS_MAX),
        )

    async def call(self, request: Request) -> Response:
        """Send a request, retrying until there is a final response; see `Call.finish`."""
        self.at_home()
        context = self.context
        context.guard.check(is_write=request.is_write)
        if context.files:
            await self._reload_due_files()
        since = now = self.now()
        timeout_seconds = request.timeout_seconds or context.timeout_seconds
        of_kind, ticket = self._permits[request.kind], object()
        if request.kind is CallKind.RENEWAL:
            self._widen_renewals()
        is_bulk = request.kind is CallKind.DATA and request.is_bulk
        of_bulk = self._bulk_writes if request.body else self._lists
        needed = (of_bulk, of_kind) if is_bulk else (of_kind,)
        try:
            for permits in needed:
                if permits.enter(ticket):
                    continue
                await self.wait_for_permit(permits, ticket, inf)
                self.at_home()
                since, now = max(since, permits.progress_at), self.now()
                if now - since >= timeout_seconds:
                    raise UnreachableError(
                        f"no call succeeded for {timeout_seconds:g} s, while this one was"
                        f" waiting for one of the client's {of_kind.size} connections"
                    )
            call = Call(
                request,
                context.endpoints,
                context.slots,
                timeout_seconds,
                since=since,
                now=now,
                fail_fast=context.fail_fast,
            )
            response = await self._execute(request, call, now)
            needed[0].progress_at = of_kind.progress_at = self.now()
            if context.fails_fast_until_reached:
                context.fail_fast = False
            return response
        finally:
            try:
                of_kind.leave(ticket)
            finally:
                if is_bulk:
                    of_bulk.leave(ticket)

    async def _execute(self, request: Request, call: Call, now: float) -> Response:
        running: dict[Connection, Attempt] = {}
        try:
            while True:
                if now >= call.due_at and (attempt := call.start_attempt(now)):
                    connection, data = self._prepare(request, attempt, now)
                    running[connection] = attempt
                    connection.send(data)
                until = call.due_at
                for connection, attempt in running.items():
                    until = min(until, connection.due_at(now, attempt.ends_at))
                await self._wait(running, until)
                now = self.now()
                for connection, attempt in tuple(running.items()):
                    outcome: Response | AttemptError
                    token, has_other_token = connection.token, False
                    if not connection.parser.is_complete:
                        connection.check_time(now, attempt.ends_at)
                    if connection.has_progressed:
                        connection.has_progressed = False
                        call.hear(attempt, now)
                    if connection.parser.is_complete:
                        del running[connection]
                        outcome = self._take_response(request, connection, now)
                        self.context.saw(outcome)
                        if self.context.token_file is not None:
                            has_other_token = await self.should_resend(outcome, token)
                            now = self.now()
                    elif connection.error is not None:
                        del running[connection]
                        outcome = await self._take_error(connection)
                    else:
                        continue
                    response = call.finish(attempt, outcome, now, has_other_token=has_other_token)
                    if response is not None:
                        return response
                self.at_home()
        finally:
            call.close()
            # Whatever has ended the call, its late responses must not reach another one.
            for connection in running:
                connection.close()

    async def once(
        self, origin: Origin, request: Request, seconds: float, *, is_ours: bool = True
    ) -> Response:
        """Make a single attempt at one node; raise an `AttemptError` if it fails.

        Only the response of a node that ``is_ours`` counts for read-your-writes, and is a reason
        to repeat the attempt with another token.
        """
        await self._reload_due_files()
        endpoint = self.context.endpoints.at(origin)
        tokens_left = _TOKENS_MAX
        while True:
            now = self.now()
            ends_at = now + seconds + RESPONSE_GRACE_SECONDS
            connection = self._send_one(request, Attempt(endpoint, seconds, now, ends_at))
            token, tokens_left = connection.token, tokens_left - 1
            await self._until_complete(connection, ends_at)
            response = self._take_response(request, connection, self.now())
            if is_ours:
                self.context.saw(response)
            if not (is_ours and await self.should_resend(response, token) and tokens_left):
                return response

    async def _until_complete(self, connection: Connection, ends_at: float) -> None:
        try:
            await self.until(connection, lambda: connection.parser.is_complete, ends_at)
        except BaseException:
            connection.close()
            raise

    @asynccontextmanager
    async def stream(
        self,
        endpoint: Endpoint,
        request: Request,
        *,
        header_seconds: float,
        body: AsyncIterable[bytes] | None = None,
        is_patient: bool = True,
    ) -> AsyncIterator[Connection]:
        """Make a single attempt, and yield its connection once the response's headers are there.

        ``body`` is sent in chunks. ``header_seconds`` limits each pause of the upload,
        and the wait for the headers. A stream takes no permit, and its connection is not reused.
        """
        await self._reload_due_files()
        attempt = Attempt(endpoint, self.context.timeout_seconds, self.now(), inf)
        attempt.needs_new_connection = is_patient  # it would not notice that an idle one is dead
        connection = self._send_one(request, attempt)
        connection.set_patient(is_patient=is_patient)
        parser = connection.parser

        def has_sent() -> bool:
            return parser.has_headers or (connection.is_open and not connection.is_sending)

        try:
            if body is not None:
                async for part in body:
                    connection.send(encode_chunk(part))
                    await self.until(connection, has_sent, self.now() + header_seconds)
                    if parser.has_headers:  # the node has refused the rest
                        break
                else:
                    connection.send(encode_chunk(b""))
            await self.until(connection, lambda: parser.has_headers, self.now() + header_seconds)
            endpoint.has_responded = True
            yield connection
        finally:
            connection.close()

    async def until(
        self, connection: Connection, is_done: Callable[[], object], ends_at: float
    ) -> None:
        """Wait for a condition; raise an `AttemptError` if the connection fails before it holds."""
        while not is_done():
            if connection.error is None:
                await self._wait((connection,), connection.due_at(self.now(), ends_at))
                if is_done():
                    return
                connection.check_time(self.now(), ends_at)
            if connection.error is not None:
                raise await self._take_error(connection)

    async def sleep(self, seconds: float) -> None:
        until = self.now() + seconds
        while self.now() < until:
            await self._wait((), until)

    # ---- credentials ------------------------------------------------------------------------

    async def should_resend(self, response: Response, token: str | None) -> bool:
        """Note a node's verdict on ``token``. Return True if it was refused, and is replaced."""
        file = self.context.token_file
        if file is None or response.status >= 429:
            return False
        if response.status != 401:
            self.context.accepted(token)
            return False
        until = self.now() + self.context.timeout_seconds
        # A reload that is already running may have opened the file before it was replaced.
        await self._wait_for_reload(file.reloading, until)
        if file.text == token:
            await self._wait_for_reload(file.reload() or file.reloading, until)
        return file.replace(token)

    async def _reload_due_files(self) -> None:
        if started := [file.reload() for file in self.context.files if file.is_due]:
            self.at_home()
            until = self.now() + _RELOAD_WAIT_SECONDS
            for reloading in started:
                await self._wait_for_reload(reloading, until)

    async def _wait_for_reload(self, reloading: Future[None] | None, until: float) -> None:
        while reloading is not None and not reloading.done() and self.now() < until:
            await self.sleep(_RELOAD_POLL_SECONDS)
            self.at_home()

    # ---- connections ------------------------------------------------------------------------

    @property
    def _running_count(self) -> int:
        return sum(permits.running_count for permits in self._permits)

    def _widen_renewals(self) -> None:
        """Give renewals the files that other calls leave, because a late one loses its lock."""
        renewals = self._permits[CallKind.RENEWAL]
        unused = self._files_max * 3 / 4 - (self._running_count - renewals.running_count)
        renewals.size = int(max(self._share, min(CONNECTIONS_MAX, unused)))

    def _send_one(self, request: Request, attempt: Attempt) -> Connection:
        self.at_home()
        self.context.guard.check(is_write=request.is_write)
        connection, data = self._prepare(request, attempt, self.now())
        connection.send(data)
        return connection

    def _prepare(self, request: Request, attempt: Attempt, now: float) -> tuple[Connection, bytes]:
        """Return a pooled or new connection for an attempt, and the bytes to send on it."""
        context, endpoint = self.context, attempt.endpoint
        if attempt.wait_seconds != request.wait_seconds:
            request = request.waiting(attempt.wait_seconds)
        token = None if context.token_file is None else context.token_file.text
        headers = context.headers(token)
        data = request.encode(endpoint.host_header, headers, attempt.seconds, attempt.key)
        connection = None
        if not attempt.needs_new_connection:
            connection = self._pool.take(endpoint, now, is_fast=request.takes_fast_path)
        if connection is None:
            # The idle connections lead to other nodes, and must not use up the files.
            self._pool.shrink_towards(self._files_max / 2 - self._running_count)
            tls = context.tls() if endpoint.origin.scheme == "https" else None
            seconds = connect_seconds(request, attempt, context.endpoints.count)
            connection = self._connect(endpoint, tls, seconds)
        connection.token = token
        connection.patient_at = inf if request.wait_seconds else now + _PATIENT_AFTER_SECONDS
        return connection, data

    def _take_response(self, request: Request, connection: Connection, now: float) -> Response:
        """Return the complete response, and its connection to the pool."""
        response = connection.parser.take()
        connection.endpoint.has_responded = True
        if connection.parser.reset(response) and not (connection.error or connection.is_sending):
            is_fast = response.status in _FAST_STATUSES and request.takes_fast_path
            if connection.is_patient:
                connection.set_patient(is_patient=False)
            self._pool.put(connection, now, is_fast=is_fast)
        else:
            connection.close()
        return response

    async def _take_error(self, connection: Connection) -> AttemptError:
        """Close a failed connection, and return its error."""
        connection.close()
        error, endpoint = connection.error, connection.endpoint
        assert error is not None
        # An endpoint that has never responded may have been given the wrong scheme.
        is_explained = isinstance(error, NotSentError) or connection.has_timed_out
        if is_explained or endpoint.has_responded or endpoint.origin.scheme == "https":
            return error
        secure = endpoint.origin._replace(scheme="https")
        probe = self._connect(Endpoint(secure), unverified_tls(), _TLS_PROBE_SECONDS)
        try:  # only a handshake: no data is sent, and nothing is trusted
            await self.until(probe, lambda: probe.is_open, self.now() + _TLS_PROBE_SECONDS)
        except NotSentError:
            return error
        finally:
            probe.close()
        return WrongSchemeError(f"{endpoint.origin} requires https: use {secure}")

    # ---- what a back end implements ---------------------------------------------------------

    @abstractmethod
    def now(self) -> float:
        """Read the monotonic clock by which the transport waits."""

    @abstractmethod
    def at_home(self) -> Home:
        """Return where the transport may be used; raise RuntimeError if that is not here."""

    @abstractmethod
    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run ``work`` in the background, at most until the transport is closed."""

    @abstractmethod
    async def run_blocking[Result](self, function: Callable[[], Result]) -> Result:
        """Call a function that may block, such as a read from a file."""

    @abstractmethod
    def _connect(
        self, endpoint: Endpoint, tls: ssl.SSLContext | None, seconds: float
    ) -> Connection: ...

    @abstractmethod
    async def _wait(self, connections: Collection[Connection], until: float) -> None:
        """Wait until something happens on one of ``connections``, but no longer than ``until``."""

    @abstractmethod
    async def wait_for_permit(self, permits: Permits, ticket: object, until: float) -> None:
        """Queue for a permit, and wait for it or ``until``. The place is kept in either case."""
