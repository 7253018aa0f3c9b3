"""The audit log: one JSON line on standard error for each refusal and each cluster change.

docs/security.md describes the fields. Lines never contain values or tokens. A thread writes them,
so that requests never block on the log; when its queue is full, lines are dropped and counted.
"""

import json
import queue
import re
import sys
import threading
from collections.abc import Callable
from datetime import UTC, datetime
from enum import Enum, auto
from typing import IO, Final, NamedTuple

import msgspec

NAME: Final = "raftkv.audit"
#: The values of `--audit`.
AUDIT_LEVELS: Final = ("changes", "writes")

#: The status of a request whose client disconnected early. The request may have taken effect.
CLIENT_LEFT: Final = 499

LINES_WAITING_MAX: Final = 10_000
CHARACTERS_WAITING_MAX: Final = 8 << 20  # lines with long keys reach this limit first
CLOSE_SECONDS_MAX: Final = 1.0

# JSON escapes only ASCII controls. Others, and bidirectional controls, could disguise a line.
_UNSAFE: Final = re.compile(r"[^\x20-\x7e]")


class AuditClass(Enum):
    """The category of a call, which decides whether it is logged. Refusals are always logged."""

    READ = auto()
    WRITE = auto()  # changes keys or leases; logged with `--audit writes`
    CHANGE = auto()  # changes or copies the cluster


class AuditEvent(NamedTuple):
    """A request and its result."""

    method: str
    path: str  # the route's template, or the gRPC method
    key: bytes | None  # or another name in the path
    status: int
    revision: int | None


class Audit:
    """Writes audit lines from a background thread."""

    def __init__(
        self,
        node: str,
        *,
        has_writes: bool,
        count_lost: Callable[[], None],
        file: IO[str] | None = None,
    ) -> None:
        self.has_writes: Final = has_writes
        self._node = node
        self._count_lost = count_lost
        self._lines: queue.Queue[str | None] = queue.Queue(LINES_WAITING_MAX)
        self._queued = self._dequeued = 0  # in characters; each is written by one thread
        self._file = file or sys.stderr
        # A daemon, so that a blocked standard error cannot keep the process from exiting.
        self._thread = threading.Thread(target=self._write, name="audit", daemon=True)
        self._thread.start()

    def covers(self, kind: AuditClass) -> bool:
        """Return whether calls of this class are logged even if they are not refused."""
        return kind is AuditClass.CHANGE or (kind is AuditClass.WRITE and self.has_writes)

    def record(self, who: str | None, address: str | None, event: AuditEvent) -> None:
        """Queue a line for a request that ``who`` sent from ``address``."""
        line = {
            "logger": NAME,
            "time": datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "node": self._node,
            "who": who,
            "address": address,
            **event._asdict(),
            "key": None if event.key is None else event.key.decode("utf-8", "backslashreplace"),
        }
        text = _UNSAFE.sub(_escape, msgspec.json.encode(line).decode())
        if self._lines.full() or self._queued - self._dequeued > CHARACTERS_WAITING_MAX:
            self._count_lost()
        else:
            self._queued += len(text)
            self._lines.put_nowait(text)

    def close(self) -> None:
        """Flush the queue, waiting at most `CLOSE_SECONDS_MAX`."""
        if self._lines.full():
            self._lines.get_nowait()
            self._count_lost()
        self._lines.put_nowait(None)
        self._thread.join(CLOSE_SECONDS_MAX)

    def _write(self) -> None:
        while (line := self._lines.get()) is not None:
            self._dequeued += len(line)
            try:
                self._file.write(line + "\n")
                self._file.flush()
            except (OSError, ValueError):  # the stream is closed
                self._count_lost()


def _escape(match: re.Match[str]) -> str:
    character = match[0]
    return character if character.isprintable() else json.dumps(character)[1:-1]
