"""Keeps the HTTP responses that clients have not read yet within the budget for large requests.

**A response of more than 64 KiB holds a grant of its size until its client has taken it.** If there
is no memory, its body is dropped, and made again once there is (`Remake`). The fast path and
aiohttp both send such responses here. A stream, or a list of several pages, has its own share.
"""

import asyncio
from collections.abc import Awaitable, Callable
from math import inf
from typing import Final

from raftkv.server.admission.fair_queue import Client
from raftkv.server.admission.rules import SMALL_BYTES
from raftkv.server.admission.shares import Shares
from raftkv.server.net.sockets import is_plain
from raftkv.server.problems import UNKNOWN, ApiProblem, Refused
from raftkv.server.web.calls import Remake, Response

# A read has already found its result, and now waits for other clients' links. So its own timeout
# does not apply. This is long enough for those that have stalled to be cut off.
_READ_WAIT_SECONDS: Final = 60.0
# A TLS transport does not report the write that fills its socket as unsent, only the later ones.
_TLS_SLICE_BYTES: Final = SMALL_BYTES
_PROGRESS_SECONDS: Final = 0.25


class Delivery:
    """One large response. Its owner must keep no other reference to it, and must call `close`."""

    def __init__(self, shares: Shares, client: Client, response: Response) -> None:
        self.response = response
        remake = response.remake
        is_write = remake is not None and remake.applied_revision is not None
        self._share = shares.for_read(client, None if is_write else _READ_WAIT_SECONDS)
        self._budget = shares.admission.budget
        self._timer: asyncio.TimerHandle | None = None

    async def reserve(self, failed: Callable[[ApiProblem], Response]) -> None:
        """Wait until `response` may be sent. If it is refused, ``failed`` makes the error."""
        remake, size_bytes = self.response.remake, len(self.response.body)
        # The kernel often takes all of a body. So while there is spare memory, a response asks for
        # its grant only after it is written. The owner must not wait in between.
        must_queue = self._share.lane.waiting_count or self._is_huge(size_bytes)
        if remake is None or (not must_queue and self._budget.has_spare(size_bytes)):
            return
        try:
            await self._wait_for_memory(remake)
        except Refused as refused:
            self._share.close()
            self.response = failed(_explained(refused.problem, remake))

    async def _wait_for_memory(self, remake: Remake) -> None:
        share = self._share
        while not self._try_reserve(size_bytes := len(self.response.body)):
            self.response = Response(0, {})
            while True:
                share.receive(remake.held_bytes)
                await share.wait()
                if self._try_reserve(size_bytes):
                    break
            self.response = await remake.make()

    def _is_huge(self, size_bytes: int) -> bool:
        return 4 * size_bytes > self._budget.size_bytes

    def _try_reserve(self, size_bytes: int) -> bool:
        share = self._share
        # A pool's first grant can have any size, and would leave nothing for the other requests.
        # So a huge response starts small and grows, which lets one at a time exceed the budget.
        if self._is_huge(size_bytes) and not share.is_granted:
            share.mark_stream()
            if not share.try_reserve(SMALL_BYTES + 1):
                return False
        return share.try_reserve(size_bytes)

    async def send_body(
        self, transport: asyncio.Transport, drain: Callable[[], Awaitable[object]]
    ) -> None:
        """Send the body. ``drain`` waits while writing is paused. Raises ConnectionError."""
        body = self.response.body
        step = len(body) if is_plain(transport) else _TLS_SLICE_BYTES
        for start in range(0, len(body), step):
            if transport.is_closing():
                raise ConnectionResetError
            transport.write(body[start : start + step])
            if transport.get_write_buffer_size():
                self._hold_memory(transport)
                transport.set_write_buffer_limits(high=1, low=0)  # its last byte keeps all alive
                await drain()
                if not transport.is_closing():
                    transport.set_write_buffer_limits()

    def _hold_memory(self, transport: asyncio.Transport) -> None:
        """Count the body for as long as the client is reading it."""
        share, size_bytes = self._share, len(self.response.body)
        if self.response.remake is not None and not share.is_granted:
            share.try_reserve(size_bytes)  # there was spare memory a moment ago

        def abort_if_stalled() -> None:
            if share.refusal:
                transport.abort()

        share.reports_progress, share.on_wake = True, abort_if_stalled
        share.wait_for_client(size_bytes)
        self._check_progress(transport, inf)

    def _check_progress(self, transport: asyncio.Transport, unsent_before: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if not transport.is_closing():
            unsent_bytes = transport.get_write_buffer_size()
            if unsent_bytes < unsent_before:
                self._share.note_progress()
            self._timer = asyncio.get_running_loop().call_later(
                _PROGRESS_SECONDS, self._check_progress, transport, unsent_bytes
            )

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._share.close()


def _explained(problem: ApiProblem, remake: Remake) -> ApiProblem:
    """Return the error for the client. An applied write must not look as if it was refused."""
    if remake.applied_revision is None:
        return problem
    lost = f"applied at revision {remake.applied_revision}, but the results are lost"
    return ApiProblem(UNKNOWN, f"{lost}: {problem.detail}")
