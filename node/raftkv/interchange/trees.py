"""Reading and writing of the configuration formats: JSON, YAML, TOML, `.env` and `.properties`."""

import json
import os
import re
from collections.abc import Callable
from typing import Any, BinaryIO, Final

import tomli_w

from raftkv.interchange.env_files import format_env_line, parse_env
from raftkv.interchange.json_files import parse_json
from raftkv.interchange.properties_files import format_properties, parse_properties
from raftkv.interchange.records import Format, FormatError, Record, is_folder_marker, require_text
from raftkv.interchange.toml_files import parse_toml
from raftkv.interchange.tree_model import FILE_BYTES_MAX, TOO_DEEP, Document, flatten
from raftkv.interchange.yaml_files import format_yaml, parse_yaml
from raftkv.text_files import decode_text

_TOO_LARGE: Final = "more than 64 MiB of data; use the raftkv format, which is streamed"
# Deeper levels are exported as a single name that contains slashes.
_EXPORT_DEPTH_MAX: Final = 32


def read_tree(file: BinaryIO, file_format: Format, *, is_json5: bool = False) -> dict[bytes, bytes]:
    """Return the keys and values of a configuration file."""
    try:
        text = _read_text(file)
        if file_format is Format.YAML:
            return flatten(parse_yaml(text))
        if file_format is Format.PROPERTIES:
            return flatten(parse_properties(text))
        if file_format is Format.JSON:
            tree = parse_json(text, is_json5=is_json5)
        elif file_format is Format.TOML:
            tree = parse_toml(text)
        else:
            tree = parse_env(text)
        return flatten([Document(tree)])
    except RecursionError:
        raise FormatError(TOO_DEEP) from None
    except FormatError:
        raise
    except ValueError as error:
        raise FormatError(str(error)) from None


def _read_text(file: BinaryIO) -> str:
    if file.seek(0, os.SEEK_END) > FILE_BYTES_MAX:
        raise FormatError(_TOO_LARGE)
    file.seek(0)
    return re.sub(r"\r\n?", "\n", decode_text(file.read()))


class TreeWriter:
    """Collects records and writes them as a configuration file when finished."""

    def __init__(self, write: Callable[[bytes], object], file_format: Format) -> None:
        self._write = write
        self._format = file_format
        self._tree: dict[str, Any] = {}
        self._bytes = 0

    def add(self, record: Record) -> None:
        if is_folder_marker(record) and not self._format.holds_folder_markers:
            return
        self._bytes += len(record.key) + len(record.value)
        if self._bytes > FILE_BYTES_MAX:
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
        name, *parts = [key] if self._format.is_flat else key.split("/", _EXPORT_DEPTH_MAX)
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
            text = format_yaml(self._tree)
        elif self._format is Format.TOML:
            text = tomli_w.dumps(self._tree)
        elif self._format is Format.PROPERTIES:
            text = format_properties(self._tree)
        else:
            text = "".join(format_env_line(name, value) for name, value in self._tree.items())
        self._write(text.encode())
