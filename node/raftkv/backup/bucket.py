"""Backup storage in S3, Azure or Google Cloud Storage.

Only features common to all S3-compatible stores are used. Names contain a random part, so no
conditional PUT is needed to avoid overwriting, and repeating a PUT is harmless.
"""

import io
import math
import os
import re
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final, TypeVar

from obstore.exceptions import BaseError, GenericError, PermissionDeniedError
from obstore.store import ObjectStore, S3Store, from_url
from typing_extensions import Buffer, override

from raftkv.backup.errors import BackupError, OutageError
from raftkv.backup.stalls import run_upload

Result = TypeVar("Result")

# With two such parts in flight, an upload uses at most 50 MB of memory.
_PART_BYTES: Final = 8 << 20
_PARTS_MAX: Final = 10_000  # the limit of S3 and Google Cloud Storage; reached at 78 GiB
_CONCURRENT_PARTS: Final = 2
_CONCURRENT_DELETES: Final = 8
_RETRY_TIME_MAX: Final = timedelta(seconds=60)
_BACKOFF_MIN: Final = timedelta(seconds=0.1)
_BACKOFF_MAX: Final = timedelta(seconds=3)
# The library also counts retries. Its default of ten is used up in seconds by refused connections.
_PATIENT_RETRIES: Final = {
    "max_retries": 10_000,
    "backoff": {"init_backoff": _BACKOFF_MIN, "max_backoff": _BACKOFF_MAX, "base": 2},
}
_SILENCE_MAX: Final = timedelta(seconds=30)
# Only silence should end a transfer, but the library always limits its total time too.
_REQUEST_TIME_MAX: Final = timedelta(days=1)

_NEEDS_CHECKSUM: Final = re.compile(r"Content-MD5|x-amz-checksum", re.IGNORECASE)
_UNSUPPORTED_NAME: Final = re.compile(r"invalid path|path segment|illegal character", re.IGNORECASE)
_GENERATED_CLUSTER_ID: Final = re.compile(r"[0-9a-f-]{32,36}$")
_SERVER_MESSAGE: Final = re.compile(r"<Code>(.*?)</Code>.*?<Message>(.*?)</Message>", re.DOTALL)
# Stripped from errors: durations would change the reported status on every attempt.
_RETRY_DETAILS: Final = re.compile(r" in [\d.]+\w*s, after \d+ retries.*?retry_timeout: \S+ +-")
# A store that is starting may also respond with 408 or 429.
_REFUSAL: Final = re.compile(r"status code:? (3\d\d|4(?!08|29)\d\d)")
# The library retries by status alone. AWS's SDKs also retry these codes, with any status.
_TRANSIENT_CODE: Final = re.compile(
    r"<Code>(RequestTimeout|PriorRequestNotComplete|BadDigest|SlowDown|\w*Throttl(ed|ing)"
    r"|TooManyRequests|(Request|Bandwidth)?LimitExceeded"
    r"|ProvisionedThroughputExceeded|TransactionInProgress|IDPCommunicationError)(Exception)?<"
)
_SYSTEM_MESSAGE: Final = re.compile(r'message: "(.*?)",')


