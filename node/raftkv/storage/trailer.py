"""The trailer of a snapshot file: a BLAKE2b-256 of header and blob, with its own CRC32C.

Clients use it too, to verify a downloaded backup. The format is in docs/internals/file-formats.md.
"""

import hashlib
import struct
from typing import Final

#: The header size: whole pages, with space for a configuration with 1,024 removed members.
HEADER_BYTES: Final = 64 << 10
_MAGIC: Final = b"RKT\x01"
_FIELDS: Final = struct.Struct("<4sQ32s")  # magic, blob size, digest
_CRC: Final = struct.Struct("<I")
TRAILER_BYTES: Final = _FIELDS.size + _CRC.size
DIGEST_BYTES: Final = 32


def _crc32c(data: bytes) -> int:
    """Fast enough for 44 bytes, and spares clients a C library that has no wheels for Alpine."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def encode_trailer(blob_bytes: int, digest: bytes) -> bytes:
    fields = _FIELDS.pack(_MAGIC, blob_bytes, digest)
    return fields + _CRC.pack(_crc32c(fields))


def decode_trailer(block: bytes, blob_bytes: int) -> bytes:
    """Return the digest. Raise `ValueError` if the trailer is damaged or mismatches the blob."""
    if len(block) != TRAILER_BYTES:
        raise ValueError("the file is truncated: its trailer is incomplete")
    magic, written_blob_bytes, digest = _FIELDS.unpack_from(block)
    (crc,) = _CRC.unpack_from(block, _FIELDS.size)
    if _crc32c(block[: _FIELDS.size]) != crc or magic != _MAGIC:
        raise ValueError("the trailer's checksum does not match")
    if written_blob_bytes != blob_bytes:
        raise ValueError("header and trailer belong to different snapshots")
    assert isinstance(digest, bytes)
    return digest


class Checksum:
    """Verifies a snapshot file incrementally, from chunks of any size."""

    def __init__(self) -> None:
        self._hash = hashlib.blake2b(digest_size=DIGEST_BYTES)
        self._hashed_bytes = 0
        self._held = b""  # the last bytes seen, which may be the trailer

    def update(self, data: bytes) -> None:
        if len(data) < TRAILER_BYTES:
            data, self._held = self._held + data, b""
        for part in (self._held, memoryview(data)[:-TRAILER_BYTES]):
            self._hash.update(part)
            self._hashed_bytes += len(part)
        self._held = data[-TRAILER_BYTES:]

    def verify(self) -> bytes:
        """Return the digest of the complete file. Raise `ValueError` if it does not match."""
        digest = decode_trailer(self._held, self._hashed_bytes - HEADER_BYTES)
        if digest != self._hash.digest():
            raise ValueError("the content's hash does not match")
        return digest
