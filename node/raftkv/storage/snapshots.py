"""Snapshot files: creating, verifying, receiving and removing them.

A snapshot holds the state machine as of one entry, and replaces the log up to that entry. First the
file is created or received, then the log records it (`raftkv.storage.wal.Wal.append_snapshot`), and
only then may older files be removed. The blob is the engine's own copy, opaque to this module.

    header block     magic, CRC32C, `SnapshotMeta`, the blob's size
    blob             as written by a `BlobSource`
    trailer          `raftkv.storage.trailer`

All functions that do I/O are disk tasks for the bulk queue. Hashing also runs in that thread, one
chunk per submission. A crash at any point leaves the old file, the new file, or a `*.tmp` that the
next start removes. The format is in docs/internals/file-formats.md.
"""

import contextlib
import errno
import hashlib
import struct
from collections.abc import Callable, Generator
from typing import BinaryIO, Final

import google_crc32c
import msgspec

from raftkv.raft.messages import ConfState, EntryId, Index
from raftkv.storage.disk import (
    NO_DESCRIPTOR,
    Allocate,
    BlobSink,
    BlobSource,
    Close,
    DiskError,
    DiskTask,
    Fdatasync,
    FreeBytes,
    FsyncDir,
    Handle,
    Listdir,
    Open,
    OpenUnnamed,
    Pread,
    Pwrite,
    ReadInto,
    Rename,
    Truncate,
    Unlink,
    WriteFrom,
)
from raftkv.storage.errors import CorruptionError, SnapshotMissingError, SnapshotRefusedError
from raftkv.storage.layout import SNAPSHOTS, TEMPORARY_SUFFIX, parse_snapshot_name, snapshot_name
from raftkv.storage.trailer import (
    DIGEST_BYTES,
    HEADER_BYTES,
    TRAILER_BYTES,
    decode_trailer,
    encode_trailer,
)

_HEADER_MAGIC: Final = b"RKS\x01"
_HEADER_FIELDS: Final = struct.Struct("<4sI")  # magic, payload length; then the block's CRC
_CRC: Final = struct.Struct("<I")
_PAYLOAD_AT: Final = _HEADER_FIELDS.size + _CRC.size

# A sanity limit on the size that a peer announces, far above any file system's capacity.
_BLOB_BYTES_MAX: Final = 1 << 60
# Bytes read and hashed per submission: about a millisecond of CPU.
_CHUNK_BYTES: Final = 1 << 20
# Bytes that a receiver writes between syncs, so that a WAL sync never waits behind much data.
_SYNC_BYTES: Final = 8 << 20
# A separate suffix, so that a download cannot collide with a local snapshot of the same entry.
_RECEIVING_SUFFIX: Final = ".receiving" + TEMPORARY_SUFFIX
# Resource exhaustion errors. Unlike I/O errors, they are temporary and cannot corrupt data.
_EXHAUSTED: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG}) | NO_DESCRIPTOR

type _Copied = Callable[[int], Generator[tuple[int, int], bytes]]


class SnapshotMeta(msgspec.Struct, frozen=True, array_like=True):
    cluster_id: str
    last: EntryId  # the last entry included
    config_index: Index  # the entry that holds ``conf``
    conf: ConfState  # as of ``last``
    chain_hash: bytes  # the state machine's hash at ``last``
    revision: int  # the store's revision
    state_bytes: int  # storage used by the engine, which approximates the blob's size
    # The format of the state machine's records in the blob. 0 if written before it was recorded.
    record_format: int = 0


class SnapshotInfo(msgspec.Struct, frozen=True, array_like=True):
    """A complete snapshot file. A leader also sends this to offer the file to a follower."""

    name: str  # in the directory `SNAPSHOTS`
    size_bytes: int  # the size of the whole file
    digest: bytes  # blake2b-256 of header and blob
    meta: SnapshotMeta

    @property
    def blob_bytes(self) -> int:
        return self.size_bytes - HEADER_BYTES - TRAILER_BYTES


class _Header(msgspec.Struct, frozen=True, array_like=True):
    blob_bytes: int
    meta: SnapshotMeta


_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final = msgspec.msgpack.Decoder(_Header)


# ---- encoding ------------------------------------------------------------------------------


