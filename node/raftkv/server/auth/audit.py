"""The audit log: one JSON line on standard error for each refusal and each cluster change.

docs/security.md describes the fields. Lines never contain values or tokens.
"""

import json
import re
from collections.abc import Callable
from enum import Enum, auto
from typing import Final, NamedTuple

import msgspec

from raftkv.times import format_time, now_ms

NAME: Final = "raftkv.audit"

#: The status of a request whose client disconnected early. The request may have taken effect.
CLIENT_LEFT: Final = 499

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
    """Passes audit lines to ``write``, which must not block (`raftkv.server.loop.line_queue`)."""

    def __init__(self, node: str, write: Callable[[str], object], *, has_writes: bool) -> None:
        self.has_writes: Final = has_writes
        self._node = node
        self._write = write

    def covers(self, kind: AuditClass) -> bool:
        """Return whether calls of this class are logged even if they are not refused."""
        return kind is AuditClass.CHANGE or (kind is AuditClass.WRITE and self.has_writes)

    def record(self, who: str | None, address: str | None, event: AuditEvent) -> None:
        """Write a line for a request that ``who`` sent from ``address``."""
        line = {
            "logger": NAME,
            "time": format_time(now_ms()),
            "node": self._node,
            "who": who,
            "address": address,
            **event._asdict(),
            "key": None if event.key is None else event.key.decode("utf-8", "backslashreplace"),
        }
        self._write(_UNSAFE.sub(_escape, msgspec.json.encode(line).decode()) + "\n")


def _escape(match: re.Match[str]) -> str:
    character = match[0]
    return character if character.isprintable() else json.dumps(character)[1:-1]
