"""The work of other tasks that an asyncio client ends before it closes its connections.

A lock must not be released under a block that is still cleaning up, so `Holders` cancels the block
and waits for it. Only then does `Acquisitions` end the waits for locks, because that cleanup may
need another lock.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import Any, Final

from raftkv.client.runtime.threads import ClosedError

# A block may be waiting for something that the program does only after it has closed the client.
_BLOCK_SECONDS_MAX: Final = 10.0
_CANCEL_SECONDS: Final = 0.2
# How often closing polls for cancellations that were withdrawn, as `asyncio.timeout` does. A round
# number could keep coinciding with a timeout in a loop.
_CHECK_SECONDS: Final = 0.937


class Kind(Enum):
    """What closing does with a block. It waits for a limited time, unless noted."""

    GUARDED = auto()  # cancels it
    UNGUARDED = auto()  # waits only if the program has canceled it
    LEAD = auto()  # cancels it; waits without a limit if the program has done so
    BACKGROUND = auto()  # cancels it, and waits without a limit
    SPARED = auto()  # leaves it alone, and so its lock to the TTL


class Block:
    """A part of the current task's work."""

    __slots__ = ("_cancellations", "_ended", "kind", "on_close", "task")

    def __init__(self, kind: Kind, on_close: Callable[[], object] = bool) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.task: asyncio.Task[Any] = task
        self.kind = kind
        self.on_close = on_close
        self._cancellations = task.cancelling()
        self._ended: asyncio.Future[None] | None = None

    @property
    def cancellations(self) -> int:
        """How often its task has been canceled since it began."""
        return self.task.cancelling() - self._cancellations

    @property
    def runs_elsewhere(self) -> bool:
        return not (self.task.done() or self.task is asyncio.current_task())

    def ended(self) -> asyncio.Future[None]:
        if self._ended is None:
            self._ended = self.task.get_loop().create_future()
            self.task.add_done_callback(lambda _: self.end())  # a generator may keep it open
        return self._ended

    def end(self) -> None:
        if self._ended is not None and not self._ended.done():
            self._ended.set_result(None)


class Holders:
    """The blocks that rely on a lock or lease. They end with the cancellation of their task."""

    def __init__(self) -> None:
        self._blocks: dict[Block, None] = {}

    def enter(self, block: Block) -> Block:
        self._blocks[block] = None
        return block

    def exit(self, block: Block) -> None:
        del self._blocks[block]
        block.end()

    @contextmanager
    def block(self, kind: Kind, on_close: Callable[[], object] = bool) -> Iterator[None]:
        block = self.enter(Block(kind, on_close))
        try:
            yield
        finally:
            self.exit(block)

    async def close(self) -> None:
        """End the blocks, including those that start meanwhile."""
        # A second cancellation would interrupt the cleanup that the first one has started. A task
        # that has ignored its cancellation is indistinguishable, so closing waits for it too.
        canceled = self._canceled_tasks()
        await asyncio.sleep(0)  # a block that was just opened starts its task
        if isinstance(sys.exception(), GeneratorExit):
            await self._spare_consumers()
        canceled |= self._canceled_tasks()
        loop = asyncio.get_running_loop()
        deadline = loop.time() + _BLOCK_SECONDS_MAX
        patient = [
            block.ended()
            for block in self._blocks
            if block.runs_elsewhere
            and block.kind in (Kind.BACKGROUND, Kind.LEAD)
            and (block.kind is Kind.BACKGROUND or block.task in canceled)
        ]
        # The other blocks go last, because a cleanup may be waiting for one of them.
        for kinds in ((Kind.LEAD, Kind.BACKGROUND), (Kind.GUARDED,)):
            while (ends := self._interrupt(kinds, canceled)) and (
                loop.time() < deadline or not all(each.done() for each in patient)
            ):
                await asyncio.wait(ends, timeout=_CHECK_SECONDS)
                canceled = {task: at for task, at in canceled.items() if task.cancelling() >= at}

    def _canceled_tasks(self) -> dict[asyncio.Task[Any], int]:
        """Return the tasks that were canceled inside a block, and their counts of cancellations."""
        tasks = (block.task for block in self._blocks if block.cancellations > 0)
        return {task: task.cancelling() for task in tasks}

    async def _spare_consumers(self) -> None:
        """The client is in a generator that was dropped, and the loop is closing that.

        The task that read the generator has moved on. Its blocks are in inner generators, so
        canceling it would hit unrelated code. It could be any task.
        """
        await asyncio.sleep(0)  # the loop closes the next generator too
        for block in self._blocks:
            if block.kind is Kind.GUARDED:
                block.kind = Kind.SPARED

    def _interrupt(
        self, kinds: tuple[Kind, ...], canceled: dict[asyncio.Task[Any], int]
    ) -> list[asyncio.Future[None]]:
        """Cancel the tasks of some blocks, unless in ``canceled``. Return what to wait for."""
        blocks = [block for block in self._blocks if block.runs_elsewhere]
        for block in self._blocks:
            block.on_close()
        for block in blocks:
            if block.task not in canceled:
                if block.kind in kinds and not block.cancellations:
                    block.task.cancel()
                if block.cancellations:
                    canceled[block.task] = block.task.cancelling()
        return [block.ended() for block in blocks if block.task in canceled]


class Acquisitions:
    """The waits for locks and leases. Like any other call, they raise if the client closes.

    They do so only a moment after ``finished`` is set. Most programs cancel their background tasks
    right after closing, and expect no error from them.
    """

    def __init__(self, finished: asyncio.Event) -> None:
        self._finished = finished
        self._blocks: dict[Block, bool] = {}  # whether closing has interrupted it
        self._is_closed = False

    async def run(self, acquire: Callable[[], Awaitable[None]]) -> None:
        if not self._is_closed:
            block = Block(Kind.GUARDED)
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