def encode_header(meta: SnapshotMeta, blob_bytes: int) -> bytes:
    """Encode the header block. Raise `SnapshotRefusedError` if ``meta`` does not fit."""
    payload = _ENCODER.encode(_Header(blob_bytes, meta))
    capacity = HEADER_BYTES - _PAYLOAD_AT
    if len(payload) > capacity:
        raise SnapshotRefusedError(
            f"the snapshot's metadata takes {len(payload)} bytes, but the limit is {capacity}"
        )
    fields = _HEADER_FIELDS.pack(_HEADER_MAGIC, len(payload))
    padded = payload.ljust(capacity, b"\0")
    return fields + _CRC.pack(google_crc32c.extend(google_crc32c.value(fields), padded)) + padded


def decode_header(block: bytes) -> tuple[SnapshotMeta, int]:
    """Return the metadata and the blob's size. Raise `ValueError` if the header is invalid."""
    if len(block) < HEADER_BYTES:
        raise ValueError("the file ends within its header")
    magic, payload_bytes = _HEADER_FIELDS.unpack_from(block)
    if magic != _HEADER_MAGIC:
        raise ValueError("not a snapshot of this version of raftkv")
    fields, padded = block[: _HEADER_FIELDS.size], block[_PAYLOAD_AT:HEADER_BYTES]
    crc = google_crc32c.extend(google_crc32c.value(fields), padded)
    if crc != _CRC.unpack_from(block, _HEADER_FIELDS.size)[0]:
        raise ValueError("the header's checksum does not match")
    try:
        header = _DECODER.decode(padded[:payload_bytes])
    except ValueError as error:
        raise ValueError(f"the header cannot be decoded: {error}") from None
    if not 0 <= header.blob_bytes <= _BLOB_BYTES_MAX:
        raise ValueError(f"the header has an invalid blob size: {header.blob_bytes} bytes")
    return header.meta, header.blob_bytes


def describe_file(meta: SnapshotMeta, blob_bytes: int, tail: bytes) -> SnapshotInfo:
    """Describe a file, given its header and the bytes ``tail`` read at its trailer's position.

    Read `TRAILER_BYTES` + 1 bytes. Raise `ValueError` if the trailer is missing or not at the end.
    """
    if len(tail) > TRAILER_BYTES:
        raise ValueError("the file has extra data after its trailer")
    digest = decode_trailer(tail, blob_bytes)
    size_bytes = HEADER_BYTES + blob_bytes + TRAILER_BYTES
    return SnapshotInfo(snapshot_name(meta.last), size_bytes, digest, meta)


# ---- creating ------------------------------------------------------------------------------


def write_snapshot(
    meta: SnapshotMeta,
    source: BlobSource,
    *,
    keep_free_bytes: int = 0,
    allocated: Callable[[], None] = lambda: None,
    copied: _Copied | None = None,
) -> DiskTask[SnapshotInfo]:
    """Durably create the snapshot file for ``meta``, replacing any file of the same entry.

    ``keep_free_bytes`` must remain free for the log. Raise `SnapshotRefusedError` if there is not
    enough disk space or ``source`` fails. ``allocated`` is called once the file has its space.
    ``copied`` is called with the blob's size as soon as ``source`` is no longer needed. It may then
    read the blob, by yielding offsets and sizes.
    """
    encode_header(meta, _BLOB_BYTES_MAX)  # fail early if the metadata is too large
    name = snapshot_name(meta.last)
    path = f"{SNAPSHOTS}/{name}"
    temporary = path + TEMPORARY_SUFFIX
    expected_bytes = HEADER_BYTES + meta.state_bytes + TRAILER_BYTES
    yield from require_space(expected_bytes, keep_free_bytes=keep_free_bytes)
    handle: Handle | None = None
    try:
        (opened,) = yield (Open(temporary, create=True, is_optional=True),)
        assert isinstance(opened, int)
        handle = opened
        yield (Truncate(handle, 0), Allocate(handle, expected_bytes))
        allocated()
        info = yield from _fill(handle, meta, source, copied)
    except DiskError as error:
        if error.errno not in _EXHAUSTED and not _source_failed(error):
            raise
        if handle is not None:
            yield (Close(handle), Unlink(temporary))
        raise SnapshotRefusedError(
            f"the snapshot {name} was not created: {error.reason}"
        ) from error
    close = Close(handle, evicts=True)
    yield (Fdatasync(handle), close, Rename(temporary, path), FsyncDir(SNAPSHOTS))
    return info


