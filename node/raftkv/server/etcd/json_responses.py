"""Conversion of encoded responses to the gateway's JSON, in steps of bounded work.

A small message is parsed and converted whole. A large one is read field by field from the wire
format, as its bytes arrive, and the elements of its repeated field are converted in batches. A
large value is converted in slices. The result equals that of `google.protobuf.json_format`, but for
the order of the fields.
"""

import asyncio
from base64 import b64encode
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import cache, partial
from typing import Any, Final, cast

import msgspec
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

#: How much is converted at a time. It is a multiple of three, so that its base64 needs no padding.
SLICE_BYTES: Final = 24 << 10
# The work between two turns of the event loop. One unit is about the cost of one key.
_WORK_MAX: Final = 400
# Bytes per unit in a message that may hold many small ones, and in any other.
_DENSE_BYTES: Final = 16
_PLAIN_BYTES: Final = 1024
_FIELD_HEADER_BYTES_MAX: Final = 20  # a tag, and a length or a number
_VARINT: Final = 0  # the only wire type in `rpc.proto` that is not length-delimited

_encode: Final = msgspec.json.Encoder().encode  # it encodes bytes as base64


class JsonEncoder:
    """Converts the consecutive messages of one call, whose bytes come from ``next_part``."""

    def __init__(self, next_part: Callable[[], Awaitable[bytes]]) -> None:
        self._next_part = next_part
        self._buffer = b""
        self._position = 0
        self._work = 0

    async def encode(self, kind: type[Message], size: int) -> AsyncIterator[bytes]:
        """Yield the JSON of the message in the next ``size`` bytes."""
        descriptor = cast("Descriptor", kind.DESCRIPTOR)
        if _is_large(descriptor, size):
            async for text in self._encode_large(kind, size):
                yield text
        else:
            await self._fill(size)
            await self._spend(1 + size // _bytes_per_unit(descriptor))
            yield _encode(_members(kind.FromString(self._take(size))))
        if self._position == len(self._buffer):
            self._buffer, self._position = b"", 0  # an idle stream holds no memory

    async def _encode_large(self, kind: type[Message], size: int) -> AsyncIterator[bytes]:
        """Convert a message. Only small fields may lie between the elements of an array."""
        fields = cast("Descriptor", kind.DESCRIPTOR).fields_by_number
        array: FieldDescriptor | None = None  # the repeated field whose JSON array is open
        separator = b""
        late: list[bytes] = []  # fields that arrive while an array is open
        yield b"{"
        while size:
            await self._fill(min(size, _FIELD_HEADER_BYTES_MAX))
            tag, start, end = _field_at(self._buffer, self._position)
            field, length = fields[tag >> 3], end - self._position
            inner = field.message_type
            is_large = inner is not None and _is_large(inner, end - start)
            if field.type == FieldDescriptor.TYPE_BYTES:
                is_large = end - start > SLICE_BYTES
            is_late = array is not None and not field.is_repeated and not is_large
            name = b'"%b":' % field.name.encode()
            if field is array:
                yield b","
            elif not is_late:
                yield (b"]," if array else separator) + name + (b"[" if field.is_repeated else b"")
                array, separator = field if field.is_repeated else None, b","
            if is_large:
                self._position = start
                async for text in (
                    self._encode_bytes(end - start)
                    if inner is None
                    else self.encode(GetMessageClass(inner), end - start)
                ):
                    yield text
            else:
                await self._fill(length)
                length, work = self._batch(field, tag, size)
                await self._spend(work)
                attribute, convert = _member(field)
                text = _encode(convert(getattr(kind.FromString(self._take(length)), attribute)))
                if is_late:
                    late += b",", name, text
                else:
                    yield text[1:-1] if array else text
            size -= length
        yield b"".join([b"]" if array else b"", *late, b"}"])

    async def _encode_bytes(self, size: int) -> AsyncIterator[bytes]:
        yield b'"'
        for left in range(size, 0, -SLICE_BYTES):
            await self._fill(length := min(left, SLICE_BYTES))
            await self._spend(length // _PLAIN_BYTES)
            yield b64encode(self._take(length))
        yield b'"'

    def _batch(self, field: FieldDescriptor, tag: int, size: int) -> tuple[int, int]:
        """Return the length and the work of the buffered values of ``field`` to convert next."""
        buffer, first, unit = self._buffer, self._position, _bytes_per_unit(field.message_type)
        limit = min(len(buffer), first + size)
        _, start, position = _field_at(buffer, first)
        work = 1 + (position - start) // unit
        while field.is_repeated and position + _FIELD_HEADER_BYTES_MAX <= limit:
            following, start, end = _field_at(buffer, position)
            more = 1 + (end - start) // unit
            if following != tag or end > limit or work + more > _WORK_MAX:
                break
            position, work = end, work + more
        return position - first, work

    async def _spend(self, work: int) -> None:
        """Let the event loop run, if ``work`` does not fit into this turn."""
        self._work += work
        if self._work > _WORK_MAX:
            self._work = work
            await asyncio.sleep(0)

    async def _fill(self, size: int) -> None:
        """Wait until the next ``size`` bytes are in the buffer."""
        missing = self._position + size - len(self._buffer)
        if missing > 0:
            parts = [self._buffer[self._position :]] if missing < size else []
            while missing > 0:
                parts.append(await self._next_part())
                missing -= len(parts[-1])
            self._buffer, self._position = b"".join(parts), 0

    def _take(self, size: int) -> bytes:
        self._position += size
        return self._buffer[self._position - size : self._position]


def _field_at(data: bytes, position: int) -> tuple[int, int, int]:
    """Return the tag of the field at ``position``, and where its content starts and ends."""
    tag, position = _varint(data, position)
    number, position = _varint(data, position)
    return tag, position, position if tag & 7 == _VARINT else position + number


def _varint(data: bytes, position: int) -> tuple[int, int]:
    number = shift = 0
    while (byte := data[position]) > 127:
        number |= (byte & 127) << shift
        shift += 7
        position += 1
    return number | byte << shift, position + 1


def _is_large(message: Descriptor, size: int) -> bool:
    return size > min(SLICE_BYTES, _WORK_MAX * _bytes_per_unit(message))


@cache
def _bytes_per_unit(message: Descriptor | None) -> int:
    fields = () if message is None else message.fields
    is_dense = any(field.is_repeated for field in fields) or any(
        _bytes_per_unit(field.message_type) == _DENSE_BYTES for field in fields
    )
    return _DENSE_BYTES if is_dense else _PLAIN_BYTES


def _members(message: Message) -> dict[str, Any]:
    members = {}
    for field, value in message.ListFields():
        name, convert = _member(field)
        members[name] = convert(value)
    return members


@cache
def _member(field: Any) -> tuple[str, Callable[[Any], object]]:  # noqa: ANN401 - upb's descriptor
    """Return the name of ``field``, and a function that prepares its value for `_encode`."""
    convert: Callable[[Any], object]
    if field.message_type is not None:
        convert = _members
    elif field.enum_type is not None:
        convert = partial(_enum_name, {each.number: each.name for each in field.enum_type.values})
    elif field.type in (FieldDescriptor.TYPE_INT64, FieldDescriptor.TYPE_UINT64):
        convert = str
    else:
        convert = _unchanged
    return field.name, (lambda values: list(map(convert, values))) if field.is_repeated else convert


def _enum_name(names: dict[int, str], number: int) -> str | int:
    return names.get(number, number)


def _unchanged(value: object) -> object:
    return value
