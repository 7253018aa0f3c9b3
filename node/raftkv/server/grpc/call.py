"""A gRPC call as its handler sees it: messages and a final status.

The handler receives each message as soon as it is complete, and responds later, usually from a
callback of the node. A call has no task unless its handler starts one. Calls arrive over HTTP/2
(`stream`) or as JSON (`raftkv.server.etcd.gateway`).
"""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from enum import IntEnum
from math import inf
from typing import Any, Final, NamedTuple

from raftkv.server.admission.fair_queue import Client
from raftkv.server.admission.rules import SMALL_BYTES
from raftkv.server.admission.shares import Share
from raftkv.server.grpc.headers import RequestHeaders
from raftkv.server.loop.tracebacks import drop_traceback

_LOG: Final = logging.getLogger(__name__)

#: How long a call without a deadline waits for the cluster, as in etcd with its defaults.
PATIENCE_SECONDS: Final = 7.0


class Code(IntEnum):
    """gRPC status codes."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


def _is_bug(_error: BaseException) -> None:
    """Return no status, so that every exception is treated as a bug."""


class Method(NamedTuple):
    """A method's handler and its properties."""

    #: Called with each request message; responds now or later. An exception ends the call.
    handle: Callable[[Call, bytes], None]
    #: The call is long-lived, and the client may send any number of messages.
    is_stream: bool = False
    #: Maps an exception of the handler or its tasks to a code and text, or to None for a bug.
    status_of: Callable[[BaseException], tuple[int, str] | None] = _is_bug
    #: Called as soon as a call opens with etcd's "hasleader" metadata. It may end the call.
    require_leader: Callable[[Call], None] | None = None
    #: Writes an audit line, if needed, for a call that has ended with this code.
    audit: Callable[[Call, int], None] = lambda _call, _code: None


