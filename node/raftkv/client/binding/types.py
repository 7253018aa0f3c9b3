"""Inspection of dataclasses, pydantic models and type annotations, without importing pydantic."""

import dataclasses
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NamedTuple,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec
from typing_extensions import is_typeddict

#: A class or a typing construct, such as `list[int]`.
Annotation = Any

#: The keys and indexes that lead to a value in a model's input. Only an `AliasPath` has several.
InputPath = tuple[Any, ...]

_CACHED_MODELS: Final = 256


class Field(NamedTuple):
    attribute: str
    paths: tuple[InputPath, ...]  # where the model looks in its input, the preferred place first
    annotation: Annotation
    default: Callable[[], object]  # returns None if the field has no default

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(path[0] for path in self.paths)


def origin_of(annotation: Annotation) -> Annotation:
    """Call `get_origin`, whose overloads would narrow the result for an argument of type `Any`."""
    return get_origin(annotation)


def options_of(annotation: Annotation, variables: Mapping[object, object] = {}) -> list[Annotation]:
    """Return the members of a union, looking through aliases and wrappers such as `Annotated`."""
    origin, arguments = origin_of(annotation), get_args(annotation)
    base = origin or annotation
    if isinstance(annotation, TypeVar):
        return options_of(variables.get(annotation, Any))
    if origin is Annotated:
        return options_of(arguments[0], variables)
    if origin in (Union, UnionType):
        return [option for member in arguments for option in options_of(member, variables)]
    if type(base).__name__ == "TypeAliasType":  # typing and typing_extensions each have the class
        return options_of(base.__value__, dict(zip(base.__type_params__, arguments, strict=False)))
    if hasattr(annotation, "__supertype__"):  # NewType
        return options_of(annotation.__supertype__)
    if getattr(annotation, "__pydantic_root_model__", False):
        return options_of(annotation.model_fields["root"].annotation)
    if hasattr(base, "get_secret_value"):
        return options_of(arguments[0] if arguments else bytes if "Bytes" in base.__name__ else str)
    if variables and (parameters := getattr(annotation, "__parameters__", ())):
        return [annotation[tuple(variables.get(each, Any) for each in parameters)]]
    if origin is Literal and None in arguments:
        return [annotation, NoneType]
    is_unknown = annotation is object or not (origin or isinstance(annotation or NoneType, type))
    return [Any if is_unknown else annotation or NoneType]


def class_of(annotation: Annotation) -> type:
    """Return `list` for `list[int]`, and `object` for a construct that has no class."""
    kind = origin_of(annotation) or annotation
    return kind if isinstance(kind, type) else object


def is_model(annotation: Annotation) -> bool:
    return isinstance(annotation, type) and (
        dataclasses.is_dataclass(annotation) or hasattr(annotation, "__pydantic_validator__")
    )


def has_fields(annotation: Annotation) -> bool:
    kind = class_of(annotation)
    return is_model(kind) or is_typeddict(kind) or issubclass(kind, msgspec.Struct)


def is_mapping(annotation: Annotation) -> bool:
    return has_fields(annotation) or issubclass(class_of(annotation), Mapping)


def is_sequence(annotation: Annotation) -> bool:
    kind = class_of(annotation)
    is_text = issubclass(kind, str | bytes | bytearray)
    return issubclass(kind, Collection) and not is_text and not is_mapping(annotation)


def entry_options(options: list[Annotation]) -> list[Annotation]:
    """Return the types that the values of a dict can have."""
    entry_types = [get_args(each)[-1] for each in options if is_mapping(each) and get_args(each)]
    return [option for each in entry_types for option in options_of(each)] or [Any]


def element_options(options: list[Annotation], position: int) -> list[Annotation]:
    """Return the types that an element of a list, set or tuple can have."""
    found: list[Annotation] = []
    for option in filter(is_sequence, options):
        kind, arguments = class_of(option), get_args(option)
        if hasattr(kind, "_fields"):  # NamedTuple
            arguments = tuple(get_type_hints(kind).values())
        at = position if issubclass(kind, tuple) and ... not in arguments else 0
        found += options_of(arguments[at]) if at < len(arguments) else [Any]
    return found or [Any]


@lru_cache(_CACHED_MODELS)
def fields_of(model: Annotation) -> tuple[Field, ...]:
    if hasattr(model, "__pydantic_validator__"):
        config = getattr(model, "model_config", None) or getattr(model, "__pydantic_config__", {})
        infos = getattr(model, "model_fields", None) or getattr(model, "__pydantic_fields__", {})
        return tuple(_pydantic_field(name, info, config) for name, info in infos.items())
    hints = get_type_hints(model)
    if is_typeddict(model):
        return tuple(Field(name, ((name,),), hint, lambda: None) for name, hint in hints.items())
    declared: Collection[Any] = (
        msgspec.structs.fields(model)
        if issubclass(model, msgspec.Struct)
        else dataclasses.fields(model)
    )
    return tuple(
        Field(
            each.name,
            ((getattr(each, "encode_name", each.name),),),
            hints[each.name],
            partial(_declared_default, each),
        )
        for each in declared
    )


@lru_cache(_CACHED_MODELS)
def fields_by_name(*models: Annotation) -> Mapping[str, list[Field]]:
    """Return the fields of the models that read each name of the input."""
    found: dict[str, list[Field]] = {}
    for model in models:
        for field in fields_of(model):
            for name in dict.fromkeys(field.names):
                found.setdefault(name, []).append(field)
    return found


def _declared_default(field: Any) -> object:  # noqa: ANN401 - of dataclasses or of msgspec
    default = field.default_factory() if callable(field.default_factory) else field.default
    return None if default is dataclasses.MISSING or default is msgspec.NODEFAULT else default


def _pydantic_field(name: str, info: Any, config: Mapping[str, object]) -> Field:  # noqa: ANN401
    alias = info.validation_alias or name
    # An alias is a name, an AliasPath, or an AliasChoices of either.
    paths = [getattr(each, "path", [each]) for each in getattr(alias, "choices", [alias])]
    if config.get("validate_by_alias") is False:
        paths = []
    if config.get("populate_by_name") or config.get("validate_by_name") or not paths:
        paths.append([name])
    annotation = info.annotation
    if any(type(each).__name__ == "Json" for each in info.metadata):  # pydantic parses the text
        annotation = str
    if all(len(path) > 1 for path in paths):
        annotation = Any

    def default() -> object:
        with suppress(ValueError):  # a factory that needs the other fields
            return None if info.is_required() else info.get_default(call_default_factory=True)
        return None

    return Field(name, tuple(map(tuple, paths)), annotation, default)
