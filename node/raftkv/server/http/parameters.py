"""Parsing of request paths and query strings.

A key is exactly the percent-decoded bytes of the target. It is not decoded as text or a second
time, and dot segments and slashes are not normalized. Two different byte strings must never become
one key, which is why aiohttp's decoded ``path`` and ``query`` are not used. Unknown and repeated
parameters are rejected with an error that names them.
"""

import base64
import re
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.node.events import Consistency
from raftkv.quantities import parse_seconds, to_milliseconds
from raftkv.server.driver.driver import LINEARIZABLE, TIMEOUT_SECONDS_DEFAULT, HowToRead
from raftkv.server.problems import (
    BAD_KEY,
    BAD_PARAMETER,
    LEASE_NOT_FOUND,
    MALFORMED,
    Kind,
    Refused,
    quoted,
)

#: The parameters common to all reads, and those common to all writes.
READ_PARAMETERS: Final = ("consistency", "max_stale", "min_revision", "timeout")
WRITE_PARAMETERS: Final = ("redirect", "timeout")

_TIMEOUT_SECONDS_MAX: Final = 60.0
_REVISION_MAX: Final = 2**63 - 1

_BAD_ESCAPE: Final = re.compile(r"%(?![0-9A-Fa-f]{2})")
_TEN_YEARS_SECONDS: Final = 10 * 366 * 24 * 3600.0
#: The format of member and lease ids in JSON and queries.
HEX_ID: Final = r"[0-9a-f]{16}"
_HEX_ID: Final = re.compile(HEX_ID)


class HowToWrite(NamedTuple):
    """The options that apply to every write."""

    timeout_seconds: float = TIMEOUT_SECONDS_DEFAULT
    may_redirect: bool = False  # redirect to the leader instead of forwarding


WRITE_DEFAULTS: Final = HowToWrite()


# ---- the path -------------------------------------------------------------------------------


def split_target(target: str) -> tuple[str, str]:
    """Split an origin-form target ("/path?query"). Other forms are rejected."""
    if not target.startswith("/"):
        raise Refused(MALFORMED, "the request target must start with a slash")
    if not target.isascii() or "#" in target:
        raise Refused(MALFORMED, "the request target contains bytes that must be percent-encoded")
    path, _, query = target.partition("?")
    return path, query


def key_of_path(text: str) -> bytes:
    """Decode the percent-encoded key of `/v1/kv/{key}`."""
    return _checked(_unquote(text, BAD_KEY))


def key_of_base64url(text: str) -> bytes:
    """Decode the key of `/v1/k/{base64url}`. Padding is optional."""
    try:
        key = decode_base64url(_unquote(text, BAD_KEY))
    except ValueError:
        raise Refused(BAD_KEY, f"{quoted(text)} is not base64url") from None
    return _checked(key)


def decode_base64url(encoded: bytes) -> bytes:
    """Decode with or without padding. Raise ValueError unless the encoding is the canonical one."""
    encoded = encoded.rstrip(b"=")
    padded = encoded + b"=" * (-len(encoded) % 4)
    data = base64.b64decode(padded.replace(b"-", b"+").replace(b"_", b"/"))
    if base64.urlsafe_b64encode(data) != padded:
        raise ValueError("not base64url")
    return data


def _checked(key: bytes) -> bytes:
    if not key:
        raise Refused(BAD_KEY, f"the key is empty; it must have 1 to {KEY_BYTES_MAX} bytes")
    if len(key) > KEY_BYTES_MAX:
        detail = f"the key has {len(key)} bytes; it must have 1 to {KEY_BYTES_MAX} bytes"
        raise Refused(BAD_KEY, detail)
    return key


def _unquote(text: str, kind: Kind) -> bytes:
    if "%" not in text:
        return text.encode("ascii")
    bad = _BAD_ESCAPE.search(text)
    if bad is not None:
        bad_escape = quoted(text[bad.start() : bad.start() + 3])
        raise Refused(kind, f"{bad_escape} is not a percent-encoded byte")
    return unquote_to_bytes(text)


# ---- the query ------------------------------------------------------------------------------


def parse_read_query(query: str, more: Collection[str] = ()) -> tuple[HowToRead, dict[str, str]]:
    """Return the read options and all parameters. ``more`` names additional valid parameters."""
    if not query:
        return LINEARIZABLE, {}
    given = parse_query(query, (*more, *READ_PARAMETERS))
    return how_to_read(given), given


def parse_write_query(query: str, more: Collection[str] = ()) -> tuple[HowToWrite, dict[str, str]]:
    """Return the write options and all parameters. ``more`` names additional valid parameters."""
    if not query:
        return WRITE_DEFAULTS, {}
    given = parse_query(query, (*more, *WRITE_PARAMETERS))
    return how_to_write(given), given


def parse_query(query: str, known: Collection[str]) -> dict[str, str]:
    """Parse a query string whose parameters must be in ``known`` and not repeated."""
    given = parse_query_bytes(query, known)
    return {name: query_text(name, value) for name, value in given.items()}


