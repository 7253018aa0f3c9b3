"""The TOML configuration file of a node, whose keys are the names of the flags.

    addr = "0.0.0.0:7400"
    quota-bytes = "4Gi"
    peers = "n1=10.0.0.1:7401,n2=10.0.0.2:7401,n3=10.0.0.3:7401"

Underscores may replace dashes. Unknown keys, duplicates and values of the wrong type are rejected
with their line number. Flags and environment variables override the file.
"""

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

import tomli

from raftkv.server.config.declaration import DURATION, Syntax, Value
from raftkv.server.config.flags import SETTINGS

FILE_BYTES_MAX: Final = 1 << 20

_KINDS: Final[dict[type, str]] = {
    str: "a string",
    int: "an integer",
    float: "a number",
    bool: "true or false",
}


class ConfigError(ValueError):
    """The file is invalid. The message names the line or key."""


class Entry(NamedTuple):
    value: Value
    line: int


def parse_config(text: str) -> dict[str, Entry]:
    """Return the entries, keyed by the field names of `Flags`. Raises ConfigError."""
    try:
        table = tomli.loads(text + "\n")  # gives errors at the end a line number
    except tomli.TOMLDecodeError as error:
        raise ConfigError(f"invalid TOML: {error}") from None
    names = {each: name for name, setting in SETTINGS.items() for each in setting.names(name)}
    entries: dict[str, Entry] = {}
    for key, value in table.items():
        line = _line_of(key, text)
        name = names.get(key.replace("-", "_"))
        if name is None:
            raise ConfigError(f"line {line}: unknown setting {key!r}")
        if name in entries:
            raise ConfigError(f"line {line}: {key} is given twice, in different spellings")
        syntax = SETTINGS[name].syntax
        kind = str if syntax.kind is Path else syntax.kind
        plain = _quantity(syntax, value, f"line {line}: {key}")
        if not _has_type(kind, plain):
            raise ConfigError(f"line {line}: {key} must be {_KINDS[kind]}, not {_type_name(value)}")
        entries[name] = Entry(plain, line)
    return entries


def _quantity(syntax: Syntax, value: Any, location: str) -> Any:  # noqa: ANN401
    """Convert a duration or size to the unit of its flag. Return other values unchanged."""
    if syntax is DURATION and type(value) in (int, float):
        return str(value)
    if syntax.parse is None or syntax.kind is str or not isinstance(value, str):
        return value
    try:
        return syntax.parse(value)
    except ValueError as error:
        raise ConfigError(f"{location}: {error}") from None


def _has_type(kind: type, value: object) -> bool:
    if kind is float:
        return type(value) in (int, float)
    return type(value) is kind


def _type_name(value: object) -> str:
    if isinstance(value, dict):
        return "a table"
    if isinstance(value, list):
        return "a list"
    return _KINDS.get(type(value), "a date or time")


def _line_of(key: str, text: str) -> int:
    """Return the line of a top-level key, which tomli does not report."""
    pattern = re.compile(rf"""\s*(?:\[+\s*)?["']?{re.escape(key)}["']?\s*[=.\]]""")
    for number, line in enumerate(text.splitlines(), start=1):
        if pattern.match(line):
            return number
    return 1


def write_config(settings: Mapping[str, tuple[Value | None, str]]) -> str:
    """Format the settings as a configuration file, with each one's source in a comment.

    Unset settings are written as comments.
    """
    lines = []
    for name, (value, origin) in settings.items():
        key = name.replace("_", "-")
        lines.append(f"# {key} is not set" if value is None else f"{key} = {_toml(value)}")
        lines[-1] += f"  # {origin}" if value is not None else ""
    return "\n".join(lines) + "\n"


def _toml(value: Any) -> str:  # noqa: ANN401 a `Value`
    # A JSON string is a valid TOML string, except for DEL.
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
