"""Protobuf's wire format, for the fields that are too numerous for the protobuf library.

The library takes about two microseconds to build each message, which would dominate a list.

A message is a sequence of fields. Each starts with the byte `number << 3 | type`, where the type is
0 for a number, or 2 for bytes and messages, which start with their size. Numbers and sizes are
varints: seven bits per byte, lowest first, with the top bit set in all bytes but the last.

Key a has the value 1, and was created at revision 5 and changed once, at revision 300. As an item
of a `RangeResponse`, it is:

    12 0D       field 2 (kvs): a KeyValue of 13 bytes
    0A 01 61      field 1 (key): 1 byte, "a"
    10 05         field 2 (create_revision): 5
    18 AC 02      field 3 (mod_revision): 0x2C + (2 << 7) = 300
    20 02         field 4 (version): 2
    2A 01 31      field 5 (value): 1 byte, "1"

Fields may come in any order, and a repeated field is just repeated. So a response is the
concatenation of its header and its items, which are encoded separately, one page at a time.
"""

import struct
from collections.abc import Iterable
from functools import lru_cache, reduce
from operator import or_
from typing import Final

from raftkv.kv.commands import ETCD_LEASE
from raftkv.kv.outcomes import Item
from raftkv.kv.ranges import Packed
from raftkv.kv.records import decode_items, number_columns

MESSAGE_BYTES_MAX: Final = 2**31 - 1  # protobuf's limit
_CACHED_MAX: Final = 1 << 15
_COLUMNAR_ITEMS_MIN: Final = 64  # fewer are encoded faster one by one


def varint(number: int) -> bytes:
    encoded = b""
    while number > 127:
        encoded += b"%c" % (number & 127 | 128)
        number >>= 7
    return b"%b%c" % (encoded, number)


class _Varints(dict[int, bytes]):
    """A cache for numbers that recur, such as sizes."""

    def __missing__(self, number: int) -> bytes:
        if len(self) == _CACHED_MAX:
            self.clear()
        encoded = self[number] = varint(number)
        return encoded


_VARINTS: Final = _Varints()
# Revisions rarely recur, but their high bits do. These are the two bytes for the low 14 bits.
_LOW_BITS: Final = [bytes((low | 128, high | 128)) for high in range(128) for low in range(128)]


def field_header(number: int, size: int) -> bytes:
    """Return what precedes ``size`` bytes in the field ``number``."""
    return b"%c%b" % (number << 3 | 2, _VARINTS[size])


def field(number: int, message: bytes) -> bytes:
    """Embed an encoded message as a field."""
    return b"%c%b%b" % (number << 3 | 2, _VARINTS[len(message)], message)


def encode_items(number: int, items: Iterable[Item]) -> bytes:
    """Encode items as a repeated field of KeyValue messages."""
    tag, known, low = b"%c" % (number << 3 | 2), _VARINTS, _LOW_BITS
    parts: list[bytes] = []
    for item in items:
        key, value, at = item.key, item.value, item.create_revision
        created = modified = low[at & 0x3FFF] + known[at >> 14] if at >> 14 else known[at]
        if item.mod_revision != at:
            at = item.mod_revision
            modified = low[at & 0x3FFF] + known[at >> 14] if at >> 14 else known[at]
        size, version = known[len(key)], known[item.version]
        fields = b"".join((b"\x0a", size, key, b"\x10", created, b"\x18", modified, b" ", version))
        if value:
            fields += b"\x2a" + known[len(value)]
        if item.lease:
            # This inverts the highest bit, like `lease_to_wire`.
            value += b"\x30" + known[item.lease ^ ETCD_LEASE or ETCD_LEASE]
        parts += tag, known[len(fields) + len(value)], fields, value
    return b"".join(parts)


def encode_packed(number: int, packed: Packed) -> bytes:
    """Like `encode_items`, but for many items without a step of Python for each.

    A varint may have leading zeros. If all are as wide as the widest, the numbers of each item have
    a fixed size, and can be filled in column by column.
    """
    keys, records, values = packed
    count = len(keys)
    numbers = number_columns(records) if count >= _COLUMNAR_ITEMS_MIN else None
    if numbers is None:
        return encode_items(number, decode_items(*packed))
    columns: list[bytes] = []
    *revisions, leases = numbers
    for tag, each in zip((b"\x10", b"\x18", b"\x20"), revisions, strict=True):
        columns += tag * count, *_varint_columns(each)
    if leases != [bytes(count)] * 8:
        columns += b"\x30" * count, *_varint_columns(_wire_leases(leases))
    width = len(columns)
    rows = bytearray(width * count)
    for at, column in enumerate(columns):
        rows[at::width] = column
    # The headers depend only on the sizes of key and value, which share one integer here.
    sizes = list(map(len, keys))
    if values:
        sizes = [len(value) << 16 | size for size, value in zip(sizes, values, strict=True)]
    headers, value_headers = {}, {}
    for size in set(sizes):
        value_size, key_size = divmod(size, 1 << 16)
        first = field_header(1, key_size)
        last = value_headers[size] = field_header(5, value_size) if value_size else b""
        item_size = len(first) + key_size + width + len(last) + value_size
        headers[size] = field_header(number, item_size) + first
    fields: list[Iterable[bytes]] = [
        map(headers.__getitem__, sizes),
        keys,
        _rows_format(width, count).unpack(rows),
    ]
    if values:
        fields += map(value_headers.__getitem__, sizes), values
    parts = [b""] * (len(fields) * count)
    for at, each_field in enumerate(fields):
        parts[at :: len(fields)] = each_field
    return b"".join(parts)


@lru_cache(maxsize=8)  # each takes up to 100 kB, which is too much for the cache of `struct`
def _rows_format(width: int, count: int) -> struct.Struct:
    return struct.Struct(f"{width}s" * count)


def _wire_leases(columns: list[bytes]) -> list[bytes]:
    """Like `lease_to_wire`, for columns: invert the highest bit, unless all others are zero."""
    count, low = len(columns[0]), [*map(int.from_bytes, columns)]
    high = low.pop()
    others = reduce(or_, low, high & int.from_bytes(b"\x7f" * count))
    inverted = int.from_bytes(others.to_bytes(count).translate(b"\x00" + b"\x80" * 255))
    return [*columns[:-1], (high ^ inverted).to_bytes(count)]


def _varint_columns(columns: list[bytes]) -> list[bytes]:
    """Regroup columns of eight bits into the columns of seven bits that varints consist of.

    The numbers 300 and 5 become AC 02 and 85 00. The second is padded to the width of the first,
    so the columns are AC 85 and 02 00.
    """
    count, width = len(columns[0]), len(columns)
    while width > 1 and columns[width - 1] == bytes(count):
        width -= 1
    # Each column becomes one large integer, so that one operation shifts or masks all of its bytes.
    ones, lanes = int.from_bytes(b"\x01" * count), [*map(int.from_bytes, columns[:width]), 0]
    groups: list[int] = []
    for bit in range(0, 8 * width, 7):
        at, shift = divmod(bit, 8)
        low_bits = 0xFF >> shift & 0x7F
        low = lanes[at] >> shift & ones * low_bits
        groups.append(low | lanes[at + 1] << 8 - shift & ones * (0x7F ^ low_bits))
    while len(groups) > 1 and not groups[-1]:
        groups.pop()
    continued = [group | ones << 7 for group in groups[:-1]]
    return [group.to_bytes(count) for group in (*continued, groups[-1])]
