"""The forms in which an etcd database arrives: a snapshot, a compressed one, or a member's file.

`etcdctl snapshot save` writes etcd's bbolt database followed by its SHA-256. k3s and RKE2 can put
that into a zip file, and Gardener compresses it with gzip. A member's own file, `member/snap/db`,
has no checksum. Damaged input raises `ValueError`.
"""

import gzip
import hashlib
import io
import os
import shutil
import tempfile
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, BinaryIO, Final

from raftkv.backup import bbolt

_DIGEST_BYTES: Final = 32
_BLOCK_BYTES: Final = 512  # the size of a database is a multiple of this
_CHUNK_BYTES: Final = 1 << 20
_NAMED_BYTES: Final = 4096
_GZIP: Final = b"\x1f\x8b\x08"
_ZIP: Final = b"PK\x03\x04"
# zipfile raises RuntimeError for an encrypted file, and for an unknown compression method.
_UNPACK_ERRORS: Final = (gzip.BadGzipFile, zipfile.BadZipFile, zlib.error, EOFError, RuntimeError)


def is_snapshot(file: BinaryIO) -> bool:
    """Return whether a file is to be read as an etcd snapshot. RaftKV compresses no backups."""
    return bbolt.has_magic(file) or _start_of(file).startswith((_GZIP, _ZIP))


def name_of(file: BinaryIO) -> str:
    """Derive an ID for the source cluster from the checksum, since a snapshot contains no ID."""
    size_bytes = file.seek(0, os.SEEK_END)
    if bbolt.has_magic(file):
        file.seek(max(0, size_bytes - _DIGEST_BYTES))
        return f"etcd-{file.read(8).hex()}"
    file.seek(max(0, size_bytes - _NAMED_BYTES))  # both formats have a CRC near their end
    return f"etcd-{hashlib.sha256(file.read()).digest()[:8].hex()}"


@contextmanager
def verified(file: BinaryIO, scratch: Path | None = None) -> Iterator[BinaryIO]:
    """Yield the uncompressed snapshot after verifying it. It may be a file in ``scratch``."""
    with ExitStack() as stack:
        # Random access to a bucket would be too slow.
        if not (bbolt.has_magic(file) and _is_local(file)):
            file = stack.enter_context(_unpack(file, scratch))
        size_bytes = file.seek(0, os.SEEK_END) - _DIGEST_BYTES
        if size_bytes % _BLOCK_BYTES:
            raise ValueError(
                "the etcd snapshot has no checksum: it is truncated, or a copy of a member's "
                "database. `raftkv restore --skip-hash-check` accepts such a copy"
            )
        if _digest(file, size_bytes) != file.read(_DIGEST_BYTES):
            raise ValueError("the etcd snapshot is damaged: its checksum does not match")
        yield file


def with_checksum(file: BinaryIO, scratch: Path | None) -> BinaryIO:
    """Return a temporary, uncompressed copy of a database. It gets a checksum if it has none."""
    copy = _unpack(file, scratch)
    if copy.seek(0, os.SEEK_END) % _BLOCK_BYTES == 0:
        append_checksum(copy)
    return copy


def append_checksum(file: BinaryIO) -> None:
    """Turn a bbolt database into a snapshot."""
    file.write(_digest(file, file.seek(0, os.SEEK_END)))


def _digest(file: BinaryIO, size_bytes: int) -> bytes:
    file.seek(0)
    digest = hashlib.sha256()
    while chunk := file.read(min(size_bytes, _CHUNK_BYTES)):
        digest.update(chunk)
        size_bytes -= len(chunk)
    return digest.digest()


def _unpack(file: BinaryIO, scratch: Path | None) -> BinaryIO:
    with ExitStack() as on_error:
        copy = on_error.enter_context(tempfile.TemporaryFile(dir=scratch))
        try:
            with ExitStack() as stack:
                content = _open_content(file, stack)
                if not bbolt.has_magic(content):
                    raise ValueError(
                        "the compressed file is not an etcd snapshot. If it holds a RaftKV backup "
                        "or a tar archive, unpack it first"
                    )
                content.seek(0)
                shutil.copyfileobj(content, copy, _CHUNK_BYTES)
        except _UNPACK_ERRORS as error:
            raise ValueError(f"the compressed file cannot be unpacked: {error}") from None
        on_error.pop_all()
    return copy


def _open_content(file: BinaryIO, stack: ExitStack) -> IO[bytes] | gzip.GzipFile:
    start = _start_of(file)
    if start.startswith(_GZIP):
        return stack.enter_context(gzip.GzipFile(fileobj=file, mode="rb"))
    if start != _ZIP:
        return file
    archive = stack.enter_context(zipfile.ZipFile(file))
    snapshots = []
    for entry in archive.infolist():  # desktop tools add folders and metadata files
        with archive.open(entry) as content:
            snapshots += [entry] if bbolt.has_magic(content) else []
    if len(snapshots) != 1:
        raise ValueError(f"the zip file holds {len(snapshots)} etcd snapshots; unpack it first")
    return stack.enter_context(archive.open(snapshots[0]))


def _start_of(file: BinaryIO) -> bytes:
    file.seek(0)
    start = file.read(len(_ZIP))
    file.seek(0)
    return start


def _is_local(file: BinaryIO) -> bool:
    try:
        file.fileno()
    except io.UnsupportedOperation:
        return False
    return True
