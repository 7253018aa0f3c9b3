"""One call of a client: its messages, and its status.

A message is given to the method's handler as soon as it is complete, in the middle of reading; the
handler answers later, by a callback of the node. No call has a task of its own, unless the handler
makes one. Source: gRPC's PROTOCOL-HTTP2.
"""

import asyncio
import logging
import struct
from collections import deque
from collections.abc import Callable, Coroutine
from enum import IntEnum
from time import perf_counter
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import quote

from raftkv.server.grpc.frames import (
    END,
    END_HEADERS,
    END_STREAM,
    FIRST_WINDOW,
    NUMBER,
    BrokenError,
    ErrorCode,
    Kind,
    frame,
)
from raftkv.server.grpc.head import Head, literal

if TYPE_CHECKING:
    from raftkv.server.grpc.connection import GrpcConnection

_LOG: Final = logging.getLogger(__name__)

#: What a request may have at most; etcd's limit, and the room that it leaves for gRPC's part.
MESSAGE_BYTES_MAX: Final = (1536 + 512) << 10
# Messages that are on their way at once, beyond what fits into the first window of each call.
_MESSAGES_BYTES_MAX: Final = 32 << 20


class Code(IntEnum):
    """The status of a call."""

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
    """For methods that have no errors of their own."""


class Method(NamedTuple):
    """How a method is served."""

    #: Takes each message of a call. It answers now or later. What it raises ends the call.
    take: Callable[["Call", bytes], None]
    #: Clients may send any number of messages, and none.
    is_stream: bool = False
    #: The code and the text for what `take`, or a task of the call, raised; None: it is a bug.
    status_of: Callable[[BaseException], tuple[int, str] | None] = _is_bug


_PREFIX: Final = struct.Struct(">BL")  # of a message: whether it is compressed, length
_PREFIX_BYTES: Final = 5

_STATUS_200: Final = b"\x88"  # from HPACK's static table
_HEADERS: Final = _STATUS_200 + literal(b"content-type", b"application/grpc")
_TRAILERS_OK: Final = literal(b"grpc-status", b"0")
_NO_GRPC: Final = b"this node speaks gRPC by HTTP/2; for all else use HTTP/1.1\n"
# The frames of a small answer. Of the first and the last: all before the number of the call.
_OF_HEADERS: Final = frame(Kind.HEADERS, END_HEADERS, 0, _HEADERS)[:5]
_OF_TRAILERS: Final = frame(Kind.HEADERS, END, 0, _TRAILERS_OK)[:5]
_DATA: Final = struct.Struct(">LxLxL")  # length and type (0), the call, the message's `_PREFIX`


def _trailers(code: int, text: str) -> bytes:
    if code == Code.OK:
        return _TRAILERS_OK
    status = literal(b"grpc-status", b"%d" % code)
    # Percent-encoded: visible ASCII stays as it is.
    told = quote(text[:1024], safe=" !\"#$&'()*+,/:;<=>?@[\\]^`{|}")
    return status + literal(b"grpc-message", told.encode("ascii"))


