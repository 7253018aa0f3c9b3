"""Reads and checks the input of a restore: a backup with any segments, or an etcd snapshot."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

from raftkv import __version__
from raftkv.backup import etcd_files, etcd_snapshot
from raftkv.backup.encryption import AGE_MAGIC
from raftkv.backup.progress import Advance
from raftkv.kv import restoring
from raftkv.kv.archive import MAGIC, Segment, read_segments
from raftkv.kv.engine import StoreError
from raftkv.levels import SNAPSHOT_FORMATS
from raftkv.lmdb_store.environment import LmdbEngineFactory
from raftkv.storage.errors import SnapshotRefusedError
from raftkv.storage.snapshots import (
    SnapshotInfo,
    SnapshotMeta,
    decode_header,
    describe_file,
)
from raftkv.storage.trailer import HEADER_BYTES, TRAILER_BYTES, Checksum

_CHUNK_BYTES: Final = 1 << 20
_ETCD_BLOCK_BYTES: Final = 512
_ETCD_DIGEST_BYTES: Final = 32
TOO_NEW: Final = f"which raftkv {__version__} does not know: use the cluster's release or later"

#: The folder in the data directory for a test import of an uploaded etcd snapshot.
TRIAL: Final = "restore.trial"


def identify(source: BinaryIO) -> tuple[str, int | None]:
    """Return the cluster ID and revision of a backup, or a name for an etcd snapshot."""
    if etcd_files.is_snapshot(source):
        return etcd_files.name_of(source), None
    meta = read_info(source).meta
    return meta.cluster_id, meta.revision


def payload_bytes(source: BinaryIO, *, has_segments: bool) -> int:
    """Return the number of bytes to restore, optionally including appended segments."""
    if etcd_files.is_snapshot(source):
        return source.seek(0, os.SEEK_END)
    info = read_info(source)
    is_appended = has_segments and _has_segments(source, info)
    return source.seek(0, os.SEEK_END) if is_appended else info.size_bytes


def verify_file(source: BinaryIO, data: Path) -> None:
    """Check that `restore_file` would accept ``source``, and raise `ValueError` if not.

    May create temporary files in the data directory ``data``.
    """
    try:
        if etcd_files.is_snapshot(source):
            # A trial import is the only way to check that all of its contents can be stored.
            engines = LmdbEngineFactory(str(data / TRIAL))
            engine = engines.rebuild("an etcd snapshot is being checked")
            try:
                etcd_snapshot.load(source, engine, data)
            finally:
                engine.close()
                shutil.rmtree(data / TRIAL)
            return
        info = read_info(source)
        check_format(info.meta)
        VerifiedBlob(source, info, lambda _: None).verify_remainder()
        segments = appended_segments(source, info)
        for _ in restoring.check_continuity(segments, info.meta.cluster_id, info.meta.revision):
            pass
    except (SnapshotRefusedError, StoreError) as error:
        raise ValueError(str(error)) from None


def check_format(meta: SnapshotMeta) -> None:
    """Refuse a backup of a later release. Each command level has its own format number."""
    if meta.record_format not in SNAPSHOT_FORMATS:
        raise StoreError(f"the backup has format {meta.record_format}, {TOO_NEW}")


def read_info(source: BinaryIO) -> SnapshotInfo:
    """Read the header and trailer of a backup. Raise `ValueError` if they are invalid."""
    source.seek(0)
    header = source.read(HEADER_BYTES)
    if header.startswith(AGE_MAGIC):
        raise ValueError("the backup is encrypted: use `raftkv restore run --encryption-keys`")
    meta, blob_bytes = decode_header(header)
    source.seek(HEADER_BYTES + blob_bytes)
    tail = source.read(TRAILER_BYTES + _ETCD_BLOCK_BYTES + _ETCD_DIGEST_BYTES)
    padding = etcd_padding(HEADER_BYTES + blob_bytes + TRAILER_BYTES)
    extra = tail[TRAILER_BYTES:]
    is_from_etcdctl = extra.startswith(padding) and len(extra) == len(padding) + _ETCD_DIGEST_BYTES
    if is_from_etcdctl or extra.startswith(MAGIC):
        tail = tail[:TRAILER_BYTES]
    return describe_file(meta, blob_bytes, tail[: TRAILER_BYTES + 1])


def etcd_padding(size_bytes: int) -> bytes:
    """Return the padding before the SHA-256 that `etcdctl snapshot save` expects after a backup."""
    return bytes(-size_bytes % _ETCD_BLOCK_BYTES)


def _has_segments(file: BinaryIO, info: SnapshotInfo) -> bool:
    file.seek(info.size_bytes)
    return file.read(len(MAGIC)) == MAGIC


def appended_segments(file: BinaryIO, info: SnapshotInfo) -> Iterator[Segment]:
    if _has_segments(file, info):
        file.seek(info.size_bytes)
        try:
            yield from read_segments(file)
        except ValueError as error:
            raise StoreError(str(error)) from None


class VerifiedBlob:
    """Reads the engine's copy from a backup, and verifies the backup in the same pass.

    If it is damaged, the read that would complete the copy raises `SnapshotRefusedError`. So an
    engine never opens a damaged copy, which could crash the process.
    """

    def __init__(self, source: BinaryIO, info: SnapshotInfo, advance: Advance) -> None:
        self._source = source
        self._info = info
        self._advance = advance
        self._checksum = Checksum()
        self._left_bytes = info.blob_bytes
        source.seek(0)
        self._take(HEADER_BYTES)
        self._verify_at_end()

    def read(self, size: int, /) -> bytes:
        if not (size := min(size, self._left_bytes)):
            return b""
        data = self._take(size)
        self._left_bytes -= len(data)
        self._verify_at_end()
        return data

    def verify_remainder(self) -> None:
        while self.read(_CHUNK_BYTES):
            pass

    def _take(self, size: int) -> bytes:
        if len(data := self._source.read(size)) < size:
            raise SnapshotRefusedError("the file is truncated")
        self._checksum.update(data)
        self._advance(len(data))
        return data

    def _verify_at_end(self) -> None:
        if self._left_bytes:
            return
        self._take(TRAILER_BYTES)
        try:
            digest = self._checksum.verify()
        except ValueError as error:
            raise SnapshotRefusedError(str(error)) from None
        if digest != self._info.digest:
            raise SnapshotRefusedError("the file was replaced while it was being read")