def write_unnamed(
    meta: SnapshotMeta, source: BlobSource, copied: _Copied
) -> DiskTask[tuple[Handle, SnapshotInfo]]:
    """Like `write_snapshot`, but return an open file that lasts only until it is closed."""
    handle: Handle | None = None
    try:
        (opened,) = yield (OpenUnnamed(),)
        assert isinstance(opened, int)
        handle = opened
        return handle, (yield from _fill(handle, meta, source, copied))
    except DiskError as error:
        if handle is not None:
            yield (Close(handle),)
        raise SnapshotRefusedError(f"cannot write a temporary file: {error.reason}") from error


def _fill(
    handle: Handle, meta: SnapshotMeta, source: BlobSource, copied: _Copied | None
) -> DiskTask[SnapshotInfo]:
    (blob_bytes,) = yield (WriteFrom(handle, HEADER_BYTES, source),)
    assert isinstance(blob_bytes, int)
    if copied is not None:
        yield from _read_blob(handle, blob_bytes, copied(blob_bytes))
    trailer_at = HEADER_BYTES + blob_bytes
    yield (Truncate(handle, trailer_at), Pwrite(handle, 0, [encode_header(meta, blob_bytes)]))
    digest = yield from _digest(handle, trailer_at)
    yield (Pwrite(handle, trailer_at, [encode_trailer(blob_bytes, digest)]),)
    return SnapshotInfo(snapshot_name(meta.last), trailer_at + TRAILER_BYTES, digest, meta)


def _read_blob(
    handle: Handle, blob_bytes: int, reads: Generator[tuple[int, int], bytes]
) -> DiskTask[None]:
    with contextlib.suppress(StopIteration):
        offset, size = next(reads)
        while True:
            size = min(size, blob_bytes - offset)
            data = (yield from read_chunk(handle, HEADER_BYTES + offset, size)) if size > 0 else b""
            offset, size = reads.send(data)


def _source_failed(error: DiskError) -> bool:
    return isinstance(error.op, WriteFrom) and error.errno is None


def require_space(size_bytes: int, *, keep_free_bytes: int) -> DiskTask[None]:
    """Raise `SnapshotRefusedError` unless the volume has space for a snapshot of this size."""
    (free_bytes,) = yield (FreeBytes(SNAPSHOTS),)
    assert isinstance(free_bytes, int)
    if free_bytes < size_bytes + keep_free_bytes:
        raise SnapshotRefusedError(
            f"a snapshot of {size_bytes} bytes does not fit: {free_bytes} bytes are free, "
            f"and {keep_free_bytes} must remain"
        )


class _Hasher:
    """A `BlobSink` that hashes in the disk thread."""

    def __init__(self) -> None:
        self._hash = hashlib.blake2b(digest_size=DIGEST_BYTES)

    def read_from(self, file: BinaryIO, size: int) -> None:
        while size > 0 and (data := file.read(size)):
            self._hash.update(data)
            size -= len(data)

    def digest(self) -> bytes:
        return self._hash.digest()


def _digest(handle: Handle, size: int) -> DiskTask[bytes]:
    """Hash the first ``size`` bytes of a file."""
    hasher = _Hasher()
    for offset in range(0, size, _CHUNK_BYTES):
        yield (ReadInto(handle, offset, min(_CHUNK_BYTES, size - offset), hasher),)
    return hasher.digest()


# ---- reading -------------------------------------------------------------------------------


def open_snapshot(name: str) -> DiskTask[Handle]:
    """Open a snapshot for `read_chunk`, or raise `SnapshotMissingError`.

    The file stays readable until it is closed, even if it is removed.
    """
    path = f"{SNAPSHOTS}/{name}"
    try:
        (handle,) = yield (Open(path, read_only=True),)
    except DiskError as error:
        if error.errno != errno.ENOENT:
            raise
        raise SnapshotMissingError(path) from None
    assert isinstance(handle, int)
    return handle


def read_chunk(handle: Handle, offset: int, size: int) -> DiskTask[bytes]:
    """Read raw bytes of the file. The result is shorter than ``size`` only at its end."""
    (data,) = yield (Pread(handle, offset, size),)
    assert isinstance(data, bytes)
    return data