class Bucket:
    """The objects under a URL, addressed by relative path."""

    def __init__(self, url: str, *, is_patient: bool = False) -> None:
        """Requests are retried for a minute, if ``is_patient`` or once the store has responded.

        Otherwise they fail in seconds, because the endpoint may be mistyped.
        """
        self._url = url
        self._is_patient = is_patient
        self._config: dict[str, Any] = {}
        self._uploader: ObjectStore | None = None
        self._store = _call(url, partial(self._connect, read_timeout=_SILENCE_MAX))

    def list(self) -> dict[str, int]:
        """Return the size of every object that may be ours."""
        sizes = _call(self._url, partial(self._list_folder, ""))
        self._on_response()
        return sizes

    def _list_folder(self, folder: str) -> dict[str, int]:
        """List around foreign names, such as `a//b`, for which the library rejects a whole page."""
        # Empty, `.` and `..` segments sort before digits, and our names after them.
        for offset in (None, f"{folder}/0".lstrip("/")):
            try:
                pages = self._store.list(folder or None, offset=offset)
                return {each["path"]: each["size"] for page in pages for each in page}
            except (BaseError, ValueError) as error:
                if not _UNSUPPORTED_NAME.search(str(error)):
                    raise
        try:
            listing = self._store.list_with_delimiter(folder or None)
        except (BaseError, ValueError) as error:
            if not _UNSUPPORTED_NAME.search(str(error)):
                raise
            # Skipping a cluster's folder could make a restore pick older data.
            if folder and not _GENERATED_CLUSTER_ID.search(folder):
                return {}
            reason = _reason(str(error))
            raise ValueError(
                f"rename or delete the object that prevents listing: {reason}"
            ) from None
        sizes = {each["path"]: each["size"] for each in listing["objects"]}
        for inner in listing["common_prefixes"]:
            sizes |= self._list_folder(inner)
        return sizes

    def exists(self, path: str) -> bool:
        """Return whether an object exists. S3 may report a missing object as access denied."""

        def exists() -> bool:
            with suppress(FileNotFoundError, PermissionDeniedError):
                self._store.head(path)
                return True
            return False

        return _call(self._url, exists)

    def open(self, path: str) -> BinaryIO:
        """Open an object for reading."""
        url = f"{self._url}/{path}"
        size_bytes = _call(url, partial(self._store.head, path))["size"]
        self._on_response()
        reader = _Reader(self._store, url, path, size_bytes)
        return io.BufferedReader(reader, max(1, min(size_bytes, _PART_BYTES)))

    def put(self, path: str, content: BinaryIO) -> None:
        """Create an object."""

        def put() -> None:
            try:
                self._upload(path, content)
            except (BaseError, OSError) as error:
                # Object Lock requires a checksum, but some other stores reject the header.
                if not isinstance(self._store, S3Store) or not _NEEDS_CHECKSUM.search(str(error)):
                    raise
                self._config["checksum_algorithm"] = "SHA256"
                self._uploader = None
                self._upload(path, content)

        _call(self._url, put)

    def _upload(self, path: str, content: BinaryIO) -> None:
        # Without a read timeout, which would also run while the request is being sent.
        self._uploader = store = self._uploader or self._connect()
        part_bytes = max(_PART_BYTES, math.ceil(content.seek(0, os.SEEK_END) / _PARTS_MAX))
        content.seek(0)
        put = partial(store.put, chunk_size=part_bytes, max_concurrency=_CONCURRENT_PARTS)
        run_upload(partial(put, path, content), content)

    def delete(self, paths: Sequence[str]) -> None:
        """Delete objects, in any order."""

        def delete(path: str) -> None:
            with suppress(FileNotFoundError):
                self._store.delete(path)

        with ThreadPoolExecutor(_CONCURRENT_DELETES) as pool:
            for _ in pool.map(lambda path: _call(self._url, partial(delete, path)), paths):
                pass

    def remove_leftovers(self) -> None:
        """Do nothing: only a lifecycle rule can remove the parts of an interrupted upload."""

    def _on_response(self) -> None:
        if not self._is_patient:
            self._is_patient = True
            self._store = _call(self._url, partial(self._connect, read_timeout=_SILENCE_MAX))
            self._uploader = None

    def _connect(self, **timeouts: timedelta) -> ObjectStore:
        options: Any = {"timeout": _REQUEST_TIME_MAX, **timeouts}
        options["allow_http"] = True  # AWS_ENDPOINT_URL may say http://
        if (ca_file := os.environ.get("AWS_CA_BUNDLE")) is not None:
            options["root_certificate"] = Path(ca_file).read_bytes()
        retry: Any = {"retry_timeout": _RETRY_TIME_MAX}
        if self._is_patient:
            retry |= _PATIENT_RETRIES
        store = from_url(self._url, client_options=options, retry_config=retry, **self._config)
        if isinstance(store, S3Store) and "disable_bulk_delete" not in self._config:
            self._config["disable_bulk_delete"] = True
            return self._connect(**timeouts)
        return store


class _Reader(io.RawIOBase):
    """A seekable file backed by an object. Each read is a separate, retryable request."""

    def __init__(self, store: ObjectStore, url: str, path: str, size_bytes: int) -> None:
        self._store = store
        self._url = url
        self._path = path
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
        get = partial(self._store.get_range, self._path, start=self._position, length=size)
        data = _call(self._url, get)
        target[: len(data)] = data
        self._position += len(data)
        return len(data)


def _call(url: str, request: Callable[[], Result]) -> Result:
    """Call the library, add the retries that it lacks, and convert its errors."""
    deadline, backoff = math.inf, _BACKOFF_MIN
    while True:
        try:
            return request()
        except (BaseError, OSError, ValueError) as error:
            text = str(error)
            is_retried = isinstance(error, GenericError | TimeoutError) and not _REFUSAL.search(
                text
            )
        if not (is_retried or _TRANSIENT_CODE.search(text)):
            raise BackupError(f"{url}: {_reason(text)}")
        # Count from the first failure, because a large upload may already have taken long.
        deadline = min(deadline, time.monotonic() + _RETRY_TIME_MAX.total_seconds())
        if is_retried or time.monotonic() >= deadline:
            raise OutageError(f"{url}: {_reason(text)}")
        time.sleep(backoff.total_seconds())  # noqa: TID251 - never on an event loop
        backoff = min(2 * backoff, _BACKOFF_MAX)


def _reason(text: str) -> str:
    """Extract the store's own message from the library's error."""
    if (match := _SERVER_MESSAGE.search(text)) is not None:
        message, _, _ = match[2].partition("\n")  # Azure appends request ids
        return f"{match[1]}: {message}"
    summary, _, details = _RETRY_DETAILS.sub(":", text).partition("\n\nDebug source:")
    match = _SYSTEM_MESSAGE.search(details)
    return summary if match is None else f"{summary}: {match[1]}"
