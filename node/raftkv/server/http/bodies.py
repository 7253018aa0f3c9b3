"""JSON bodies: how bytes, ids and times are spelled in them, both ways. Pure.

What a request may send are msgspec Structs that forbid unknown fields, each beside its call; what
is served as `/openapi.json` is made of the same ones.
"""

import base64
import codecs
import json
from typing import Annotated, Final, Literal, TypeVar

import msgspec

from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.kv.outcomes import Item
from raftkv.quantities import TIME_PATTERN
from raftkv.raft.messages import NodeId
from raftkv.server.api.problems import BAD_BODY, TOO_LARGE, Kind, Refused, quoted
from raftkv.server.http.parameters import HEX_ID

# Room for a list of some hundred members.
JSON_BODY_BYTES_MAX: Final = 64 << 10

Encoding = Literal["utf-8", "base64"]

#: The id of a member or a lease in a body.
HexId = Annotated[str, msgspec.Meta(pattern=rf"^{HEX_ID}\Z")]

#: A duration in a body. What is wrong with one is said by `parameters.duration_ms`.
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

#: What JSON and headers show where there is no lease.
NO_LEASE: Final = "0"

Body = TypeVar("Body", bound=msgspec.Struct)


class ItemBody(msgspec.Struct):
    """A JSON item, field by field."""

    key: str
    key_encoding: str
    value: str
    value_encoding: str
    create_revision: int
    mod_revision: int
    version: int
    lease: str


def item_body(item: Item) -> ItemBody:
    """The JSON item of ``item``."""
    return ItemBody(
        *text_of(item.key),
        *text_of(item.value),
        item.create_revision,
        item.mod_revision,
        item.version,
        lease_text(item.lease),
    )


# ---- out ------------------------------------------------------------------------------------


def text_of(data: bytes) -> tuple[str, Encoding]:
    """Bytes as JSON carries them: the text, and how it encodes them ("utf-8" or "base64")."""
    try:
        return data.decode(), "utf-8"
    except UnicodeDecodeError:
        return base64.b64encode(data).decode("ascii"), "base64"


def hex_id(number: NodeId) -> str:
    """A member or lease id."""
    return f"{number:016x}"


def lease_text(lease: int) -> str:
    """The lease of a key; 0: it has none."""
    return hex_id(lease) if lease else NO_LEASE


def duration_text(milliseconds: int) -> str:
    """A time as parameters take it: whole seconds where it is some, as in 30s or 1500ms."""
    seconds, rest = divmod(milliseconds, 1000)
    return f"{milliseconds}ms" if rest else f"{seconds}s"


# ---- in -------------------------------------------------------------------------------------


def decode_body(body: bytes, shape: type[Body]) -> Body:
    """The JSON of ``body``; refused with what is wrong, and where."""
    # RFC 8259 lets a reader ignore the mark that some editors put before UTF-8, and nothing else.
    body = body.removeprefix(codecs.BOM_UTF8)
    if json.detect_encoding(body) != "utf-8":
        raise Refused(BAD_BODY, "the body is not UTF-8, as JSON is: save it as UTF-8")
    try:
        value = msgspec.json.decode(body, type=shape)
        # The shape holds, so nesting is bounded; msgspec would take the last of two equal names.
        json.loads(body, object_pairs_hook=_unique_fields)
    except (ValueError, RecursionError) as error:  # also of decoding, of UTF-8 and of numbers
        raise Refused(BAD_BODY, f"the body is not the JSON that is expected: {error}") from None
    return value


def _unique_fields(pairs: list[tuple[str, object]]) -> None:
    names = [name for name, _ in pairs]
    repeated = next((name for name in names if names.count(name) > 1), None)
    if repeated is not None:
        raise Refused(BAD_BODY, f"the field {quoted(repeated)} is given more than once")


def bytes_field(name: str, text: str, encoding: Encoding) -> bytes:
    """The bytes that the field ``name`` spells."""
    try:
        return text.encode() if encoding == "utf-8" else _from_base64(text)
    except ValueError as error:
        raise Refused(BAD_BODY, f"{name} cannot be decoded: {error}") from None


def _from_base64(text: str) -> bytes:
    """Each row of bytes has one spelling."""
    try:
        data = base64.b64decode(text, validate=True)
    except ValueError:
        data = b""
    if base64.b64encode(data).decode("ascii") != text:
        raise ValueError("it is not base64")
    return data


def key_field(name: str, text: str, encoding: Encoding, kind: Kind = BAD_BODY) -> bytes:
    """The key that the field ``name`` spells."""
    key = bytes_field(name, text, encoding)
    if not 1 <= len(key) <= KEY_BYTES_MAX:
        raise Refused(kind, f"{name} has {len(key)} bytes; a key has 1 to {KEY_BYTES_MAX} bytes")
    return key


def value_field(name: str, text: str, encoding: Encoding, bytes_max: int) -> bytes:
    """The value that the field ``name`` spells; 413 beyond ``bytes_max``."""
    value = bytes_field(name, text, encoding)
    if len(value) > bytes_max:
        raise Refused(TOO_LARGE, f"{name} is larger than the limit of {bytes_max} bytes")
    return value
