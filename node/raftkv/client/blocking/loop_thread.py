"""The background thread of `SyncClient`, which runs the asyncio client in its own event loop.

It keeps leases, locks and watches running between calls. It is a daemon thread, started by the
first of those, so a program that only reads and writes has none.
"""

import asyncio
import sys
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from typing import Any, Final, override

from raftkv.client.client import Client
from raftkv.client.errors import LeaseLostError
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
        self._is_closed = False
        self._thread: threading.Thread | None = None
        self._thread_id = (0, 0)
        self._loop: Future[asyncio.AbstractEventLoop] | None = None  # done once the client is open
        self._stopped: Future[None] = Outcome()
        self._closing = asyncio.Event()
        self._closed_by: threading.Thread | None = None
        # Each task, and the thread for which it works. It is accessed only in the loop.
        self._tasks: dict[asyncio.Task[Any], threading.Thread] = {}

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
        if self._is_closed:
            raise ClosedError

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

    def close(self, *, is_final: bool = False) -> None:
        """Cancel all tasks, then stop the thread.

        That releases the locks and leases of the calling thread. If ``is_final``, the process is
        ending, and with it the work of all threads.
        """
        if self.is_inherited:
            return
        closed_by = None if is_final else threading.current_thread()
        with self._lock:
            if not self._is_closed:
                self._is_closed, self._closed_by = True, closed_by
        if self._loop is None or self._stopped.done():
            return
        with suppress(Exception):  # the loop has failed to open, or is already closed
            wait_for(self._loop).call_soon_threadsafe(self._closing.set)
        # A finalizer may call this in the background thread, which cannot wait for its own end.
        if self._thread_id == _thread_id():
            return
        if waiter(self._stopped)(_CLEANUP_SECONDS) and self._thread is not None:
            self._thread.join(_CLEANUP_SECONDS)

    def _opened(self) -> asyncio.AbstractEventLoop:
        with self._lock:
            if self._is_closed:
                raise ClosedError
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
            own = {task for task, by in self._tasks.items() if self._closed_by in (by, None)}
            for task in own:
                task.cancel()
            self.client._check_loop().holders.interrupt(self._tasks.keys() - own)  # noqa: SLF001
            await asyncio.gather(*self._tasks, return_exceptions=True)


class LoopTask[Result]:
    """A task in the loop, with a future that other threads can wait on."""

    def __init__(
        self,
        start: Callable[[], Coroutine[Any, Any, Result]],
        loop: asyncio.AbstractEventLoop,
        tasks: dict[asyncio.Task[Any], threading.Thread],
    ) -> None:
        self.outcome: Future[Result] = Outcome()
        self._start = start
        self._loop = loop
        self._tasks = tasks
        self._caller = threading.current_thread()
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
        self._tasks[self._task] = self._caller
        self._task.add_done_callback(self._on_done)

    async def _run(self) -> Result:
        # With a wrong argument, `_start` raises TypeError before there is a coroutine. Calling it
        # inside the task passes that error to the caller.
        return await self._start()

    def _on_done(self, task: asyncio.Task[Result]) -> None:
        del self._tasks[task]
        error = ClosedError() if task.cancelled() else task.exception()
        if error is None:
            self.outcome.set_result(task.result())
        else:
            self.outcome.set_exception(error)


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

    @property
    def is_open(self) -> bool:
        """Whether its thread has entered the block, and has not left it."""
        has_entered = self._entered.done() and self._entered.exception() is None
        return has_entered and not self._exited.is_set()

    @property
    def was_interrupted(self) -> bool:
        """Whether the block ended, for example by closing the client, before its thread left it."""
        return self._task is not None and self._task.outcome.done() and self.is_open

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
        if self._task is None or self._thread.is_inherited:
            return
        self._has_failed = has_failed
        try:
            self._thread.check_caller()
            self._task.call_soon(self._exited.set)
            self._thread.wait(self._task, self._task.outcome)
            self._task.outcome.result()
        except LeaseLostError, ClosedError:
            if not has_failed:
                raise

    async def _hold(self) -> None:
        try:
            async with self._block as entered:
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

    def _propagate_failure(self) -> None:
        if self._has_failed:
            raise _FailedError


class _FailedError(Exception):
    """Stands in for the exception with which the calling thread exits a block."""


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
