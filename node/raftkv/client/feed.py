"""Reading an endless stream, with timeouts and with a `close` that any task can call."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import suppress
from types import TracebackType
from typing import Generic, Self, TypeVar

from raftkv.client.arguments import checked_wait
from raftkv.client.runtime.home import Home, LoopBound, bound_to_loop

Value = TypeVar("Value")


class Feed(LoopBound, Generic[Value]):
    """Base class of streams that are opened with ``async with`` and then iterated.

    Each group of values is fetched by a task of its own, and only on demand. A reader that times
    out or is canceled leaves that task running, so it loses neither values nor the connection.
    """

    def __init__(self, what: str, find_home: Callable[[], Home]) -> None:
        """``what`` describes the stream in error messages."""
        super().__init__(find_home)
        self._what = what
        self._groups: AsyncGenerator[tuple[Value, ...], None] | None = None
        self._fetching: asyncio.Task[tuple[Value, ...]] | None = None
        self._closing: asyncio.Task[None] | None = None
        self._buffered: deque[Value] = deque()  # the rest of a partly consumed group

    def _follow(self) -> AsyncGenerator[tuple[Value, ...], None]:
        """Yield groups of values. The first one, which may be empty, confirms the start."""
        raise NotImplementedError

    async def __aenter__(self) -> Self:
        """Wait until a node has confirmed the start."""
        self._check_loop()
        if self._groups is not None:
            raise RuntimeError(f"{self._what} is already open")
        self._groups, self._closing = self._follow(), None
        try:
            self._buffered.extend(await self._fetch())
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
        self._check_loop()
        if timeout_seconds is not None:
            timeout_seconds = checked_wait("timeout_seconds", timeout_seconds)
        async with asyncio.timeout(timeout_seconds):
            return self._buffered.popleft() if await self._fill() else None

    def __aiter__(self) -> AsyncIterator[Value]:
        return self._values()

    @bound_to_loop
    async def _values(self) -> AsyncGenerator[Value, None]:
        while await self._fill():
            yield self._buffered.popleft()

    async def _fill(self) -> bool:
        """Wait until a value is buffered; return False if the stream has ended instead."""
        if not self._buffered:
            self._buffered.extend(await self._next_group())
        return bool(self._buffered)

    async def _next_group(self) -> tuple[Value, ...]:
        """Return the next group, or an empty one if the stream has ended."""
        if self._groups is None and self._closing is None:
            raise RuntimeError(f"{self._what} is not open: use it as an async context manager")
        with suppress(StopAsyncIteration):  # the error that ended it has already been raised
            while self._groups is not None:
                if group := await self._fetch():
                    return group
        return ()

    async def _fetch(self) -> tuple[Value, ...]:
        """Return the next group; it is empty if another reader took it, or after `close`."""
        if self._fetching is None:
            assert self._groups is not None
            self._fetching = asyncio.create_task(_next(self._groups))
        fetching = self._fetching
        if not fetching.done():
            await asyncio.wait([fetching])
        if fetching is not self._fetching:
            return ()
        self._fetching = None
        return fetching.result()

    def _start_closing(self) -> None:
        groups, fetching = self._groups, self._fetching
        if groups is not None:
            self._groups = self._fetching = None
            self._buffered.clear()
            if fetching is not None:
                fetching.cancel()
            self._closing = self._check_loop().start(_close(groups, fetching))


async def _next(groups: AsyncIterator[tuple[Value, ...]]) -> tuple[Value, ...]:
    return await anext(groups)


async def _close(
    groups: AsyncGenerator[object, None], fetching: asyncio.Task[object] | None
) -> None:
    if fetching is not None:
        await asyncio.gather(fetching, return_exceptions=True)
    await groups.aclose()
