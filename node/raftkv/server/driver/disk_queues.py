"""Asynchronous disk I/O: the kernel syncs the log, and threads do everything else.

Each queue performs its submissions one at a time, in order, and delivers completions on the event
loop. The threads only make long system calls and do no work in between, so the loop gets the
interpreter lock back within one switch interval.
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue
from typing import Final

from raftkv.node.events import DiskDone, SubmitDisk
from raftkv.storage.disk import DiskError, DiskQueue, DiskResult, Fdatasync, Pwrite
from raftkv.storage.kernel_sync import KernelSync
from raftkv.storage.os_disk import OsDisk

JOIN_SECONDS_MAX: Final = 2.0
# Writes up to this size run on the event loop, because they only copy to the page cache (about 0.1
# ms). Larger writes run in the thread.
LOOP_WRITE_BYTES_MAX: Final = 256 << 10


class DiskThread:
    """Performs disk submissions in a thread. Call its methods from the event loop."""

    def __init__(
        self,
        disk: OsDisk,
        done: Callable[[DiskDone], None],
        synced: Callable[[float], None],
        name: str = "disk",
    ) -> None:
        """Report completions to ``done`` and sync durations to ``synced``, on the event loop."""
        self._disk = disk
        self._done = done
        self._synced = synced
        self._loop = asyncio.get_running_loop()
        self._queue: SimpleQueue[SubmitDisk | None] = SimpleQueue()
        # Submission number -> loop time of submission, oldest first.
        self._in_flight: dict[int, float] = {}
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, submission: SubmitDisk) -> None:
        """Queue the operations; ``done`` is called when they complete."""
        self._in_flight[submission.submission] = self._loop.time()
        self._queue.put(submission)

    @property
    def is_idle(self) -> bool:
        return not self._in_flight

    def oldest_age_seconds(self) -> float:
        """Return the age of the oldest submission in flight, or 0."""
        for submitted_at in self._in_flight.values():
            return self._loop.time() - submitted_at
        return 0.0

    def close(self) -> None:
        """Stop the thread after pending work. Abandon it if it hangs in the kernel."""
        self._queue.put(None)
        self._thread.join(JOIN_SECONDS_MAX)

    def _run(self) -> None:
        while (submission := self._queue.get()) is not None:
            started_at = time.perf_counter()
            try:
                results: list[DiskResult] | DiskError = self._disk.perform(submission.ops)
            except DiskError as error:
                results = error
            seconds = time.perf_counter() - started_at
            try:
                self._loop.call_soon_threadsafe(self._finish, submission, results, seconds)
            except RuntimeError:  # the loop is closed: the process is exiting
                return

    def _finish(
        self, submission: SubmitDisk, results: list[DiskResult] | DiskError, seconds: float
    ) -> None:
        del self._in_flight[submission.submission]
        if any(type(op) is Fdatasync for op in submission.ops):
            self._synced(seconds)
        self._done(DiskDone(submission.submission, results))


class WalQueue:
    """The queue of the log, which avoids a thread if the kernel can sync asynchronously.

    A frame (`Wal.append`) is written from the loop, and the kernel performs its fdatasync. All
    other operations go to a `DiskThread`. The two never run concurrently and order is preserved, so
    no segment is written during its fdatasync.
    """

    def __init__(
        self,
        disk: OsDisk,
        done: Callable[[DiskDone], None],
        synced: Callable[[float], None],
    ) -> None:
        """See `DiskThread` for the arguments. All I/O runs in that thread until `use_kernel`."""
        self._disk = disk
        self._done = done
        self._synced = synced
        self._loop = asyncio.get_running_loop()
        self._thread = DiskThread(disk, done, synced, "disk")
        self._kernel: KernelSync | None = None
        # The submission being synced by the kernel, when it started (loop time), and the
        # submissions queued behind it.
        self._in_kernel: SubmitDisk | None = None
        self._in_kernel_since = 0.0
        self._waiting: deque[SubmitDisk] = deque()

    def use_kernel(self, kernel: KernelSync) -> None:
        """Let ``kernel`` perform the fdatasync of later appends."""
        self._kernel = kernel
        self._loop.add_reader(kernel.fileno, kernel.collect)

    def submit(self, submission: SubmitDisk) -> None:
        """Start or queue the operations; ``done`` is called when they complete."""
        if self._in_kernel is not None:
            self._waiting.append(submission)
        elif not self._thread.is_idle or not self._start_in_kernel(submission):
            self._thread.submit(submission)

    def _start_in_kernel(self, submission: SubmitDisk) -> bool:
        kernel = self._kernel
        if kernel is None or len(submission.ops) != 2:
            return False
        write, sync = submission.ops
        if type(write) is not Pwrite or type(sync) is not Fdatasync:
            return False
        if sync.evicted_bytes or sum(map(len, write.chunks)) > LOOP_WRITE_BYTES_MAX:
            return False
        started_at = time.perf_counter()

        def on_synced(error: DiskError | None) -> None:
            self._in_kernel = None
            self._synced(time.perf_counter() - started_at)
            self._done(DiskDone(submission.submission, [None, None] if error is None else error))
            while self._waiting and self._in_kernel is None:
                self.submit(self._waiting.popleft())

        try:
            self._disk.perform((write,))
        except DiskError as error:
            self._done(DiskDone(submission.submission, error))
            return True
        # If the kernel declines the sync, the thread repeats the write and syncs it.
        if not kernel.start(sync, on_synced):
            return False
        self._in_kernel, self._in_kernel_since = submission, self._loop.time()
        return True

    @property
    def is_idle(self) -> bool:
        return self._in_kernel is None and self._thread.is_idle

    def oldest_age_seconds(self) -> float:
        """Return the age of the oldest submission in flight, or 0."""
        if self._in_kernel is not None:
            return self._loop.time() - self._in_kernel_since
        return self._thread.oldest_age_seconds()

    def close(self) -> None:
        if self._kernel is not None:
            self._loop.remove_reader(self._kernel.fileno)
        self._thread.close()


class DiskQueues:
    """A `WalQueue` for the log, and a `DiskThread` for bulk work."""

    def __init__(
        self,
        disk: OsDisk,
        done: Callable[[DiskDone], None],
        synced: Callable[[float], None],
    ) -> None:
        """See `DiskThread` for the arguments. Only syncs of the log are reported to ``synced``."""
        self._disk = disk
        self._wal = WalQueue(disk, done, synced)
        self._queues: dict[DiskQueue, WalQueue | DiskThread] = {
            DiskQueue.WAL: self._wal,
            DiskQueue.BULK: DiskThread(disk, done, lambda _: None, "disk-bulk"),
        }

    def start(self) -> bool:
        """Enable kernel syncs if possible, and return True if so. The disk must be usable."""
        kernel = self._disk.kernel_sync()
        if kernel is not None:
            self._wal.use_kernel(kernel)
        return kernel is not None

    def submit(self, submission: SubmitDisk) -> None:
        self._queues[submission.queue].submit(submission)

    @property
    def is_idle(self) -> bool:
        return all(queue.is_idle for queue in self._queues.values())

    def oldest_age_seconds(self, queue: DiskQueue) -> float:
        """Return the age of the oldest submission in flight in ``queue``, or 0."""
        return self._queues[queue].oldest_age_seconds()

    def close(self) -> None:
        for queue in self._queues.values():
            queue.close()
