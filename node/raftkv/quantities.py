"""Syntax of durations and sizes in flags, files, environment variables, queries and JSON.

500ms  30s  1.5h  7d  1m30s  30     the unit of a bare number depends on the setting
67108864  64MiB  64Mi  64MB  4Gi    K, M, G, T are powers of 1000; Ki, Mi, Gi, Ti of 1024
"""

import math
import re
import sys
from typing import Final

UNIT_SECONDS: Final = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}

_NUMBER: Final = r"[0-9]{1,15}(?:\.[0-9]{1,9})?"
#: Regular expression of a duration with units, for schemas.
TIME_PATTERN: Final = rf"(?:{_NUMBER}(?:ms|s|m|h|d))+"
_TIME: Final = re.compile(TIME_PATTERN)
_TIME_PART: Final = re.compile(rf"({_NUMBER})(ms|s|m|h|d)")
_SIZE: Final = re.compile(rf"({_NUMBER}) ?(?:([KMGT])(I?))?B?", re.IGNORECASE)


def parse_seconds(text: str, *, bare_unit: str = "s") -> float:
    """Parse a duration into seconds, or raise ValueError. A bare number is in ``bare_unit``."""
    if _TIME.fullmatch(text):
        return sum(float(number) * UNIT_SECONDS[unit] for number, unit in _TIME_PART.findall(text))
    try:
        number = float(text)
    except ValueError:
        number = math.nan
    if not 0 <= number < math.inf:
        raise ValueError(f"{text[:40]!r} is not a time such as 500ms, 30s, 1.5h or 7d")
    return number * UNIT_SECONDS[bare_unit]


def to_milliseconds(seconds: float) -> int:
    """Round a duration to whole milliseconds, even one such as 1e308 whose product is infinite."""
    return round(min(seconds * 1000, sys.float_info.max))


def parse_bytes(text: str) -> int:
    """Parse a size into bytes, or raise ValueError."""
    try:
        return int(text)
    except ValueError:
        match = _SIZE.fullmatch(text)
    if match is None:
        raise ValueError(f"{text[:40]!r} is not a size such as 67108864, 64MiB or 4Gi")
    number, unit, binary = match.groups()
    if text[-1] in "mgt":  # m means milli in Kubernetes but mebibytes in Docker
        upper = unit.upper()
        raise ValueError(f"{text!r} is ambiguous: write {number}{upper}i or {number}{upper}")
    power = " KMGT".index(unit.upper()) if unit else 0
    base = 1024 if binary else 1000
    return round(float(number) * float(base**power))


def format_bytes(size_bytes: float) -> str:
    """Format a size for a message, as in "250 KiB" or "1200 MiB"."""
    if size_bytes < 10 << 20:
        return f"{size_bytes / (1 << 10):.0f} KiB"
    return f"{size_bytes / (1 << 20):.0f} MiB"
