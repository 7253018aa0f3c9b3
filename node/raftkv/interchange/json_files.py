"""Parsing of JSON files as people write them: with comments and trailing commas, or in JSON5."""

import json
import re
from collections.abc import Iterable
from typing import Any, Final, cast

import json5

from raftkv.interchange.records import FormatError
from raftkv.interchange.tree_model import Tree

# The JSON5 parser is several hundred times slower than `json`.
_JSON5_CHARACTERS_MAX: Final = 256 << 10

# An unterminated string or comment ends at the end of the text, so that it is scanned only once.
_STRING: Final = r""""(?:[^"\\]++|\\.)*+"?|'(?:[^'\\]++|\\.)*+'?"""
_STRING_OR_COMMENT: Final = re.compile(
    rf"{_STRING}|(?P<comment>//[^\n]*|/\*.*?\*/)|/\*.*", re.DOTALL
)
_STRING_OR_TRAILING_COMMA: Final = re.compile(
    rf"({_STRING}|[\[{{]\s*+,)|,(?=\s*+[\]}}])", re.DOTALL
)
# Matches up to the first backslash that escapes no quote or line break and is not valid in JSON.
_UNTIL_BAD_ESCAPE: Final = re.compile(r"""(?:[^\\]++|\\["'\\/bfnrt\n]|\\u[0-9a-fA-F]{4})*+""")


def parse_json(text: str, *, is_json5: bool) -> Tree:
    """Parse a document. JSON5's own escapes need ``is_json5``, because they drop backslashes."""
    if not text.strip():
        raise FormatError("the input is empty")
    try:
        tree = json.loads(text, **_HOOKS)
    except json.JSONDecodeError:
        tree = _parse_relaxed(_STRING_OR_COMMENT.sub(_blank_comment, text), is_json5=is_json5)
    return cast("Tree", tree)


def _parse_relaxed(text: str, *, is_json5: bool) -> Any:  # noqa: ANN401 - as json.loads
    valid = _UNTIL_BAD_ESCAPE.match(text)
    if not is_json5 and valid is not None and valid.end() < len(text):
        line = text.count("\n", 0, valid.end()) + 1
        escape = text[valid.end() : valid.end() + 2]
        raise FormatError(f"line {line}: {escape} is not a JSON escape; write a backslash as \\\\")
    try:
        return json.loads(_STRING_OR_TRAILING_COMMA.sub(r"\1", text), **_HOOKS)
    except json.JSONDecodeError as error:
        if len(text) > _JSON5_CHARACTERS_MAX:
            raise FormatError(f"line {error.lineno}: {error.msg}") from None
    try:
        return json5.loads(text, **_HOOKS)
    except ValueError as error:
        raise FormatError(re.sub(r"^<string>:(\d+)", r"line \1:", str(error))) from None


def _blank_comment(match: re.Match[str]) -> str:
    """Replace a comment with white space that keeps the line numbers."""
    return " " + "\n" * match[0].count("\n") if match["comment"] else match[0]


def _keep_spelling(number: str, **_base: int) -> bytes:
    return number.encode()


def _unique(pairs: Iterable[tuple[str, Tree]]) -> dict[str, Tree]:
    mapping: dict[str, Tree] = {}
    for name, value in pairs:
        if name in mapping:
            raise FormatError(
                f"{name[:100]!r} is defined twice in one object; remove or rename one"
            )
        mapping[name] = value
    return mapping


_HOOKS: Final[dict[str, Any]] = {
    "object_pairs_hook": _unique,
    **dict.fromkeys(("parse_int", "parse_float", "parse_constant"), _keep_spelling),
}
