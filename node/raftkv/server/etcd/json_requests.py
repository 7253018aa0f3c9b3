"""Strict parsing of the gateway's JSON requests.

`google.protobuf.json_format` is too lenient for input that gets stored: it skips the invalid
characters in base64, and either rejects unknown fields or also drops misspelled enum values. Like
etcd, this parser ignores unknown fields. It rejects every malformed value of a known field.

The parser follows the schema and lets the event loop run as it goes. `json.loads` and msgspec
cannot be interrupted, and need over 100 ms for a body that consists of small values. msgspec also
accepts a field that is given twice.
"""

import json
import re
from binascii import a2b_base64
from collections.abc import Callable, Iterator
from decimal import Decimal
from functools import cache, partial
from typing import Final

import msgspec
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from raftkv.server.etcd.errors import TOO_MANY_OPS
from raftkv.server.etcd.rpc_pb2 import TxnRequest
from raftkv.server.loop.time_limit import TimeLimit

_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]{1,3})?")
_URL_SAFE: Final = bytes.maketrans(b"-_", b"+/")
_DEPTH_MAX: Final = 100  # protobuf's limit for nested messages
_MESSAGES_MAX: Final = 100_000
_RANGES: Final = {
    FieldDescriptor.TYPE_INT64: range(-(1 << 63), 1 << 63),
    FieldDescriptor.TYPE_UINT64: range(1 << 64),
    FieldDescriptor.TYPE_ENUM: range(-(1 << 31), 1 << 31),
}

_DECODER: Final = json.JSONDecoder(parse_float=Decimal)


class _Punctuation(msgspec.Struct, frozen=True):
    """What may come before the next name or value. Group 1 matches the end of the container."""

    pattern: re.Pattern[str]
    expected: str


def _punctuation(pattern: str, expected: str) -> _Punctuation:
    """Compile ``pattern``, in which a space stands for any white space."""
    return _Punctuation(re.compile(pattern.replace(" ", r"[ \t\r\n]*+")), expected)


_SPACE: Final = _punctuation(r" (\Z)?", "white space")
_FIRST_MEMBER: Final = _punctuation(r'\{ (?:(\})|(?="))', "a name or '}'")
_NEXT_MEMBER: Final = _punctuation(r' (?:(\})|, (?="))', "',' and a name, or '}'")
_COLON: Final = _punctuation(r" : ", "':'")
_FIRST_ELEMENT: Final = _punctuation(r"\[ (\])?", "'['")
_NEXT_ELEMENT: Final = _punctuation(r" (?:(\])|, )", "',' or ']'")


class _Field(msgspec.Struct, frozen=True):
    """The facts about a field, which are slow to read from its descriptor."""

    name: str
    slot: str  # the name of its oneof, or its own
    is_repeated: bool
    convert: Callable[[object], object] | None  # None for a message


