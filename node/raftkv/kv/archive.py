"""The format of archive segments, which hold a cluster's changes between two revisions.

`raftkv.backup.archiver` writes them, and `raftkv.kv.restoring` replays them on top of a backup.
Decoders ignore trailing array elements, so fields can be appended without a new version.
See docs/internals/file-formats.md.
"""

import hashlib
import struct
from collections.abc import Iterator
from typing import BinaryIO, Final

import msgspec

MAGIC: Final = b"RKC"
_VERSION: Final = 1
_HEADER: Final = struct.Struct("<3sBQ")  # magic, version, payload size
_DIGEST_BYTES: Final = 32
_CHUNK_BYTES: Final = 1 << 20


class Revision(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The changes of one revision."""

    number: int
    at_ms: int  # when the archiver received it, in milliseconds since 1970
    changes: tuple[tuple[bytes, bytes | None], ...]  # (key, value) in order; None marks a deletion
    leases: tuple[int, ...] = ()  # one for each change, or empty if all are 0


class Segment(msgspec.Struct, frozen=True, array_like=True):
    """All key changes in the revisions (after, last]."""

    cluster_id: str
    after: int
    last: int
    revisions: tuple[Revision, ...]
    # Lease id and TTL in milliseconds; 0 if the lease had ended when the archiver asked.
    ttls: tuple[tuple[int, int], ...] = ()
    # Each state of the users and roles during the segment (`encode_users`), with the time from
    # which it applied. Empty if the archiver or the member had release 1.0 or earlier.
    users: tuple[tuple[int, bytes], ...] = ()


_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(Segment)


def encode_segment(segment: Segment) -> bytes:
    """Encode a segment with its checksum. Encoded segments can be concatenated."""
    payload = _ENCODER.encode(segment)
    header = _HEADER.pack(MAGIC, _VERSION, len(payload))
    return b"".join((header, _digest(header, payload), payload))


def read_segments(file: BinaryIO) -> Iterator[Segment]:
    """Decode segments up to the end of ``file``. Raise `ValueError` if one is corrupt."""
    while header := file.read(_HEADER.size):
        if header[: len(MAGIC)] != MAGIC:
            raise ValueError("this is not an archive segment")
        if header[len(MAGIC) : len(MAGIC) + 1] != bytes((_VERSION,)):
            raise ValueError("a newer version of raftkv wrote this archive: restore with that one")
        size_bytes = _HEADER.unpack(header)[2] if len(header) == _HEADER.size else 0
        digest, payload = file.read(_DIGEST_BYTES), _read(file, size_bytes)
        if _digest(header, payload) != digest:
            raise ValueError("an archive segment is damaged: its checksum does not match")
        yield _DECODER.decode(payload)


def _read(file: BinaryIO, size_bytes: int) -> bytes:
    """Read in chunks, so that a damaged size cannot cause a huge allocation."""
    chunks = []
    while size_bytes > 0 and (chunk := file.read(min(size_bytes, _CHUNK_BYTES))):
        chunks.append(chunk)
        size_bytes -= len(chunk)
    return b"".join(chunks)


def _digest(header: bytes, payload: bytes) -> bytes:
    hashed = hashlib.blake2b(header, digest_size=_DIGEST_BYTES)
    hashed.update(payload)
    return hashed.digest()
