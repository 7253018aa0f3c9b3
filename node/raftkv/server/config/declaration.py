"""The declaration of one setting: its syntax, default, bounds and help. `flags` has the table."""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftkv.quantities import parse_bytes, parse_seconds, to_milliseconds
from raftkv.server.net.addresses import parse_address

#: What a user can give, on the command line or in the configuration file.
Value = str | int | float | bool


class SettingsError(ValueError):
    """The settings are invalid. The message is meant for the user."""


class Syntax(NamedTuple):
    """How a value is written."""

    metavar: str | None  # in --help
    kind: type[Value | Path] = str  # as --print-config shows it
    parse: Callable[[str], Any] | None = None  # raises ValueError
    choices: tuple[str, ...] = ()


def _milliseconds(text: str) -> int:
    """Parse a duration into milliseconds, which is also the unit of a bare number."""
    return to_milliseconds(parse_seconds(text, bare_unit="ms"))


SWITCH: Final = Syntax(None, bool)
COUNT: Final = Syntax(None, int)
SIZE: Final = Syntax("SIZE", int, parse_bytes)
DURATION: Final = Syntax("TIME", str, parse_seconds)
# For the flags that have the unit in their name, and so are shown as plain numbers.
SECONDS: Final = Syntax("TIME", float, parse_seconds)
MILLISECONDS: Final = Syntax("TIME", int, _milliseconds)
ADDRESS: Final = Syntax("HOST:PORT", str, parse_address)
FILE: Final = Syntax("FILE", Path)
DIRECTORY: Final = Syntax("DIR", Path)


def one_of(*choices: str) -> Syntax:
    return Syntax(None, choices=choices)


@dataclass(frozen=True, slots=True)
class Setting:
    """The default and the bounds are written as a user would write them, such as "24h"."""

    syntax: Syntax
    help: str
    default: Value | None = None
    #: Computes a default that depends on the machine. The help must describe it.
    compute_default: Callable[[], object] | None = None
    minimum: Value | None = None
    maximum: Value | None = None
    infinity: str | None = None  # a word such as "never", which the bounds do not apply to
    former_name: str | None = None  # is still accepted, and --print-config shows it
    is_required: bool = False
    #: click treats an empty variable as unset. That is an error if it would disable security.
    is_for_security: bool = False

    def default_value(self) -> object:
        return self.compute_default() if self.compute_default else self._parse(self.default)

    def names(self, name: str) -> tuple[str, ...]:
        return (name, self.former_name) if self.former_name else (name,)

    def read(self, name: str, given: object) -> Any:  # noqa: ANN401 - typed by `Flags`
        """Parse a value and check its bounds. Raises SettingsError."""
        if given == self.infinity:
            return inf
        label = flag_of(name) + (f" ({flag_of(self.former_name)})" if self.former_name else "")
        or_word = f", or {self.infinity!r}" if self.infinity else ""
        try:
            value = self._parse(given)
        except ValueError as error:
            raise SettingsError(f"{label}: {error}{or_word}") from None
        is_large_enough = self.minimum is None or value >= self._parse(self.minimum)
        is_small_enough = self.maximum is None or value <= self._parse(self.maximum)
        if not (is_large_enough and is_small_enough):
            raise SettingsError(f"{label} must be {self._describe_bounds()}{or_word}, not {given}")
        return value

    def _parse(self, given: object) -> Any:  # noqa: ANN401 - typed by `Flags`
        parse = self.syntax.parse
        return parse(given) if parse is not None and isinstance(given, str) else given

    def _describe_bounds(self) -> str:
        if self.minimum is None:
            return f"at most {self.maximum}"
        if self.maximum is None:
            return f"at least {self.minimum}"
        return f"between {self.minimum} and {self.maximum}"


def flag_of(name: str) -> str:
    return "--" + name.replace("_", "-")
