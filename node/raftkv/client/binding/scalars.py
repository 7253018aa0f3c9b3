"""Reads text as the number, boolean, time or choice that a configuration file would mean by it."""

import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from enum import Enum
from types import NoneType
from typing import Any, Final, Literal, get_args

from raftkv.client.binding.types import Annotation, class_of, origin_of

NULLS: Final = frozenset({"null", "Null", "NULL", "~"})
_BOOLEAN_WORDS: Final = {"true": True, "false": False}
_BOOLEANS: Final = {
    **dict.fromkeys(("true", "yes", "on", "1"), True),
    **dict.fromkeys(("false", "no", "off", "0"), False),
}
_JSON_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?")
_YAML_INFINITY_OR_NAN: Final = re.compile(r"(?i)([-+]?)\.(inf|nan)")


def read_scalar(options: list[Annotation], text: str, *, converts_numbers: bool) -> object:
    """Convert text to one of the types in ``options``, or leave that to the model's validation."""
    if Any in options or str in options:
        # Text is allowed, so only an exact literal of another allowed type is converted.
        for value in _literal(text):
            is_allowed = type(value) in options or (type(value) is int and float in options)
            if is_allowed or Any in options:
                return value
        return text
    text = text.strip()
    if NoneType in options and text.lower() in ("", "null", "~"):
        return None
    for choice, value in _choices(options):
        if text == str(value) or (isinstance(value, bool) and _BOOLEANS.get(text.lower()) is value):
            return choice
    is_numeric = bool({int, float, timedelta} & set(map(class_of, options)))
    if bool in options and text.lower() in _BOOLEANS and not (is_numeric and text.isdigit()):
        return _BOOLEANS[text.lower()]
    number = _number(text)
    if number is not None:
        return number if is_numeric and converts_numbers else text
    return _moment(options, text) or text


def _literal(text: str) -> Iterator[object]:
    if text in NULLS:
        yield None
    elif text.lower() in _BOOLEAN_WORDS:
        yield _BOOLEAN_WORDS[text.lower()]
    elif _JSON_NUMBER.fullmatch(text):
        yield _number(text)


def _choices(options: list[Annotation]) -> Iterator[tuple[object, object]]:
    """Yield each member of a `Literal` or an enum, with its value."""
    for option in options:
        if origin_of(option) is Literal or issubclass(class_of(option), Enum):
            for choice in get_args(option) or option:
                yield choice, choice.value if isinstance(choice, Enum) else choice


def _number(text: str) -> int | float | None:
    """Parse `010` (which is ten), `1_000`, `0x1F`, `0o17`, `.5`, `1e3` or `.inf`."""
    for base in (10, 0):
        with suppress(ValueError):
            return int(text, base)
    special = _YAML_INFINITY_OR_NAN.fullmatch(text)
    with suppress(ValueError):
        return float(special[1] + special[2] if special else text)
    return None


def _moment(options: list[Annotation], text: str) -> date | time | None:
    kinds: tuple[type[date] | type[time], ...] = (date, datetime, time)
    for kind in kinds:
        if kind in options:
            with suppress(ValueError):
                return kind.fromisoformat(f"0{text}" if text[1:2] == ":" else text)
    return None
