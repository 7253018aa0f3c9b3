"""The kernel's write-back of the store's file, which is never synced: its pace and its errors.

Linux writes all dirty pages of a file at once when the oldest is 30 seconds old. Under load that is
hundreds of megabytes, and the log's fdatasync waits behind them for up to half a second. A thread
therefore writes them earlier, a little at a time.
"""

import ctypes
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftkv.files.disk_pacer import (
    STEP_BYTES,
    WAIT_BEFORE,
    WRITE_ERRORS,
    DiskPacer,
    load_sync_file_range,
    write_out,
)

# A longer pause leaves more for the kernel to write at once. A shorter one rewrites hot pages more,
# and those are scattered, so each costs an operation. The pause is therefore repeated a few times,
# unless much new data has arrived, which has to be written once in any case.
_PAUSE_SECONDS: Final = 2.0
_PAUSES_MAX: Final = 5
_NEW_BYTES_MAX: Final = 24 << 20
# Most of a large file is unchanged, so the steps are longer while they find nothing to write.
_SEARCH_BYTES: Final = 4 * STEP_BYTES
_SEARCH_SECONDS_MAX: Final = 0.0005

# PyDLL keeps the GIL, which suits a call that takes a microsecond.
_SYNC_FILE_RANGE_WITH_GIL: Final = load_sync_file_range(ctypes.PyDLL(None, use_errno=True))


class WriteBack:
    """Paces the write-back of one file, and detects its errors.

    The kernel reports an error to every open descriptor, or to the next one opened if none saw it.
    """

    def __init__(self, path: Path, pacer: DiskPacer | None = None) -> None:
        self._pacer = pacer or DiskPacer()
        self._path = path
        self._descriptor = os.open(path, os.O_RDONLY)
        self._closed = threading.Event()

    def start(self, on_error: Callable[[], None], pause_seconds: float = _PAUSE_SECONDS) -> None:
        """Start the thread. It calls ``on_error`` because the next process will not see that."""
        if _SYNC_FILE_RANGE_WITH_GIL is not None:
            # With its own descriptor, the thread neither hides an error nor delays `close`.
            arguments = os.open(self._path, os.O_RDONLY), on_error, pause_seconds
            threading.Thread(None, self._run, "write-back", arguments, daemon=True).start()

    def error(self) -> str | None:
        """Return the error since the last call, or None if there was none or it is undetectable."""
        if _SYNC_FILE_RANGE_WITH_GIL is None:
            return None
        # A range far beyond the end of the file has nothing to wait for.
        if _SYNC_FILE_RANGE_WITH_GIL(self._descriptor, 1 << 50, 1, WAIT_BEFORE) == 0:
            return None
        number = ctypes.get_errno()
        return os.strerror(number) if number in WRITE_ERRORS else None

    def close(self) -> None:
        self._closed.set()
        os.close(self._descriptor)

    def _run(self, descriptor: int, on_error: Callable[[], None], pause_seconds: float) -> None:
        with os.fdopen(descriptor, "rb", buffering=0):
            modified_at, pauses = None, 0
            file_bytes, log_bytes = os.fstat(descriptor).st_size, self._pacer.log_bytes()
            while not self._closed.wait(pause_seconds):
                pauses, status = pauses + 1, os.fstat(descriptor)
                # New data need not grow the file, and that of a rewrite or a replay is not logged.
                new_bytes = max(status.st_size - file_bytes, self._pacer.log_bytes() - log_bytes)
                if pauses < _PAUSES_MAX and new_bytes < _NEW_BYTES_MAX:
                    continue
                pauses, file_bytes, log_bytes = 0, status.st_size, self._pacer.log_bytes()
                if status.st_mtime_ns != modified_at:
                    modified_at = status.st_mtime_ns
                    self._write(descriptor, status.st_size, on_error)

    def _write(self, descriptor: int, size_bytes: int, on_error: Callable[[], None]) -> None:
        offset, step_bytes = 0, STEP_BYTES
        while offset < size_bytes and not self._closed.is_set():
            with self._pacer.step():
                started_at = time.monotonic()
                try:
                    write_out(descriptor, offset, step_bytes)
                except OSError:
                    on_error()
                has_written = time.monotonic() - started_at > _SEARCH_SECONDS_MAX
            offset += step_bytes
            step_bytes = STEP_BYTES if has_written else _SEARCH_BYTES
