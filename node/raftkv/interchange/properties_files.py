"""Parsing and writing of `.properties` files, by the rules of `java.util.Properties`."""

from collections.abc import Callable
from typing import Final

import javaproperties

from raftkv.interchange.records import FormatError
from raftkv.interchange.tree_model import Tree, describe_conflict

# Spring starts another document at these lines, which are only comments to Java.
_SEPARATORS: Final = ("#---", "!---")


def parse_properties(text: str, note: Callable[[str], object]) -> Tree:
    """Parse a file. The last assignment wins, and dots in names have no meaning."""
    values: dict[str, Tree] = {}
    defined_in: dict[str, int] = {}  # the line at which each name's first document starts
    conflict = ""
    line = start = 1
    try:
        for element in javaproperties.parse(text):
            if isinstance(element, javaproperties.KeyValue):
                values[element.key] = element.value.encode()
                first = defined_in.setdefault(element.key, start)
                if first != start and not conflict:
                    conflict = describe_conflict(element.key.encode(), first, start)
            elif element.source.rstrip() in _SEPARATORS:
                start = line
            line += element.source.count("\n")
    except javaproperties.InvalidUEscapeError as error:
        raise FormatError(
            f"line {line}: {error.escape} is not a Unicode escape; write a backslash as \\\\"
        ) from None
    except UnicodeEncodeError:
        raise FormatError(f"line {line}: a \\u escape is half of a surrogate pair") from None
    if conflict:
        note(f"{conflict}. As in Java, the last value is used")
    return values


def format_properties(values: dict[str, str]) -> str:
    """Format a file in ASCII, which every version of Java reads alike."""
    return javaproperties.dumps(values, timestamp=False)
