"""Sends one large response of a fast-path connection, through `raftkv.server.web.delivery`."""

import asyncio
from collections.abc import Callable
from contextlib import closing

from raftkv.server.http.fast.exchange import log_bug
from raftkv.server.problems import ApiProblem
from raftkv.server.web.calls import Response
from raftkv.server.web.delivery import Delivery


class LargeSender:
    def __init__(self, transport: asyncio.Transport, *, is_writable: bool) -> None:
        #: The connection clears it while its write buffer is full.
        self.is_writable = asyncio.Event()
        if is_writable:
            self.is_writable.set()
        self._transport = transport
        self._task: asyncio.Task[None] | None = None

    def start(
        self,
        delivery: Delivery,
        failed: Callable[[ApiProblem], Response],
        render_head: Callable[[Response], tuple[bytes, bool]],
        on_sent: Callable[[asyncio.Transport, bool], None],
    ) -> None:
        """``on_sent`` learns whether the response closes the connection. It may be called now."""

        async def send() -> None:
            try:
                with closing(delivery):
                    await delivery.reserve(failed)
                    head, closes = render_head(delivery.response)
                    if self._transport.is_closing():
                        return
                    self._transport.write(head)
                    await delivery.send_body(self._transport, self.is_writable.wait)
                on_sent(self._transport, closes)
            except ConnectionError, asyncio.CancelledError:
                return  # the connection is closing
            except Exception as error:  # noqa: BLE001 - a bug ends this connection, not the node
                log_bug(error)
                self._transport.abort()

        # One turn can finish many reads, so each must drop its body before the next is made.
        self._task = asyncio.Task(send(), loop=asyncio.get_running_loop(), eager_start=True)

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()
