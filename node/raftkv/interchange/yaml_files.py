"""Parsing and writing of YAML.

Trees are built directly from libyaml's events. PyYAML's own nodes need about 500 bytes each, and
its C code overflows the stack on deeply nested input.
"""

import base64
import binascii
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import yaml

from raftkv.interchange.records import FormatError
from raftkv.interchange.tree_model import (
    DEPTH_MAX,
    FILE_BYTES_MAX,
    TOO_DEEP,
    Binary,
    Document,
    Tree,
)

_TAG: Final = "tag:yaml.org,2002:"
_LIBYAML: Final = getattr(yaml, "CBaseLoader", yaml.BaseLoader)
# PyYAML's Python parser accepts a few forms that libyaml does not, but is ten times slower.
_PYTHON_PARSER_CHARACTERS_MAX: Final = 256 << 10
# Text that is pasted from a web page may be indented with these. To YAML, they are letters.
_FALSE_SPACE: Final = re.compile("[\u00a0\u2000-\u200b\u202f\u205f\u3000\ufeff]")
_MISPLACED_SPACE: Final = re.compile(rf"(?m)^ *(?:[\w.-]+:|-)?({_FALSE_SPACE.pattern})")
_NODE_BYTES: Final = 16  # what a node counts toward the limit on aliases, besides its text


def parse_yaml(text: str) -> list[Document]:
    """Return the documents that are not empty."""
    try:
        return _Builder(text, _LIBYAML).documents()
    except yaml.YAMLError as error:
        if len(text) <= _PYTHON_PARSER_CHARACTERS_MAX:
            with suppress(yaml.YAMLError):
                return _Builder(text, yaml.BaseLoader).documents()
        raise FormatError(_describe(error, text)) from None


def _describe(error: yaml.YAMLError, text: str) -> str:
    if isinstance(error, yaml.reader.ReaderError):
        line = text.count("\n", 0, max(0, text.find(chr(max(0, error.character))))) + 1
        return f"line {line}: {str(error).splitlines()[0]}"
    if not isinstance(error, yaml.MarkedYAMLError) or error.problem_mark is None:
        return str(error).partition("\n")[0]
    line = min(error.problem_mark.line, text.count("\n")) + 1  # libyaml adds a final line break
    if found := _MISPLACED_SPACE.search(text):
        found_line = text.count("\n", 0, found.start()) + 1
        if found_line <= line:
            return f"line {found_line}: {_false_space(found[1])}"
    if re.match(r" *\t", text.split("\n", line)[line - 1]):
        return f"line {line}: YAML cannot be indented with tabs; use spaces"
    return f"line {line}: {error.problem} {error.context or ''}".rstrip()


def _false_space(character: str) -> str:
    return f"U+{ord(character):04X} looks like a space, but is not one in YAML; use plain spaces"


def _line(event: Any) -> int:  # noqa: ANN401 - PyYAML's events are untyped
    return int(event.start_mark.line) + 1


def _error(event: yaml.Event, problem: str) -> FormatError:
    return FormatError(f"line {_line(event)}: {problem}")


