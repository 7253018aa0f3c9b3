"""Parsing of stored keys into a dataclass or a pydantic model, without importing pydantic.

Values are text, so each field's type decides how its value is read: a `str` field keeps "007"
as it is, and a `list` field parses JSON. msgspec or pydantic then converts and validates.
"""

import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from types import NoneType
from typing import Any, Literal, NamedTuple

from raftkv.client.binding.scalars import read_scalar
from raftkv.client.binding.types import (
    Annotation,
    Field,
    class_of,
    element_options,
    entry_options,
    fields_by_name,
    fields_of,
    has_fields,
    is_mapping,
    is_model,
    is_sequence,
    options_of,
    origin_of,
)
from raftkv.client.binding.validation import describe, validate
from raftkv.text_files import decode_text

# Maps a path, relative to a folder, to its value.
_Keys = Mapping[str, bytes]


class _Number(str):
    """A number in a JSON value, as it is spelled: `1.10` in a `list[str]` must not lose its 0."""

    __slots__ = ()


class Reading(NamedTuple):
    """The input for a model's validation."""

    data: object
    unknown_keys: frozenset[str]
    errors: list[ValueError]  # each also stands in ``data``, for the value that could not be read


def check_model(model: object) -> None:
    """Raise TypeError unless ``model`` is a dataclass or a pydantic model with usable types."""
    if not is_model(model):
        raise TypeError(f"model must be a dataclass or a pydantic model class, not {model!r}")
    fields_of(model)


def parse_settings[Model](model: type[Model], stored: _Keys) -> tuple[Model, frozenset[str]]:
    """Return the parsed settings, and the keys that match no field.

    Raises:
        ValueError: a key is missing or invalid. The message names it.
    """
    try:
        return _parse(model, read_keys(model, stored, converts_text=True))
    except (Exception, SystemExit) as error:  # noqa: BLE001 - a validator can raise anything
        # A pydantic validator that runs before the conversion may expect text, as from a variable.
        with suppress(Exception, SystemExit):
            return _parse(model, read_keys(model, stored, converts_text=False))
        raise ValueError(describe(error)) from None


def read_keys(model: type, stored: _Keys, *, converts_text: bool) -> Reading:
    reader = _Reader(converts_text=converts_text)
    data = reader.folder(options_of(model), stored, "", None)
    return Reading(data, frozenset(reader.unknown), reader.errors)


def _parse[Model](model: type[Model], reading: Reading) -> tuple[Model, frozenset[str]]:
    if reading.errors:
        raise reading.errors[0]
    return validate(model, reading.data), reading.unknown_keys


class _Reader:
    """Turns keys into the dicts, lists and scalars that a parser would make of their file.

    Throughout, ``options`` are the types that a value may have, and ``path`` is its key.
    """

    def __init__(self, *, converts_text: bool) -> None:
        self._converts_text = converts_text
        self.unknown: set[str] = set()
        self.errors: list[ValueError] = []

    def folder(self, options: list[Annotation], keys: _Keys, path: str, default: object) -> object:
        """Read keys as the fields of a model or the entries of a dict, on top of ``default``."""
        models = [class_of(option) for option in options if has_fields(option)]
        if models:
            return self._model(models, keys, path, default)
        entries = entry_options(options)
        data = dict(default) if isinstance(default, Mapping) else {}
        names = {str(getattr(name, "value", name)): name for name in data}
        if Any in entries or any(map(is_mapping, entries)):
            children = _children(keys)
        else:  # a name such as `text/html` is not a path
            children = {
                key: {"": value} for key, value in keys.items() if not _is_marker(key, value)
            }
        for name, child in children.items():
            entry = names.get(name, name)
            data[entry] = self._child(entries, child, path + name, data.get(entry))
        return data

    def _model(self, models: list[type], keys: _Keys, path: str, default: object) -> object:
        fields = fields_by_name(*models)
        inherited = _given_values(default)
        data: dict[str, object] = {}
        for name, child in _children(_with_field_names(keys, fields)).items():
            known = name if name in fields else name.replace("-", "_")
            if not (matching := fields.get(known)):
                # Passed on as text, so that pydantic's `extra` setting applies.
                data[name] = child.get("", b"").decode(errors="replace")
                if getattr(models[0], "model_config", {}).get("extra") != "allow":
                    self.unknown.add(path + name)
                continue
            if known in data:
                data[known] = self._unreadable(f"{path}{name} is set by more than one key")
                continue
            field = matching[0]
            old = next((inherited.pop(each) for each in field.names if each in inherited), ...)
            if old is ...:
                old = None if child.get("") else field.default()
            data[known] = self._child(_options_of_all(matching), child, path + name, old)
        if len(models) > 1 and _selects_another_model(data, default):
            return data
        return inherited | data

    def _child(self, options: list[Annotation], keys: _Keys, path: str, default: object) -> object:
        """Read a key, which ``keys`` names "", or the folder of the same name."""
        # The empty key of a section without lines stays in the store until it is pruned.
        is_left_over = len(keys) > 1 and keys.get("") == b"" and any(map(is_mapping, options))
        if "" not in keys or is_left_over:
            return self.folder(options, keys, f"{path}/", default)
        if keys == {"": b""} and self._is_section(options):
            return self._empty_section(options, path, default)
        if len(keys) > 1:
            return self._unreadable(f"{path} is set by more than one key")
        if bytes in options:
            return None if NoneType in options and keys[""] in (b"null", b"~") else keys[""]
        try:
            return self._text(options, _decode(keys[""], is_text=str in options))
        except ValueError as error:
            return self._unreadable(f"{path}: {error}")

    def _unreadable(self, message: str) -> ValueError:
        self.errors.append(ValueError(message))
        return self.errors[-1]

    def _is_section(self, options: list[Annotation]) -> bool:
        """Return whether an empty value can only be a section whose lines are all commented out."""
        return self._converts_text and all(is_mapping(o) or is_sequence(o) for o in options)

    def _empty_section(self, options: list[Annotation], path: str, default: object) -> object:
        is_folder = any(map(is_mapping, options))
        return self.folder(options, {}, f"{path}/", default) if is_folder else []

    def _text(self, options: list[Annotation], text: str) -> object:
        is_expected = {"[": is_sequence, "{": is_mapping}.get(text.lstrip()[:1])
        if is_expected is not None and (Any in options or any(map(is_expected, options))):
            try:
                return self._json(options, json.loads(text, parse_int=_Number, parse_float=_Number))
            except ValueError:
                if Any not in options and str not in options:
                    raise
        return read_scalar(options, text, converts_numbers=self._converts_text)

    def _json(self, options: list[Annotation], value: object) -> object:
        """Read a part of a JSON value, in which `apply` quotes whatever is not a JSON literal."""
        match value:
            case list():
                return [self._json(element_options(options, at), v) for at, v in enumerate(value)]
            case dict():
                return {n: self._json(_member_options(options, n), v) for n, v in value.items()}
            case "" if self._is_section(options):
                return self._empty_section(options, "", None)
            case None if str not in options:
                return None
            case _Number() | bool() | None:
                text = str(value) if isinstance(value, str) else json.dumps(value)
            case "~" | "Null" | "NULL" if NoneType in options:
                return None
            case str() if not (str in options or Any in options or bytes in options):
                text = value
            case _:
                return value
        return read_scalar(options, text, converts_numbers=self._converts_text)


