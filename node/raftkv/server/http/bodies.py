"""Encoding and decoding of bytes, ids and durations in JSON bodies.

Request bodies are msgspec Structs that forbid unknown fields. They are defined next to their
handlers, and `/openapi.json` is generated from them.
"""

import asyncio
import base64
import codecs
import json
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Annotated, Final, Literal

import msgspec

from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.kv.outcomes import Item
from raftkv.quantities import TIME_PATTERN
from raftkv.raft.messages import NodeId
from raftkv.server.http.parameters import HEX_ID
from raftkv.server.problems import BAD_BODY, Kind, Refused, quoted

# Enough for a list of several hundred members.
JSON_BODY_BYTES_MAX: Final = 64 << 10
# Encoding this many elements of an array takes about a millisecond.
_ELEMENTS_PER_TURN: Final = 500

Encoding = Literal["utf-8", "base64"]

#: The id of a member or a lease in a body.
HexId = Annotated[str, msgspec.Meta(pattern=rf"^{HEX_ID}\Z")]

#: A duration in a body, validated by `parameters.duration_ms`.
Duration = (
    Annotated[
        str,
        msgspec.Meta(
            max_length=64,
            examples=["30s", "1.5h"],
            extra_json_schema={"pattern": f"^({TIME_PATTERN}|[0-9]+)$"},
        ),
    ]
    | int
    | float
)

#: How JSON and headers represent "no lease".
NO_LEASE: Final = "0"


class ItemBody(msgspec.Struct, gc=False):
    """A key with its value and metadata."""

    key: str
    key_encoding: str
    value: str
    value_encoding: str
    create_revision: int
    mod_revision: int
    version: int
    lease: str


def item_body(item: Item) -> ItemBody:
    key, key_encoding = text_of(item.key)
    value, value_encoding = text_of(item.value)
    return ItemBody(
        key,
        key_encoding,
        value,
        value_encoding,
        item.create_revision,
        item.mod_revision,
        item.version,
        lease_text(item.lease),
    )


# ---- encoding -------------------------------------------------------------------------------


def text_of(data: bytes) -> tuple[str, Encoding]:
    """Return ``data`` as JSON text, and its encoding ("utf-8" or "base64")."""
    try:
        return data.decode(), "utf-8"
    except UnicodeDecodeError:
        return base64.b64encode(data).decode("ascii"), "base64"


async def elements[T](values: Sequence[T], body_of: Callable[[T], object]) -> AsyncIterator[bytes]:
    """Yield the JSON of an array's elements, some per turn. Commas must join the results."""
    for start in range(0, len(values), _ELEMENTS_PER_TURN):
        if start:
            await asyncio.sleep(0)
        bodies = [body_of(value) for value in values[start : start + _ELEMENTS_PER_TURN]]
        yield msgspec.json.encode(bodies)[1:-1]


def hex_id(number: NodeId) -> str:
    """Format a member or lease id."""
    return f"{number:016x}"


def lease_text(lease: int) -> str:
    """Format the lease of a key, where 0 means none."""
    return hex_id(lease) if lease else NO_LEASE


def duration_text(milliseconds: int) -> str:
    """Format a duration in whole seconds if possible (30s), otherwise in milliseconds (1500ms)."""
    seconds, rest = divmod(milliseconds, 1000)
    return f"{milliseconds}ms" if rest else f"{seconds}s"


# ---- decoding -------------------------------------------------------------------------------


def decode_body[Body: msgspec.Struct](body: bytes, shape: type[Body]) -> Body:
    """Decode ``body`` as ``shape``. Raises Refused with the error and its location."""
    # RFC 8259 allows ignoring a UTF-8 byte order mark, which some editors write.
    body = body.removeprefix(codecs.BOM_UTF8)
    if json.detect_encoding(body) != "utf-8":
        raise Refused(BAD_BODY, "the body is not UTF-8, which JSON requires")
    try:
        value = msgspec.json.decode(body, type=shape)
        # The type check has bounded the nesting. msgspec itself would accept duplicate names.
        json.loads(body, object_pairs_hook=_unique_fields)
    except (ValueError, RecursionError) as error:  # includes JSON, UTF-8 and number errors
        raise Refused(BAD_BODY, f"invalid JSON body: {error}") from None
    return value


def _unique_fields(pairs: list[tuple[str, object]]) -> None:
    if len(dict(pairs)) < len(pairs):
        counts = Counter(name for name, _ in pairs)
        repeated = next(name for name, count in counts.items() if count > 1)
        raise Refused(BAD_BODY, f"the field {quoted(repeated)} is given more than once")


def bytes_field(name: str, text: str, encoding: Encoding) -> bytes:
    """Decode the field ``name`` into bytes."""
    try:
        return text.encode() if encoding == "utf-8" else _from_base64(text)
    except ValueError as error:
        raise Refused(BAD_BODY, f"{name} cannot be decoded: {error}") from None


def _from_base64(text: str) -> bytes:
    """Decode base64, accepting only the canonical encoding."""
    try:
        data = base64.b64decode(text, validate=True)
    except ValueError:
        data = b""
    if base64.b64encode(data).decode("ascii") != text:
        raise ValueError("it is not base64")
    return data


def key_field(name: str, text: str, encoding: Encoding, kind: Kind = BAD_BODY) -> bytes:
    """Decode the field ``name`` into a key."""
    key = bytes_field(name, text, encoding)
    if not 1 <= len(key) <= KEY_BYTES_MAX:
        raise Refused(kind, f"{name} has {len(key)} bytes; it must have 1 to {KEY_BYTES_MAX}")
    return key
