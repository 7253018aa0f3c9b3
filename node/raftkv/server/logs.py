"""Log formatting: text or JSON, always on standard error.

Modules use the standard `logging` package. The node's name, term and role are added to every line
here, so that the logs of several nodes can be merged.
"""

import logging
import sys
from typing import Final

import structlog
from structlog.typing import EventDict, WrappedLogger

LEVELS: Final = ("debug", "info", "warning", "error")
FORMATS: Final = ("text", "json")


class LogContext:
    """The fields added to every line. The process updates them when the role changes."""

    def __init__(self, node: str) -> None:
        self.node = node
        self.term = 0
        self.role = "starting"

    def __call__(self, _logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
        """Add the fields, as a structlog processor."""
        event["node"] = self.node
        event["term"] = self.term
        event["role"] = self.role
        return event


def _escape(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    """Escape control characters, so that untrusted text cannot forge lines or affect a terminal."""
    message = str(event["event"])
    event["event"] = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in message)
    return event


def configure_logging(context: LogContext, log_format: str, level: str) -> None:
    """Send all log lines of this process to standard error, in one of the `FORMATS`."""
    stamp = structlog.processors.TimeStamper(fmt="iso", utc=True)
    renderers: list[structlog.typing.Processor] = [
        structlog.stdlib.ProcessorFormatter.remove_processors_meta
    ]
    if log_format == "json":
        renderers += [
            structlog.processors.format_exc_info,
            structlog.processors.JSONRenderer(),
        ]
    else:
        renderers.append(_escape)
        renderers.append(
            structlog.dev.ConsoleRenderer(
                colors=sys.stderr.isatty(),
                pad_event_to=0,
                # The default formatter would print local variables, including clients' values.
                exception_formatter=structlog.dev.plain_traceback,
            )
        )
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            processors=renderers,
            foreign_pre_chain=[structlog.stdlib.add_log_level, stamp, context],
        )
    )
    logging.basicConfig(handlers=[handler], level=level.upper(), force=True)