def close_snapshot(handle: Handle) -> DiskTask[None]:
    yield (Close(handle),)


def read_info(name: str) -> DiskTask[SnapshotInfo]:
    """Verify header and trailer, but not the blob. Raise `CorruptionError` on damage."""
    handle, info = yield from _open_checked(name, _inspect)
    yield (Close(handle),)
    return info


def verify_snapshot(name: str) -> DiskTask[SnapshotInfo]:
    """Verify the whole file. Raise `CorruptionError` on damage."""
    handle, info = yield from _open_checked(name, _verify)
    yield (Close(handle, evicts=True),)
    return info


def load(name: str, sink: BlobSink) -> DiskTask[SnapshotInfo]:
    """Verify the whole file, then let ``sink`` read the blob.

    On damage, raise `CorruptionError` without calling ``sink``.
    """
    handle, info = yield from _open_checked(name, _verify)
    yield (ReadInto(handle, HEADER_BYTES, info.blob_bytes, sink), Close(handle, evicts=True))
    return info


def _open_checked(
    name: str, check: Callable[[Handle, str], DiskTask[SnapshotInfo]]
) -> DiskTask[tuple[Handle, SnapshotInfo]]:
    """Open the file and run ``check``, converting its `ValueError` to `CorruptionError`."""
    handle = yield from open_snapshot(name)
    try:
        info = yield from check(handle, name)
    except ValueError as error:
        yield (Close(handle),)
        raise CorruptionError(f"{SNAPSHOTS}/{name}", str(error)) from None
    return handle, info


def _inspect(handle: Handle, name: str) -> DiskTask[SnapshotInfo]:
    """Raise `ValueError` unless header, trailer, size and name are consistent."""
    (block,) = yield (Pread(handle, 0, HEADER_BYTES),)
    assert isinstance(block, bytes)
    meta, blob_bytes = decode_header(block)
    if snapshot_name(meta.last) != name:
        raise ValueError(f"the file contains {snapshot_name(meta.last)}: it was renamed")
    (block,) = yield (Pread(handle, HEADER_BYTES + blob_bytes, TRAILER_BYTES + 1),)
    assert isinstance(block, bytes)
    return describe_file(meta, blob_bytes, block)


def _verify(handle: Handle, name: str) -> DiskTask[SnapshotInfo]:
    """Raise `ValueError` if any byte of the file differs from what was written."""
    info = yield from _inspect(handle, name)
    digest = yield from _digest(handle, HEADER_BYTES + info.blob_bytes)
    if digest != info.digest:
        raise ValueError("the content's hash does not match")
    return info


# ---- receiving -----------------------------------------------------------------------------


