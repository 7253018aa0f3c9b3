"""The building blocks of the blocking wrappers around the asyncio client.

A `direct` method runs on its caller's thread. A `blocking` one needs tasks, such as the renewal of
a lock, so it runs in the background thread while its caller waits.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, suppress
from functools import wraps
from inspect import signature, unwrap
from types import GenericAlias, TracebackType
from typing import (
    Any,
    Concatenate,
    Protocol,
    Self,
    get_args,
    override,
)

from raftkv.client.arguments import checked_wait
from raftkv.client.blocking.held_blocks import HeldBlock
from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.client.client import Client
from raftkv.client.feed import Feed
from raftkv.client.runtime.clock import monotonic
from raftkv.client.runtime.threads import ClosedError, native_lock
from raftkv.client.transport.blocking import run_here


class _Direct[Inner](Protocol):
    """A wrapper around ``_direct``, whose requests go through a `BlockingTransport`."""

    @property
    def _direct(self) -> Inner: ...


def declare_result(wrapper: Callable[..., object], result: object) -> None:
    """Correct the return type that `functools.wraps` has copied, for `help` and `inspect`."""
    vars(wrapper)["__signature__"] = signature(wrapper).replace(return_annotation=result)
    wrapper.__annotations__ = wrapper.__annotations__ | {"return": result}


def direct[Inner, **Arguments, Result](
    method: Callable[Concatenate[Inner, Arguments], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[_Direct[Inner], Arguments], Result]:
    """Wrap a coroutine method as a method that runs on its caller's thread."""

    @wraps(method)
    def call(self: _Direct[Inner], /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        return run_here(method(self._direct, *args, **kwargs))

    return call


def direct_iterator[Inner, **Arguments, Result](
    method: Callable[Concatenate[Inner, Arguments], AsyncIterator[Result]],
) -> Callable[Concatenate[_Direct[Inner], Arguments], Iterator[Result]]:
    """Wrap an async generator method as a generator that runs on its caller's thread."""
    unbound = unwrap(method)  # without `bound_to_loop`, since there is no loop

    @wraps(method)
    def iterate(
        self: _Direct[Inner], /, *args: Arguments.args, **kwargs: Arguments.kwargs
    ) -> Iterator[Result]:
        values: AsyncGenerator[Result] = unbound(self._direct, *args, **kwargs)
        try:
            while True:
                yield run_here(values.asend(None))
        except StopAsyncIteration:
            return
        finally:
            run_here(values.aclose())

    (yielded,) = get_args(iterate.__annotations__["return"])
    declare_result(iterate, GenericAlias(Iterator, yielded))
    return iterate


class _Wrapper[Inner](Protocol):
    """A blocking wrapper around ``_inner``, which lives in the event loop of ``_thread``."""

    @property
    def _inner(self) -> Inner: ...

    @property
    def _thread(self) -> LoopThread: ...


#: A `SyncClient`, as the objects that it creates see it.
ThreadOwner = _Wrapper[Client]


def blocking[Inner, **Arguments, Result](
    method: Callable[Concatenate[Inner, Arguments], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[_Wrapper[Inner], Arguments], Result]:
    """Wrap a coroutine method as a blocking method."""

    @wraps(method)
    def call(self: _Wrapper[Inner], /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        return self._thread.run(method, self._inner, *args, **kwargs)

    return call


class BlockWrapper[Block: AbstractAsyncContextManager[Any]]:
    """A blocking wrapper around an async context manager."""

    # Whether the open block has an effect even if the program no longer refers to it. It then
    # keeps the client from being garbage-collected, which would end it.
    _works_unattended = False

    def __init__(self, client: ThreadOwner, inner: Block) -> None:
        self._client = client  # prevents the client from being garbage-collected
        self._thread = self._current_thread
        self._inner = inner
        self._held: HeldBlock[Any] = HeldBlock(self._thread, inner)

    def __enter__(self) -> Self:
        self._enter(self._thread, self._inner)
        return self

    def _enter(self, thread: LoopThread, block: AbstractAsyncContextManager[Any]) -> None:
        kept = self if self._works_unattended else None
        held = HeldBlock(thread, block, keeps_alive=kept)
        try:
            held.enter()
            self._held = held  # only now, because another thread may have been inside the block
        except BaseException:
            held.abandon()
            raise

    @property
    def _current_thread(self) -> LoopThread:
        """The client's thread. It differs from `_thread` after a fork, or after closing."""
        return self._client._thread  # noqa: SLF001

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._held.leave(has_failed=error_type is not None)


class OpenableBlock[Block: AbstractAsyncContextManager[Any]](BlockWrapper[Block]):
    """A block that can also stay open for the whole program."""

    def open(self) -> Self:
        """Open it without a ``with`` block, for example at module level."""
        return self.__enter__()

    def close(self) -> None:
        """Close it. Exiting the program or closing the client does this too."""
        with suppress(ClosedError):
            self.__exit__(None, None, None)


class FeedWrapper[Fed: Feed[Any], Value](BlockWrapper[Fed]):
    """A blocking `Feed`."""

    def __init__(self, client: ThreadOwner, inner: Fed) -> None:
        super().__init__(client, inner)
        self._taking = native_lock()
        self._is_closing = False  # the background thread may not have seen `close` yet

    @override
    def __enter__(self) -> Self:
        self._is_closing = False
        return super().__enter__()

    def __iter__(self) -> Iterator[Value]:
        while values := self._read():
            yield values[0]

    def get(self, timeout_seconds: float | None = None) -> Value | None:
        """Return the next value, or None once the stream is closed.

        Raises:
            TimeoutError: nothing arrived within ``timeout_seconds``. The stream stays usable.
        """
        if timeout_seconds is not None:
            timeout_seconds = checked_wait("timeout_seconds", timeout_seconds)
        values = self._read(timeout_seconds)
        return values[0] if values else None

    def _read(
        self, timeout_seconds: float | None = None, *, whole_group: bool = False
    ) -> tuple[Value, ...]:
        """Wait in the background thread, but take the values in this one.

        Otherwise Ctrl-C could discard values that are on their way between the threads, and a
        signal handler could save a position that is ahead of them.
        """
        # A buffered value needs no call to the background thread, which takes far longer.
        if not (self._is_closing or self._thread.is_closed or self._thread.is_inherited):
            with self._taking:
                if values := self._inner._take(whole_group=whole_group):  # noqa: SLF001
                    return values
        started_at, seconds_left = monotonic(), timeout_seconds
        while self._thread.run(self._inner._wait, seconds_left):  # noqa: SLF001
            with self._taking:
                if values := self._inner._take(whole_group=whole_group):  # noqa: SLF001
                    return values
            if timeout_seconds is not None:  # another thread has taken them
                seconds_left = timeout_seconds - (monotonic() - started_at)
        return ()

    def close(self) -> None:
        """End the stream, and with it the iteration in every thread.

        This does not block, so it is also safe in a signal handler or an event loop.
        """
        self._is_closing = True
        home = self._inner._home  # noqa: SLF001
        if home is not None and not home.is_inherited:
            with suppress(RuntimeError):  # the client is already closed
                home.loop.call_soon_threadsafe(self._inner._start_closing)  # noqa: SLF001
