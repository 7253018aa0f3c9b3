"""The kernel's write-back of the store's file, which is never synced: its pace and its errors.

Linux writes all dirty pages of a file at once when the oldest is 30 seconds old. Under load that is
hundreds of megabytes, and the log's fdatasync waits behind them for up to half a second. A thread
therefore writes them earlier, a little at a time.
"""

import ctypes
import errno
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

# A longer pause leaves more for the kernel to write at once. A shorter one rewrites hot pages more.
_PAUSE_SECONDS: Final = 2.0
_STEP_BYTES: Final = 1 << 20
_REST_SECONDS_MIN: Final = 0.001

# Flags of sync_file_range.
_WAIT_BEFORE: Final = 1
_WRITE: Final = 2
_WAIT_AFTER: Final = 4
_WRITE_ERRORS: Final = frozenset({errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.EROFS})

_SyncFileRange = Callable[[int, int, int, int], int]  # descriptor, offset, size, flags


def _load_sync_file_range(library: ctypes.CDLL) -> _SyncFileRange | None:
    function = getattr(library, "sync_file_range", None)  # Linux only
    if function is not None:
        function.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)
    return function


_SYNC_FILE_RANGE: Final = _load_sync_file_range(ctypes.CDLL(None, use_errno=True))
# PyDLL keeps the GIL, which suits a call that takes a microsecond.
_SYNC_FILE_RANGE_WITH_GIL: Final = _load_sync_file_range(ctypes.PyDLL(None, use_errno=True))


class WriteBack:
    """Paces the write-back of one file, and detects its errors.

    The kernel reports an error to every open descriptor, or to the next one opened if none saw it.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor = os.open(path, os.O_RDONLY)
        self._closed = threading.Event()

    def start(self, on_error: Callable[[], None], pause_seconds: float = _PAUSE_SECONDS) -> None:
        """Start the thread. It calls ``on_error`` because the next process will not see that."""
        if _SYNC_FILE_RANGE is not None:
            # With its own descriptor, the thread neither hides an error nor delays `close`.
            arguments = os.open(self._path, os.O_RDONLY), on_error, pause_seconds
            threading.Thread(None, self._run, "write-back", arguments, daemon=True).start()

    def error(self) -> str | None:
        """Return the error since the last call, or None if there was none or it is undetectable."""
        if _SYNC_FILE_RANGE_WITH_GIL is None:
            return None
        # A range far beyond the end of the file has nothing to wait for.
        if _SYNC_FILE_RANGE_WITH_GIL(self._descriptor, 1 << 50, 1, _WAIT_BEFORE) == 0:
            return None
        number = ctypes.get_errno()
        return os.strerror(number) if number in _WRITE_ERRORS else None

    def close(self) -> None:
        self._closed.set()
        os.close(self._descriptor)

    def _run(self, descriptor: int, on_error: Callable[[], None], pause_seconds: float) -> None:
        with os.fdopen(descriptor, "rb", buffering=0):
            modified_at = None
            while not self._closed.wait(pause_seconds):
                status = os.fstat(descriptor)
                if status.st_mtime_ns != modified_at:
                    modified_at = status.st_mtime_ns
                    self._write(descriptor, status.st_size, on_error)

    def _write(self, descriptor: int, size_bytes: int, on_error: Callable[[], None]) -> None:
        assert _SYNC_FILE_RANGE is not None
        for offset in range(0, size_bytes, _STEP_BYTES):
            started_at = time.monotonic()
            has_failed = _SYNC_FILE_RANGE(descriptor, offset, _STEP_BYTES, _WRITE | _WAIT_AFTER)
            if has_failed and ctypes.get_errno() in _WRITE_ERRORS:
                on_error()
            seconds = time.monotonic() - started_at
            # Leave the disk to the log for as long as the step took.
            if seconds > _REST_SECONDS_MIN and self._closed.wait(seconds):
                return
