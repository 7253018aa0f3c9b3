"""Backup storage in S3, Azure or Google Cloud Storage.

Only features common to all S3-compatible stores are used. Names contain a random part, so no
conditional PUT is needed to avoid overwriting, and repeating a PUT is harmless.
"""

import io
import math
import os
import re
from collections.abc import Buffer, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import BinaryIO, Final, override

from obstore.exceptions import BaseError, PermissionDeniedError
from obstore.store import ObjectStore

from raftkv.backup.bucket_connection import Connection
from raftkv.backup.bucket_errors import reason
from raftkv.backup.stalls import run_upload

# With two such parts in flight, an upload uses at most 50 MB of memory.
_PART_BYTES: Final = 8 << 20
_PARTS_MAX: Final = 10_000  # the limit of S3 and Google Cloud Storage; reached at 78 GiB
_CONCURRENT_PARTS: Final = 2
_CONCURRENT_DELETES: Final = 8

_UNSUPPORTED_NAME: Final = re.compile(r"invalid path|path segment|illegal character", re.IGNORECASE)
_GENERATED_CLUSTER_ID: Final = re.compile(r"[0-9a-f-]{32,36}$")


class Bucket:
    """The objects under a URL, addressed by relative path."""

    def __init__(self, url: str, *, is_patient: bool = False) -> None:
        """Requests are retried for a minute, if ``is_patient`` or once the store has responded.

        Otherwise they fail in seconds, because the endpoint may be mistyped.
        """
        self._url = url
        self._connection = Connection(url, is_patient=is_patient)

    def list(self) -> dict[str, int]:
        """Return the size of every object that may be ours."""
        sizes = self._connection.call(partial(self._list_folder, folder=""))
        self._connection.become_patient()
        return sizes

    def _list_folder(self, store: ObjectStore, folder: str) -> dict[str, int]:
        """List around foreign names, such as `a//b`, for which the library rejects a whole page."""
        # Empty, `.` and `..` segments sort before digits, and our names after them.
        for offset in (None, f"{folder}/0".lstrip("/")):
            try:
                pages = store.list(folder or None, offset=offset)
                return {each["path"]: each["size"] for page in pages for each in page}
            except (BaseError, ValueError) as error:
                if not _UNSUPPORTED_NAME.search(str(error)):
                    raise
        try:
            listing = store.list_with_delimiter(folder or None)
        except (BaseError, ValueError) as error:
            if not _UNSUPPORTED_NAME.search(str(error)):
                raise
            # Skipping a cluster's folder could make a restore pick older data.
            if folder and not _GENERATED_CLUSTER_ID.search(folder):
                return {}
            raise ValueError(
                f"rename or delete the object that prevents listing: {reason(str(error))}"
            ) from None
        sizes = {each["path"]: each["size"] for each in listing["objects"]}
        for inner in listing["common_prefixes"]:
            sizes |= self._list_folder(store, inner)
        return sizes

    def exists(self, path: str) -> bool:
        """Return whether an object exists. S3 may report a missing object as access denied."""

        def exists(store: ObjectStore) -> bool:
            with suppress(FileNotFoundError, PermissionDeniedError):
                store.head(path)
                return True
            return False

        return self._connection.call(exists)

    def open(self, path: str) -> BinaryIO:
        """Open an object for reading."""
        call = partial(self._connection.call, url=f"{self._url}/{path}")
        size_bytes = call(lambda store: store.head(path))["size"]
        self._connection.become_patient()

        def read(start: int, length: int) -> Buffer:
            return call(lambda store: store.get_range(path, start=start, length=length))

        return io.BufferedReader(_Reader(read, size_bytes), max(1, min(size_bytes, _PART_BYTES)))

    def put(self, path: str, content: BinaryIO) -> None:
        """Create an object."""
        size_bytes = content.seek(0, os.SEEK_END)
        part_bytes = max(_PART_BYTES, math.ceil(size_bytes / _PARTS_MAX))

        def upload(store: ObjectStore) -> None:
            content.seek(0)
            put = partial(store.put, chunk_size=part_bytes, max_concurrency=_CONCURRENT_PARTS)
            run_upload(partial(put, path, content), content)

        has_parts = size_bytes > part_bytes
        if has_parts:
            self._connection.check(path)
        self._connection.call(upload, is_upload=True, has_parts=has_parts)

    def delete(self, paths: Sequence[str]) -> None:
        """Delete objects, in any order."""

        def delete(path: str, store: ObjectStore) -> None:
            with suppress(FileNotFoundError):
                store.delete(path)

        with ThreadPoolExecutor(_CONCURRENT_DELETES) as pool:
            for _ in pool.map(self._connection.call, [partial(delete, each) for each in paths]):
                pass

    def remove_leftovers(self) -> None:
        """Do nothing: only a lifecycle rule can remove the parts of an interrupted upload."""


class _Reader(io.RawIOBase):
    """A seekable file backed by an object. Each read is a separate, retryable request."""

    def __init__(self, read: Callable[[int, int], Buffer], size_bytes: int) -> None:
        self._read = read
        self._size_bytes = size_bytes
        self._position = 0

    @override
    def readable(self) -> bool:
        return True

    @override
    def seekable(self) -> bool:
        return True

    @override
    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._size_bytes}
        self._position = base[whence] + offset
        return self._position

    @override
    def readall(self) -> bytes:
        buffer = bytearray(max(0, self._size_bytes - self._position))
        return bytes(buffer[: self.readinto(buffer)])

    @override
    def readinto(self, buffer: Buffer, /) -> int:
        target = memoryview(buffer).cast("B")
        size = min(len(target), self._size_bytes - self._position)
        if size <= 0:
            return 0
        data = memoryview(self._read(self._position, size))
        target[: len(data)] = data
        self._position += len(data)
        return len(data)
