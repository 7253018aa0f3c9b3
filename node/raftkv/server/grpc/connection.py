"""One client's HTTP/2 connection as an asyncio protocol: its transport, turns and timeouts.

Input goes to a `Multiplexer`, for a bounded time per turn of the event loop. `ReceiveWindows`
limits how much may arrive, and all output goes through a `Sender`.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from functools import cached_property, partial
from math import inf
from time import perf_counter
from typing import Final, cast, override

from raftkv.server.admission.shares import Shares
from raftkv.server.api.settings import ApiSettings
from raftkv.server.grpc.call import Code, Method
from raftkv.server.grpc.deadlines import Deadlines, NewCalls
from raftkv.server.grpc.frames import INITIAL_WINDOW, WINDOW_MAX, Http2Error
from raftkv.server.grpc.multiplexer import Hooks, Multiplexer
from raftkv.server.grpc.receive_windows import CONNECTION_WINDOW, ReceiveWindows
from raftkv.server.grpc.sender import Sender
from raftkv.server.grpc.stream import GrpcCall, IncomingMessages
from raftkv.server.loop.turns import Turns
from raftkv.server.metrics.etcd import Traffic
from raftkv.server.net.plain_clients import PlainClient, PlainClients
from raftkv.server.net.sockets import common_name, is_loopback, is_plain

_LOG: Final = logging.getLogger(__name__)

# jetcd opens a stream per watcher, and at the limit on streams clients wait without reporting an
# error. So a connection may have this many in addition to one for each watcher that is allowed.
CALLS_MAX: Final = 1000
# The time for processing a connection's input in one turn, and the limit on unprocessed input.
_TURN_SECONDS: Final = 0.003
_INPUT_BYTES_MAX: Final = 256 << 10
_CANCELS_PER_TURN: Final = 128


class GrpcConnection(asyncio.Protocol):
    """A client's connection, which handles all bytes after `PREFACE`."""

    __slots__ = (
        "__dict__",  # for the cached properties
        "_calls", "_connections", "_idle_since", "_input", "_is_held", "_is_input_due",
        "_is_reading", "_loop", "_new_calls", "_opened_at", "_plain_clients", "_progress_at",
        "_settings", "_traffic", "_transport", "_turns", "incoming", "message_bytes_max",
        "multiplexer", "observe", "receive_windows", "sender", "shares",
    )  # fmt: skip

    def __init__(
        self,
        methods: Mapping[str, Method],
        settings: ApiSettings,
        turns: Turns,
        observe: Callable[[GrpcCall, int], None],
        connections: set[GrpcConnection],
        *,
        shares: Shares,
        plain_clients: PlainClients | None = None,
        traffic: Traffic | None = None,
        deadlines: Deadlines | None = None,
        is_held: bool = False,
    ) -> None:
        """Register in ``connections``, the server's set, for as long as the connection is open.

        A connection that ``is_held`` sends and processes nothing until `release`.
        """
        self._is_held = is_held
        self.observe = observe
        self._traffic = traffic or Traffic()
        self._settings = settings
        self._plain_clients = plain_clients
        self._turns = turns
        self._connections = connections
        self.message_bytes_max = settings.etcd_request_bytes_max
        self.incoming = IncomingMessages()
        self.shares = shares
        self._transport: asyncio.Transport | None = None
        self._loop = asyncio.get_running_loop()
        self._input = b""  # received, but not yet processed
        self._is_input_due = is_held  # while this is set, new input schedules no turn
        self._calls: dict[int, GrpcCall] = {}
        self.sender = Sender(self._calls, turns, self._traffic)
        # A stream's window normally fits any request, which saves a round trip. But it also admits
        # data without a grant, so only as many connections get it as memory allows.
        window = min(WINDOW_MAX, self.message_bytes_max + INITIAL_WINDOW)
        has_many = len(connections) * CONNECTION_WINDOW >= shares.admission.budget.half_bytes
        if has_many or shares.admission.writes.waiting_count:
            window = INITIAL_WINDOW
        self.receive_windows = ReceiveWindows(self._calls, self.sender, window)
        self._new_calls = NewCalls(self._calls, deadlines or Deadlines())
        self.multiplexer = Multiplexer(
            self._calls,
            settings.flags.max_watchers + CALLS_MAX,
            methods,
            sender=self.sender,
            receive_windows=self.receive_windows,
            hooks=Hooks(partial(GrpcCall, self), self._on_opened, self._on_idle),
            clock=perf_counter,
        )
        self._is_reading = True
        self._opened_at = self._idle_since = perf_counter()
        self._progress_at = self._opened_at  # when request data last arrived

    # ---- `raftkv.server.web.connection.ClientConnection` -----------------------------------

    @property
    def is_idle(self) -> bool:
        if self._calls or (self._input and not self._is_held):
            return False
        return self._transport is None or not self._transport.get_write_buffer_size()

    @property
    def idle_since(self) -> float:
        if not self.is_idle or self._transport is None or self._transport.is_closing():
            return inf
        return self._idle_since

    @property
    def has_requested(self) -> bool:
        return self.multiplexer.last_stream > 0

    @property
    def is_plain(self) -> bool:
        return is_plain(self._transport)

    @property
    def address(self) -> str | None:
        peer = None if self._transport is None else self._transport.get_extra_info("peername")
        return str(peer[0]) if isinstance(peer, tuple) else None

    @cached_property
    def certified(self) -> str | None:
        return common_name(self._transport)

    @cached_property
    def is_local(self) -> bool:
        """The authority is not checked, because a web page cannot use gRPC."""
        return is_loopback(self._transport)

    @cached_property
    def scheme(self) -> str | None:
        """The URL scheme that this client should use for other members, or None for any."""
        if not self.is_plain:
            return "https"
        return "http" if self._settings.serves_both_schemes else None

    @cached_property
    def plain_client(self) -> PlainClient | None:
        """The counter of this client's requests, if it uses plain text although TLS is served."""
        clients = self._plain_clients
        return None if clients is None else clients.find(self._transport)

    def open_calls(self) -> list[GrpcCall]:
        """Return the gRPC calls that have not ended."""
        calls = self._calls.values()
        return [call for call in calls if not call.is_over and call.headers.status == 200]

    def force_close(self) -> None:
        if self._transport is not None:
            self.sender.flush()
            self._transport.close()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def end(self) -> None:
        """Accept no new calls, and close once the current ones have finished."""
        if not (self.multiplexer.is_closing or self._is_held):
            self.multiplexer.go_away()
        if not self._calls:
            self.force_close()

    def release(self) -> None:
        """Start to serve a connection that was held."""
        if self._is_held:
            self._is_held = False
            self._opened_at = self._idle_since = perf_counter()
            self.multiplexer.start()
            self._turns.before(self._process_input)

    def end_streams(self) -> None:
        """End the long-lived streams, then the connection."""
        for call in list(self._calls.values()):
            if call.headers.method is not None and call.headers.method.is_stream:
                call.stop(Code.UNAVAILABLE, "etcdserver: server stopped")
        self.end()

    # ---- asyncio's interface ----------------------------------------------------------------

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop does not subclass it
        self.sender.open(self._transport)
        self._connections.add(self)
        if not self._is_held:
            self.multiplexer.start()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self.sender.close()
        self._connections.discard(self)
        # Each canceled call releases its reservation, which must not pass to another of them.
        self.incoming.blocked.clear()
        self._cancel(self.multiplexer.close())

    def _cancel(self, calls: list[GrpcCall]) -> None:
        """Cancel the calls of a lost connection, some in each turn."""
        if len(calls) > _CANCELS_PER_TURN:
            self._loop.call_soon(self._cancel, calls[_CANCELS_PER_TURN:])
        for call in calls[:_CANCELS_PER_TURN]:
            call.close()
            call.cancelled()

    @override
    def pause_writing(self) -> None:
        self.sender.is_blocked = True
        # The client does not read its responses, so accept no more requests. But a large response
        # blocks again as soon as it resumes, so one more read is allowed while it is being sent.
        if not self.sender.has_waiting_streams:
            self._set_reading(is_reading=False)

    @override
    def resume_writing(self) -> None:
        self.sender.is_blocked = False
        if self._transport is not None and not self._transport.is_closing():
            self._set_reading(is_reading=len(self._input) <= _INPUT_BYTES_MAX)
            self.sender.send_waiting()

    def _set_reading(self, *, is_reading: bool) -> None:
        transport = self._transport
        if is_reading != self._is_reading and transport is not None and not transport.is_closing():
            self._is_reading = is_reading
            (transport.resume_reading if is_reading else transport.pause_reading)()

    @override
    def data_received(self, data: bytes) -> None:
        self._input += data
        self._traffic.received_bytes += len(data)
        if self.plain_client is not None:
            self.plain_client.seen_at = perf_counter()  # streams count too
        if self.sender.is_blocked or len(self._input) > _INPUT_BYTES_MAX:
            self._set_reading(is_reading=False)
        if not self._is_input_due:
            self._is_input_due = True
            self._turns.before(self._process_input)

    def _process_input(self) -> None:
        self._is_input_due = False
        data, self._input = self._input, b""
        if self._transport is None or self._transport.is_closing():
            return
        unread = None
        try:
            unread = self.multiplexer.feed(data, perf_counter() + _TURN_SECONDS)
        except Http2Error as error:
            self.multiplexer.go_away(error.code, str(error))
            self.force_close()
        except Exception as error:  # noqa: BLE001 - a bug ends this connection, not the node
            _LOG.error("internal error in a gRPC connection", exc_info=error)
            self.abort()
        if unread is not None:
            self._input, self._is_input_due = unread, True
            self._turns.before(self._process_input)
        if not (self._is_reading or self.sender.is_blocked):
            self._set_reading(is_reading=len(self._input) <= _INPUT_BYTES_MAX)

    # ---- calls and timeouts -----------------------------------------------------------------

    def _on_opened(self, call: GrpcCall) -> None:
        if not self._new_calls.is_scheduled:
            self._new_calls.schedule()
        if self.plain_client is not None:
            self.plain_client.count(call.started_at)
        method = call.headers.method
        if call.headers.needs_leader and method is not None and method.require_leader is not None:
            method.require_leader(call)

    def _on_idle(self) -> None:
        self._idle_since = perf_counter()
        if self.multiplexer.is_closing:
            self._loop.call_soon(self.force_close)

    def expire(self, now: float) -> None:
        """Enforce the timeouts. Called about once a second."""
        settings, multiplexer = self._settings, self.multiplexer
        # A request on a slow link may take long, so only a stall times out. While the output is
        # blocked, we do not read, so that time does not count.
        if multiplexer.take_progress() or self.sender.is_blocked:
            self._progress_at = now
        since = self._progress_at if multiplexer.has_settings else self._opened_at
        if multiplexer.is_incomplete and now - since > settings.header_seconds_max:
            self.abort()
            return
        if multiplexer.is_closing:
            return
        if not self._calls:
            if now - self._idle_since > settings.keepalive_seconds:
                self.end()
            return
        since = now - settings.body_seconds_max
        # While any data arrives, a silent stream may just be waiting behind the others.
        if self._progress_at < since:
            for call in [call for call in self._calls.values() if call.is_late(since)]:
                # Clients reopen a watch after UNAVAILABLE, but not after DEADLINE_EXCEEDED.
                is_stream = call.headers.method is not None and call.headers.method.is_stream
                code = Code.UNAVAILABLE if is_stream else Code.DEADLINE_EXCEEDED
                call.end(code, "timed out receiving the request")
