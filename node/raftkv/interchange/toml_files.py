"""Parsing of TOML files. Floats, dates and times keep their spelling, and integers are decimal."""

import re
import tomllib
from collections import defaultdict
from contextlib import suppress
from datetime import date, time
from typing import Final

from raftkv.interchange.records import FormatError
from raftkv.interchange.tree_model import Tree

_TIME: Final = r"\d\d:\d\d:\d\d(?:\.\d+)?"
_DATE_OR_TIME: Final = re.compile(
    rf"\d{{4}}-\d\d-\d\d(?:[Tt ]{_TIME}(?:[Zz]|[+-]\d\d:\d\d)?)?|{_TIME}", re.ASCII
)


def parse_toml(text: str) -> Tree:
    try:
        document = tomllib.loads(text, parse_float=_keep_spelling)
    except tomllib.TOMLDecodeError as error:
        raise FormatError(f"invalid TOML: {error}") from None
    spellings = _time_spellings(text)

    def convert(value: object) -> Tree:
        match value:
            case str() | bytes():
                return value
            case dict():
                return {name: convert(child) for name, child in value.items()}
            case list():
                return [convert(child) for child in value]
            case date() | time():
                written = spellings[value.isoformat()]
                return next(iter(written)) if len(written) == 1 else value.isoformat()
            case _:  # an integer or a boolean
                return str(value).lower().encode()

    return convert(document)


def _keep_spelling(number: str) -> bytes:
    """Drop only the characters that other parsers of numbers reject."""
    return number.replace("_", "").removeprefix("+").encode()


def _time_spellings(text: str) -> defaultdict[str, set[str]]:
    """Return how each date or time is written, by its ISO form. `tomllib` has no hook for them."""
    spellings = defaultdict(set)
    for written in set(_DATE_OR_TIME.findall(text)):
        with suppress(tomllib.TOMLDecodeError):  # it is part of a string or a comment
            spellings[tomllib.loads(f"value = {written}")["value"].isoformat()].add(written)
    return spellings
