import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import TypeVar

import pytest

from raftkv.cli.support import options
from tests.client.real_node import real_node
from tests.server.http.fake_driver import FakeDriver
from tests.server.http.harness import serving

Server = TypeVar("Server")

# Enough iterations of the event loop to accept a connection, and to see that its client has left.
ACCEPT_ITERATIONS = 10


@contextmanager
def in_a_thread(serve: Callable[[], AbstractAsyncContextManager[Server]]) -> Iterator[Server]:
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


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeDriver]:
    fake = FakeDriver()
    with in_a_thread(lambda: serving(fake)) as running:
        monkeypatch.setenv("RAFTKV_ENDPOINTS", f"http://127.0.0.1:{running.port}")
        yield fake


@pytest.fixture
def node(monkeypatch):
    with real_node() as running:
        monkeypatch.setenv("RAFTKV_ENDPOINTS", running.url)
        yield running


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make table output the default, as on a terminal."""
    monkeypatch.setattr(options, "is_terminal", lambda: True)
