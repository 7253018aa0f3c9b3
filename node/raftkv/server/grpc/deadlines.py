"""Enforces `grpc-timeout` without a timer for each call.

Nearly every call ends within milliseconds, and setting a timer for its timeout would cost nearly
as much as serving it. So one timer scans the new calls of all connections, and only those that are
still open get a timer of their own. A shorter timeout than the scan's interval ends a call late.
"""

import asyncio
from time import perf_counter
from typing import Final

from raftkv.server.grpc.stream import GrpcCall

_SCAN_SECONDS: Final = 0.025


class NewCalls:
    """The calls of one connection whose timeouts have not been read yet."""

    def __init__(self, calls: dict[int, GrpcCall], deadlines: Deadlines) -> None:
        """``calls`` are the connection's open calls by stream ID, in ascending order."""
        self._calls = calls
        self._deadlines = deadlines
        self._scanned_stream = 0
        #: If this is False, the connection must call `schedule` after it adds a call.
        self.is_scheduled = False

    def schedule(self) -> None:
        self.is_scheduled = True
        self._deadlines.add(self)

    def scan(self, now: float) -> None:
        """Start the timers of the calls that are an interval old."""
        self.is_scheduled, scanned = False, self._scanned_stream
        for call in reversed(self._calls.values()):
            if call.stream <= scanned:
                break
            if (age := now - call.started_at) >= _SCAN_SECONDS:
                self._scanned_stream = max(self._scanned_stream, call.stream)
                seconds = call.timeout_seconds
                if seconds is not None and not call.is_over:
                    call.expire_after(seconds - age)
            elif not self.is_scheduled:
                self.schedule()


class Deadlines:
    """The timer that the connections of a server share."""

    def __init__(self) -> None:
        self._due: list[NewCalls] = []

    def add(self, calls: NewCalls) -> None:
        if not self._due:
            asyncio.get_running_loop().call_later(_SCAN_SECONDS, self._scan)
        self._due.append(calls)

    def _scan(self) -> None:
        due, self._due = self._due, []
        now = perf_counter()
        for calls in due:
            calls.scan(now)
