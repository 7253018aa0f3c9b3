"""Click parameter types for durations, sizes and timestamps."""

from collections.abc import Callable
from typing import override

import click

from raftkv.quantities import parse_bytes, parse_seconds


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
