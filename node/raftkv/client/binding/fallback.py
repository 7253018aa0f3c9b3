"""Parses keys of which some are invalid, and takes the affected fields from a default."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import reduce
from math import inf
from types import NoneType
from typing import Final, Literal, NamedTuple, get_args

from raftkv.client.binding.model import Reading, read_keys
from raftkv.client.binding.supplied import Supplied, text_of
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
from raftkv.client.binding.validation import (
    Location,
    describe,
    find_faults,
    is_pydantic,
    validate_with,
)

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
        value = validate_with(model, best.data, best.replaced.supplied)
    except (Exception, SystemExit) as error:  # noqa: BLE001 - a validator can raise anything
        raise ValueError(describe(error)) from None
    fields = sorted("/".join(map(text_of, at)) for at, _ in best.replaced.walk())
    return value, best.unknown_keys, fields


class _Replaced:
    """The parts of an input that have been replaced, as a tree with the shape of that input."""

    def __init__(self) -> None:
        self.is_whole = False
        self.value = _ABSENT  # that of the default, if all of this part has been replaced
        self.parts: defaultdict[object, _Replaced] = defaultdict(_Replaced)

    def replace(self, value: object) -> None:
        self.is_whole, self.value = True, value
        self.parts.clear()

    def walk(self, at: tuple[object, ...] = ()) -> Iterator[tuple[tuple[object, ...], object]]:
        if self.is_whole:
            yield at, self.value
        for step, part in self.parts.items():
            yield from part.walk((*at, step))

    @property
    def supplied(self) -> Supplied:
        return {at: value for at, value in self.walk() if value is not _ABSENT}


class _Repair:
    """Replaces the faulty parts of a model's input, in rounds that each validate all of it.

    A round repairs only the first faulty field of a model, as one fault can cause another. The
    entries of a dict cannot see each other, so it repairs all of those. The number of rounds
    therefore depends on the model, and not on the number of keys.
    """

    def __init__(self, model: type, reading: Reading, default: object) -> None:
        self.data, self.unknown_keys = reading.data, reading.unknown_keys
        self.replaced = replaced = _Replaced()
        self._finds_all_faults = is_pydantic(model)
        is_rejected = is_hopeless = False
        try:
            while faults := _faults(model, self.data, replaced.supplied):
                repaired = self._repair(options_of(model), self.data, default, faults, replaced)
                if repaired is None:
                    raise _RejectedError  # noqa: TRY301
                self.data = repaired
        except _RejectedError as error:
            is_rejected, is_hopeless = True, isinstance(error, _RejectedDefaultError)
        self.cost = (inf if is_hopeless else sum(1 for _ in replaced.walk()), is_rejected)

    def _repair(
        self,
        options: list[Annotation],
        data: object,
        default: object,
        faults: list[Location],
        replaced: _Replaced,
    ) -> object | None:
        """Return ``data`` without the first of the faults, or None if all has to be replaced."""
        kind = _kind_of(options, data)
        if kind is None or not isinstance(data, dict):
            return None
        is_union = sum(option is not NoneType for option in options) > 1
        if has_fields(kind) and (is_union or not faults[0]):
            # The location does not distinguish the model's own validators from those of the
            # field that holds it, nor the members of a union from each other.
            faults = _faults(class_of(kind), data, replaced.supplied)
            if faults and not faults[0]:
                raise _RejectedError
        elif is_union and faults[0] and (label := faults[0][0]) not in map(text_of, data):
            # This is pydantic's label for the member of the union.
            faults = [fault[1:] for fault in faults if fault[:1] == (label,)]
        if not (faults and faults[0]):
            return None
        by_name: dict[str, list[Location]] = {}
        for fault in filter(None, faults):
            by_name.setdefault(fault[0], []).append(fault)
        if getattr(default, "__pydantic_root_model__", False):
            default = vars(default)["root"]
        if faults[0][0] in _field_names(kind):
            return self._repair_member(kind, data, default, by_name[faults[0][0]], replaced)
        return self._repair_entries(kind, data, default, by_name, replaced)

    def _repair_entries(
        self,
        kind: Annotation,
        data: dict[object, object],
        default: object,
        by_name: dict[str, list[Location]],
        replaced: _Replaced,
    ) -> object | None:
        """Repair each faulty entry of a dict, or each extra key of a model, as if it were alone."""
        fields = _field_names(kind)
        names = {text: n for n in reversed(data) for text in (text_of(n), str(n), repr(n))}
        entries = default if isinstance(default, Mapping) else {}
        keys = {text_of(key): key for key in reversed(list(entries))}
        if not self._finds_all_faults:  # msgspec stops at the first one
            for name, value in data.items():
                if str(name) not in by_name and name not in fields:
                    found = _faults(kind, {name: value}, {})
                    if found and found[0][:1] == (str(name),):
                        by_name[str(name)] = found
        repaired = dict(data)
        for number, (text, faults) in enumerate(by_name.items()):
            if text in fields:
                break
            name = names.get(text, text)
            key = keys.get(text_of(name), name)
            own_default = _only(entries, key) if entries else default
            try:
                entry = self._repair_member(kind, _only(data, name), own_default, faults, replaced)
            except _RejectedError:
                if number:
                    break  # the entries before it come first, so that the error is about this one
                raise
            if not isinstance(entry, dict):
                return None
            if name not in entry:
                repaired.pop(name, None)
            repaired |= entry
        return repaired

    def _repair_member(
        self,
        kind: Annotation,
        data: dict[object, object],
        default: object,
        faults: list[Location],
        within: _Replaced,
    ) -> object | None:
        """Like `_repair`, for faults that all lead into the same field or entry."""
        member = _member(kind, data, default, faults[0])
        path, replaced = member.paths[0], within.parts[member.step]
        if replaced.is_whole:
            if (without := _without(data, member.paths)) != data:
                # msgspec checks even a supplied value against its type. It is restored afterward.
                return without
            if _is_of_kind(default, kind):
                raise _RejectedDefaultError
            return None  # it is required, and the default has nothing for it
        if len(path) == 1:
            inner = [fault[1:] for fault in faults]
            part = self._repair(member.options, data.get(path[0]), member.default, inner, replaced)
            if part is not None:
                return data | {path[0]: part}
        replaced.replace(member.default)
        # The value is also in the input, for a model validator that runs before the fields.
        return _put(_without(data, member.paths[1:]), path, member.default)


def _only(entries: Mapping[object, object], key: object) -> dict[object, object]:
    return {key: entries[key]} if key in entries else {}


def _field_names(kind: Annotation) -> set[str]:
    """Return the names with which the location of a fault in one of the fields can start."""
    fields = fields_of(class_of(kind)) if has_fields(kind) else ()
    return {name for field in fields for name in (field.attribute, *field.names)}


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


def _faults(model: Annotation, data: object, supplied: Supplied) -> list[Location]:
    return list(_find_unreadable(data)) or find_faults(model, data, supplied)


def _find_unreadable(data: object, at: Location = ()) -> Iterator[Location]:
    for name, value in data.items() if isinstance(data, dict) else ():
        if isinstance(value, ValueError):
            yield (*at, text_of(name))
        elif isinstance(value, dict):
            yield from _find_unreadable(value, (*at, text_of(name)))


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
