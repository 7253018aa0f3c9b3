"""Wall-clock times as milliseconds since 1970, and their text form."""

import time
from datetime import UTC, datetime, timedelta
from typing import Final

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def now_ms() -> int:
    """Read the wall clock."""
    return int(time.time() * 1000)


def parse_time(text: str) -> int:
    """Parse an ISO 8601 time. Raise `ValueError` if it is malformed or has no time zone."""
    try:
        at = datetime.fromisoformat(text.strip())
        local = at.astimezone()
    except ValueError, OverflowError, OSError:
        raise ValueError(f"{text!r} is not a time such as 2026-12-18T03:17:00Z") from None
    if at.tzinfo is None:
        raise ValueError(
            f"{text!r} has no time zone: write {at.isoformat()}Z for UTC, or {local.isoformat()} "
            "for this machine's local time"
        )
    return (at - _EPOCH) // timedelta(milliseconds=1)


def format_time(at_ms: float, precision: str = "milliseconds") -> str:
    """Format a time by RFC 3339, in UTC, such as ``2027-01-10T09:31:07.250Z``."""
    at = _EPOCH + timedelta(milliseconds=at_ms)
    return at.isoformat(timespec=precision).replace("+00:00", "Z")
