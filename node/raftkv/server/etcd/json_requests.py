"""Strict parsing of the gateway's JSON requests.

`google.protobuf.json_format` is too lenient for input that gets stored: it skips the invalid
characters in base64, and either rejects unknown fields or also drops misspelled enum values. Like
etcd, this parser ignores unknown fields. It rejects every malformed value of a known field.
"""

import base64
import json
import re
from decimal import Decimal
from typing import Any, Final, cast

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]{1,3})?")
_URL_SAFE: Final = str.maketrans("-_", "+/", "\r\n")
_DEPTH_MAX: Final = 100  # protobuf's limit for nested messages
_MESSAGES_MAX: Final = 100_000
_RANGES: Final = {
    FieldDescriptor.TYPE_INT64: range(-(1 << 63), 1 << 63),
    FieldDescriptor.TYPE_UINT64: range(1 << 64),
    FieldDescriptor.TYPE_ENUM: range(-(1 << 31), 1 << 31),
}


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    if len(members) < len(pairs):
        raise ValueError("duplicate field in a JSON object")
    return members


_DECODER: Final = json.JSONDecoder(object_pairs_hook=_without_duplicates, parse_float=Decimal)
_SPACE: Final = re.compile(r"[ \t\r\n]*")


def parse_requests(body: bytes, kind: type[Message]) -> list[bytes]:
    """Encode each JSON object in ``body`` as a message. Raise ValueError if one is malformed."""
    text = body.decode().strip(" \t\r\n")
    messages: list[bytes] = []
    descriptor = cast("Descriptor", kind.DESCRIPTOR)
    position = 0
    while position < len(text):
        if len(messages) >= _MESSAGES_MAX:
            raise ValueError(f"the body has more than {_MESSAGES_MAX} requests")
        try:
            value, position = _DECODER.raw_decode(text, position)
        except (RecursionError, ArithmeticError):
            raise ValueError("the JSON is nested too deeply, or a number is out of range") from None
        messages.append(kind(**_fields(value, descriptor, "the request", 0)).SerializeToString())
        position = _SPACE.match(text, position).end()  # type: ignore[union-attr]  # always matches
    return messages


def _fields(value: object, message: Descriptor, name: str, depth: int) -> dict[str, Any]:
    if not isinstance(value, dict):
        raise ValueError(f"{name} must be a JSON object")  # noqa: TRY004 bad input, not a bug
    if depth >= _DEPTH_MAX:
        raise ValueError("the request is nested too deeply")
    fields: dict[str, Any] = {}
    taken: set[str] = set()
    for field in message.fields:
        # Both spellings are valid: range_end and rangeEnd.
        for spelling in {field.name, field.json_name}:
            given = value.get(spelling)
            if given is None:
                continue
            slot = (field.containing_oneof or field).name
            if slot in taken:
                raise ValueError(f"{slot} is set more than once")
            taken.add(slot)
            if not field.is_repeated:
                fields[field.name] = _value(given, field, depth)
            elif isinstance(given, list):
                fields[field.name] = [_value(each, field, depth) for each in given]
            else:
                raise ValueError(f"{field.name} must be a JSON array")
    return fields


def _value(given: object, field: FieldDescriptor, depth: int) -> object:
    if field.message_type is not None:
        return _fields(given, field.message_type, field.name, depth + 1)
    if field.enum_type is not None and isinstance(given, str):
        names = field.enum_type.values_by_name
        if given not in names:
            raise ValueError(f"{field.name} must be one of {', '.join(names)}")
        return names[given].number
    if field.type in _RANGES:
        return _integer(given, field)
    if field.type == FieldDescriptor.TYPE_BYTES:
        return _bytes(given, field)
    is_flag = field.type == FieldDescriptor.TYPE_BOOL
    if not isinstance(given, bool if is_flag else str):
        raise ValueError(f"{field.name} must be {'true or false' if is_flag else 'a string'}")  # noqa: TRY004
    return given


def _integer(given: object, field: FieldDescriptor) -> int:
    text, allowed = str(given), _RANGES[field.type]
    if _NUMBER.fullmatch(text):
        number = Decimal(text)
        if allowed.start <= number < allowed.stop and number == int(number):
            return int(number)
    raise ValueError(f"{field.name} must be an integer from {allowed[0]} to {allowed[-1]}")


def _bytes(given: object, field: FieldDescriptor) -> bytes:
    """Decode standard or URL-safe base64, with or without padding and line breaks."""
    if isinstance(given, str):
        text = given.translate(_URL_SAFE)
        padding = "" if text.endswith("=") else "=" * (-len(text) % 4)
        try:
            if len(text + padding) % 4 == 0 and not text.endswith("==="):
                return base64.b64decode(text + padding, validate=True)
        except ValueError:
            pass
    raise ValueError(f"{field.name} must be a base64 string")
