"""Parser for the script language of `raftkv txn`."""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

from raftkv.client import compare, op
from raftkv.client.txn import Compare, Op, Sign

_LINE_END: Final = re.compile(r"\r\n|\n|\r")
# One token of a line. Adjacent non-blank tokens form a word.
_TOKEN: Final = re.compile(
    r"""
      (?P<blank>[ \t]+)
    | (?P<plain>[^ \t'"\\]+)
    | '(?P<single>[^']*)'
    | "(?P<double>(?:[^"\\]|\\.)*+)"
    | \\(?P<escaped>.)
    """,
    re.VERBOSE | re.DOTALL,
)
_ESCAPED_IN_QUOTES: Final = re.compile(r'\\(["\\])')

_REVISIONS: Final[dict[str, Callable[[bytes, Sign, int], Compare]]] = {
    "version": compare.version,
    "mod_revision": compare.mod_revision,
    "create_revision": compare.create_revision,
}


class ScriptError(ValueError):
    """Syntax error; the message includes the line number."""


@dataclass
class Script:
    compares: list[Compare] = field(default_factory=list)
    then: list[Op] = field(default_factory=list)
    otherwise: list[Op] = field(default_factory=list)


def parse_script(text: str) -> Script:
    """Parse a script, or raise ScriptError. Invalid UTF-8 is passed in as surrogates."""
    script = Script()
    for number, line in enumerate(_LINE_END.split(text), start=1):
        try:
            words = list(split_words(line))
            if words:
                _add(script, words)
        except ValueError as error:
            raise ScriptError(f"line {number}: {error}") from None
    if not (script.compares or script.then or script.otherwise):
        raise ScriptError("the transaction is empty")
    return script


def split_words(line: str) -> Iterator[str]:
    """Split a line into words as a shell does, stopping at a word that starts with #.

    Inside double quotes, a backslash escapes only a double quote or another backslash.
    """
    word: list[str] | None = None  # None between words
    position = 0
    while position < len(line):
        token = _TOKEN.match(line, position)
        if token is None:
            raise ValueError(_syntax_error(line[position]))
        position = token.end()
        kind, text = token.lastgroup, token[token.lastgroup or 0]
        if kind == "blank":
            if word is not None:
                yield "".join(word)
            word = None
            continue
        if word is None:
            if kind == "plain" and text.startswith("#"):
                return
            word = []
        word.append(_ESCAPED_IN_QUOTES.sub(r"\1", text) if kind == "double" else text)
    if word is not None:
        yield "".join(word)


def _syntax_error(character: str) -> str:
    if character == "\\":
        return "the line ends with a backslash"
    return f"unterminated {character} quote; use the JSON format for multi-line values"


def _add(script: Script, words: list[str]) -> None:
    match words[0]:
        case "if":
            script.compares.append(_compare(words[1:]))
        case "then":
            script.then.append(_op(words[1:]))
        case "else":
            script.otherwise.append(_op(words[1:]))
        case other:
            raise ValueError(f"expected if, then or else, not {other!r}")


def _compare(words: list[str]) -> Compare:
    match words:
        case ["exists", key]:
            return compare.exists(_bytes(key))
        case ["absent", key]:
            return compare.absent(_bytes(key))
        case ["value", key, sign, value]:
            return compare.value(_bytes(key), _sign(sign), _bytes(value))
        case ["lease", key, sign, lease]:
            return compare.lease(_bytes(key), _sign(sign), lease)
        case [target, key, sign, number] if target in _REVISIONS:
            return _REVISIONS[target](_bytes(key), _sign(sign), _number(number))
        case _:
            raise ValueError(f"{' '.join(words)!r} is not a comparison")


def _op(words: list[str]) -> Op:
    match words:
        case ["put", key, value]:
            return op.put(_bytes(key), _bytes(value))
        case ["get", key]:
            return op.get(_bytes(key))
        case ["delete" | "del", key]:
            return op.delete(_bytes(key))
        case ["append", key, value]:
            return op.append(_bytes(key), _bytes(value))
        case ["increment" | "incr", key]:
            return op.increment(_bytes(key))
        case ["increment" | "incr", key, by]:
            return op.increment(_bytes(key), _number(by))
        case ["delete_prefix", prefix] if prefix:
            return op.delete_range(_bytes(prefix))
        case ["put" | "append", _, _, _, *_]:
            raise ValueError("a value with spaces needs quotes: then put KEY 'two words'")
        case _:
            raise ValueError(f"{' '.join(words)!r} is not an operation")


def _bytes(word: str) -> bytes:
    return word.encode(errors="surrogateescape")


def _sign(text: str) -> Sign:
    match text:
        case "=" | "!=" | "<" | ">":
            return text
        case _:
            raise ValueError(f"expected =, !=, < or >, not {text!r}")


def _number(text: str) -> int:
    try:
        return int(text)
    except ValueError:
        raise ValueError(f"{text!r} is not an integer") from None