class Call(ABC):
    """One call, from its headers to its status."""

    __slots__ = (
        "_drained", "_reader", "_tasks", "caller", "failure", "headers", "is_half_closed",
        "is_over", "is_paused", "on_cancel", "on_failure", "on_half_close", "on_stop", "state",
        "unsent_bytes", "unsent_bytes_max", "why_give_up",
    )  # fmt: skip

    def __init__(self, headers: RequestHeaders[Method]) -> None:
        self.headers = headers
        #: The handler's state between the messages of a stream.
        self.state: Any = None
        #: Called if the client cancels or disconnects before the call has ended.
        self.on_cancel: Callable[[], None] | None = None
        #: Called when the client of a stream has finished sending. Responses may continue.
        self.on_half_close: Callable[[], None] | None = None
        #: Called once with the handler's error. If it returns True, it has restarted the call.
        self.on_failure: Callable[[Call, BaseException], bool] | None = None
        #: Called by `stop` with the status. It sends the last messages, and then ends the call.
        self.on_stop: Callable[[int, str], None] | None = None
        #: Called periodically before a distant deadline. It may return a status to end the call.
        self.why_give_up: Callable[[], tuple[int, str] | None] | None = None
        self.is_half_closed = False  # the client has finished sending
        self.is_paused = False
        #: For the audit log: who made the call, and the status that its handler raised.
        self.caller: Any = None
        self.failure: tuple[int, str] | None = None
        self.is_over = False  # the status was sent, or the call was canceled
        self.unsent_bytes = 0  # response bytes that are waiting for the client
        self.unsent_bytes_max = 1 << 20  # how far a producer that calls `drain` may be ahead
        self._tasks: set[asyncio.Task[None]] = set()
        self._drained: asyncio.Event | None = None
        self._reader: Share | None = None  # of a large response

    @property
    def timeout_seconds(self) -> float | None:
        """The time that the client has allowed for the call, if it has set a deadline."""
        return self.headers.timeout_seconds

    @property
    def left_seconds(self) -> float:
        """What is left of that time when a large request has got a permit."""
        return inf

    @property
    @abstractmethod
    def certified(self) -> str | None:
        """The common name in the client's certificate, if it presented one."""

    @property
    @abstractmethod
    def is_local(self) -> bool:
        """Whether the client is on this machine: see `raftkv.server.auth.closed`."""

    @property
    @abstractmethod
    def scheme(self) -> str | None:
        """The URL scheme that the client should use for other members, or None for any."""

    @property
    @abstractmethod
    def origin(self) -> tuple[str | None, str, str]:
        """The client's address, and the method and path as the audit log shows them."""

    @property
    @abstractmethod
    def client(self) -> Client:
        """Who takes turns with the other clients."""

    @abstractmethod
    def send(self, message: bytes) -> None:
        """Send one response message."""

    @abstractmethod
    def start_message(self, size: int) -> None:
        """Start a response message of ``size`` bytes, which `send_part` must supply next."""

    @abstractmethod
    def send_part(self, part: bytes) -> None:
        """Send the next bytes of the message. A producer calls `drain` between parts."""

    @abstractmethod
    def end(self, code: int = Code.OK, text: str = "") -> None:
        """Send the status. Later messages are dropped."""

    @abstractmethod
    def reset(self, *, is_refusal: bool = False) -> None:
        """Abort the call and discard the responses that the client has not read."""

    def stop(self, code: int, text: str) -> None:
        """End a stream that its client is expected to resume, possibly on another node."""
        if not self.is_over:
            (self.on_stop or self.end)(code, text)

    def respond(self, message: bytes) -> None:
        """Send the only response and the status OK."""
        self.send(message)
        self.end()

    def send_each(self, messages: list[bytes]) -> None:
        """Send several small response messages."""
        for message in messages:
            self.send(message)

    def pause(self) -> None:
        """Make the client stop sending. Messages that are already in flight still arrive."""
        self.is_paused = True

    @abstractmethod
    def resume(self) -> None:
        """Let the client send again."""

    async def drain(self) -> None:
        """Wait until the client has read most of the responses."""
        while self.unsent_bytes > self.unsent_bytes_max:
            self._drained = self._drained or asyncio.Event()
            await self._drained.wait()

    async def drain_without_permit(self, share: Share, held_bytes: int = 0) -> None:
        """Like `drain`, for a large response. ``held_bytes`` more of it are still to be sent."""
        if self._reader is not share:
            self._reader, self.unsent_bytes_max = share, SMALL_BYTES
            share.reports_progress, share.on_wake = True, self._reset_if_refused
        share.wait_for_client(held_bytes + self.unsent_bytes)
        await self.drain()

    def _reset_if_refused(self) -> None:
        if self._reader is not None and self._reader.refusal:
            self.reset(is_refusal=not self._reader.follows_write)
            self.cancel_tasks()

    def sent(self, size: int) -> None:
        """Record that ``size`` of the `unsent_bytes` have gone to the client."""
        self.unsent_bytes -= size
        if self._reader is not None:
            self._reader.note_progress()
        if self._drained is not None and self.unsent_bytes <= self.unsent_bytes_max:
            self._drained.set()
            self._drained = None

    def run(self, work: Coroutine[Any, Any, None], *, starts_now: bool = False) -> None:
        """Run ``work`` in a task that is canceled with the call. An exception ends the call.

        If it ``starts_now``, its first request reaches the node in this turn instead of the next.
        """
        task = asyncio.Task(work, loop=asyncio.get_running_loop(), eager_start=starts_now)
        self._tasks.add(task)
        task.add_done_callback(self._done)

    def expire_after(self, seconds: float) -> None:
        """End the call after ``seconds``, and abandon its work as if the client had canceled."""
        self.run(self._expire(seconds))

    async def _expire(self, seconds: float) -> None:
        status = None
        while seconds > 0 and status is None:
            await asyncio.sleep(min(seconds, PATIENCE_SECONDS))
            seconds -= PATIENCE_SECONDS
            if seconds > 0 and self.why_give_up is not None:
                status = self.why_give_up()
        if not self.is_over:
            on_cancel = self.on_cancel
            self.end(*status or (Code.DEADLINE_EXCEEDED, "context deadline exceeded"))
            self.cancel_tasks()
            if on_cancel is not None:
                on_cancel()

    def cancel_tasks(self) -> None:
        """Cancel the tasks that `run` started."""
        for task in self._tasks:
            task.cancel()

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        try:
            task.result()  # unlike `exception`, this takes the traceback from the task
        except Exception as error:  # noqa: BLE001 - reported to the client
            self.failed(error)
            drop_traceback(error)
        except asyncio.CancelledError as canceled:
            drop_traceback(canceled)

    def failed(self, error: BaseException) -> None:
        """End the call with the status for ``error``. A bug ends only the call, not the node."""
        on_failure, self.on_failure = self.on_failure, None
        if on_failure is not None and on_failure(self, error):
            return
        method = self.headers.method
        status = None if method is None else method.status_of(error)
        if status is None:
            _LOG.error("internal error in a gRPC call", exc_info=error)
            status = Code.INTERNAL, "internal error; see the server's log"
        self.failure = status
        self.end(*status)

    def _drop_handler(self) -> None:
        """Break the reference cycle between a call that is over and its handler's state."""
        self.state = self.on_cancel = self.on_half_close = self.on_stop = None

    def cancelled(self) -> None:
        """Clean up after the client has canceled the call or disconnected."""
        was_over, self.is_over = self.is_over, True
        self.unsent_bytes = 0
        self.cancel_tasks()
        if not was_over and self.on_cancel is not None:
            self.on_cancel()
