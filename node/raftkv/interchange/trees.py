"""Configuration formats: JSON and YAML trees, and `.env` files.

Nested names are joined with slashes. Scalars are never converted to numbers or booleans, so `no`,
`1.10` and `007` are stored as written. A list becomes one value, in JSON.
"""

import base64
import io
import json
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, BinaryIO, Final

import json5
import yaml
from dotenv.parser import parse_stream

from raftkv.interchange.records import Format, FormatError, Record, quoted, require_text
from raftkv.text_files import decode_text

# These formats are held in memory.
_BYTES_MAX: Final = 64 << 20
_TOO_LARGE: Final = "more than 64 MiB of data; use the raftkv format, which is streamed"
# The JSON5 parser is several hundred times slower than `json`.
_JSON5_CHARACTERS_MAX: Final = 256 << 10
# The parsers are recursive, so deeper levels are exported as a single name containing slashes.
_DEPTH_MAX: Final = 32

_YAML_TAG: Final = "tag:yaml.org,2002:"
_JSON_LITERAL: Final = re.compile(r"true|false|null|-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][-+]?[0-9]+)?")
_ENV_NAME: Final = re.compile(r"[\w./-]+")
_ENV_PLAIN_VALUE: Final = re.compile(r"[\w./:@%+,=-]*")


class _Unquoted(str):
    """A scalar that was written without quotes."""

    __slots__ = ()


def read_tree(file: BinaryIO, file_format: Format) -> list[Record]:
    """Parse a JSON, YAML or `.env` file."""
    data = file.read(_BYTES_MAX + 1)
    if len(data) > _BYTES_MAX:
        raise FormatError(_TOO_LARGE)
    parse = {Format.JSON: _parse_json, Format.YAML: _parse_yaml, Format.ENV: _parse_env}
    try:
        documents = parse[file_format](re.sub(r"\r\n?", "\n", decode_text(data)))
        values = _unique(pair for document in documents for pair in _flatten(document, ""))
        return [Record(key.encode(), value) for key, value in values.items()]
    except RecursionError:
        raise FormatError("the data is nested too deeply, or refers to itself") from None
    except ValueError as error:
        raise FormatError(str(error)) from None


