"""The building blocks of the blocking wrappers around the asyncio client."""

from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, suppress
from functools import wraps
from types import TracebackType
from typing import (
    Any,
    Concatenate,
    Final,
    Generic,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
)

from raftkv.client.client import Client
from raftkv.client.feed import Feed
from raftkv.client.loop_thread import ClosedError, HeldBlock, LoopThread
from raftkv.client.model import Item

Result = TypeVar("Result")
Value = TypeVar("Value")
Inner = TypeVar("Inner")
Inner_co = TypeVar("Inner_co", covariant=True)
Block = TypeVar("Block", bound=AbstractAsyncContextManager[Any])
Fed = TypeVar("Fed", bound=Feed[Any])
Arguments = ParamSpec("Arguments")

# The maximum number of range items passed from the loop to the calling thread at a time.
_BATCH_ITEMS: Final = 100
_BATCH_BYTES: Final = 1 << 20


class _Wrapper(Protocol[Inner_co]):
    """A blocking wrapper around ``_inner``, which lives in the event loop of ``_thread``."""

    @property
    def _inner(self) -> Inner_co: ...

    @property
    def _thread(self) -> LoopThread: ...


#: A `SyncClient`, as the objects that it creates see it.
ThreadOwner = _Wrapper[Client]


def blocking(
    method: Callable[Concatenate[Inner, Arguments], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[_Wrapper[Inner], Arguments], Result]:
    """Wrap a coroutine method as a blocking method."""

    @wraps(method)
    def call(self: _Wrapper[Inner], /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        return self._thread.run(method, self._inner, *args, **kwargs)

    return call


def blocking_iterator(
    method: Callable[Concatenate[Inner, Arguments], AsyncIterator[Result]],
) -> Callable[Concatenate[_Wrapper[Inner], Arguments], Iterator[Result]]:
    """Wrap an async generator method as a blocking generator."""

    @wraps(method)
    def iterate(
        self: _Wrapper[Inner], /, *args: Arguments.args, **kwargs: Arguments.kwargs
    ) -> Iterator[Result]:
        thread, values = self._thread, method(self._inner, *args, **kwargs)
        end: Exception | None = None
        while end is None:
            batch, end = thread.run(_next_values, values)
            yield from batch
        if not isinstance(end, StopAsyncIteration):
            raise end

    return iterate


async def _next_values(values: AsyncIterator[Result]) -> tuple[list[Result], Exception | None]:
    """Return a batch of values, and the exception that ended the iteration, if any.

    Only range items are batched: any other value might be followed by a long wait.
    """
    batch: list[Result] = []
    size = 0
    try:
        while len(batch) < _BATCH_ITEMS and size < _BATCH_BYTES:
            value = await anext(values)
            batch.append(value)
            size += len(value.value) if isinstance(value, Item) else _BATCH_BYTES
    except Exception as error:  # noqa: BLE001 - raised after the values are yielded
        return batch, error
    return batch, None


class BlockWrapper(Generic[Block]):
    """A blocking wrapper around an async context manager."""

    def __init__(self, client: ThreadOwner, inner: Block) -> None:
        self._client = client  # prevents the client from being garbage-collected
        self._thread = client._thread  # noqa: SLF001
        self._inner = inner
        self._held: HeldBlock[Any] = HeldBlock(self._thread, inner)

    def __enter__(self) -> Self:
        held = HeldBlock(self._thread, self._inner)
        held.enter()
        self._held = held  # only now, because another thread may have been inside the block
        return self

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._held.leave(has_failed=error_type is not None)


class OpenableBlock(BlockWrapper[Block]):
    """A block that can also stay open for the whole program."""

    def open(self) -> Self:
        """Open it without a ``with`` block, for example at module level."""
        return self.__enter__()

    def close(self) -> None:
        """Close it. Exiting the program or closing the client does this too."""
        with suppress(ClosedError):
            self.__exit__(None, None, None)


class FeedWrapper(BlockWrapper[Fed], Generic[Fed, Value]):
    """A blocking `Feed`."""

    def __iter__(self) -> Iterator[Value]:
        while (value := self.get()) is not None:
            yield value

    def get(self, timeout_seconds: float | None = None) -> Value | None:
        """Return the next value, or None once the stream is closed.

        Raises:
            TimeoutError: nothing arrived within ``timeout_seconds``. The stream stays usable.
        """
        return self._thread.run(self._inner.get, timeout_seconds)

    def close(self) -> None:
        """End the stream, and with it the iteration in every thread.

        This does not block, so it is also safe in a signal handler or an event loop.
        """
        home = self._inner._home  # noqa: SLF001
        if home is not None and not home.is_inherited:
            with suppress(RuntimeError):  # the client is already closed
                home.loop.call_soon_threadsafe(self._inner._start_closing)  # noqa: SLF001