class SnapshotReceiver:
    """Writes a snapshot file that arrives from a peer in ordered chunks.

    Run one task at a time. An interrupted transfer can resume (`accepts`, `received_bytes`), but
    not across a restart. A `SnapshotRefusedError` removes the partial file and makes the receiver
    unusable.
    """

    def __init__(self, offer: SnapshotInfo, *, keep_free_bytes: int = 0) -> None:
        self.offer = offer
        self.received_bytes = 0  # the offset of the next chunk
        self._keep_free_bytes = keep_free_bytes
        self._path = f"{SNAPSHOTS}/{offer.name}"
        self._temporary = self._path + _RECEIVING_SUFFIX
        self._handle: Handle | None = None
        self._unsynced_bytes = 0

    def accepts(self, offer: SnapshotInfo) -> bool:
        """Return whether ``offer`` is for the same file, so that the transfer can resume."""
        return offer == self.offer

    def start(self) -> DiskTask[None]:
        """Allocate the file. Raise `SnapshotRefusedError` if the offer is invalid or too large."""
        offer = self.offer
        if snapshot_name(offer.meta.last) != offer.name or offer.blob_bytes < 0:
            raise SnapshotRefusedError(f"invalid name or size for snapshot {offer.name!r:.100}")
        yield from require_space(offer.size_bytes, keep_free_bytes=self._keep_free_bytes)
        try:
            (handle,) = yield (Open(self._temporary, create=True, is_optional=True),)
            assert isinstance(handle, int)
            self._handle = handle
            yield (Truncate(handle, 0), Allocate(handle, offer.size_bytes))
        except DiskError as error:
            yield from self._refuse_if_exhausted(error)
            raise

    def write(self, offset: int, data: bytes) -> DiskTask[int]:
        """Store a chunk, ignoring bytes already received, and return `received_bytes`.

        Raise `SnapshotRefusedError` if it leaves a gap or extends beyond the offered size.
        """
        assert self._handle is not None, "start() must be called first"
        end = offset + len(data)
        if offset > self.received_bytes or end > self.offer.size_bytes:
            reason = f"bytes {offset} to {end} came after byte {self.received_bytes}"
            raise (yield from self._refused(reason))
        fresh = data[self.received_bytes - offset :]
        if fresh:
            try:
                yield (Pwrite(self._handle, self.received_bytes, [fresh]),)
                self._unsynced_bytes += len(fresh)
                if self._unsynced_bytes >= _SYNC_BYTES:
                    yield (Fdatasync(self._handle),)
                    self._unsynced_bytes = 0
            except DiskError as error:
                yield from self._refuse_if_exhausted(error)
                raise
            self.received_bytes += len(fresh)
        return self.received_bytes

    def finish(self) -> DiskTask[SnapshotInfo]:
        """Verify the file and durably give it its final name.

        Raise `SnapshotRefusedError` if it does not match the offer, or too little space is left.
        """
        assert self._handle is not None, "start() must be called first"
        offer, handle = self.offer, self._handle
        if self.received_bytes != offer.size_bytes:
            reason = f"{self.received_bytes} of {offer.size_bytes} bytes were received"
            raise (yield from self._refused(reason))
        try:
            info = yield from _verify(handle, offer.name)
        except ValueError as error:
            raise (yield from self._refused(str(error))) from None
        if info != offer:
            raise (yield from self._refused("it is not the one that was offered"))
        # Other files may have grown during the download, and a failed install stops the node.
        (free_bytes,) = yield (FreeBytes(SNAPSHOTS),)
        assert isinstance(free_bytes, int)
        if free_bytes < (needed_bytes := self._keep_free_bytes):
            reason = f"installing it needs {needed_bytes} free bytes, and {free_bytes} are left"
            raise (yield from self._refused(reason))
        self._handle = None
        yield (
            Fdatasync(handle),
            Close(handle),
            Rename(self._temporary, self._path),
            FsyncDir(SNAPSHOTS),
        )
        return info

    def abandon(self) -> DiskTask[None]:
        """Remove the partial file."""
        if self._handle is not None:
            handle, self._handle = self._handle, None
            yield (Close(handle), Unlink(self._temporary))

    def _refused(self, reason: str) -> DiskTask[SnapshotRefusedError]:
        """Clean up, and return the error to raise."""
        yield from self.abandon()
        return SnapshotRefusedError(f"the snapshot {self.offer.name} was rejected: {reason}")

    def _refuse_if_exhausted(self, error: DiskError) -> DiskTask[None]:
        if error.errno in _EXHAUSTED:
            raise (yield from self._refused(error.reason)) from error


# ---- removing ------------------------------------------------------------------------------


def remove(name: str) -> DiskTask[None]:
    """Remove a snapshot that the log does not refer to."""
    if (yield from _unlink(name)):
        yield (FsyncDir(SNAPSHOTS),)


def remove_older_than(name: str) -> DiskTask[int]:
    """Remove the snapshots older than ``name``, and return how many there were.

    Call this only after the log durably refers to ``name``. Open files stay readable.
    """
    kept = parse_snapshot_name(name)
    assert kept is not None
    (listed,) = yield (Listdir(SNAPSHOTS),)
    assert isinstance(listed, list)
    older = [
        other
        for other, _ in listed
        if (last := parse_snapshot_name(other)) is not None and last.index < kept.index
    ]
    count = 0
    for other in older:
        count += yield from _unlink(other)
    if older:
        yield (FsyncDir(SNAPSHOTS),)
    return count


def _unlink(name: str) -> DiskTask[bool]:
    try:
        yield (Unlink(f"{SNAPSHOTS}/{name}"),)
    except DiskError as error:
        # A concurrent task, for another snapshot, may have removed it first.
        if error.errno != errno.ENOENT:
            raise
        return False
    return True
