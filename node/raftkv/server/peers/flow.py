"""Keeps a connection from filling the network's queues.

TCP sends faster until a router's buffer overflows. Heartbeats have their own connection, but pass
through the same buffer, so one large write could delay them beyond the election timeout. The
receiver therefore reports how many bytes it has read, and the sender stays within a `Window` of it.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from raftkv.node.window import WINDOW_BYTES_MIN, Window

#: The receiver sends a receipt whenever its count passes a multiple of this.
RECEIPT_BYTES: Final = 16 << 10
# Far below the election timeout, but above the usual delays of an event loop.
_QUEUE_SECONDS: Final = 0.05

Part = bytes | memoryview


class Flow:
    """The sending side of one connection."""

    def __init__(
        self,
        write: Callable[[Sequence[Part]], None],
        clock: Callable[[], float],
        congested_flows: set[Flow],
    ) -> None:
        """``congested_flows`` are this node's connections that may have filled a network queue.

        They may share a link with this one. So a delay counts as the path's own only if that set,
        which all flows of the node maintain, was empty.
        """
        self.backlog_bytes = 0
        self._write = write
        self._clock = clock
        self._congested_flows = congested_flows
        self._window = Window(_QUEUE_SECONDS)
        self._backlog: deque[Part] = deque()
        self._sent_bytes = self._received_bytes = 0
        self._timed_bytes = 0  # the count whose receipt the window is waiting for, or 0

    def send(self, parts: Sequence[Part], size: int) -> None:
        """Write ``parts``, which have ``size`` bytes, as soon as the window allows."""
        if not self._sent_bytes:  # the opening, whose receipt shows the round-trip time
            self._timed_bytes = size
            self._window.start_timing(size, self._clock(), is_alone=True)
        if self._backlog or size > self._free_bytes():
            self._backlog.extend(parts)
            self.backlog_bytes += size
            self._send_backlog()
        else:
            self._transmit(parts, size)

    def on_receipt(self, received_bytes: int) -> None:
        self._received_bytes = received_bytes
        if 0 < self._timed_bytes <= received_bytes:
            self._timed_bytes = 0
            self._window.delivered(self._clock())
        if self._sent_bytes - received_bytes <= WINDOW_BYTES_MIN:
            self._congested_flows.discard(self)
        self._send_backlog()

    def close(self) -> None:
        self._congested_flows.discard(self)
        self._backlog.clear()
        # `_write` refers to the connection, which refers to this flow. Break that cycle.
        self._write = lambda _parts: None

    def _free_bytes(self) -> int:
        return self._window.limit_bytes - (self._sent_bytes - self._received_bytes)

    def _send_backlog(self) -> None:
        backlog, parts = self._backlog, []
        size = missing = min(self._free_bytes(), self.backlog_bytes)
        while backlog and missing > 0:
            part = memoryview(backlog.popleft())
            if len(part) > missing:
                backlog.appendleft(part[missing:])
            parts.append(part[:missing])
            missing -= len(part)
        if parts:
            self.backlog_bytes -= size
            self._transmit(parts, size)

    def _transmit(self, parts: Sequence[Part], size: int) -> None:
        self._sent_bytes += size
        beyond_receipt = self._sent_bytes % RECEIPT_BYTES
        if beyond_receipt < size:  # this data will cause a receipt
            in_flight_bytes = self._sent_bytes - self._received_bytes
            if in_flight_bytes > WINDOW_BYTES_MIN:
                self._congested_flows.add(self)
            if not self._timed_bytes:
                self._timed_bytes = self._sent_bytes - beyond_receipt
                is_alone = not self._congested_flows
                self._window.start_timing(in_flight_bytes, self._clock(), is_alone=is_alone)
        self._write(parts)
