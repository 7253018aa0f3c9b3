"""Bounds the memory of the large HTTP responses and events that clients have not taken yet.

Nothing waits for this memory: the response to a write cannot be repeated, and a few slow clients
would delay all others. Instead, the limit is as high as the node can afford, and beyond it,
connections are closed. Their clients repeat the read, or resume the watch.
"""

import asyncio
import logging
from typing import Final

from raftkv.quantities import format_bytes
from raftkv.server.net.sockets import is_plain
from raftkv.server.net.tcp_info import has_undelivered_data, may_be_stalled

_LOG: Final = logging.getLogger(__name__)

#: Smaller writes are not counted. The limit on connections bounds them.
LARGE_BYTES: Final = 64 << 10
_SWEEP_SECONDS: Final = 1.0
# A closed connection frees its memory only in a later turn. So a burst of responses can replace
# only this part of the limit, and the remainder of the burst is dropped.
_CLOSING_PART: Final = 8


class UnsentLimit:
    """The connections of a listener that may still hold a large write."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        # Oldest first. A write counts in full, because its last byte keeps all of it in memory.
        self._sizes: dict[asyncio.WriteTransport, int] = {}
        self._total_bytes = self._closing_bytes = self._closed_count = 0
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None

    def admit(self, transport: asyncio.WriteTransport, size_bytes: int) -> bool:
        """Count a write before it is made. Return False if ``transport`` was closed instead."""
        self._discard(transport)
        size_bytes = max(size_bytes, transport.get_write_buffer_size())
        size_bytes *= 1 if is_plain(transport) else 2  # it is also held encrypted
        if self._timer is None:
            self._timer = self._loop.call_later(_SWEEP_SECONDS, self._on_timer)
        if not self._make_space(self._bytes_max - size_bytes):
            self._close(transport)
            return False
        self._sizes[transport] = size_bytes
        self._total_bytes += size_bytes
        return True

    def _make_space(self, bytes_max: int) -> bool:
        bytes_max = max(bytes_max, 0)  # a write of any size is possible alone
        if self._total_bytes > bytes_max:
            self._discard_sent()
        if self._total_bytes <= bytes_max:
            return True
        if self._closing_bytes >= self._bytes_max // _CLOSING_PART:
            return False
        # After the clients that do not read, take the newest. In a crowd on a slow link, the oldest
        # can then finish, although the others retry.
        stalled = [each for each in self._sizes if may_be_stalled(each.get_extra_info("socket"))]
        for transport in dict.fromkeys((*stalled, *reversed(self._sizes))):
            if self._total_bytes > bytes_max:
                self._closing_bytes += self._sizes[transport]
                self._close(transport)
        self._loop.call_soon(self._loop.call_soon, self._on_closed)
        return True

    def _close(self, transport: asyncio.WriteTransport) -> None:
        self._discard(transport)
        self._closed_count += 1
        transport.abort()

    def _on_closed(self) -> None:
        self._closing_bytes = 0

    def _discard_sent(self) -> None:
        for transport in [each for each in self._sizes if not _is_sending(each)]:
            self._discard(transport)

    def _discard(self, transport: asyncio.WriteTransport) -> None:
        self._total_bytes -= self._sizes.pop(transport, 0)

    def _on_timer(self) -> None:
        self._discard_sent()
        self._timer = self._loop.call_later(_SWEEP_SECONDS, self._on_timer) if self._sizes else None
        if self._closed_count:
            _LOG.warning(
                "closed %d connections, because unread responses exceeded %s: add memory",
                self._closed_count,
                format_bytes(self._bytes_max),
            )
            self._closed_count = 0


def _is_sending(transport: asyncio.WriteTransport) -> bool:
    if (sock := transport.get_extra_info("socket")) is None or sock.fileno() < 0:
        return False
    try:
        if is_plain(transport):
            return transport.get_write_buffer_size() > 0
        # A TLS transport does not report what it has passed to the transport below it.
        return has_undelivered_data(sock)
    except OSError, ValueError:  # it is closed; uvloop raises the latter
        return False
