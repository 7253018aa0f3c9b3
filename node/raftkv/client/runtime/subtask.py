"""Runs the program's coroutine in a task of its own, so that it cannot confuse the client's task.

A task counts its cancellations, and the program's code changes that count: a timeout raises it for
a moment, and before Python 3.13 a failed `TaskGroup` raises it for good. In the task that awaits a
`Subtask`, every cancellation is a request to stop.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from typing_extensions import override

Result = TypeVar("Result")


class Subtask(asyncio.Future[None], Generic[Result]):
    """Passes cancellations on immediately, as `asyncio.gather` does, and ends with its task.

    When `asyncio.run` cancels both tasks together, the coroutine thus sees one cancellation.
    """

    def __init__(
        self, work: Callable[[], Awaitable[Result]], on_cancel: Callable[[], None]
    ) -> None:
        super().__init__()
        self._on_cancel = on_cancel
        self._last_message: object = None
        self._exit: BaseException | None = None
        self._task = asyncio.create_task(self._run(work))
        self._task.add_done_callback(lambda _: self.set_result(None))

    async def join(self) -> Result:
        await self
        if self._exit is not None:
            raise self._exit
        return self._task.result()

    @override
    def cancel(self, msg: object = None) -> bool:
        self._on_cancel()
        # AnyIO repeats a cancellation until its task ends, and cannot see a shield in another task.
        is_repeated = msg is not None and msg == self._last_message and not self._task.done()
        self._last_message = msg
        return is_repeated or self._task.cancel(msg)

    async def _run(self, work: Callable[[], Awaitable[Result]]) -> Result:
        try:
            return await work()
        except (SystemExit, KeyboardInterrupt) as error:  # it would bypass the awaiting task
            self._exit = error
            raise asyncio.CancelledError from error
