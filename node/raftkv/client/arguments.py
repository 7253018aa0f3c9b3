"""Argument validation. It runs before a request is sent, and each error names the argument."""

import inspect
import math
import ssl as ssl_module
import sys
from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Final, cast

from raftkv.client.model import Fence, IfMatch
from raftkv.client.protocol.origin import Origin, parse_endpoint
from raftkv.client.tls import TlsFiles

_ENCODING_HINTS: Final = (
    ((bool, int, float), "store a number as text: str(...)"),
    ((dict, list, tuple), "store it as JSON: json.dumps(...)"),
    ((type(None),), 'use b"" for an empty value'),
)


class ArgumentError(ValueError):
    """An argument is invalid; no request was sent."""


def checked_bytes(name: str, value: object) -> bytes:
    """Return a key, value or range bound as bytes, encoding text as UTF-8."""
    match value:
        case bytes():
            return value
        case bytearray() | memoryview():
            return bytes(value)
        case str():
            try:
                return value.encode(errors="surrogateescape")
            except UnicodeEncodeError:
                raise ArgumentError(f"{name} cannot be encoded as UTF-8: {value!r:.80}") from None
        case _:
            hints = (hint for kinds, hint in _ENCODING_HINTS if isinstance(value, kinds))
            hint = next((f"; {hint}" for hint in hints), "")
            raise TypeError(f"{name} must be bytes or str, not {_type_name(value)}{hint}")


def checked_text(name: str, value: object) -> str:
    if isinstance(value, str):
        return value
    hint = ""
    if isinstance(value, bytes):
        hint = "; use .decode()"
    elif isinstance(getattr(value, "id", None), str):
        hint = "; use its .id"
    raise TypeError(f"{name} must be a str, not {_type_name(value)}{hint}")


def checked_header(name: str, value: object) -> str:
    """Validate a header value, rejecting characters that would allow header injection."""
    text = checked_text(name, value)
    if not (text and text.isascii() and text.isprintable()):
        raise ArgumentError(f"{name} must be printable ASCII")
    return text


def checked_number(name: str, value: object, *, least: int | None = 0) -> int:
    if isinstance(value, bool) or not hasattr(value, "__index__"):
        raise TypeError(f"{name} must be an integer, not {_type_name(value)}")
    number = int(value)
    if least is not None and number < least:
        raise ArgumentError(f"{name} must be {least} or more, not {number}")
    return number


def checked_seconds(name: str, value: object, *, may_be_zero: bool = False) -> float:
    if isinstance(value, timedelta):
        raise TypeError(f"{name} must be a number of seconds; use .total_seconds()")
    if isinstance(value, bool) or not hasattr(value, "__float__"):
        raise TypeError(f"{name} must be a number of seconds such as 30, not {_type_name(value)}")
    seconds = float(value)
    if not math.isfinite(seconds) or seconds < 0 or (seconds == 0 and not may_be_zero):
        least = "0 or more" if may_be_zero else "more than 0"
        raise ArgumentError(f"{name} must be {least} seconds, not {value}")
    return seconds


def checked_wait(name: str, value: object) -> float:
    """Validate a wait time. A negative value, such as from an expired deadline, means zero."""
    if isinstance(value, (int, float)) and value < 0:
        return 0.0
    return checked_seconds(name, value, may_be_zero=True)


def checked_condition(value: object) -> IfMatch:
    if value == "*":
        return "*"
    if isinstance(value, str) and not (value.isascii() and value.isdigit()):
        raise ArgumentError(f'if_match must be a revision or "*", not {value!r}')
    return checked_number("if_match", int(value) if isinstance(value, str) else value)


def checked_fence(value: object) -> Fence:
    if isinstance(value, Fence):
        return value
    raise TypeError(f"fence must be a lock's .fence or Fence(name, token), not {_type_name(value)}")


def checked_parts[Part](
    method: str, parts: tuple[object, ...], kind: type[Part], maker: str
) -> tuple[Part, ...]:
    """Validate the compares or operations passed to a transaction method."""
    for part in parts:
        if not isinstance(part, kind):
            raise TypeError(
                f"{method}() takes results of the `{maker}` functions as separate arguments,"
                f" not {_type_name(part)}"
            )
    return parts  # type: ignore[return-value]


def checked_endpoint(value: object, scheme: str = "http") -> Origin:
    """Parse one endpoint, using ``scheme`` if it has none."""
    if not (isinstance(value, str) or _is_url(value)):
        raise TypeError(
            f"an endpoint must be a URL such as http://127.0.0.1:7400, not {_type_name(value)}"
        )
    return parse_endpoint(str(value), scheme)


def checked_endpoints(value: object, scheme: str = "http") -> tuple[Origin, ...]:
    """Parse a sequence or comma-separated string of endpoints; ``scheme`` is the default."""
    if isinstance(value, str):
        value = [part.strip() for part in value.split(",") if part.strip()]
    elif _is_url(value):
        value = [value]
    if not isinstance(value, Iterable):
        raise TypeError(
            f'endpoints must be a list such as ["http://127.0.0.1:7400"], not {_type_name(value)}'
        )
    urls = tuple(checked_endpoint(each, scheme) for each in value)
    if not urls:
        raise ArgumentError("a client needs at least one endpoint")
    return urls


def _is_url(value: object) -> bool:
    return "yarl" in sys.modules and isinstance(value, sys.modules["yarl"].URL)


def checked_ssl(value: object) -> ssl_module.SSLContext | TlsFiles | bool | None:
    """Validate the ``ssl`` argument. False accepts any certificate, and True the system's CAs."""
    if value is None or isinstance(value, bool | TlsFiles):  # the command line passes files
        return value
    # Since the context was created, gevent or truststore may have replaced its class.
    if isinstance(value, type) or not hasattr(value, "wrap_bio"):
        raise TypeError(f"ssl must be an SSLContext from ssl_context(), not {_type_name(value)}")
    return cast("ssl_module.SSLContext", value)


def accepts_arguments(function: Callable[..., object], count: int) -> bool:
    try:
        inspect.signature(function).bind(*[None] * count)
    except TypeError:
        return False
    except ValueError:  # some builtins have no signature
        pass
    return True


def _type_name(value: object) -> str:
    return "None" if value is None else type(value).__name__
