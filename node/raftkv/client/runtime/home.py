"""Ensures that a client is used only in the event loop and process that opened it (its `Home`)."""

import asyncio
import os
from collections.abc import AsyncGenerator, Callable, Coroutine
from functools import wraps
from types import TracebackType
from typing import Any, Concatenate, Final, Protocol, override

from raftkv.client.runtime.closing import Acquisitions, Holders

_WRONG_LOOP: Final = (
    "this client was opened in another event loop;"
    " open one with `async with Client(...)` in each loop, such as each asyncio.run()"
)
_FORKED: Final = (
    "this client was opened before the process was forked, and its connections belong to the"
    " parent; open one with `async with Client(...)` in each process"
)
_FORKED_THREAD: Final = (
    "this object was created before the process was forked and belongs to the parent; create a"
    " new one from the same SyncClient in this process"
)


class Home:
    """The event loop and process that own a client's sockets."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._process = os.getpid()
        self._background: set[asyncio.Task[Any]] = set()
        self.finished = asyncio.Event()
        # `finish` ends these three in turn, so that it passes no lock to a waiter of its own.
        self.holders = Holders()
        self.acquisitions = Acquisitions(self.finished)
        self.holds: set[Callable[[], None]] = set()  # each gives up a lease or lock

    @property
    def is_inherited(self) -> bool:
        """Whether this object was inherited from a parent process through a fork."""
        return self._process != os.getpid()

    def check(self) -> None:
        """Raise RuntimeError if called from another event loop or process."""
        if self._process != os.getpid():
            raise RuntimeError(_FORKED)
        if asyncio.get_running_loop() is not self.loop:
            raise RuntimeError(_WRONG_LOOP)

    def is_left(self) -> bool:
        """Return whether an exiting block should clean up; raise if it is in another loop.

        A process forked inside the block must not clean up, because the parent owns the resources.
        """
        if self.is_inherited:
            return False
        self.check()
        return True

    def start[Result](self, work: Coroutine[Any, Any, Result]) -> asyncio.Task[Result]:
        """Run ``work`` in a task that survives the cancellation of its caller."""
        task = self.loop.create_task(work)
        self._track(task)
        return task

    def cancel(self, task: asyncio.Task[Any]) -> None:
        """Cancel ``task`` without waiting for it; `finish` does that."""
        task.cancel()
        self._track(task)

    async def finish(self, seconds: float) -> None:
        """Give up all that is held. The tasks of `start` get some time, and are then canceled."""
        try:
            await self.holders.close()
            await self.acquisitions.close()
            while self.holds:
                self.holds.pop()()
            deadline = self.loop.time() + seconds
            while self._background and (left := deadline - self.loop.time()) > 0:
                await asyncio.wait(self._background, timeout=left)
        finally:
            self.finished.set()
            while self.holds:  # if this was canceled, they are at least marked as lost
                self.holds.pop()()
            for task in self._background:
                task.cancel()
        if self._background:
            await asyncio.wait(self._background, timeout=seconds)

    def _track(self, task: asyncio.Task[Any]) -> None:
        self._background.add(task)
        task.add_done_callback(self._forget)

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._background.discard(task)
        if not task.cancelled():
            task.exception()  # otherwise asyncio logs the error of a task whose caller has left


class ThreadHome(Home):
    """The home of blocking calls: any thread of one process. It has no loop, and starts no task."""

    def __init__(self) -> None:
        self._process = os.getpid()

    @override
    def check(self) -> None:
        if self._process != os.getpid():
            raise RuntimeError(_FORKED_THREAD)


class LoopBound:
    """Base class of objects that are bound to the client's event loop on first use."""

    def __init__(self, find_home: Callable[[], Home]) -> None:
        self._find_home = find_home
        self._home: Home | None = None

    def _check_loop(self) -> Home:
        self._home = self._home or self._find_home()
        self._home.check()
        return self._home

    @property
    def _is_inherited(self) -> bool:
        return self._home is not None and self._home.is_inherited

    def _check_process(self) -> None:
        """Raise after a fork. Unlike `_check_loop`, this can be called from any thread."""
        if self._is_inherited:
            raise RuntimeError(_FORKED)

    def _should_close(self) -> bool:
        return self._home is None or self._home.is_left()


class HomeGenerator[Yielded](LoopBound, AsyncGenerator[Yielded]):
    """An async generator that raises if it is resumed in another event loop.

    An ordinary generator is closed with its loop, and would then silently appear to be exhausted.
    """

    def __init__(self, inner: AsyncGenerator[Yielded], find_home: Callable[[], Home]) -> None:
        super().__init__(find_home)
        self._inner = inner

    @override
    async def __anext__(self) -> Yielded:  # the inherited one would add a coroutine per value
        self._check_loop()
        return await anext(self._inner)

    @override
    async def asend(self, value: None) -> Yielded:
        self._check_loop()
        return await self._inner.asend(value)

    @override
    async def athrow(
        self,
        typ: type[BaseException] | BaseException,
        val: BaseException | object = None,
        tb: TracebackType | None = None,
    ) -> Yielded:
        self._check_loop()
        return await self._inner.athrow(typ if isinstance(typ, BaseException) else typ())


class HasHome(Protocol):
    def _check_loop(self) -> Home: ...


type Generating[Owner, **Arguments, Yielded] = Callable[
    Concatenate[Owner, Arguments], AsyncGenerator[Yielded]
]


def bound_to_loop[Owner: HasHome, **Arguments, Yielded](
    method: Generating[Owner, Arguments, Yielded],
) -> Generating[Owner, Arguments, Yielded]:
    """Decorate an async generator method so that it returns a `HomeGenerator`."""

    @wraps(method)
    def start(
        owner: Owner, /, *args: Arguments.args, **kwargs: Arguments.kwargs
    ) -> AsyncGenerator[Yielded]:
        return HomeGenerator(method(owner, *args, **kwargs), owner._check_loop)  # noqa: SLF001

    return start
