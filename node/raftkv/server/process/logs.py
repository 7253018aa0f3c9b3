"""The log: text or JSON, always on standard error.

    2026-01-31T10:00:00.384494Z [info     ] leader in term 2, led by n1 node=n1 role=leader term=2

Modules use the standard `logging` package. The node's name, term and role are added to every line
here, so that the logs of several nodes can be merged.
"""

import atexit
import json
import logging
import sys
from dataclasses import asdict, dataclass
from time import monotonic
from typing import Final, override

from raftkv.server.loop.line_queue import LineQueue
from raftkv.times import format_time

#: How long an exit waits for the last lines.
FLUSH_SECONDS_MAX: Final = 1.0

_COLORS: Final = {"warning": "\x1b[33m", "error": "\x1b[31m", "critical": "\x1b[31m"}


@dataclass
class LogContext:
    """The fields added to every line. The process updates them when the role changes."""

    node: str
    term: int = 0
    role: str = "starting"


class Output:
    """Puts queues in front of standard error, for the rest of this process's life.

    Its reader may hang. Replacing `sys.stderr` also covers warnings, the message of a failed start
    and the interpreter's last flush. Audit lines have their own queue, and so displace no others.
    """

    def __init__(self) -> None:
        self.audit = LineQueue(sys.stderr, "audit")
        self.log = sys.stderr = LineQueue(sys.stderr, "log")
        atexit.register(self.flush)

    def flush(self) -> None:
        deadline = monotonic() + FLUSH_SECONDS_MAX
        for queue in (self.log, self.audit):
            queue.drain(deadline - monotonic())


class _Formatter(logging.Formatter):
    def __init__(self, context: LogContext, *, is_json: bool) -> None:
        super().__init__()
        self._context = context
        self._is_json = is_json
        self._colors = _COLORS if sys.stderr.isatty() else {}

    @override
    def format(self, record: logging.LogRecord) -> str:
        message, level, context = record.getMessage(), record.levelname.lower(), self._context
        time = format_time(record.created * 1000, "microseconds")
        traceback = self.formatException(record.exc_info) if record.exc_info else ""
        if self._is_json:
            fields = {"event": message, "level": level, "timestamp": time, **asdict(context)}
            return json.dumps(fields | {"exception": traceback} if traceback else fields)
        # Escape control characters, so that untrusted text cannot forge lines or affect a terminal.
        message = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in message)
        label = f"{self._colors[level]}{level:9}\x1b[0m" if level in self._colors else f"{level:9}"
        line = f"{time} [{label}] {message} node={context.node} role={context.role}"
        return f"{line} term={context.term}\n{traceback}".rstrip("\n")


def configure_logging(context: LogContext, log_format: str, level: str) -> None:
    """Send all log lines of this process to standard error, as "text" or "json"."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_Formatter(context, is_json=log_format == "json"))
    logging.basicConfig(handlers=[handler], level=level.upper(), force=True)