async def parse_requests(
    body: bytes, kind: type[Message], *, is_stream: bool, txn_ops_max: int
) -> list[bytes]:
    """Encode each JSON object in ``body`` as a message. Raise ValueError if one is malformed."""
    parser = _Parser(body.decode(), txn_ops_max)
    messages: list[bytes] = []
    while parser.advance(_SPACE):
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
    """Reads JSON text into messages. No method that reads a value skips white space before it."""

    def __init__(self, text: str, txn_ops_max: int) -> None:
        self._text = text
        self._txn_ops_max = txn_ops_max
        self._position = 0
        self.time_limit = TimeLimit()

    def advance(self, punctuation: _Punctuation) -> bool:
        """Consume ``punctuation``, and return whether a name or a value follows."""
        found = punctuation.pattern.match(self._text, self._position)
        if found is None:
            message = f"Expecting {punctuation.expected}"
            raise json.JSONDecodeError(message, self._text, self._position)
        self._position = found.end()
        return not found.lastindex

    async def read_message(self, message: Message, name: str, depth: int) -> None:
        if not self._text.startswith("{", self._position):
            raise ValueError(f"{name} must be a JSON object")
        message.SetInParent()
        fields = _by_spelling(message.DESCRIPTOR)
        taken: set[str] = set()
        for spelling in self._members(depth):
            field = fields.get(spelling)
            if field is None or self._text.startswith("n", self._position):  # null
                await self._skip(depth + 1)
                continue
            if field.slot in taken:
                raise ValueError(f"{field.slot} is set more than once")
            taken.add(field.slot)
            if field.is_repeated:
                await self._read_array(message, field, depth)
            elif field.convert is None:
                await self.read_message(getattr(message, field.name), field.name, depth + 1)
            else:
                setattr(message, field.name, field.convert(self._scalar()))

    async def _read_array(self, message: Message, field: _Field, depth: int) -> None:
        if not self._text.startswith("[", self._position):
            raise ValueError(f"{field.name} must be a JSON array")
        values, is_txn = getattr(message, field.name), isinstance(message, TxnRequest)
        for _ in self._elements(depth):
            await self.time_limit.yield_if_due()
            if is_txn and len(values) >= self._txn_ops_max:
                raise ValueError(TOO_MANY_OPS.text)
            if field.convert is None:
                await self.read_message(values.add(), field.name, depth + 1)
            else:
                values.append(field.convert(self._scalar()))

    async def _skip(self, depth: int) -> None:
        await self.time_limit.yield_if_due()
        if self._text.startswith("{", self._position):
            for _name in self._members(depth):
                await self._skip(depth + 1)
        elif self._text.startswith("[", self._position):
            for _ in self._elements(depth):
                await self._skip(depth + 1)
        else:
            self._scalar()

    def _members(self, depth: int) -> Iterator[str]:
        """Stop before each value of an object, and yield its name."""
        if depth >= _DEPTH_MAX:
            raise ValueError("the request is nested too deeply")
        punctuation, names = _FIRST_MEMBER, set()
        while self.advance(punctuation):
            name, self._position = _DECODER.raw_decode(self._text, self._position)
            if name in names:
                raise ValueError("duplicate field in a JSON object")
            names.add(name)
            self.advance(_COLON)
            yield name
            punctuation = _NEXT_MEMBER

    def _elements(self, depth: int) -> Iterator[None]:
        """Stop before each value of an array."""
        if depth >= _DEPTH_MAX:
            raise ValueError("the request is nested too deeply")
        punctuation = _FIRST_ELEMENT
        while self.advance(punctuation):
            yield
            punctuation = _NEXT_ELEMENT

    def _scalar(self) -> object:
        """Read a string, number or literal. Return None at an object or array."""
        if self._text.startswith(("{", "["), self._position):
            return None
        try:
            value, self._position = _DECODER.raw_decode(self._text, self._position)
        except ArithmeticError:
            raise ValueError("a number is out of range") from None
        return value


@cache
def _by_spelling(message: Descriptor) -> dict[str, _Field]:
    """Return the fields by name. Both spellings are valid: range_end and rangeEnd."""
    return {
        spelling: _Field(
            field.name, (field.containing_oneof or field).name, field.is_repeated, _converter(field)
        )
        for field in message.fields
        for spelling in (field.name, field.json_name)
    }


def _converter(field: FieldDescriptor) -> Callable[[object], object] | None:
    if field.message_type is not None:
        return None
    if field.type == FieldDescriptor.TYPE_BYTES:
        return partial(_bytes, field)
    if field.enum_type is not None:
        return partial(_enum, field, {each.name: each.number for each in field.enum_type.values})
    return partial(_integer if field.type in _RANGES else _flag_or_text, field)


def _enum(field: FieldDescriptor, numbers: dict[str, int], given: object) -> int:
    if not isinstance(given, str):
        return _integer(field, given)
    if given not in numbers:
        raise ValueError(f"{field.name} must be one of {', '.join(numbers)}")
    return numbers[given]


def _flag_or_text(field: FieldDescriptor, given: object) -> object:
    is_flag = field.type == FieldDescriptor.TYPE_BOOL
    if not isinstance(given, bool if is_flag else str):
        raise ValueError(f"{field.name} must be {'true or false' if is_flag else 'a string'}")  # noqa: TRY004
    return given


def _integer(field: FieldDescriptor, given: object) -> int:
    text, allowed = str(given), _RANGES[field.type]
    if _NUMBER.fullmatch(text):
        number = Decimal(text)
        if allowed.start <= number < allowed.stop and number == int(number):
            return int(number)
    raise ValueError(f"{field.name} must be an integer from {allowed[0]} to {allowed[-1]}")


def _bytes(field: FieldDescriptor, given: object) -> bytes:
    """Decode standard or URL-safe base64, with or without padding and line breaks."""
    if isinstance(given, str):
        try:
            text = given.encode().translate(_URL_SAFE, b"\r\n")
            if not text.endswith(b"="):
                text += b"=" * (-len(text) % 4)
            if len(text) % 4 == 0 and not text.endswith(b"==="):
                return a2b_base64(text, strict_mode=True)
        except ValueError:
            pass
    raise ValueError(f"{field.name} must be a base64 string")
