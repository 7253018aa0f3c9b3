"""What closing a client does with the work of other tasks.

A lock is released only when its work has ended. Canceling a task does not prove that, because the
task may have been waiting for a thread. So `Holders` cancels the blocks and waits for their
cleanup, but their locks are left to the TTL. Only then does `Acquisitions` end the waits for locks,
because a cleanup may need another lock.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any, Final

from raftkv.client.runtime.threads import ClosedError

# A block may be waiting for something that the program does only after it has closed the client.
# So closing waits no longer than this for a block of the program.
_BLOCK_SECONDS_MAX: Final = 10.0
# A task that was canceled before closing may withdraw that cancellation. It is then either cleaning
# up, or working on after a timeout. It gets this long to end before closing cancels it.
_WITHDRAWN_SECONDS: Final = 1.0
# After closing, the program gets this long to cancel its waiters before they raise `ClosedError`.
_CANCEL_SECONDS: Final = 0.2


class Block:
    """A part of the current task's work."""

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.task: asyncio.Task[Any] = task
        self.may_cancel = False
        self.is_internal = False
        self.cleanup_seconds = _BLOCK_SECONDS_MAX
        self.on_close: Callable[[], object] = lambda: None
        # When closing cancels a task, that may spread to the tasks of other blocks. So it records
        # here how many cancellations came before, or -1 if it cancels this block's own task.
        self.unrelated_cancellations = inf
        self._earlier_cancellations = task.cancelling()
        self._ended: asyncio.Future[None] | None = None

    def make_internal(
        self, cleanup_seconds: float, on_close: Callable[[], object] = lambda: None
    ) -> None:
        """Mark it as part of an election or a registration, whose work ends with the block."""
        self.may_cancel = self.is_internal = True
        self.cleanup_seconds, self.on_close = cleanup_seconds, on_close

    @property
    def cancellations(self) -> int:
        """How often its task has been canceled since it began."""
        return max(0, self.task.cancelling() - self._earlier_cancellations)

    @property
    def may_leave_work(self) -> bool:
        """Whether closing has interrupted the program's code, directly or through a parent task."""
        return not self.is_internal and self.cancellations > self.unrelated_cancellations

    @property
    def runs_elsewhere(self) -> bool:
        return not (self.task.done() or self.task is asyncio.current_task())

    def ended(self) -> asyncio.Future[None]:
        if self._ended is None:
            self._ended = self.task.get_loop().create_future()
            # A block in a suspended generator stays open after its task has ended.
            self.task.add_done_callback(lambda _: self.end())
        return self._ended

    def end(self) -> None:
        if self._ended is not None and not self._ended.done():
            self._ended.set_result(None)


class Holders:
    """The blocks that rely on a lock or lease."""

    def __init__(self) -> None:
        self._blocks: dict[Block, None] = {}
        self._interrupted: set[asyncio.Task[Any]] = set()
        self._awaited_since: dict[asyncio.Task[Any], float] = {}

    def enter(self) -> Block:
        block = Block()
        self._blocks[block] = None
        return block

    def exit(self, block: Block) -> None:
        del self._blocks[block]
        block.end()

    def _interrupt(self, tasks: set[asyncio.Task[Any]]) -> None:
        """Cancel tasks, and record that the program has not asked for it."""
        for block in self._blocks:
            unrelated = -1 if block.task in tasks else block.cancellations
            block.unrelated_cancellations = min(block.unrelated_cancellations, unrelated)
        for task in tasks:
            task.cancel()
        self._interrupted.update(tasks)

    async def close(self) -> None:
        """End the blocks of other tasks, including those that start during closing."""
        ending = {each for each in self._elsewhere() if each.cancellations}
        try:
            # A campaign that was just opened has no block until its task has started.
            await asyncio.sleep(0)
            if isinstance(sys.exception(), GeneratorExit):
                await self._spare_consumers()
            if ending := {
                each for each in self._elsewhere() if each.cancellations or each in ending
            }:
                for block in ending:
                    block.on_close()
                await asyncio.wait([each.ended() for each in ending], timeout=_WITHDRAWN_SECONDS)
            # The cleanup of a `lead` may be waiting for one of the program's blocks, so those are
            # canceled last.
            await self._end(lambda block: block.is_internal)
            await self._end(lambda block: block.may_cancel)
        except asyncio.CancelledError:
            self._interrupt(self._working_tasks(lambda block: block.may_cancel))
            raise

    async def _end(self, is_due: Callable[[Block], bool]) -> None:
        """Cancel some blocks, and wait for all canceled ones, each for its `cleanup_seconds`."""
        loop, since = asyncio.get_running_loop(), self._awaited_since
        started_at = loop.time()
        while True:
            now, blocks = loop.time(), self._elsewhere()
            if tasks := self._working_tasks(is_due):
                self._interrupt(tasks)
                since.update(dict.fromkeys(tasks, started_at))
            for block in blocks:
                block.on_close()
                if block.cancellations and block.task not in self._interrupted:
                    # A `lead` that the program itself has canceled may take as long as it needs.
                    since[block.task] = (
                        now if block.is_internal else since.get(block.task, started_at)
                    )
            deadlines = {
                block.ended(): since[block.task] + block.cleanup_seconds
                for block in blocks
                if block.task in since
            }
            if (until := max(deadlines.values(), default=now)) <= now:
                return
            timeout = None if until == inf else until - now
            await asyncio.wait(deadlines, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)

    def _working_tasks(self, is_due: Callable[[Block], bool]) -> set[asyncio.Task[Any]]:
        """Return the tasks to cancel. One that is canceled already is left to its cleanup."""
        canceled = {block.task for block in self._blocks if block.cancellations}
        return (
            {each.task for each in self._elsewhere() if is_due(each)} - self._interrupted - canceled
        )

    def _elsewhere(self) -> list[Block]:
        return [block for block in self._blocks if block.runs_elsewhere]

    async def _spare_consumers(self) -> None:
        """Cancel none of the program's blocks if the client closes with an abandoned generator.

        The task that read the generator has moved on, but still owns the blocks in any inner
        generators. Canceling it would interrupt unrelated code. We do not know which task that is,
        so all are spared.
        """
        await asyncio.sleep(0)  # the loop closes the next generator too
        for block in self._blocks:
            block.may_cancel = block.is_internal


class Acquisitions:
    """The waits for locks and leases. Like any other call, they raise if the client closes.

    Most programs cancel their background tasks right after closing, and expect no error from them.
    So the waits raise only a moment after ``finished`` is set.
    """

    def __init__(self, finished: asyncio.Event) -> None:
        self._finished = finished
        self._blocks: dict[Block, bool] = {}  # whether closing has interrupted it
        self._is_closed = False

    async def run(self, acquire: Callable[[], Awaitable[None]]) -> None:
        if not self._is_closed:
            block = Block()
            self._blocks[block] = False
            try:
                return await acquire()
            except asyncio.CancelledError:
                if not (self._blocks[block] and block.cancellations == 1):
                    raise
            finally:
                if self._blocks.pop(block):
                    block.task.uncancel()
                block.end()
        await self._finished.wait()
        await asyncio.sleep(_CANCEL_SECONDS)
        raise ClosedError

    async def close(self) -> None:
        self._is_closed = True
        for block in self._blocks:
            if not block.cancellations:
                self._blocks[block] = block.task.cancel()
        if self._blocks:
            await asyncio.wait([block.ended() for block in self._blocks])
