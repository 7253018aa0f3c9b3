r"""Parsing and writing of `.env` files. Variables are not expanded.

    export A=plain text   # a comment starts after white space
    B='\\files\team'      # single quotes keep every character, as in a shell
    C="one\ntwo"          # double quotes allow \\ \" \' \a \b \f \n \r \t \v

A line that continues after a backslash is an error. Shells and systemd join it with the next one,
while Docker and dotenv libraries keep the backslash.

python-dotenv is not used, because it drops backslashes in single quotes, and its versions disagree
about comments.
"""

import re
from typing import Final

from raftkv.interchange.records import FormatError, quoted
from raftkv.interchange.tree_model import Tree

_BLANK: Final = re.compile(r"(?:[\s\ufeff]++|#[^\n]*+)*+")
_ASSIGNMENT: Final = re.compile(
    r"""
    (?:export[^\S\n]++(?!=))?
    (?:'(?P<quoted_name>[^'\n]++)'|(?P<name>[^=\#\s]++)) [^\S\n]*+ =
    (?: [^\S\n]*+ '(?P<single>[^']*+)'
      # Docker Compose and dotenv libraries allow \' here, which no shell does.
      | [^\S\n]*+ '(?P<single_escaped>(?:[^'\\]++|\\.)*+)'
      | [^\S\n]*+ "(?P<double>(?:[^"\\]++|\\.)*+)"
      | (?![^\S\n]*+['"]) (?P<plain>[^\n]*+)
    )
    [^\S\n]*+ (?:\#[^\n]*+)? (?:\n|\Z)
    """,
    re.VERBOSE | re.DOTALL,
)
_COMMENT: Final = re.compile(r"\s#")
# An odd number of backslashes at the end of a line, and in an unquoted value, text on the next one.
_CONTINUED_DOUBLE: Final = re.compile(r"(?<!\\)(?:\\\\)*+\\\n")
_CONTINUED_PLAIN: Final = re.compile(r"(?<!\\)(?:\\\\)*+\\[^\S\n]*+\Z")
_LINE_WITH_TEXT: Final = re.compile(r"[^\S\n]*+\S")
_ESCAPE: Final = re.compile(r"""\\([\\'"abfnrtv])""")
_ESCAPED: Final = dict(zip("abfnrtv", "\a\b\f\n\r\t\v", strict=True))

_NAME: Final = re.compile(r"[\w./-]+")
_PLAIN_VALUE: Final = re.compile(r"[\w./:@%+,=-]*")


def parse_env(text: str) -> Tree:
    """Parse a file. As in a shell, the last assignment wins."""
    values: dict[str, Tree] = {}
    position = 0
    while (blank := _BLANK.match(text, position)) and blank.end() < len(text):
        assignment = _ASSIGNMENT.match(text, blank.end())
        if assignment is None:
            raise _error(blank, "expected NAME=VALUE, with matching quotes")
        name = assignment["name"] or assignment["quoted_name"]
        if _is_continued(assignment):
            raise _error(
                blank,
                f"the value of {quoted(name.encode())} continues after a backslash, which shells"
                " and dotenv libraries read differently; write it on one line, or in single"
                " quotes to keep the backslash",
            )
        values[name] = _value(assignment).encode()
        position = assignment.end()
    return values


def _error(before: re.Match[str], problem: str) -> FormatError:
    line = before.string.count("\n", 0, before.end()) + 1
    return FormatError(f"line {line}: {problem}")


def _is_continued(assignment: re.Match[str]) -> bool:
    if (plain := assignment["plain"]) is None:
        return bool(_CONTINUED_DOUBLE.search(assignment["double"] or ""))
    return bool(
        _CONTINUED_PLAIN.search(plain)
        and not _COMMENT.search(plain)
        and _LINE_WITH_TEXT.match(assignment.string, assignment.end())
    )


def _value(assignment: re.Match[str]) -> str:
    if assignment["single"] is not None:
        return assignment["single"]
    if assignment["single_escaped"] is not None:
        return assignment["single_escaped"].replace("\\'", "'")
    if assignment["double"] is not None:
        return _ESCAPE.sub(lambda match: _ESCAPED.get(match[1], match[1]), assignment["double"])
    return _COMMENT.split(assignment["plain"], maxsplit=1)[0].strip()


def format_env_line(name: str, value: str) -> str:
    """Format an assignment that dotenv libraries read alike, and that a shell does not expand."""
    # In some libraries, a final backslash escapes the closing quote.
    if _NAME.fullmatch(name) and not value.endswith("\\"):
        if _PLAIN_VALUE.fullmatch(value):
            return f"{name}={value}\n"
        if not any(special in value for special in ("'", "\r", "\\\\")):
            return f"{name}='{value}'\n"
        if "$" not in value and "`" not in value:
            escaped = value.replace("\\", "\\\\").replace('"', '\\"').replace("\r", "\\r")
            return f'{name}="{escaped}"\n'
    raise FormatError(f"key {quoted(name.encode())} cannot be written safely in the env format")
