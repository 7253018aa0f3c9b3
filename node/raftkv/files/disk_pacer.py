"""Makes background I/O yield to the log.

A cloud volume limits operations and bytes per second, and queues whatever exceeds that. Every write
waits for the log, so a snapshot that kept this queue full would slow down all of them. Background
I/O therefore proceeds in small steps, and while the log is in use, it pauses after each.
"""

import ctypes
import errno
import fcntl
import io
import os
import sys
import threading
import time
from collections.abc import Buffer, Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import BinaryIO, Final, override

#: The size of a step: one operation of a cloud volume, and two milliseconds of its throughput.
STEP_BYTES: Final = 256 << 10

_SAMPLE_SECONDS: Final = 0.05  # the log's rate is measured over at least this time
# A log that grows faster has many clients. They share each sync, so its latency matters less, and
# background I/O has more to keep up with.
_BUSY_BYTES_PER_SECOND: Final = 512 << 10
# A step that waited less found nothing to do, or a disk that is too fast to delay the log.
_WAIT_SECONDS_MIN: Final = 0.0005
_REST_SECONDS_MAX: Final = 0.1
_PIPE_BYTES: Final = 1 << 20

# Flags of sync_file_range.
WAIT_BEFORE: Final = 1
_WRITE: Final = 2
_WAIT_AFTER: Final = 4
#: Its errors that mean lost data. Others mean that the file system does not support it.
WRITE_ERRORS: Final = frozenset({errno.EIO, errno.ENOSPC, errno.EDQUOT, errno.EROFS})

SyncFileRange = Callable[[int, int, int, int], int]  # descriptor, offset, size, flags


def load_sync_file_range(library: ctypes.CDLL) -> SyncFileRange | None:
    function = getattr(library, "sync_file_range", None)  # Linux only
    if function is not None:
        function.argtypes = (ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)
    return function


_SYNC_FILE_RANGE: Final = load_sync_file_range(ctypes.CDLL(None, use_errno=True))


def write_out(descriptor: int, offset: int, size_bytes: int) -> None:
    """Write the changed pages in a range to the disk, and wait. Only Linux can do that.

    Unlike a sync, this commits no journal, so it takes one round trip, and makes nothing durable.
    """
    if _SYNC_FILE_RANGE is not None and _SYNC_FILE_RANGE(
        descriptor, offset, size_bytes, _WRITE | _WAIT_AFTER
    ):
        number = ctypes.get_errno()
        if number in WRITE_ERRORS:
            raise OSError(number, os.strerror(number))


class DiskPacer:
    """The pace of all background I/O on one volume. Any thread may use it.

    ``log_bytes`` returns how much the log has written so far. ``is_awaited`` returns whether writes
    are waiting for background I/O to free space, so that pausing would only delay them.
    """

    def __init__(
        self, log_bytes: Callable[[], int] = int, is_awaited: Callable[[], bool] = bool
    ) -> None:
        self._is_awaited = is_awaited
        self.log_bytes = log_bytes
        self._sample = time.monotonic(), 0, 0.0  # when, the log's bytes, and their rate until then

    @contextmanager
    def step(self, *, is_urgent: bool = False) -> Iterator[None]:
        """Time a step of blocking I/O, and then leave the disk to the log if that is in use.

        Background I/O gets a third of the time. While the log is busy it gets half, or all if the
        step ``is_urgent``.
        """
        started_at = time.monotonic() - time.thread_time()
        yield
        waited_seconds = time.monotonic() - time.thread_time() - started_at
        if (
            waited_seconds > _WAIT_SECONDS_MIN
            and (rate := self._log_rate())
            and not self._is_awaited()
        ):
            rests = 2 if rate < _BUSY_BYTES_PER_SECOND else 0 if is_urgent else 1
            time.sleep(min(rests * waited_seconds, _REST_SECONDS_MAX))  # noqa: TID251 - a thread

    def _log_rate(self) -> float:
        now, (sampled_at, bytes_before, rate) = time.monotonic(), self._sample
        if now - sampled_at >= _SAMPLE_SECONDS:
            log_bytes = self.log_bytes()
            rate = (log_bytes - bytes_before) / (now - sampled_at)
            self._sample = now, log_bytes, rate
        return rate

    def copy(self, write_to: Callable[[BinaryIO], None], descriptor: int, offset: int) -> int:
        """Store what ``write_to`` writes at ``offset`` of a file, and return its size.

        LMDB writes a megabyte at a time, straight to a descriptor, so it gets a pipe. Its copy
        keeps freed pages from being reused, which makes these steps urgent.
        """
        reading, writing = os.pipe()
        if sys.platform == "linux":
            with suppress(OSError):  # the size is subject to a limit
                fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
        stored: Future[int] = Future()

        def store() -> None:
            try:
                stored.set_result(self._store(reading, descriptor, offset))
            except Exception as error:  # noqa: BLE001 - raised in the calling thread
                stored.set_exception(error)

        # Unlike an executor's thread, a daemon does not keep the process from exiting.
        threading.Thread(target=store, name="disk-copy", daemon=True).start()
        try:
            with WholeFile(writing, "wb") as pipe:
                write_to(pipe)
        except Exception:
            stored.result()  # its error would be the cause of a broken pipe
            raise
        return stored.result()

    def _store(self, reading: int, descriptor: int, offset: int) -> int:
        end = offset
        with open(reading, "rb") as pipe:
            while data := memoryview(pipe.read(STEP_BYTES - end % STEP_BYTES)):
                start = end
                while data:
                    count = os.pwrite(descriptor, data, end)
                    data, end = data[count:], end + count
                with self.step(is_urgent=True):
                    write_out(descriptor, start, end - start)
        return end - offset


class WholeFile(io.FileIO):
    """A file whose ``write`` is never partial."""

    @override
    def write(self, data: Buffer, /) -> int:
        remaining = memoryview(data).cast("B")
        size = len(remaining)
        while remaining:
            remaining = remaining[super().write(remaining) :]
        return size