def parse_query_bytes(query: str, known: Collection[str]) -> dict[str, bytes]:
    """Like `parse_query`, but return the values as bytes."""
    parameters: dict[str, bytes] = {}
    if not query:
        return parameters
    for part in query.split("&"):
        raw_name, _, raw_value = part.partition("=")
        name = _unescaped(raw_name).decode(errors="backslashreplace")
        if name not in known:
            raise Refused(BAD_PARAMETER, f"unknown query parameter {quoted(name)}")
        if name in parameters:
            raise Refused(BAD_PARAMETER, f"query parameter {name!r} is given more than once")
        parameters[name] = _unescaped(raw_value)
    return parameters


def _unescaped(text: str) -> bytes:
    return _unquote(text.replace("+", " "), BAD_PARAMETER)


def query_text(name: str, value: bytes) -> str:
    """Decode the value of the parameter ``name`` as UTF-8."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        raise Refused(BAD_PARAMETER, f"query parameter {name!r} is not UTF-8") from None


def how_to_read(given: Mapping[str, str]) -> HowToRead:
    """Parse the `READ_PARAMETERS`."""
    level = _consistency(given.get("consistency"))
    least = given.get("min_revision")
    return HowToRead(
        level,
        0 if least is None else number("min_revision", least, 0, _REVISION_MAX, "2^63 - 1"),
        timeout(given.get("timeout")),
        _max_stale(given.get("max_stale"), level),
    )


def how_to_write(given: Mapping[str, str]) -> HowToWrite:
    """Parse the `WRITE_PARAMETERS`."""
    return HowToWrite(timeout(given.get("timeout")), flag("redirect", given.get("redirect")))


def _consistency(text: str | None) -> Consistency:
    match text:
        case None | "linearizable":
            return Consistency.LINEARIZABLE
        case "local":
            return Consistency.LOCAL
        case "bounded":
            return Consistency.BOUNDED
        case _:
            raise Refused(BAD_PARAMETER, "consistency must be linearizable, bounded or local")


def _max_stale(text: str | None, level: Consistency) -> float:
    """Return the staleness limit of a bounded read in seconds, or 0 for other reads."""
    if level is not Consistency.BOUNDED:
        if text is not None:
            raise Refused(BAD_PARAMETER, "max_stale requires consistency=bounded")
        return 0.0
    if text is None:
        raise Refused(BAD_PARAMETER, "consistency=bounded needs max_stale, as in max_stale=5s")
    return duration_ms("max_stale", text) / 1000


# ---- values in queries and bodies -----------------------------------------------------------


def revision(text: str | None) -> int:
    """Parse the revision to read at. 0 means the current one."""
    return 0 if text is None else number("revision", text, 1, _REVISION_MAX, "2^63 - 1")


def number(name: str, text: str, least: int, most: int, most_text: str) -> int:
    """Parse a decimal number in a range. ``most_text`` is the maximum as shown in errors."""
    is_number = text.isascii() and text.isdigit() and len(text) <= 19
    if not (is_number and least <= int(text) <= most):
        raise Refused(BAD_PARAMETER, f"{name} must be a number from {least} to {most_text}")
    return int(text)


def timeout(text: str | None) -> float:
    """Parse the timeout into seconds."""
    if text is None:
        return TIMEOUT_SECONDS_DEFAULT
    seconds = _seconds(text)
    if not 0.0 < seconds <= _TIMEOUT_SECONDS_MAX:
        raise Refused(BAD_PARAMETER, "timeout must be a duration above 0 and up to 60s, e.g. 500ms")
    return seconds


def duration_ms(
    name: str,
    text: str | float,
    *,
    most_seconds: float = _TEN_YEARS_SECONDS,
    most_text: str = "10 years",
    kind: Kind = BAD_PARAMETER,
) -> int:
    """Parse a duration into whole milliseconds, at least 1."""
    milliseconds = to_milliseconds(_seconds(text))
    if not 1 <= milliseconds <= most_seconds * 1000:
        detail = f"{name} must be a duration from 1ms to {most_text}, such as 30s or 1m30s"
        raise Refused(kind, detail)
    return milliseconds


def _seconds(text: str | float) -> float:
    """Parse a duration, or return 0 if it is invalid. A bare number means seconds."""
    try:
        return parse_seconds(str(text))
    except ValueError:
        return 0.0


def hex_id(name: str, text: str, kind: Kind = BAD_PARAMETER) -> int:
    """Parse a member or lease id."""
    if _HEX_ID.fullmatch(text) is None:
        raise Refused(kind, f"{name} must be 16 lowercase hex digits, not {quoted(text)}")
    return int(text, 16)


def lease(name: str, text: str, kind: Kind = BAD_PARAMETER) -> int:
    """Parse the id of a lease to attach a key to. 0 is rejected, because it means no lease."""
    number = hex_id(name, text, kind)
    if not number:
        raise Refused(LEASE_NOT_FOUND, f"{name}: the lease does not exist")
    return number


def flag(name: str, text: str | None) -> bool:
    """Parse a boolean, which defaults to false."""
    match text:
        case None | "false":
            return False
        case "true":
            return True
        case _:
            raise Refused(BAD_PARAMETER, f"{name} must be true or false")
