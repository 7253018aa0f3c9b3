"""Click parameter types for durations, sizes and timestamps."""

import sys
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Final

import click

from raftkv.quantities import parse_bytes, parse_seconds

if sys.version_info >= (3, 12):
    from typing import override
else:
    from typing_extensions import override

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class Quantity(click.ParamType[float]):
    """Parameter parsed by ``parse``, with optional bounds written in the same syntax."""

    def __init__(
        self, name: str, parse: Callable[[str], float], minimum: str = "", maximum: str = ""
    ) -> None:
        self.name = name
        self._parse = parse
        self._minimum = minimum
        self._maximum = maximum

    @override
    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        try:
            number = self._parse(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if self._minimum and number < self._parse(self._minimum):
            self.fail(f"{value} is less than {self._minimum}", param, ctx)
        if self._maximum and number > self._parse(self._maximum):
            self.fail(f"{value} is more than {self._maximum}", param, ctx)
        return number


def duration(minimum: str = "", maximum: str = "") -> Quantity:
    """Return a type that converts 500ms, 30s or 1.5h to seconds; a bare number is seconds."""
    return Quantity("TIME", parse_seconds, minimum, maximum)


def size(minimum: str = "", maximum: str = "") -> Quantity:
    """Return a type that converts a size such as 64MiB to bytes."""
    return Quantity("SIZE", parse_bytes, minimum, maximum)


class Moment(click.ParamType[int]):
    """A date and a time, in milliseconds since 1970."""

    name = "TIME"

    @override
    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> int:
        """Called by click."""
        try:
            return parse_time(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


before_option: Final = click.option(
    "--before",
    "before_ms",
    type=Moment(),
    help="The state of this moment, such as 2026-12-18T03:17:00Z; `raftkv backups` lists which"
    " there are.  [default: the newest]",
)


def parse_time(text: str) -> int:
    """Milliseconds since 1970, of a time as ISO 8601 has it. `ValueError` with the reason."""
    try:
        at = datetime.fromisoformat(text.strip())
        here = at.astimezone()
    except (ValueError, OverflowError, OSError):
        raise ValueError(f"{text!r} is no time such as 2026-12-18T03:17:00Z") from None
    if at.tzinfo is None:
        raise ValueError(
            f"{text!r} has no time zone: it is {at.isoformat()}Z in UTC, and {here.isoformat()} by "
            "the clock of this machine"
        )
    return (at - _EPOCH) // timedelta(milliseconds=1)


def text_of_time(at_ms: int) -> str:
    """What `parse_time` takes, in UTC."""
    at = _EPOCH + timedelta(milliseconds=at_ms)
    return at.isoformat(timespec="milliseconds").replace("+00:00", "Z")
