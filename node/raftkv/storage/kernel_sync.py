"""Asynchronous fdatasync in the kernel (Linux AIO), which spares the log a thread."""

import os
import sys
from collections.abc import Callable
from typing import Final, Protocol

from raftkv.storage.disk import DiskError, Fdatasync, Handle

Done = Callable[[DiskError | None], None]

# Timeout for the probe that tests for kernel support. It blocks the event loop.
_PROBE_SECONDS_MAX: Final = 5


class KernelSync(Protocol):
    """Asynchronous fdatasync in the kernel, one at a time. Not thread-safe."""

    @property
    def fileno(self) -> int:
        """A descriptor that becomes readable when the sync has finished. Then call `collect`."""
        ...

    def start(self, op: Fdatasync, done: Done) -> bool:
        """Start ``op``. Return False, with no effect, if the kernel rejects it."""
        ...

    def collect(self) -> None:
        """Call ``done`` if the sync has finished. Otherwise do nothing."""
        ...


def open_kernel_sync(handle: Handle) -> KernelSync | None:
    """Return a `KernelSync` if a blocking test sync of ``handle`` succeeds, else None."""
    # caio sets this module to None if its first system call was rejected.
    if sys.platform == "linux" and linux_aio is not None:
        try:
            sync = LinuxKernelSync()
        except OSError:  # io_setup was refused, or there are no contexts left
            return None
        if sync.is_supported_for(handle):
            return sync
    return None


if sys.platform == "linux":
    from caio import linux_aio

    class LinuxKernelSync:
        """`KernelSync` on Linux AIO."""

        def __init__(self) -> None:
            """Raise `OSError` if AIO is unavailable."""
            self._context = linux_aio.Context(1)
            self._in_flight: tuple[Fdatasync, Done] | None = None
            self._result: int | None = None

        @property
        def fileno(self) -> int:
            return self._context.fileno

        def is_supported_for(self, handle: Handle) -> bool:
            """Return whether an asynchronous fdatasync of ``handle`` succeeds."""
            results: list[DiskError | None] = []
            if not self.start(Fdatasync(handle), results.append):
                return False
            self._context.process_events(1, 1, _PROBE_SECONDS_MAX)
            self.collect()
            return results == [None]

        def start(self, op: Fdatasync, done: Done) -> bool:
            assert self._in_flight is None, "a sync is already in flight"
            operation = linux_aio.Operation.fdsync(op.handle)
            operation.set_callback(self._on_complete)
            try:
                accepted = self._context.submit(operation)
            except OSError, ValueError, OverflowError:
                accepted = 0
            if accepted != 1:
                return False
            self._in_flight = op, done
            return True

        def collect(self) -> None:
            try:  # noqa: SIM105 - `suppress` would add three calls to each write
                self._context.poll()
            except BlockingIOError:
                pass
            if self._result is None:
                self._context.process_events(1, 0, 0)
            result, in_flight = self._result, self._in_flight
            if result is None or in_flight is None:
                return
            self._result = self._in_flight = None
            op, done = in_flight
            done(_error(op, result))

        def _on_complete(self, result: int) -> None:
            # Only store the result: an exception raised in this callback would be lost.
            self._result = result


def _error(op: Fdatasync, result: int) -> DiskError | None:
    """Convert a kernel result, which is 0 or the negated errno as an unsigned 64-bit number."""
    if result == 0:
        return None
    number = -result % (1 << 64)
    return DiskError(op, number, os.strerror(number))
