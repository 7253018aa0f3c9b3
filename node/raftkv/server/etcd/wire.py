"""Protobuf's wire format, for the fields that are too numerous for the protobuf library.

The library takes about two microseconds to build each message, which would dominate a list.
"""

from collections.abc import Iterable
from typing import Final

from raftkv.kv.commands import ETCD_LEASE
from raftkv.kv.outcomes import Item

MESSAGE_BYTES_MAX: Final = 2**31 - 1  # protobuf's limit
_CACHED_MAX: Final = 1 << 15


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