class Call:
    """One call, from its headers to its status."""

    __slots__ = (
        "_is_begun", "_missing", "_part_since", "_received", "_tasks", "connection", "head",
        "is_half_closed", "is_over", "on_cancel", "part", "receive_window", "send_window",
        "started_at", "state", "stream", "unsent", "unsent_bytes",
    )  # fmt: skip

    def __init__(self, connection: "GrpcConnection", stream: int, head: Head[Method]) -> None:
        self._prepare(head)
        self.connection = connection
        self.stream = stream
        self.send_window = connection.first_send_window

    def _prepare(self, head: Head[Method]) -> None:
        """What a call has wherever it comes from."""
        self.head = head
        self.started_at = perf_counter()
        #: For the handler: of a stream of messages.
        self.state: Any = None
        #: For the handler: called if the client gives up, or is gone, before the call is over.
        self.on_cancel: Callable[[], None] | None = None
        self.is_over = False  # its status is written, or nobody waits for it
        self.is_half_closed = False  # nothing more comes from the client
        self.part = bytearray()  # of messages, not taken yet
        self.receive_window = FIRST_WINDOW
        self.unsent: deque[tuple[Kind, int, memoryview]] = deque()
        self.unsent_bytes = 0
        self._missing = 0  # of the message under way, counted in `GrpcConnection.promised_bytes`
        self._received = 0
        self._part_since = 0.0
        self._is_begun = False  # headers were sent
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def seconds(self) -> float:
        """How long it has been under way."""
        return perf_counter() - self.started_at

    @property
    def certified(self) -> str | None:
        """The common name in the client's certificate, if it has shown one."""
        return self.connection.certified

    # ---- for handlers -----------------------------------------------------------------------

    def answer(self, message: bytes) -> None:
        """The one answer, and that all is well."""
        connection, stream, size = self.connection, self.stream, len(message)
        length = size + _PREFIX_BYTES
        if self.is_over or self._is_begun or not connection.may_send(self, length):
            self.send(message)
            self.end()
            return
        # As `send` and `end` would do it, which takes several times as long.
        self.is_over = True
        number, data = stream.to_bytes(4), _DATA.pack(length << 8, stream, size)
        parts = _OF_HEADERS, number, _HEADERS, data, message, _OF_TRAILERS, number, _TRAILERS_OK
        connection.write(b"".join(parts))
        connection.forget(self)
        self.observe(Code.OK)

    def send(self, message: bytes) -> None:
        """One message of the answer."""
        if self.is_over:
            return
        connection, size = self.connection, len(message)
        if not self._is_begun:
            self._is_begun = True
            connection.write(frame(Kind.HEADERS, END_HEADERS, self.stream, _HEADERS))
        data = _PREFIX.pack(0, size) + message
        if not self.unsent and connection.may_send(self, len(data)):
            connection.write(frame(Kind.DATA, 0, self.stream, data))
            return
        self.unsent.append((Kind.DATA, 0, memoryview(data)))
        self.unsent_bytes += len(data)
        connection.send_later(self)

    def end(self, code: int = Code.OK, text: str = "") -> None:
        """The status, after which nothing can be sent."""
        if self.is_over:
            return
        self.is_over = True
        trailers = _trailers(code, text)
        if not self._is_begun:
            trailers = _HEADERS + trailers
        if self.unsent:
            self.unsent.append((Kind.HEADERS, END, memoryview(trailers)))
        else:
            self.connection.write(frame(Kind.HEADERS, END, self.stream, trailers))
            self.connection.forget(self)
        self.observe(code)

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Let a task do it, which is cancelled with the call; what it raises ends the call."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._done)

    def cancelled(self) -> None:
        """Nobody waits for an answer any more."""
        was_over, self.is_over = self.is_over, True
        self.unsent.clear()
        self.unsent_bytes = 0
        for task in self._tasks:
            task.cancel()
        if not was_over:
            if self.on_cancel is not None:
                self.on_cancel()
            self.observe(Code.CANCELLED)

    def observe(self, code: int) -> None:
        """It ended with ``code``: for the metrics."""
        self.connection.server.observe(self, code)

    def reset(self) -> None:
        """End it amid an answer that the client does not take."""
        self.connection.reset(self.stream, ErrorCode.INTERNAL_ERROR)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self.failed(error)

    def failed(self, error: BaseException) -> None:
        """End it for what its handler raised: a bug of ours ends the call too, not the node."""
        method = self.head.method
        status = None if method is None else method.status_of(error)
        if status is None:
            _LOG.error("a call failed in a way that is a bug of this server", exc_info=error)
            status = Code.INTERNAL, "the server failed; its log says why"
        self.end(*status)

    # ---- what comes -------------------------------------------------------------------------

    def received(self, data: bytes, *, is_last: bool) -> None:
        """Take the next bytes of the body."""
        self._received += len(data)
        self.is_half_closed = is_last
        expected = self.head.body_bytes
        if expected is not None and (
            self._received > expected or (is_last and self._received < expected)
        ):
            raise BrokenError(ErrorCode.PROTOCOL_ERROR, "the body has another length", self.stream)
        if self.is_over:
            return
        method = self.head.method
        if self.head.status != 200 or method is None:
            if is_last:
                self._refuse()
            return
        if not method.is_stream and is_last and not self.part and _is_message(data):
            method.take(self, data[_PREFIX_BYTES:])  # nearly all calls
            return
        if not self.part:
            self._part_since = perf_counter()
        self.part += data
        self._take_messages(method)
        if is_last and not self.is_over:
            self._ended(method)

    def _take_messages(self, method: Method) -> None:
        part = self.part
        while len(part) >= _PREFIX_BYTES and not self.is_over:
            is_compressed, size = _PREFIX.unpack_from(part)
            if is_compressed:
                self._give_up(Code.UNIMPLEMENTED, "grpc: no compression is supported")
                return
            if size > MESSAGE_BYTES_MAX:
                limits = f"({size} vs. {MESSAGE_BYTES_MAX})"
                text = f"grpc: received message larger than max {limits}"
                self._give_up(Code.RESOURCE_EXHAUSTED, text)
                return
            end = _PREFIX_BYTES + size
            if len(part) < end:
                self._wait_for(end - len(part))
                return
            self._promise(0)
            if not method.is_stream:
                if self.is_half_closed and len(part) == end:
                    message = bytes(part[_PREFIX_BYTES:])
                    self.part = bytearray()
                    method.take(self, message)
                elif len(part) > end:
                    self._give_up(Code.INTERNAL, "grpc: more than one message for a single answer")
                return
            message = bytes(part[_PREFIX_BYTES:end])
            del part[:end]
            method.take(self, message)
        self._wait_for(0)

    def _ended(self, method: Method) -> None:
        if self.part:
            self._give_up(Code.INTERNAL, "grpc: the last message is not complete")
        elif method.is_stream:
            self.end()
        elif self._received == 0:
            self._give_up(Code.INTERNAL, "grpc: there is no message")

    def _wait_for(self, missing: int) -> None:
        """Let the client send so much, and a window beyond it."""
        if self.is_half_closed or self.is_over:
            return
        if missing > self.receive_window:
            if not self._promise(missing):
                self._give_up(Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
                return
            self._grant(missing)
        elif self.receive_window < FIRST_WINDOW // 2:
            self._grant(FIRST_WINDOW)

    def _grant(self, window: int) -> None:
        more = window - self.receive_window
        self.receive_window = window
        payload = NUMBER.pack(more)
        self.connection.write(frame(Kind.WINDOW_UPDATE, 0, self.stream, payload))

    def _promise(self, size: int) -> bool:
        """Whether there is room for so much more than the first window; it is kept for the call."""
        connection = self.connection
        others = connection.promised_bytes - self._missing
        if size and others + size > _MESSAGES_BYTES_MAX:
            return False
        connection.promised_bytes = others + size
        self._missing = size
        return True

    def _refuse(self) -> None:
        status = self.head.status
        if status == 200:
            self.end(Code.UNIMPLEMENTED, f"unknown method {self.head.path}")
            return
        self.is_over = True
        headers = literal(b":status", b"%d" % status) + literal(b"content-type", b"text/plain")
        self.connection.write(frame(Kind.HEADERS, END_HEADERS, self.stream, headers))
        self.unsent.append((Kind.DATA, END_STREAM, memoryview(_NO_GRPC)))
        self.connection.send_later(self)

    def _give_up(self, code: Code, text: str) -> None:
        """End the call whatever else comes of it."""
        self.part = bytearray()
        self.end(code, text)

    def close(self) -> None:
        """It is over and forgotten."""
        if self._missing:
            self._promise(0)
        if self.part:
            self.part = bytearray()

    def is_late(self, since: float) -> bool:
        """Whether a message began before ``since`` and is not complete."""
        if self.is_half_closed or self.is_over:
            return False
        method = self.head.method
        if method is not None and method.is_stream:
            return bool(self.part) and self._part_since < since
        return self.started_at < since


def _is_message(data: bytes) -> bool:
    """Whether this is one whole message."""
    size = len(data) - _PREFIX_BYTES
    return 0 <= size <= MESSAGE_BYTES_MAX and _PREFIX.unpack_from(data) == (0, size)
