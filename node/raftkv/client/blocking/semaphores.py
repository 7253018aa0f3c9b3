"""Blocking semaphores."""
# ruff: noqa: SLF001

from types import TracebackType
from typing import Final

from raftkv.client.blocking.blocks import ThreadOwner
from raftkv.client.blocking.coordination import SyncLock
from raftkv.client.blocking.held_blocks import Hold
from raftkv.client.locks.deadlocks import find_call_site
from raftkv.client.locks.open_permits import OpenPermits, with_ticket
from raftkv.client.locks.semaphores import Semaphore

_open: Final = OpenPermits[SyncLock](is_blocking=True)


class SyncSemaphore:
    """A blocking `Semaphore`: ``with client.semaphore("jobs", limit=3) as permit``.

    The permit is a `SyncLock`, and the block is that lock's block. Threads can share one object,
    also after a fork, and each gets its own permit.
    """

    def __init__(self, client: ThreadOwner, inner: Semaphore) -> None:
        self._client = client
        self._inner = inner
        self.name = inner.name
        self.limit = inner.limit

    def __enter__(self) -> SyncLock:
        block = _open.start(self, find_call_site(), self._inner._options.wait_seconds)
        thread = self._client._thread
        what = f"a permit of the semaphore {self.name!r}"
        held = Hold(thread, self._inner._copy_for_thread(thread.client), what)
        try:
            permit = SyncLock(self._client, held.enter())
            permit._thread, permit._held = thread, held
            _open.add(block, permit)  # this also keeps the client from being collected
        except BaseException:
            held.abandon()
            raise
        return permit

    @with_ticket
    def __exit__(  # noqa: PLE0302
        self,
        ticket: object,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        _open.pop(self, ticket, find_call_site()).__exit__(error_type, error, traceback)
