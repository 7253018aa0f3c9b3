"""Parses keys of which some are invalid, and takes the affected fields from a default."""

from collections.abc import Mapping
from functools import reduce
from math import inf
from types import NoneType
from typing import Final, Literal, NamedTuple, get_args

from raftkv.client.binding.model import Reading, read_keys
from raftkv.client.binding.supplied import Supplied, below, text_of
from raftkv.client.binding.types import (
    Annotation,
    InputPath,
    class_of,
    entry_options,
    fields_of,
    has_fields,
    is_mapping,
    options_of,
    origin_of,
)
from raftkv.client.binding.validation import Location, describe, find_fault, validate_with

_ABSENT: Final = object()


class _RejectedError(Exception):
    """A model rejects the combination of its fields."""


class _RejectedDefaultError(_RejectedError):
    """A required field is still invalid with the value from the default."""


class _Member(NamedTuple):
    """A field of a model, or an entry of a dict."""

    step: object  # its attribute, or its key in the default
    paths: tuple[InputPath, ...]  # where the input may have it, the faulty place first
    options: list[Annotation]
    default: object  # what the given default has here, or `_ABSENT`


def parse_with_default[Model](
    model: type[Model], stored: Mapping[str, bytes], default: Model
) -> tuple[Model, frozenset[str], list[str]]:
    """Return the settings, the keys that match no field, and the fields taken from ``default``.

    Raises:
        ValueError: the model rejects the resulting combination.
    """
    if not stored:  # as during an outage, no key contradicts the default
        return default, frozenset(), ["all fields"]
    # As in `parse_settings`, validators may expect numbers or text. The right reading is the one
    # in which fewer fields are invalid, even if the model then rejects their combination.
    readings = [read_keys(model, stored, converts_text=each) for each in (True, False)]
    best = min((_Repair(model, each, default) for each in readings), key=lambda each: each.cost)
    try:
        value = validate_with(model, best.data, best.supplied)
    except (Exception, SystemExit) as error:  # noqa: BLE001 - a validator can raise anything
        raise ValueError(describe(error)) from None
    return value, best.unknown_keys, sorted("/".join(map(text_of, at)) for at in best.replaced)


class _Repair:
    """Replaces the faulty parts of a model's input, one at a time, as one can cause another."""

    def __init__(self, model: type, reading: Reading, default: object) -> None:
        self.data, self.unknown_keys = reading.data, reading.unknown_keys
        self.replaced: dict[tuple[object, ...], object] = {}  # with the default's value, if any
        self.cost: tuple[float, bool]
        try:
            while (
                fault := _find_unreadable(self.data) or find_fault(model, self.data, self.supplied)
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

    @property
    def supplied(self) -> Supplied:
        return {at: value for at, value in self.replaced.items() if value is not _ABSENT}

    def _repair(
        self,
        options: list[Annotation],
        data: object,
        default: object,
        fault: Location,
        at: tuple[object, ...],
    ) -> object | None:
        """Return ``data`` without the fault, or None if all of it has to be replaced."""
        kind = _kind_of(options, data)
        if kind is None or not isinstance(data, dict):
            return None
        is_union = sum(option is not NoneType for option in options) > 1
        if has_fields(kind) and (is_union or not fault):
            # The location does not distinguish the model's own validators from those of the
            # field that holds it, nor the members of a union from each other.
            supplied = below(self.supplied, *at)
            own_fault = _find_unreadable(data) or find_fault(class_of(kind), data, supplied)
            if own_fault == ():
                raise _RejectedError
            fault = own_fault or ()
        elif is_union and fault and fault[0] not in map(text_of, data):
            fault = fault[1:]  # pydantic's label for the member of the union
        if not fault:
            return None
        member = _member(kind, data, default, fault)
        path, at = member.paths[0], (*at, member.step)
        without = _without(data, member.paths)
        if at in self.replaced:
            if without != data:
                # msgspec checks even a supplied value against its type. It is restored afterward.
                return without
            if _is_of_kind(default, kind):
                raise _RejectedDefaultError
            return None  # it is required, and the default has nothing for it
        if len(path) == 1:
            part = self._repair(member.options, data.get(path[0]), member.default, fault[1:], at)
            if part is not None:
                return data | {path[0]: part}
        self.replaced = {each: v for each, v in self.replaced.items() if each[: len(at)] != at}
        self.replaced[at] = member.default
        # The value is also in the input, for a model validator that runs before the fields.
        return _put(_without(data, member.paths[1:]), path, member.default)


def _without(data: object, paths: tuple[InputPath, ...]) -> object:
    return reduce(_put, paths, data)


def _put(data: object, path: InputPath, value: object = _ABSENT) -> object:
    """Return ``data`` with ``value`` at ``path``. Without a value, remove what is there."""
    if not path:
        return value
    # pydantic also finds an index in a dict, which can have gaps.
    entries = dict(
        enumerate(data)
        if isinstance(data, list)
        else data.items()
        if isinstance(data, dict)
        else ()
    )
    part = _put(entries.get(path[0], _ABSENT), path[1:], value)
    if part is not _ABSENT:
        entries[path[0]] = part
    elif entries.pop(path[0], _ABSENT) is _ABSENT:
        return data
    is_list = isinstance(data, list) and list(entries) == list(range(len(entries)))
    return list(entries.values()) if is_list else entries


def _find_unreadable(data: object) -> Location:
    for name, value in data.items() if isinstance(data, dict) else ():
        if (inner := _find_unreadable(value)) or isinstance(value, ValueError):
            return (text_of(name), *inner)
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


def _member(
    kind: Annotation, data: Mapping[object, object], default: object, fault: Location
) -> _Member:
    """Return the member of ``kind`` that ``fault`` leads into."""
    if getattr(default, "__pydantic_root_model__", False):
        default = vars(default)["root"]
    entries = default if isinstance(default, Mapping) else {}
    fields = fields_of(class_of(kind)) if has_fields(kind) else ()
    matches = [
        (field, path)
        for field in fields
        for path in field.paths
        if all(str(step) == name for step, name in zip(path, fault, strict=False))
    ] or [(field, path) for field in fields if field.attribute == fault[0] for path in field.paths]
    if not matches and any(fault[0] in field.names for field in fields):
        return _Member("/".join(fault), (fault,), [], _ABSENT)  # next to those of an `AliasPath`
    if not matches:
        name = next((n for n in data if fault[0] in (text_of(n), str(n), repr(n))), fault[0])
        key = next((key for key in entries if text_of(key) == text_of(name)), name)
        return _Member(key, ((name,),), entry_options([kind]), entries.get(key, _ABSENT))
    field, path = next((each for each in matches if each[1][0] in data), matches[0])
    value = entries.get(field.attribute, _ABSENT)
    if class_of(kind) in type(default).__mro__:
        value = getattr(default, field.attribute, _ABSENT)
    paths = (path, *(each for each in field.paths if each != path))
    return _Member(field.attribute, paths, options_of(field.annotation), value)


def _is_of_kind(default: object, kind: Annotation) -> bool:
    # `isinstance` raises an error for a `TypedDict`.
    return isinstance(default, Mapping) or class_of(kind) in type(default).__mro__