def _unique(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    mapping: dict[str, Any] = {}
    for name, value in pairs:
        if name in mapping:
            raise FormatError(f"{name!r} is defined twice")
        mapping[name] = value
    return mapping


def _flatten(tree: object, prefix: str) -> Iterator[tuple[str, bytes]]:
    if not isinstance(tree, dict):
        raise FormatError("the top level must map names to values")
    for name, value in tree.items():
        if isinstance(value, dict) and value:
            yield from _flatten(value, f"{prefix}{name}/")
        elif isinstance(value, bytes):
            yield prefix + name, value
        else:
            yield prefix + name, (value if isinstance(value, str) else _to_json(value)).encode()


def _to_json(value: object) -> str:
    match value:
        case _Unquoted() if _JSON_LITERAL.fullmatch(value):
            return value
        case list():
            return f"[{', '.join(map(_to_json, value))}]"
        case dict():
            members = (f"{_to_json(str(name))}: {_to_json(each)}" for name, each in value.items())
            return f"{{{', '.join(members)}}}"
        case bytes():
            raise ValueError("a list cannot contain !!binary values")
        case _:
            return json.dumps(value, ensure_ascii=False)


def _parse_json(text: str) -> list[Any]:
    def keep_spelling(number: str, **_base: int) -> _Unquoted:
        return _Unquoted(number)

    hooks: dict[str, Any] = dict.fromkeys(
        ("parse_int", "parse_float", "parse_constant"), keep_spelling
    )
    if not text.strip():
        raise FormatError("the input is empty")
    try:
        return [json.loads(text, object_pairs_hook=_unique, **hooks)]
    except json.JSONDecodeError as error:
        if len(text) > _JSON5_CHARACTERS_MAX:
            raise FormatError(f"line {error.lineno}: {error.msg}") from None
    try:  # comments and trailing commas
        return [json5.loads(text, object_pairs_hook=_unique, **hooks)]
    except ValueError as error:
        raise FormatError(re.sub(r"^<string>:(\d+)", r"line \1:", str(error))) from None


def _parse_yaml(text: str) -> list[Any]:
    # Aliases can expand a small file exponentially, so the expanded size is limited.
    budget = min(_BYTES_MAX, (4 << 20) + 100 * len(text))

    def convert(node: yaml.Node) -> object:
        nonlocal budget
        budget -= 16 + len(node.value)
        line = f"line {node.start_mark.line + 1}"
        if budget < 0:
            raise FormatError(f"{line}: the aliases expand to too much data")
        if not node.tag.startswith(_YAML_TAG) or "python/" in node.tag:
            raise FormatError(f"{line}: unsupported tag {node.tag!r}; put the value in quotes")
        if isinstance(node, yaml.ScalarNode):
            if node.tag == f"{_YAML_TAG}binary":
                return base64.b64decode("".join(node.value.split()), validate=True)
            return node.value if node.style else _Unquoted(node.value)
        if isinstance(node, yaml.SequenceNode):
            return [convert(each) for each in node.value]
        return _yaml_mapping(node, convert)

    try:
        documents = [convert(node) for node in yaml.compose_all(text, yaml.SafeLoader)]
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        raise FormatError(f"line {line}: {error.problem}") from None
    except yaml.YAMLError as error:
        raise FormatError(str(error).partition("\n")[0]) from None
    return [document for document in documents if document != ""]


def _yaml_mapping(node: yaml.Node, convert: Callable[[yaml.Node], object]) -> dict[str, object]:
    """Convert a mapping. Its own entries override those that `<<` merges in."""
    merged: dict[str, object] = {}
    own: dict[str, object] = {}
    for name, child in node.value:
        line, value = f"line {name.start_mark.line + 1}", convert(child)
        if name.tag == f"{_YAML_TAG}merge":
            for base in value if isinstance(value, list) else [value]:
                if not isinstance(base, dict):
                    raise FormatError(f"{line}: << requires a mapping")
                merged = base | merged
        elif not isinstance(name, yaml.ScalarNode):
            raise FormatError(f"{line}: a name must be a scalar; quote values that start with {{")
        elif name.value in own:
            raise FormatError(f"{line}: {name.value!r} is defined twice")
        else:
            own[name.value] = value
    return merged | own


def _parse_env(text: str) -> list[Any]:
    """Parse without expanding variables. As in a shell, the last assignment wins."""
    values = {}
    for binding in parse_stream(io.StringIO(text)):
        if binding.error or (binding.key is not None and binding.value is None):
            source = binding.original.string
            blank_lines = source[: len(source) - len(source.lstrip())].count("\n")
            raise FormatError(f"line {binding.original.line + blank_lines}: expected NAME=VALUE")
        if binding.key is not None:
            values[binding.key] = binding.value
    return [values]


class _YamlDumper(yaml.SafeDumper):
    def represent_text(self, text: str) -> yaml.ScalarNode:
        # PyYAML writes some Unicode line breaks unescaped, and then reads them back as spaces.
        is_printable = text.replace("\n", "").isprintable()
        style = '"' if not is_printable else "|" if "\n" in text else None
        return self.represent_scalar(f"{_YAML_TAG}str", text, style)


_YamlDumper.add_representer(str, _YamlDumper.represent_text)


class TreeWriter:
    """Collects records and writes them as JSON, YAML or `.env` when finished."""

    def __init__(self, write: Callable[[bytes], object], file_format: Format) -> None:
        self._write = write
        self._format = file_format
        self._tree: dict[str, Any] = {}
        self._bytes = 0

    def add(self, record: Record) -> None:
        self._bytes += len(record.key) + len(record.value)
        if self._bytes > _BYTES_MAX:
            raise FormatError(_TOO_LARGE)
        key = require_text(record.key, record.key, self._format)
        value: str | bytes
        try:
            value = require_text(record.value, record.key, self._format)
        except FormatError:
            if self._format is not Format.YAML:
                raise
            value = record.value  # written as !!binary
        node = self._tree
        name, *parts = [key] if self._format is Format.ENV else key.split("/", _DEPTH_MAX)
        for part in parts:
            child = node.setdefault(name, {})
            if isinstance(child, dict):
                node, name = child, part
            else:  # both `a` and `a/b` exist, so the second keeps its slash
                name = f"{name}/{part}"
        node[name] = value

    def finish(self) -> None:
        if self._format is Format.JSON:
            text = json.dumps(self._tree, ensure_ascii=False, indent=2) + "\n"
        elif self._format is Format.YAML:
            text = yaml.dump(self._tree, Dumper=_YamlDumper, allow_unicode=True, width=1 << 30)
        else:
            text = "".join(_env_line(name, value) for name, value in self._tree.items())
        self._write(text.encode())


def _env_line(name: str, value: str) -> str:
    """Format an assignment that round-trips through dotenv and is safe from shell expansion."""
    escaped = value.replace("\\", "\\\\").replace('"', '\\"').replace("\r", "\\r")
    candidates = [
        value if _ENV_PLAIN_VALUE.fullmatch(value) else None,
        f"'{value}'" if "'" not in value and "\r" not in value else None,
        f'"{escaped}"' if "$" not in value and "`" not in value else None,
    ]
    for candidate in candidates:
        line = f"{name}={candidate}\n"
        # A final backslash would make the parser continue into the following lines.
        if candidate is None or value.endswith("\\") or not _ENV_NAME.fullmatch(name):
            continue
        if [binding.value for binding in parse_stream(io.StringIO(line))] == [value]:
            return line
    raise FormatError(f"key {quoted(name.encode())} cannot be written safely in the env format")
