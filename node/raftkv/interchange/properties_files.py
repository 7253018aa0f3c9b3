"""Parsing and writing of `.properties` files, by the rules of `java.util.Properties`."""

from typing import Final

import javaproperties

from raftkv.interchange.records import FormatError
from raftkv.interchange.tree_model import Document, Tree

# Spring starts another document at these lines, which are only comments to Java.
_SEPARATORS: Final = ("#---", "!---")


def parse_properties(text: str) -> list[Document]:
    """Parse a file. In a document, the last assignment wins. Dots in names have no meaning."""
    values: dict[str, Tree] = {}
    documents = [Document(values)]
    line = 1
    try:
        for element in javaproperties.parse(text):
            if isinstance(element, javaproperties.KeyValue):
                values[element.key] = element.value.encode()
            elif element.source.rstrip() in _SEPARATORS:
                values = {}
                documents.append(Document(values, line))
            line += element.source.count("\n")
    except javaproperties.InvalidUEscapeError as error:
        raise FormatError(
            f"line {line}: {error.escape} is not a Unicode escape; write a backslash as \\\\"
        ) from None
    except UnicodeEncodeError:
        raise FormatError(f"line {line}: a \\u escape is half of a surrogate pair") from None
    return documents


def format_properties(values: dict[str, str]) -> str:
    """Format a file in ASCII, which every version of Java reads alike."""
    return javaproperties.dumps(values, timestamp=False)
