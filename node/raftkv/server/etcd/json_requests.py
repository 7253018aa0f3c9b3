"""Strict parsing of the gateway's JSON requests.

`google.protobuf.json_format` is too lenient for input that gets stored: it skips the invalid
characters in base64, and either rejects unknown fields or also drops misspelled enum values. Like
etcd, this parser ignores unknown fields. It rejects every malformed value of a known field.

The parser follows the schema and lets the event loop run as it goes. `json.loads` cannot be
interrupted, and needs over 100 ms for a body that consists of small values.
"""

import base64
import json
import re
from collections.abc import AsyncIterator
from decimal import Decimal
from functools import cache
from typing import Final, cast

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from raftkv.server.etcd.errors import TOO_MANY_OPS
from raftkv.server.etcd.rpc_pb2 import TxnRequest
from raftkv.server.loop.time_limit import TimeLimit

_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]{1,3})?")
_URL_SAFE: Final = str.maketrans("-_", "+/", "\r\n")
_DEPTH_MAX: Final = 100  # protobuf's limit for nested messages
_MESSAGES_MAX: Final = 100_000
_RANGES: Final = {
    FieldDescriptor.TYPE_INT64: range(-(1 << 63), 1 << 63),
    FieldDescriptor.TYPE_UINT64: range(1 << 64),
    FieldDescriptor.TYPE_ENUM: range(-(1 << 31), 1 << 31),
}

_DECODER: Final = json.JSONDecoder(parse_float=Decimal)
_SPACE: Final = re.compile(r"[ \t\r\n]*")


async def parse_requests(
    body: bytes, kind: type[Message], *, is_stream: bool, txn_ops_max: int
) -> list[bytes]:
    """Encode each JSON object in ``body`` as a message. Raise ValueError if one is malformed."""
    parser = _Parser(body.decode(), txn_ops_max)
    messages: list[bytes] = []
    while parser.peek():
        if messages and not is_stream:
            raise ValueError("the body must be a single JSON object")
        if len(messages) >= _MESSAGES_MAX:
            raise ValueError(f"the body has more than {_MESSAGES_MAX} requests")
        await parser.time_limit.yield_if_due()
        message = kind()
        await parser.read_message(message, "the request", 0)
        messages.append(message.SerializeToString())
    return messages


class _Parser:
    """Reads JSON text into messages."""

    def __init__(self, text: str, txn_ops_max: int) -> None:
        self._text = text
        self._txn_ops_max = txn_ops_max
        self._position = 0
        self.time_limit = TimeLimit()

    def peek(self) -> str:
        """Skip white space, and return the next character, or "" at the end."""
        self._position = _SPACE.match(self._text, self._position).end()  # type: ignore[union-attr]
        return self._text[self._position : self._position + 1]

    async def read_message(self, message: Message, name: str, depth: int) -> None:
        if self.peek() != "{":
            raise ValueError(f"{name} must be a JSON object")
        message.SetInParent()
        fields = _by_spelling(message.DESCRIPTOR)
        taken: set[str] = set()
        async for spelling in self._entries(depth):
            field = fields.get(spelling)
            if field is None or self.peek() == "n":  # null
                await self._skip(depth + 1)
                continue
            slot = (field.containing_oneof or field).name
            if slot in taken:
                raise ValueError(f"{slot} is set more than once")
            taken.add(slot)
            if field.is_repeated:
                await self._read_array(message, field, depth)
            elif field.message_type is not None:
                await self.read_message(getattr(message, field.name), field.name, depth + 1)
            else:
                setattr(message, field.name, _value(self._scalar(), field))

    async def _read_array(self, message: Message, field: FieldDescriptor, depth: int) -> None:
        if self.peek() != "[":
            raise ValueError(f"{field.name} must be a JSON array")
        values = getattr(message, field.name)
        async for _ in self._entries(depth):
            if isinstance(message, TxnRequest) and len(values) >= self._txn_ops_max:
                raise ValueError(TOO_MANY_OPS.text)
            if field.message_type is not None:
                await self.read_message(values.add(), field.name, depth + 1)
            else:
                values.append(_value(self._scalar(), field))

    async def _skip(self, depth: int) -> None:
        if self.peek() in ("{", "["):
            async for _ in self._entries(depth):
                await self._skip(depth + 1)
        else:
            self._scalar()

    async def _entries(self, depth: int) -> AsyncIterator[str]:
        """Stop before each value of an object or array, and yield its name if it has one."""
        if depth >= _DEPTH_MAX:
            raise ValueError("the request is nested too deeply")
        closer = "}" if self._take("{[") == "{" else "]"
        if self.peek() == closer:
            self._position += 1
            return
        name, names = "", set()
        while True:
            await self.time_limit.yield_if_due()
            if closer == "}":
                if self.peek() != '"':
                    raise json.JSONDecodeError("Expecting a name", self._text, self._position)
                name = cast("str", self._scalar())
                if name in names:
                    raise ValueError("duplicate field in a JSON object")
                names.add(name)
                self._take(":")
            yield name
            if self._take("," + closer) == closer:
                return

    def _take(self, expected: str) -> str:
        """Consume and return the next character, which must be one of ``expected``."""
        found = self.peek()
        if not found or found not in expected:
            either = " or ".join(map(repr, expected))
            raise json.JSONDecodeError(f"Expecting {either}", self._text, self._position)
        self._position += 1
        return found

    def _scalar(self) -> object:
        """Read a string, number or literal. Return None at an object or array."""
        if self.peek() in ("{", "["):
            return None
        try:
            value, self._position = _DECODER.raw_decode(self._text, self._position)
        except ArithmeticError:
            raise ValueError("a number is out of range") from None
        return value


@cache
def _by_spelling(message: Descriptor) -> dict[str, FieldDescriptor]:
    """Return the fields by name. Both spellings are valid: range_end and rangeEnd."""
    return {name: field for field in message.fields for name in (field.name, field.json_name)}


def _value(given: object, field: FieldDescriptor) -> object:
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
