"""Validates parsed settings with pydantic or msgspec, and names the key that is at fault."""

import re
from bisect import bisect_left
from collections.abc import Callable
from contextlib import suppress
from pathlib import PurePath
from typing import Any, Final

import msgspec

from raftkv.client.binding.supplied import PydanticValidator, Supplied, copied, restored
from raftkv.client.binding.types import Annotation

#: The names that lead to a part of a model's input. It is empty for the model as a whole.
Location = tuple[str, ...]

# msgspec leaves out the keys of dicts: "Expected `int`, got `str` - at `$.pools[...].size`". If the
# key itself is invalid, the message ends in "at `key` in `$.pools`".
_MESSAGE: Final = re.compile(
    r"(?P<problem>.*) - at (?P<in_key>`key` in )?`\$(?P<path>.*)`", re.DOTALL
)
_STEP: Final = re.compile(r"\[(?:\d+|\.\.\.)\]|\.[^.\[]+")
_ENTRY: Final = "[...]"
_ABOUT_A_FIELD: Final = re.compile(r"Object (?:missing required|contains unknown) field `(.*?)`")


def validate[Model](model: type[Model], data: object) -> Model:
    validator = getattr(model, "__pydantic_validator__", None)
    if validator is not None:
        validated: Model = validator.validate_python(data)
        return validated
    try:
        return _convert(model, data)
    except msgspec.ValidationError as error:
        raise ValueError(_with_entry(str(error), model, data)) from None


def validate_with[Model](model: type[Model], data: object, supplied: Supplied) -> Model:
    """Validate ``data``, in which the ``supplied`` parts are final. Neither one is modified."""
    if is_pydantic(model):
        value = PydanticValidator(model, supplied).validate(copied(data))
    else:
        value = validate(model, copied(data))
    final: Model = restored(value, supplied)
    return final


def describe(error: BaseException) -> str:
    """Describe a validation error. pydantic's own text would put the values into logs."""
    if not hasattr(error, "errors"):
        return str(error) or type(error).__name__
    problems = error.errors()
    located = (("/".join(map(str, each["loc"])), each["msg"]) for each in problems)
    return "; ".join(f"{path}: {message}" if path else message for path, message in located)


def find_faults(model: Annotation, data: object, supplied: Supplied) -> list[Location]:
    """Return the parts of ``data`` that the model rejects, in order; only one with msgspec."""
    uses_pydantic, data = is_pydantic(model), copied(data)
    try:
        if uses_pydantic:
            PydanticValidator(model, supplied).validate(data)
        else:
            _convert(model, data)
    except (Exception, SystemExit) as error:  # noqa: BLE001 - a validator can raise anything
        if uses_pydantic and hasattr(error, "errors"):
            return [tuple(map(str, each["loc"])) for each in error.errors()]
        if uses_pydantic or not isinstance(error, msgspec.ValidationError):
            return [()]
        field = _ABOUT_A_FIELD.match(str(error))
        return [(*_names_in(str(error), model, data), *(field.groups() if field else ()))]
    return []


def is_pydantic(model: Annotation) -> bool:
    return hasattr(model, "__pydantic_validator__")


def _convert[Model](model: type[Model], data: object) -> Model:
    return msgspec.convert(data, model, strict=False, dec_hook=_to_path)


def _with_entry(message: str, model: type, data: object) -> str:
    """Rewrite a message about a dict as "pools/web/size: Expected `int`, got `str`"."""
    found = _MESSAGE.fullmatch(message)
    if found and _ENTRY in _steps(found) and (names := _names_in(message, model, data)):
        return f"{'/'.join(names)}: {found['problem']}"
    return message


def _steps(found: re.Match[str]) -> list[str]:
    return _STEP.findall(found["path"]) + [_ENTRY] * bool(found["in_key"])


def _names_in(message: str, model: type, data: object) -> list[str]:
    """Return the names along the path in a message of msgspec."""

    def fails(candidate: object) -> bool:
        try:
            _convert(model, candidate)
        except Exception as error:  # noqa: BLE001 - a validator can raise anything
            return str(error) == message
        return False

    if found := _MESSAGE.fullmatch(message):
        with suppress(LookupError, TypeError, AttributeError):  # the path leads into a default
            return _locate(data, _steps(found), fails)
    return []


def _locate(data: Any, steps: list[str], fails: Callable[[object], bool]) -> list[str]:  # noqa: ANN401
    """Return the names along ``steps``. ``fails`` tries a substitute for ``data``."""
    if not steps:
        return []
    step, *remaining = steps
    if step == _ENTRY:
        # Validation stops at the first invalid entry, so that ends the shortest failing prefix.
        items = list(data.items())
        at = bisect_left(range(len(items)), True, key=lambda last: fails(dict(items[: last + 1])))
        name, data = items[at][0], dict([items[at]])
    else:
        name = step[1:] if step.startswith(".") else int(step[1:-1])

    def fails_with(part: object) -> bool:
        substitute = data.copy()
        substitute[name] = part
        return fails(substitute)

    return [str(name), *_locate(data[name], remaining, fails_with)]


def _to_path(kind: type, value: object) -> object:
    if isinstance(value, kind):  # part of a default
        return value
    if issubclass(kind, PurePath) and isinstance(value, str):
        return kind(value)
    raise NotImplementedError(f"fields of type {kind.__name__} are not supported")
