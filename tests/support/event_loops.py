"""Event loops for tests: those of a node, one in virtual time, and one in a thread."""

import asyncio
import selectors
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import Final, override

import pytest
import uvloop

LoopFactory = Callable[[], asyncio.AbstractEventLoop]

_LOOPS: Final[Mapping[str, LoopFactory]] = {
    "asyncio": asyncio.new_event_loop,
    "uvloop": uvloop.new_event_loop,
}


class VirtualLoop(asyncio.SelectorEventLoop):
    """A loop whose clock stands still while it works, and jumps to the next timer when it is idle.

    Timers do not wait for threads or other processes.
    """

    def __init__(self) -> None:
        self.now = 0.0
        super().__init__(_SkippingSelector(self))

    @override
    def time(self) -> float:
        return self.now


class _SkippingSelector(selectors.DefaultSelector):
    def __init__(self, loop: VirtualLoop) -> None:
        super().__init__()
        self._loop = loop

    @override
    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(None if timeout is None else 0)
        if timeout and not ready:
            self._loop.now += timeout
        return ready


def loops_for(item: pytest.Item, usual: str) -> Mapping[str, LoopFactory]:
    """Return the ``usual`` loop, or both for socket tests, which set ``BOTH_LOOPS = True``.

    A test that uses the fixture `virtual_time` runs only on a `VirtualLoop`.
    """
    if "virtual_time" in getattr(item, "fixturenames", ()):
        return {"virtual": VirtualLoop}
    module = item.getparent(pytest.Module)
    if module is not None and getattr(module.obj, "BOTH_LOOPS", False):
        return _LOOPS
    return {usual: _LOOPS[usual]}


# Enough iterations of the event loop to accept a connection, and to see that its client has left.
ACCEPT_ITERATIONS = 10


@contextmanager
def in_a_thread[Server](
    serve: Callable[[], AbstractAsyncContextManager[Server]],
) -> Iterator[Server]:
    """Run a server in another thread, because each command runs its own event loop."""
    ready: Future[tuple[asyncio.AbstractEventLoop, asyncio.Event, Server]] = Future()

    async def run() -> None:
        done = asyncio.Event()
        async with serve() as running:
            ready.set_result((asyncio.get_running_loop(), done, running))
            await done.wait()
            # asyncio leaks a connection that it is still accepting when the server closes. The
            # warning would fail whichever test collects the garbage.
            for _ in range(ACCEPT_ITERATIONS):
                await asyncio.sleep(0)

    thread = threading.Thread(target=asyncio.run, args=(run(),), name="server")
    thread.start()
    loop, done, running = ready.result(timeout=60)
    try:
        yield running
    finally:
        loop.call_soon_threadsafe(done.set)
        thread.join(timeout=60)
