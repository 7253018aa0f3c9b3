"""The background thread of `SyncClient`, which runs the asyncio client in its own event loop.

It keeps leases, locks and watches running between calls. It is a daemon thread, started by the
first of those, so a program that only reads and writes has none.
"""

import asyncio
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final, override

from raftkv.client.blocking.closings import Closing, call_after_exit_handlers
from raftkv.client.client import Client
from raftkv.client.runtime.clock import monotonic
from raftkv.client.runtime.home import ThreadHome
from raftkv.client.runtime.threads import (
    POLL_SECONDS,
    ClosedError,
    Outcome,
    is_from_signal_handler,
    native_lock,
    start_thread,
    wait_for,
    wait_until,
    waiter,
)

# Time allowed for cleanup after an interrupted call or at exit.
_CLEANUP_SECONDS: Final = 2.0


if sys.platform == "win32":
    _BaseLoop = asyncio.ProactorEventLoop
else:
    _BaseLoop = asyncio.SelectorEventLoop


class _Loop(_BaseLoop):
    """An event loop that ignores frozen clocks."""

    @override
    def time(self) -> float:
        return monotonic()

    def _write_to_self(self) -> None:
        """Wake the loop. asyncio's version would swallow the TimeoutError of a signal handler."""
        try:
            if (sender := vars(self).get("_csock")) is not None:
                sender.send(b"\0")
        except OSError as error:  # the loop has many wakeups pending, or is closed
            if is_from_signal_handler(error):
                raise


def _thread_id() -> tuple[int, int]:
    """Identify the calling thread, which under eventlet is one of many green ones."""
    return threading.get_native_id(), threading.get_ident()


