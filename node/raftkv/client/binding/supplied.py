"""Keeps the values that a default supplies as they are, while the rest of a model is validated.

Those values are the output of the model's validators, which need not be valid as their input.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import copy, deepcopy
from functools import partial
from typing import Any, Final

import msgspec

#: Maps the attributes and dict keys that lead to a part of a model to the value of that part.
Supplied = Mapping[tuple[object, ...], object]

# A core schema of pydantic.
_Schema = dict[str, Any]

_GROUPS_OF_SCHEMAS: Final = ("choices", "definitions", "fields", "steps")


def text_of(name: object) -> str:
    """Return a dict's key as it is spelled in the store."""
    return str(getattr(name, "value", name))


def _by_step(supplied: Supplied) -> dict[object, Supplied]:
    """Return what is supplied within each field or entry."""
    parts: dict[object, dict[tuple[object, ...], object]] = {}
    for at, value in supplied.items():
        if at:
            parts.setdefault(at[0], {})[at[1:]] = value
    return dict(parts)


def _by_name(supplied: Supplied) -> dict[str, Supplied]:
    return {text_of(step): part for step, part in _by_step(supplied).items()}


def copied(value: Any) -> Any:  # noqa: ANN401
    """Copy as much as possible of a value that a validator may modify."""
    if type(value) is dict:
        return {name: copied(each) for name, each in value.items()}
    if type(value) is list:
        return list(map(copied, value))
    with suppress(Exception):  # such as for a lock
        return deepcopy(value)
    return value


def restored(value: Any, supplied: Supplied) -> Any:  # noqa: ANN401
    """Return ``value`` with the supplied parts, which code such as `__post_init__` may change."""
    if () in supplied:
        return supplied[()]
    if supplied and getattr(value, "__pydantic_root_model__", False):
        return value.model_copy(update={"root": restored(value.root, supplied)})
    original = value
    for step, inner in _by_step(supplied).items():
        is_entry = isinstance(value, dict) and (step in value or () in inner)
        if not is_entry and (
            not isinstance(step, str) or isinstance(value, Mapping) or not hasattr(value, step)
        ):
            continue
        if value is original:
            value = copy(value)  # a validator may have returned a shared object
        if is_entry:
            value[step] = restored(value.get(step), inner)
        else:
            is_struct = isinstance(value, msgspec.Struct)
            assign = msgspec.structs.force_setattr if is_struct else object.__setattr__
            assign(value, str(step), restored(getattr(value, str(step)), inner))
    return value


class PydanticValidator:
    """Validates as a pydantic model does, but skips the validators of the supplied fields.

    It wraps each field and dict entry in a copy of the model's core schema. A subclass could not
    reach nested models, nor treat two places that have the same type differently.
    """

    def __init__(self, model: Any, supplied: Supplied) -> None:  # noqa: ANN401
        import pydantic_core  # noqa: PLC0415 - only programs that use pydantic have it

        self._model = model
        self._supplied = _by_name(supplied)  # within the part that is being validated
        self._key: object = None  # of the dict entry that is being validated
        self._signals = (pydantic_core.PydanticOmit, pydantic_core.PydanticUseDefault)
        schema = self._rewritten(dict(model.__pydantic_core_schema__))
        try:
            # By default, pydantic takes a model's validator from its class, not from the schema.
            self._validator = pydantic_core.SchemaValidator(schema, _use_prebuilt=False)
        except TypeError:  # older versions lack the option
            self._validator = pydantic_core.SchemaValidator(schema)

    def validate(self, data: Any) -> object:  # noqa: ANN401
        if not getattr(self._model, "__pydantic_custom_init__", False) or type(data) is not dict:
            return self._validator.validate_python(data)
        # The model's own `__init__` validates with this attribute, and that replaces `__dict__`.
        instance = self._model.__new__(self._model)
        vars(instance)["__pydantic_validator__"] = self._validator
        instance.__init__(**data)
        return instance

    def _rewritten(self, schema: Any) -> Any:  # noqa: ANN401
        if isinstance(schema, list | tuple):
            return type(schema)(map(self._rewritten, schema))
        if not isinstance(schema, dict):
            return schema
        node = dict(schema)
        for key, part in schema.items():
            if key in _GROUPS_OF_SCHEMAS and isinstance(part, dict):
                node[key] = {name: self._rewritten(each) for name, each in part.items()}
            elif key in _GROUPS_OF_SCHEMAS or key.endswith("schema"):
                node[key] = self._rewritten(part)
        if node.get("type") in ("model-fields", "typed-dict"):
            for name, field in node["fields"].items():
                field["schema"] = _wrapped(field["schema"], partial(self._validate_part, name))
        elif node.get("type") == "dataclass-field":
            node["schema"] = _wrapped(node["schema"], partial(self._validate_part, node["name"]))
        elif "keys_schema" in node and "values_schema" in node:
            node["keys_schema"] = _wrapped(node["keys_schema"], self._validate_key)
            node["values_schema"] = _wrapped(node["values_schema"], self._validate_entry)
        return node

    def _validate_key(self, key: object, validate: Callable[[object], object]) -> object:
        self._key = key
        return validate(key)

    def _validate_entry(self, value: object, validate: Callable[[object], object]) -> object:
        return self._validate_part(self._key, value, validate)

    def _validate_part(
        self, step: object, value: object, validate: Callable[[object], object]
    ) -> object:
        outer = self._supplied
        inner = outer.get(text_of(step), {})
        self._supplied = _by_name(inner)
        try:
            return restored(None if () in inner else validate(value), copied(inner))
        except (Exception, SystemExit) as error:
            if isinstance(error, (ValueError, *self._signals)):
                raise
            # pydantic gives no location for other errors, such as a validator's `KeyError`.
            raise ValueError(str(error) or type(error).__name__) from None
        finally:
            self._supplied = outer


def _wrapped(schema: _Schema, function: Callable[..., object]) -> _Schema:
    if schema["type"] == "default":  # it only takes effect as the outermost schema
        return schema | {"schema": _wrapped(schema["schema"], function)}
    call = {"type": "no-info", "function": function}
    return {"type": "function-wrap", "function": call, "schema": schema}
