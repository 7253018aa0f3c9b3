"""Blocks that run in the background thread, on behalf of a thread that enters and exits them.

Closing the client ends them, except for those that hold a lock or lease. A thread cannot be
canceled, so its work continues, and a `Hold` still protects it.
"""

import asyncio
import logging
import sys
import threading
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, Protocol, cast, override

from raftkv.client.blocking.closings import Closing
from raftkv.client.blocking.loop_thread import LoopTask, LoopThread
from raftkv.client.errors import LeaseLostError
from raftkv.client.registrations import Background
from raftkv.client.runtime.threads import ClosedError, Outcome, wait_until

_log: Final = logging.getLogger("raftkv.client")


class HeldBlock[Entered]:
    """An ``async with`` block in the loop that another thread enters and exits.

    One task runs both entry and exit, so cleanup is correct wherever the task is canceled. That
    task keeps ``keeps_alive`` from being garbage-collected.
    """

    def __init__(
        self,
        thread: LoopThread,
        block: AbstractAsyncContextManager[Entered],
        *,
        keeps_alive: object = None,
    ) -> None:
        self._kept_alive = keeps_alive
        self._thread = thread
        self._block = block
        self._entered: Future[Entered] = Outcome()
        self._exited = asyncio.Event()
        self._has_failed = False
        self._task: LoopTask[None] | None = None

    def enter(self) -> Entered:
        self._task = self._thread.submit(self._hold)
        self._thread.wait(self._task, self._entered)
        return self._entered.result()

    def abandon(self) -> None:
        """End the block without waiting, because an exception has kept its thread from using it."""
        if self._task is not None:
            self._task.cancel()

    def let_go(self) -> None:
        """Allow the garbage collection of ``keeps_alive``."""
        self._kept_alive = None

    def leave(self, *, has_failed: bool) -> None:
        """Exit the block. If ``has_failed``, do not mask the caller's exception with a loss."""
        # A generator may be closed when the interpreter has already frozen the background thread.
        if self._task is None or self._thread.is_inherited or sys.is_finalizing():
            return
        self._has_failed = has_failed
        try:
            self._leave(self._task)
        except LeaseLostError, ClosedError:
            if not has_failed:
                raise

    def _leave(self, task: LoopTask[None]) -> None:
        self._thread.check_open()
        self._exit(task)

    def _exit(self, task: LoopTask[None]) -> None:
        self._thread.check_caller()
        task.call_soon(self._exited.set)
        self._thread.wait(task, task.outcome)
        task.outcome.result()

    async def _hold(self) -> None:
        try:
            async with self._block as entered:
                with self._thread.asking_on_closing(self._outlives):
                    self._on_entered()
                    self._entered.set_result(entered)
                    await self._exited.wait()
                self._propagate_failure()
        except _FailedError:
            pass
        except BaseException as error:
            if self._entered.done():
                raise
            is_canceled = isinstance(error, asyncio.CancelledError)
            self._entered.set_exception(ClosedError() if is_canceled else error)
        finally:
            self.let_go()

    def _on_entered(self) -> None:
        """Called in the loop, before the calling thread continues."""

    def _outlives(self, closing: Closing) -> bool:
        # Any other block raises at its next use, but the program may never use these again.
        block: object = self._block
        if isinstance(block, Background) and closing.place is not None:
            block._warn_of_closing(closing.place)  # noqa: SLF001
        return False

    def _propagate_failure(self) -> None:
        if self._has_failed:
            raise _FailedError


class Holder(Protocol):
    """The lock or lease that the program uses. It always refers to its latest hold."""

    _held: Hold[Any]


class Hold[Entered](HeldBlock[Entered]):
    """The ``with`` block of a lock, permit or lease. Closing the client only marks it as lost."""

    def __init__(
        self,
        thread: LoopThread,
        block: AbstractAsyncContextManager[Entered],
        what: str,
        holder: Holder | None = None,
    ) -> None:
        """``what`` describes it in messages."""
        super().__init__(thread, block, keeps_alive=holder)
        self._what = what
        self._taken_by = threading.current_thread()
        self._has_outlived = False

    @property
    def was_interrupted(self) -> bool:
        """Whether the client was closed before its thread left it."""
        has_entered = self._entered.done() and self._entered.exception() is None
        is_open = has_entered and not self._exited.is_set()
        return self._has_outlived or (is_open and self._thread.is_closed)

    def wait_for_end(self, deadline: float) -> bool:
        """Return whether it has ended by ``deadline``, which is a `monotonic` time."""
        task = self._task
        return task is None or self._thread.is_inherited or wait_until(task.outcome, deadline)

    @override
    def _on_entered(self) -> None:
        # In the loop, so that no closing comes between the grant and this record of it.
        if self._kept_alive is not None:
            cast("Holder", self._kept_alive)._held = self  # noqa: SLF001

    @override
    def _leave(self, task: LoopTask[None]) -> None:
        if not self.was_interrupted:
            self._exit(task)
            return
        self._thread.check_caller()
        task.cancel()  # unlike `_exit`, this does not delay a shutdown during an outage
        self._thread.wait(task, task.outcome)
        raise ClosedError(f"the client was closed inside the block of {self._what}")

    @override
    def _outlives(self, closing: Closing) -> bool:
        if self._ends_with_thread(closing) and not closing.may_be_working(self._taken_by):
            return False
        self._has_outlived = True
        if closing.place is not None:
            _log.warning(
                "the client was closed at %s, but keeps %s until its holder ends it",
                closing.place,
                self._what,
            )
        return True

    def _ends_with_thread(self, closing: Closing) -> bool:
        return closing.is_last


class AcquiredHold(Hold[None]):
    """A lock from `acquire`. No block ends it, so closing does if the caller has taken it."""

    @override
    def _leave(self, task: LoopTask[None]) -> None:
        self._exit(task)

    @override
    def _ends_with_thread(self, closing: Closing) -> bool:
        return True


class _FailedError(Exception):
    """Stands in for the exception with which the calling thread exits a block."""
