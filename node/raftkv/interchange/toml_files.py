"""Parsing of TOML files. Floats, dates and times keep their spelling, and integers are decimal."""

import re
from typing import Final

import tomli

from raftkv.interchange.records import FormatError
from raftkv.interchange.tree_model import Tree

# Outside of comments and strings, a valid file has colons only in times.
_COMMENT_STRING_OR_TIME: Final = re.compile(
    r"""
      \#[^\n]*+
    | "{3} (?:[^"\\]++ | \\. | "(?!""))*+ "{3,5}
    | '{3} (?:[^']++ | '(?!''))*+ '{3,5}
    | " (?:[^"\\]++ | \\.)*+ "
    | ' [^']*+ '
    | (?P<time> (?:\d{4}-\d\d-\d\d[Tt ])? \d\d:[\d:.Zz+-]++ )
    """,
    re.VERBOSE | re.DOTALL | re.ASCII,
)


def parse_toml(text: str) -> Tree:
    try:
        document = tomli.loads(text, parse_float=_keep_spelling)
    except tomli.TOMLDecodeError as error:
        raise FormatError(f"invalid TOML: {error}") from None
    # The parser has no hook for times, and drops their nanoseconds. Now that they are known to be
    # valid, they are read again as strings: `at = 07:32:00.5` becomes `at = '07:32:00.5'`.
    quoted = _COMMENT_STRING_OR_TIME.sub(_quote_time, text)
    return _tree(document if quoted == text else tomli.loads(quoted, parse_float=_keep_spelling))


def _keep_spelling(number: str) -> bytes:
    """Drop only the characters that other parsers of numbers reject."""
    return number.replace("_", "").removeprefix("+").encode()


def _quote_time(match: re.Match[str]) -> str:
    return f"'{match[0]}'" if match["time"] else match[0]


def _tree(value: object) -> Tree:
    match value:
        case str() | bytes():
            return value
        case dict():
            return {name: _tree(child) for name, child in value.items()}
        case list():
            return [_tree(child) for child in value]
        case int():  # or a boolean
            return str(value).lower().encode()
        case _:  # a date, which has only one spelling
            return str(value)
