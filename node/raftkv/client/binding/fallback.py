"""Parses keys of which some are invalid, and takes the affected fields from a default."""

from collections.abc import Mapping
from math import inf
from types import NoneType
from typing import Any, Literal, NamedTuple, get_args

from raftkv.client.binding.model import Reading, given_values, read_keys
from raftkv.client.binding.types import (
    Annotation,
    class_of,
    entry_options,
    fields_of,
    has_fields,
    is_mapping,
    options_of,
    origin_of,
)
from raftkv.client.binding.validation import Location, describe, find_fault, validate


class _RejectedError(Exception):
    """A model rejects the combination of its fields."""


class _RejectedDefaultError(_RejectedError):
    """A field is still invalid with the value from the default."""


class _Member(NamedTuple):
    """A field of a model, or an entry of a dict."""

    names: tuple[object, ...]  # those that the input may use, the preferred one first
    options: list[Annotation]
    default: object = None  # what the given default has here
    replacement: Mapping[object, object] = {}  # the input that recreates that


def parse_with_default[Model](
    model: type[Model], stored: Mapping[str, bytes], default: Model
) -> tuple[Model, frozenset[str], list[str]]:
    """Return the settings, the keys that match no field, and the fields taken from ``default``.

    Raises:
        ValueError: the model rejects the resulting combination.
    """
    # As in `parse_settings`, validators may expect numbers or text. The right reading is the one
    # in which fewer fields are invalid, even if the model then rejects their combination.
    repairs = [
        _Repair(model, read_keys(model, stored, converts_text=converts_text), default)
        for converts_text in (True, False)
    ]
    best = min(repairs, key=lambda each: each.cost)
    try:
        value = validate(model, best.data)
    except (Exception, SystemExit) as error:  # noqa: BLE001 - a validator can raise anything
        raise ValueError(describe(error)) from None
    return value, best.unknown_keys, sorted("/".join(each) for each in best.replaced)


class _Repair:
    """Replaces the faulty parts of a model's input, one at a time, as one can cause another."""

    def __init__(self, model: type, reading: Reading, default: object) -> None:
        self.data, self.unknown_keys = reading.data, reading.unknown_keys
        self.replaced: set[Location] = set()
        self.cost: tuple[float, bool]
        try:
            while (
                fault := _find_unreadable(self.data) or find_fault(model, self.data)
            ) is not None:
                repaired = self._repair(options_of(model), self.data, default, fault, ())
                if repaired is None:
                    raise _RejectedError  # noqa: TRY301
                self.data = repaired
        except _RejectedDefaultError:
            self.cost = (inf, True)
        except _RejectedError:
            self.cost = (len(self.replaced), True)
        else:
            self.cost = (len(self.replaced), False)

    def _repair(
        self,
        options: list[Annotation],
        data: object,
        default: object,
        fault: Location,
        at: Location,
    ) -> dict[object, object] | None:
        """Return ``data`` without the fault, or None if all of it has to be replaced."""
        kind = _kind_of(options, data)
        if kind is None or not isinstance(data, dict):
            return None
        is_union = sum(option is not NoneType for option in options) > 1
        if has_fields(kind) and (is_union or not fault):
            # The location does not tell the model's own validators from those of the field that
            # holds it, nor the members of a union from each other.
            own_fault = _find_unreadable(data) or find_fault(class_of(kind), data)
            if own_fault == ():
                raise _RejectedError
            fault = own_fault or ()
        elif is_union and fault and fault[0] not in map(_text, data):
            fault = fault[1:]  # pydantic's label for the member of the union
        if not fault:
            return None
        member = _member(kind, data, default, fault[0])
        name = next((name for name in member.names if name in data), member.names[0])
        at += (_text(name),)
        if at in self.replaced:
            if _is_of_kind(default, kind):
                raise _RejectedDefaultError
            return None  # it is required, and the default has nothing for it
        part = self._repair(member.options, data.get(name), member.default, fault[1:], at)
        if part is not None:
            return data | {name: part}
        self.replaced = {each for each in self.replaced if each[: len(at)] != at} | {at}
        return {n: v for n, v in data.items() if n not in member.names} | dict(member.replacement)


def _find_unreadable(data: object) -> Location:
    for name, value in data.items() if isinstance(data, dict) else ():
        if (inner := _find_unreadable(value)) or isinstance(value, ValueError):
            return (_text(name), *inner)
    return ()


def _kind_of(options: list[Annotation], data: object) -> Annotation | None:
    """Return the only model or dict type that ``data`` can be meant for."""
    kinds = [option for option in options if is_mapping(option)]
    if len(kinds) > 1 and isinstance(data, dict):
        kinds = [kind for kind in kinds if _matches_literals(kind, data)]
    return kinds[0] if len(kinds) == 1 else None


def _matches_literals(kind: Annotation, data: Mapping[str, object]) -> bool:
    return not has_fields(kind) or all(
        data[name] in get_args(field.annotation)
        for field in fields_of(class_of(kind))
        if origin_of(field.annotation) is Literal
        for name in field.names
        if name in data
    )


def _member(kind: Annotation, data: Mapping[object, object], default: Any, step: str) -> _Member:  # noqa: ANN401
    if getattr(default, "__pydantic_root_model__", False):
        default = default.root
    fields = fields_of(class_of(kind)) if has_fields(kind) else ()
    field = next((each for each in fields if step in each.names), None) or next(
        (each for each in fields if step == each.attribute), None
    )
    if field is None:
        name = next((name for name in data if step in (_text(name), str(name), repr(name))), step)
        entries = default.items() if isinstance(default, Mapping) else ()
        found = next(({name: value} for key, value in entries if _text(key) == _text(name)), {})
        return _Member((name,), entry_options([kind]), found.get(name), found)
    options, name = options_of(field.annotation), field.names[0]
    if not _is_of_kind(default, kind):
        return _Member(field.names, options)
    given = given_values(default)
    value = given.get(name, getattr(default, field.attribute, None))
    # The model's own default is left to the model, which does not validate it.
    is_needed = name in given and (value is None or value != field.default())
    return _Member(field.names, options, value, {name: value} if is_needed else {})


def _is_of_kind(default: object, kind: Annotation) -> bool:
    # `isinstance` raises an error for a `TypedDict`.
    return isinstance(default, Mapping) or class_of(kind) in type(default).__mro__


def _text(name: object) -> str:
    return str(getattr(name, "value", name))
