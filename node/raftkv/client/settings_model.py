"""Parsing of stored keys into a dataclass or a pydantic model, without importing pydantic.

Values are text, so each field's type decides how its value is read: a `str` field keeps "007"
as it is, and a `list` field parses JSON. msgspec or pydantic then converts and validates.
"""

import dataclasses
import json
from collections.abc import Collection, Mapping
from pathlib import PurePath
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

from raftkv.text_files import decode_text

Model = TypeVar("Model")
# Maps a path, relative to a folder, to its value.
_Keys = Mapping[str, bytes]

_BOOLEANS: Final = {
    **dict.fromkeys(("true", "yes", "on", "1"), True),
    **dict.fromkeys(("false", "no", "off", "0"), False),
}


def check_model(model: object) -> None:
    """Raise TypeError unless ``model`` is a dataclass or a pydantic model with usable types."""
    if not _is_model(model):
        raise TypeError(f"model must be a dataclass or a pydantic model class, not {model!r}")
    _fields(model)


def parse_settings(model: type[Model], stored: _Keys) -> tuple[Model, frozenset[str]]:
    """Return the parsed settings, and the keys that match no field.

    Raises:
        ValueError: a key is missing or invalid. The message names it.
    """
    unknown: set[str] = set()
    # Tools such as Consul's UI create empty keys that stand for folders.
    keys = {key: value for key, value in stored.items() if key and not key.endswith("/")}
    try:
        data = _read_folder(model, keys, "", unknown)
        validator = getattr(model, "__pydantic_validator__", None)
        if validator is not None:
            return validator.validate_python(data), frozenset(unknown)
        return msgspec.convert(data, model, strict=False, dec_hook=_to_path), frozenset(unknown)
    except Exception as error:  # noqa: BLE001 - the model's own validators can raise anything
        raise ValueError(_describe(error)) from None


def _read_folder(annotation: object, keys: _Keys, path: str, unknown: set[str]) -> object:
    """Read the keys of a folder as the fields of a model or the entries of a dict."""
    options = _options(annotation)
    model = next(filter(_is_model, options), None)
    fields = {} if model is None else _fields(model)
    entry_type = next((get_args(o)[1] for o in options if len(get_args(o)) == 2), Any)

    children: dict[str, dict[str, bytes]] = {}
    for key, value in keys.items():
        name, _, subkey = key.partition("/")
        children.setdefault(name, {})[subkey] = value
    data: dict[str, object] = {}
    for name, child in children.items():
        field = name if model is None or name in fields else name.replace("-", "_")
        if model is not None and field not in fields:
            # Passed on as text, so that pydantic's `extra` setting applies.
            data[name] = child.get("", b"").decode(errors="replace")
            if getattr(model, "model_config", {}).get("extra") != "allow":
                unknown.add(path + name)
        elif field in data or ("" in child and len(child) > 1):
            raise ValueError(f"{path}{name} is set by more than one key")
        elif "" in child:
            data[field] = _read_value(fields.get(field, entry_type), child[""], path + name)
        else:
            data[field] = _read_folder(
                fields.get(field, entry_type), child, f"{path}{name}/", unknown
            )
    return data


def _read_value(annotation: object, value: bytes, path: str) -> object:
    options = _options(annotation)
    if bytes in options:
        return value
    try:
        text = decode_text(value)
        if str in options or Any in options:
            return text
        text = text.strip()
        if NoneType in options and text.lower() in ("", "null"):
            return None
        if bool in options and text.lower() in _BOOLEANS:
            return _BOOLEANS[text.lower()]
        if any(map(_is_structured, options)) and text.startswith(("[", "{")):
            return json.loads(text)
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None
    choices = (c for o in options if get_origin(o) is Literal for c in get_args(o))
    return next((choice for choice in choices if str(choice) == text), text)


def _options(annotation: object) -> list[Any]:
    """Return the members of a union, without `Annotated` wrappers."""
    origin = get_origin(annotation)
    if origin is Annotated:
        return _options(get_args(annotation)[0])
    if origin in (Union, UnionType):
        return [option for member in get_args(annotation) for option in _options(member)]
    return [annotation]


def _is_model(annotation: object) -> bool:
    return isinstance(annotation, type) and (
        dataclasses.is_dataclass(annotation) or hasattr(annotation, "__pydantic_validator__")
    )


def _is_structured(annotation: object) -> bool:
    kind = get_origin(annotation) or annotation
    if not isinstance(kind, type) or issubclass(kind, (str, bytes)):
        return False
    return _is_model(kind) or issubclass(kind, Collection)


def _fields(model: Any) -> dict[str, object]:  # noqa: ANN401 - two unrelated kinds of classes
    """Map each field's input name, which is its alias if it has one, to its type."""
    if hasattr(model, "model_fields"):
        return {
            field.validation_alias if isinstance(field.validation_alias, str) else name: (
                field.annotation
            )
            for name, field in model.model_fields.items()
        }
    hints = get_type_hints(model)
    return {field.name: hints[field.name] for field in dataclasses.fields(model)}


def _to_path(kind: type, value: object) -> object:
    if issubclass(kind, PurePath) and isinstance(value, str):
        return kind(value)
    raise NotImplementedError(f"fields of type {kind.__name__} are not supported")


def _describe(error: Exception) -> str:
    """Describe a validation error. pydantic's own text would put the values into logs."""
    if not hasattr(error, "errors"):
        return str(error) or type(error).__name__
    problems = error.errors()
    return "; ".join(f"{'/'.join(map(str, each['loc']))}: {each['msg']}" for each in problems)