class LoopThread:
    """Runs coroutines on behalf of blocking threads. Each process needs its own."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self._home = ThreadHome()
        self._lock = native_lock()  # guards startup and shutdown
        self._closed: Closing | None = None
        self._thread: threading.Thread | None = None
        self._thread_id = (0, 0)
        self._loop: Future[asyncio.AbstractEventLoop] | None = None  # done once the client is open
        self._stopped: Future[None] = Outcome()
        self._closing = asyncio.Event()
        # Whether any task outlives the closing. It is done when all others have ended.
        self._keeps_running: Future[bool] = Outcome()
        # These two are accessed only in the loop.
        self._tasks: set[asyncio.Task[Any]] = set()
        self._outlives: dict[asyncio.Task[Any], Callable[[Closing], bool]] = {}

    @property
    def is_closed(self) -> bool:
        return self._closed is not None

    @property
    def is_inherited(self) -> bool:
        """Whether the thread belongs to a parent process; threads do not survive a fork."""
        return self._home.is_inherited

    def check_process(self) -> None:
        """Raise RuntimeError if the thread belongs to a parent process."""
        self._home.check()

    def run[**Arguments, Result](
        self,
        function: Callable[Arguments, Coroutine[Any, Any, Result]],
        *args: Arguments.args,
        **kwargs: Arguments.kwargs,
    ) -> Result:
        """Run ``function`` in the loop and return its result or raise its exception."""
        task = self.submit(lambda: function(*args, **kwargs))
        self.wait(task, task.outcome)
        return task.outcome.result()

    def submit[Result](self, start: Callable[[], Coroutine[Any, Any, Result]]) -> LoopTask[Result]:
        """Start a coroutine in the loop without waiting for it."""
        self.check_caller()
        task = LoopTask(start, self._opened(), self._tasks)
        try:
            task.start()
        except BaseException:  # from a signal handler, perhaps after the task was scheduled
            task.cancel()
            raise
        return task

    def check_caller(self) -> None:
        """Raise RuntimeError if the calling thread cannot wait for this one."""
        self.check_process()
        if self._thread_id == _thread_id():
            raise RuntimeError("a SyncClient cannot be used in its own thread, as by a validator")

    def check_open(self) -> None:
        if self.is_closed:
            raise ClosedError

    @contextmanager
    def asking_on_closing(self, outlives: Callable[[Closing], bool]) -> Iterator[None]:
        """If the client is closed inside this block, ``outlives`` says whether the task stays."""
        task = asyncio.current_task()
        assert task is not None
        self._outlives[task] = outlives
        try:
            yield
        finally:
            del self._outlives[task]

    def wait(self, task: LoopTask[Any], outcome: Future[Any]) -> None:
        """Wait for ``outcome``, which ``task`` produces. Cancel the task if interrupted."""
        try:
            wait = waiter(outcome)
            while not (wait(POLL_SECONDS) or self._stopped.done()):
                pass
        except BaseException:  # KeyboardInterrupt, or an exception from a signal handler
            task.cancel()
            waiter(task.outcome)(_CLEANUP_SECONDS)
            raise
        if not outcome.done():
            raise ClosedError

    def close(self, closing: Closing) -> None:
        """Cancel the tasks that do not outlive this. The thread stops with the last of all."""
        if self.is_inherited:
            return
        with self._lock:
            self._closed = self._closed or closing
        if self._loop is None or self._stopped.done():
            return
        _closed_threads.add(self)
        try:
            wait_for(self._loop).call_soon_threadsafe(self._closing.set)
        except Exception:  # noqa: BLE001 - the loop has failed to open, or is already closed
            return
        # A finalizer may call this in the background thread, which cannot wait for its own end.
        if self._thread_id == _thread_id():
            return
        if not waiter(self._keeps_running)(_CLEANUP_SECONDS) or self._keeps_running.result():
            return
        if waiter(self._stopped)(_CLEANUP_SECONDS) and self._thread is not None:
            self._thread.join(_CLEANUP_SECONDS)

    def close_again(self, closing: Closing) -> None:
        """Cancel the tasks that have outlived the first closing, but do not outlive this one."""
        if self._loop is not None and not (self.is_inherited or self._stopped.done()):
            with suppress(ClosedError):
                end = partial(self._end_tasks, closing, self._outlives)
                task = LoopTask(end, wait_for(self._loop), set())
                task.start()
                wait_until(task.outcome, monotonic() + _CLEANUP_SECONDS)

    def _opened(self) -> asyncio.AbstractEventLoop:
        with self._lock:
            self.check_open()
            loop = self._loop
            if loop is None or loop.cancelled() or (loop.done() and loop.exception()):
                loop, stopped = Outcome[asyncio.AbstractEventLoop](), Outcome[None]()
                try:
                    # Starting a green thread lets others in, despite the lock. They must find this
                    # loop instead of starting another, so record it first.
                    self._loop, self._stopped = loop, stopped
                    self._thread = start_thread(partial(self._main, loop, stopped), "raftkv")
                except BaseException:  # after a signal, the thread may or may not have started
                    if loop.cancel():
                        stopped.set_result(None)
                    raise
        return wait_for(loop)

    def _main(self, loop: Future[asyncio.AbstractEventLoop], stopped: Future[None]) -> None:
        if not loop.set_running_or_notify_cancel():
            return
        self._thread_id = _thread_id()
        try:
            with asyncio.Runner(loop_factory=_Loop) as runner:
                runner.run(self._serve(loop))
        except Exception as error:
            if loop.done():
                raise
            loop.set_exception(error)  # the client could not be opened
        finally:
            stopped.set_result(None)

    async def _serve(self, loop: Future[asyncio.AbstractEventLoop]) -> None:
        async with self.client:
            loop.set_result(asyncio.get_running_loop())
            await self._closing.wait()
            assert self._closed is not None
            await self._end_tasks(self._closed, self._tasks)
            self._keeps_running.set_result(bool(self._outlives))
            await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _end_tasks(self, closing: Closing, tasks: Iterable[asyncio.Task[Any]]) -> None:
        ending = [t for t in tasks if t not in self._outlives or not self._outlives[t](closing)]
        for task in ending:
            task.cancel()
        await asyncio.gather(*ending, return_exceptions=True)


_closed_threads: Final[weakref.WeakSet[LoopThread]] = weakref.WeakSet()


def _end_abandoned_holds() -> None:
    for thread in list(_closed_threads):
        thread.close_again(Closing.at_end())


call_after_exit_handlers(_end_abandoned_holds)


class LoopTask[Result]:
    """A task in the loop, with a future that other threads can wait on."""

    def __init__(
        self,
        start: Callable[[], Coroutine[Any, Any, Result]],
        loop: asyncio.AbstractEventLoop,
        tasks: set[asyncio.Task[Any]],
    ) -> None:
        self.outcome: Future[Result] = Outcome()
        self._start = start
        self._loop = loop
        self._tasks = tasks
        self._task: asyncio.Task[Result] | None = None

    def start(self) -> None:
        """Schedule the task. Thread-safe."""
        self.call_soon(self._create_task)

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call ``function`` in the task's loop. Thread-safe."""
        try:
            self._loop.call_soon_threadsafe(function)
        except RuntimeError:  # the loop has just closed
            raise ClosedError from None

    def cancel(self) -> None:
        """Cancel the task. Thread-safe."""
        with suppress(RuntimeError):  # the loop is already closed
            self._loop.call_soon_threadsafe(lambda: self._task and self._task.cancel())

    def _create_task(self) -> None:
        self._task = self._loop.create_task(self._run())
        self._tasks.add(self._task)
        self._task.add_done_callback(self._on_done)

    async def _run(self) -> Result:
        # With a wrong argument, `_start` raises TypeError before there is a coroutine. Calling it
        # inside the task passes that error to the caller.
        return await self._start()

    def _on_done(self, task: asyncio.Task[Result]) -> None:
        self._tasks.remove(task)
        error = ClosedError() if task.cancelled() else task.exception()
        if error is None:
            self.outcome.set_result(task.result())
        else:
            self.outcome.set_exception(error)


async def call_in_thread(
    start: Callable[[Callable[[], None]], object], callback: Callable[[], object]
) -> None:
    """Wait for a callback of the program, which ``start`` runs outside the loop.

    The callback may raise `SystemExit`, which would end the loop, and with it all locks. So any
    error that is not an `Exception` becomes a `RuntimeError`.
    """
    outcome: Future[BaseException | None] = Outcome()

    def run() -> None:
        if outcome.set_running_or_notify_cancel():
            try:
                callback()
            except BaseException as error:  # noqa: BLE001 - raised in the awaiting task
                # An asyncio future refuses StopIteration as its exception, so use the result.
                outcome.set_result(error)
            else:
                outcome.set_result(None)

    start(run)
    error = await asyncio.wrap_future(outcome)
    if isinstance(error, Exception):
        raise error
    if error is not None:
        raise RuntimeError(f"the callback has raised {error!r} in a background thread") from error
