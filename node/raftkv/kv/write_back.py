"""The kernel's write-back of the store's file, which is never synced: its pace and its errors.

Linux writes all dirty pages of a file at once when the oldest is 30 seconds old. Under load that is
hundreds of megabytes, and the log's fdatasync waits behind them for up to half a second. A thread
therefore starts the write-back earlier, a little at a time.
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
# After each step, the disk gets this many times as long as it took to submit.
_REST_FACTOR: Final = 8
_REST_SECONDS_MIN: Final = 0.001

# Flags of sync_file_range.
_WAIT_BEFORE: Final = 1
_WRITE: Final = 2
_WRITE_ERRORS: Final = frozenset({errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.EROFS})

_SyncFileRange = Callable[[int, int, int, int], int]  # descriptor, offset, size, flags


def _load_sync_file_range(library: ctypes.CDLL) -> _SyncFileRange | None:
    function = getattr(library, "sync_file_range", None)  # Linux only
    if function is not None:
        function.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)
    return function


_SYNC_FILE_RANGE: Final = _load_sync_file_range(ctypes.CDLL(None))
# PyDLL keeps the GIL, which suits a call that takes a microsecond.
_SYNC_FILE_RANGE_WITH_GIL: Final = _load_sync_file_range(ctypes.PyDLL(None, use_errno=True))


class WriteBack:
    """Paces the write-back of one file, and detects its errors.

    The kernel reports an error to every open descriptor, or to the next one opened if none saw it.
    """

    def __init__(self, path: Path, pause_seconds: float = _PAUSE_SECONDS) -> None:
        self._descriptor = os.open(path, os.O_RDONLY)
        self._closed = threading.Event()
        if _SYNC_FILE_RANGE is not None:
            # The thread closes its own descriptor, so that `close` never waits for a hung disk.
            arguments = os.dup(self._descriptor), pause_seconds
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

    def _run(self, descriptor: int, pause_seconds: float) -> None:
        with os.fdopen(descriptor, "rb", buffering=0):
            modified_at = None
            while not self._closed.wait(pause_seconds):
                status = os.fstat(descriptor)
                if status.st_mtime_ns != modified_at:
                    modified_at = status.st_mtime_ns
                    self._write(descriptor, status.st_size)

    def _write(self, descriptor: int, size_bytes: int) -> None:
        assert _SYNC_FILE_RANGE is not None
        rest_seconds = 0.0
        for offset in range(0, size_bytes, _STEP_BYTES):
            started_at = time.thread_time()
            # Waiting for the result would consume an error that only `error` may see.
            _SYNC_FILE_RANGE(descriptor, offset, _STEP_BYTES, _WRITE)
            rest_seconds += _REST_FACTOR * (time.thread_time() - started_at)
            if rest_seconds >= _REST_SECONDS_MIN:
                if self._closed.wait(rest_seconds):
                    return
                rest_seconds = 0.0
