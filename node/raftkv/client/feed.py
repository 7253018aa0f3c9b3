"""Reading an endless stream, with timeouts and with a `close` that any task can call."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Self

from raftkv.client.arguments import checked_wait
from raftkv.client.runtime.home import Home, LoopBound, bound_to_loop

#: Values that have arrived together, in groups such as the events of a revision. None is empty.
type Groups[Value] = Sequence[tuple[Value, ...]]


class Feed[Value](LoopBound):
    """Base class of streams that are opened with ``async with`` and then iterated.

    Reading has two steps: `_fill` the buffer with groups of values, and `_take` from it. Only
    the second changes what the program has been given, and it cannot be suspended. A reader that
    times out or is canceled therefore loses no value.

    The groups are fetched by a separate task, so such a reader keeps the connection too. That task
    starts only when a reader finds the buffer empty: `_follow` never runs ahead by a second step.
    """

    def __init__(self, what: str, find_home: Callable[[], Home]) -> None:
        """``what`` describes the stream in error messages."""
        super().__init__(find_home)
        self._what = what
        self._groups: AsyncGenerator[Groups[Value]] | None = None
        self._fetching: asyncio.Task[Groups[Value]] | None = None
        self._closing: asyncio.Task[None] | None = None
        self._buffered: deque[tuple[Value, ...]] = deque()
        self._taken_count = 0  # how many values of the first group the program has been given

    def _follow(self) -> AsyncGenerator[Groups[Value]]:
        """Yield groups as they arrive. The first step, which may have none, confirms the start."""
        raise NotImplementedError

    def _on_read(self, group: tuple[Value, ...]) -> None:
        """Called when the program is given the last value of ``group``."""

    async def __aenter__(self) -> Self:
        """Wait until a node has confirmed the start."""
        self._check_loop()
        if self._groups is not None:
            raise RuntimeError(f"{self._what} is already open")
        self._groups, self._closing = self._follow(), None
        if not self._taken_count:  # a stream that is opened again repeats the unread groups
            self._buffered.clear()
        try:
            await self._fetch()
        except BaseException:
            self._start_closing()
            raise
        return self

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._should_close():
            await self.close()

    async def close(self) -> None:
        """End the stream, and with it the iteration in every task. Exiting the block does too."""
        if self._home is not None:
            self._check_loop()
        self._start_closing()
        if self._closing is not None:
            await asyncio.wait([self._closing])

    async def get(self, timeout_seconds: float | None = None) -> Value | None:
        """Return the next value, or None once the stream is closed.

        Raises:
            TimeoutError: nothing arrived within ``timeout_seconds``. The stream stays usable.
        """
        return self._take()[0] if await self._wait(timeout_seconds) else None

    def __aiter__(self) -> AsyncIterator[Value]:
        return self._values()

    @bound_to_loop
    async def _values(self) -> AsyncGenerator[Value]:
        while await self._fill():
            yield self._take()[0]

    def _take(self, *, whole_group: bool = False) -> tuple[Value, ...]:
        """Remove and return the next value or the rest of its group, if the open stream has any."""
        if self._groups is None or not self._buffered:
            return ()
        group, taken = self._buffered[0], self._taken_count
        if not whole_group and taken + 1 < len(group):
            self._taken_count = taken + 1
            return (group[taken],)
        # A blocking reader calls this while the event loop runs. The group is removed last,
        # because an empty buffer lets `_follow` continue.
        self._on_read(group)
        self._taken_count = 0
        del self._buffered[0]
        return group[taken:]

    async def _wait(self, timeout_seconds: float | None) -> bool:
        """Like `_fill`, but raise TimeoutError after ``timeout_seconds``."""
        self._check_loop()
        if timeout_seconds is None:
            return await self._fill()
        async with asyncio.timeout(checked_wait("timeout_seconds", timeout_seconds)):
            return await self._fill()

    async def _fill(self) -> bool:
        """Wait until a value is buffered; return False if the stream has ended instead."""
        if self._groups is None and self._closing is None:
            raise RuntimeError(f"{self._what} is not open: use it as an async context manager")
        with suppress(StopAsyncIteration):  # the error that ended it has already been raised
            while self._groups is not None:
                if self._buffered:
                    return True
                await self._fetch()
        return False

    async def _fetch(self) -> None:
        """Buffer the next groups, unless another reader does so first, or the stream is closed."""
        if self._fetching is None:
            assert self._groups is not None
            self._fetching = asyncio.create_task(_next(self._groups))
        fetching = self._fetching
        if not fetching.done():
            await asyncio.wait([fetching])
        if fetching is self._fetching:
            self._fetching = None
            self._buffered.extend(fetching.result())

    def _start_closing(self) -> None:
        groups, fetching = self._groups, self._fetching
        if groups is not None:
            self._groups = self._fetching = None
            if fetching is not None:
                fetching.cancel()
            self._closing = self._check_loop().start(_close(groups, fetching))


async def _next[Value](groups: AsyncIterator[Groups[Value]]) -> Groups[Value]:
    return await anext(groups)


async def _close(groups: AsyncGenerator[object], fetching: asyncio.Task[object] | None) -> None:
    if fetching is not None:
        await asyncio.gather(fetching, return_exceptions=True)
    await groups.aclose()