def _decode(value: bytes, *, is_text: bool) -> str:
    if is_text:  # it may contain NUL, which would be taken for a sign of UTF-16
        with suppress(UnicodeDecodeError):
            return value.decode("utf-8-sig")
    return decode_text(value)


def _is_marker(key: str, value: bytes) -> bool:
    """Tools such as Consul's UI create empty keys that stand for folders."""
    return not value and key[-1:] in ("", "/")


def _children(keys: _Keys) -> dict[str, dict[str, bytes]]:
    """Group keys by their first segment: `{"db/port": v}` becomes `{"db": {"port": v}}`."""
    children: dict[str, dict[str, bytes]] = {}
    for key, value in keys.items():
        name, slash, subkey = key.partition("/")
        if key and not _is_marker(key, value) and (subkey or not slash):
            children.setdefault(name, {})[subkey] = value
    return children


def _with_field_names(keys: _Keys, names: Collection[str]) -> _Keys:
    """Rename keys in the style of a `.env` file: `DB__PORT` becomes `db/PORT`.

    A key that is spelled like its field takes precedence, and the other one remains unknown.
    """
    by_upper_case = {name.upper(): name for name in names}
    renamed = dict(keys)
    taken = {key.replace("-", "_") for key in keys}
    for key, value in keys.items():
        head = key.partition("/")[0]
        if head in names:
            continue
        path = key if head in by_upper_case else key.replace("__", "/", 1)
        head, slash, subkey = path.partition("/")
        name = head if head in names else by_upper_case.get(head)
        if name is not None and name + slash + subkey not in taken:
            del renamed[key]
            renamed[name + slash + subkey] = value
    return renamed


def _given_values(default: object) -> dict[str, object]:
    """Return the input that recreates a default such as `Database(host="db.example.com")`."""
    if isinstance(default, Mapping):
        return dict(default)
    model: Annotation = type(default)
    if not has_fields(model):
        return {}
    given = getattr(default, "model_fields_set", None)
    declared = getattr(default, "__dataclass_fields__", {})
    values = dict(getattr(default, "model_extra", None) or {})
    for field in fields_of(model):
        if field.attribute in declared and not declared[field.attribute].init:
            continue
        value = getattr(default, field.attribute)
        # Leaving out the others keeps pydantic's validators from running on their own results.
        if given is None or field.attribute in given or _is_literal(field):
            values[field.names[0]] = value
    return values


def _selects_another_model(data: Mapping[str, object], default: object) -> bool:
    """Return whether a key such as `kind` selects another member of a union than the default."""
    model: Annotation = type(default)
    return has_fields(model) and any(
        name in data and data[name] != getattr(default, field.attribute)
        for field in filter(_is_literal, fields_of(model))
        for name in field.names
    )


def _is_literal(field: Field) -> bool:
    return origin_of(field.annotation) is Literal


def _options_of_all(fields: list[Field]) -> list[Annotation]:
    return [option for field in fields for option in options_of(field.annotation)]


def _member_options(options: list[Annotation], name: str) -> list[Annotation]:
    fields = fields_by_name(*(class_of(each) for each in options if has_fields(each)))
    return _options_of_all(fields.get(name, [])) or entry_options(options)