class _Builder:
    """Builds trees from the events of a parser."""

    def __init__(self, text: str, loader: Any) -> None:  # noqa: ANN401 - two unrelated classes
        self._events: Iterator[Any] = iter(loader(text).get_event, None)
        self._anchors: dict[str, tuple[Tree, int] | None] = {}  # tree and size; None until it ends
        self._size_bytes = 0  # of all nodes so far, with their aliases expanded
        # Aliases can expand a small file exponentially.
        self._alias_bytes_left = min(FILE_BYTES_MAX, (4 << 20) + 100 * len(text))

    def documents(self) -> list[Document]:
        documents = [
            Document(self._node(next(self._events), 1), _line(event))
            for event in self._events
            if isinstance(event, yaml.DocumentStartEvent)
        ]
        return [document for document in documents if document.tree not in (b"", "")]

    def _node(self, event: Any, depth: int) -> Tree:  # noqa: ANN401
        if isinstance(event, yaml.AliasEvent):
            return self._alias(event)
        tag = event.tag
        if tag not in (None, "!") and (not tag.startswith(_TAG) or "python/" in tag):
            raise _error(event, f"unsupported tag {tag!r}; put the value in quotes")
        if event.anchor is not None:
            self._anchors[event.anchor] = None
        size_before = self._size_bytes
        self._size_bytes += _NODE_BYTES
        tree: Tree
        if isinstance(event, yaml.ScalarEvent):
            tree = self._scalar(event)
        elif depth > DEPTH_MAX:
            raise _error(event, TOO_DEEP)
        elif isinstance(event, yaml.SequenceStartEvent):
            tree = [self._node(each, depth + 1) for each in self._until(yaml.SequenceEndEvent)]
        else:
            tree = self._mapping(depth)
        if event.anchor is not None:
            self._anchors[event.anchor] = tree, self._size_bytes - size_before
        return tree

    def _until(self, end: type[yaml.Event]) -> Iterator[Any]:
        while not isinstance(event := next(self._events), end):
            yield event

    def _alias(self, event: Any) -> Tree:  # noqa: ANN401
        if event.anchor not in self._anchors:
            raise _error(event, f"*{event.anchor} is not defined; quote values that start with *")
        anchored = self._anchors[event.anchor]
        if anchored is None:
            raise _error(event, f"*{event.anchor} refers to itself")
        tree, size_bytes = anchored
        self._size_bytes += size_bytes
        self._alias_bytes_left -= size_bytes
        if self._alias_bytes_left < 0:
            raise _error(event, "the aliases expand to too much data")
        return tree

    def _scalar(self, event: Any) -> Tree:  # noqa: ANN401
        text: str = event.value
        self._size_bytes += len(text)
        if event.tag == f"{_TAG}binary":
            try:
                return Binary(base64.b64decode("".join(text.split()), validate=True))
            except binascii.Error, ValueError:
                raise _error(event, "the !!binary value is not valid base64") from None
        return text if event.style or event.tag in ("!", f"{_TAG}str") else text.encode()

    def _mapping(self, depth: int) -> dict[str, Tree]:
        """Build a mapping. Its own entries override those that `<<` merges in."""
        merged: dict[str, Tree] = {}
        own: dict[str, Tree] = {}
        for event in self._until(yaml.MappingEndEvent):
            name = self._node(event, depth + 1)
            if isinstance(name, list | dict | Binary):
                raise _error(event, "a name must be a scalar; quote values that start with {")
            is_merge = name == b"<<"
            if isinstance(name, bytes):
                name = name.decode()
                if _FALSE_SPACE.match(name):
                    raise _error(event, _false_space(name[0]))
            value = self._node(next(self._events), depth + 1)
            if is_merge:
                for base in value if isinstance(value, list) else [value]:
                    if not isinstance(base, dict):
                        raise _error(event, "<< requires a mapping")
                    merged.update({key: base[key] for key in base if key not in merged})
            elif name in own:
                raise _error(event, f"{name[:100]!r} is defined twice; remove or rename one")
            else:
                own[name] = value
        return merged | own if merged else own


class _Dumper(yaml.SafeDumper):
    def represent_text(self, text: str) -> yaml.ScalarNode:
        # PyYAML writes some Unicode line breaks unescaped, and then reads them back as spaces.
        is_printable = text.replace("\n", "").isprintable()
        style = '"' if not is_printable else "|" if "\n" in text else None
        return self.represent_scalar(f"{_TAG}str", text, style)


_Dumper.add_representer(str, _Dumper.represent_text)


def format_yaml(tree: dict[str, Any]) -> str:
    return yaml.dump(tree, Dumper=_Dumper, allow_unicode=True, width=1 << 30)
