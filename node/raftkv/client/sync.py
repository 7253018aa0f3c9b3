"""The blocking client, for programs without asyncio.

This module contains no protocol logic. Each method wraps the `Client` method of the same name,
inherits its signature and docstring, and runs it in `raftkv.client.loop_thread`.
"""

import asyncio
import inspect
import os
import sys
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, suppress
from contextvars import copy_context
from functools import partial, wraps
from types import TracebackType
from typing import Any, Concatenate, Final, Generic, ParamSpec, Protocol, Self, TypeVar

from typing_extensions import override
from yarl import URL

from raftkv.client.backup import Backup
from raftkv.client.batch import Batch, Writer
from raftkv.client.cache import Cache, CacheState
from raftkv.client.client import Client
from raftkv.client.errors import ClientError, InvalidSettingsError
from raftkv.client.keepalive import KeptAlive
from raftkv.client.leases import Lease
from raftkv.client.locks import Lock
from raftkv.client.loop_thread import ClosedError, HeldBlock, LoopThread, call_in_thread
from raftkv.client.model import Data, Fence, Item, always_true
from raftkv.client.settings import LiveSettings, check_callback
from raftkv.client.threads import (
    Outcome,
    remember_hub,
    start_callback,
    start_thread,
    unpatched,
    wait_for,
)
from raftkv.client.txn import TxnParts, TxnResult
from raftkv.client.watch import Watch

Result = TypeVar("Result")
Model = TypeVar("Model")
Cached = TypeVar("Cached", bound=Cache)
Made = TypeVar("Made")
Inner = TypeVar("Inner")
Inner_co = TypeVar("Inner_co", covariant=True)
Block = TypeVar("Block", bound=AbstractAsyncContextManager[Any])
Kept = TypeVar("Kept", bound=KeptAlive)
Arguments = ParamSpec("Arguments")

# The maximum number of range items passed from the loop to the calling thread at a time.
_BATCH_ITEMS: Final = 100
_BATCH_BYTES: Final = 1 << 20
# Lets a forked process call exec, or close its inherited files, before any connection is opened.
_RESUME_DELAY_SECONDS: Final = 0.5


class _Wrapper(Protocol[Inner_co]):
    """A blocking wrapper around ``_inner``, which lives in the event loop of ``_thread``."""

    @property
    def _inner(self) -> Inner_co: ...

    @property
    def _thread(self) -> LoopThread: ...


def _blocking(
    method: Callable[Concatenate[Inner, Arguments], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[_Wrapper[Inner], Arguments], Result]:
    """Wrap a coroutine method as a blocking method."""

    @wraps(method)
    def call(self: _Wrapper[Inner], /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        return self._thread.run(method, self._inner, *args, **kwargs)

    return call


def _blocking_iterator(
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


def _factory(
    method: Callable[Concatenate[Client, Arguments], Made],
    wrapper: Callable[["SyncClient", Made], Result],
) -> Callable[Concatenate["SyncClient", Arguments], Result]:
    """Wrap a factory method so that it returns its result inside ``wrapper``."""

    @wraps(method)
    def make(self: "SyncClient", /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        return wrapper(self, method(self._inner, *args, **kwargs))

    return make


def _signature_of(
    _original: Callable[Arguments, object],
) -> Callable[[Callable[..., None]], Callable[Concatenate["SyncClient", Arguments], None]]:
    """Give a constructor the signature of another, for type checkers."""
    return lambda constructor: constructor


class _Block(Generic[Block]):
    """A blocking wrapper around an async context manager."""

    def __init__(self, client: "SyncClient", inner: Block) -> None:
        self._client = client  # prevents the client from being garbage-collected
        self._thread = client._thread  # noqa: SLF001
        self._inner = inner
        self._held: HeldBlock[Any] = HeldBlock(self._thread, inner)

    def __enter__(self) -> Self:
        self._held = HeldBlock(self._thread, self._inner)
        self._held.enter()
        return self

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._held.leave(has_failed=error_type is not None)


class SyncBatch(_Block[Batch]):
    """A blocking `Batch`: ``with client.batch() as batch: batch.put(key, value)``."""

    put = _blocking(Batch.put)
    delete = _blocking(Batch.delete)
    flush = _blocking(Batch.flush)

    @property
    def revision(self) -> int:
        """The revision of the last committed transaction."""
        return self._inner.revision


class SyncWriter(_Block[Writer]):
    """A blocking `Writer`, which combines the writes of concurrent threads."""

    put = _blocking(Writer.put)
    append = _blocking(Writer.append)
    increment = _blocking(Writer.increment)
    delete = _blocking(Writer.delete)


class SyncWatch(_Block[Watch]):
    """A blocking `Watch`: ``with client.watch(prefix="a/") as watch``, then iterate over it."""

    __iter__ = _blocking_iterator(Watch.__aiter__)
    groups = _blocking_iterator(Watch.groups)

    @property
    def revision(self) -> int:
        """The revision up to which all changes have been received."""
        return self._inner.revision


class _CachingBlock(_Block[Cached]):
    """A cache that reopens itself on first use in a forked process."""

    def __init__(self, client: "SyncClient", inner: Cached) -> None:
        super().__init__(client, inner)
        # By PID, the reopening in progress. Unlike a lock, this suits threads and greenlets.
        self._reopenings: dict[int, Future[None]] = {}

    def open(self) -> Self:
        """Open the cache without a ``with`` block, for example at module level."""
        return self.__enter__()

    def close(self) -> None:
        """Stop following changes. Exiting the program or closing the client does this too."""
        with suppress(ClosedError):
            self.__exit__(None, None, None)

    @property
    def revision(self) -> int:
        """The store revision that the contents reflect."""
        return self._current().revision

    @property
    def state(self) -> CacheState:
        """Either "live" (following changes), "stale" (disconnected) or "closed"."""
        return self._current().state

    @property
    def age_seconds(self) -> float:
        """The time since a node last confirmed the contents; up to 10 s for an idle, live cache."""
        return self._current().age_seconds

    @property
    def error(self) -> ClientError | None:
        """The error that currently keeps the cache from updating, if any."""
        return self._current().error

    def get(self, key: Data) -> Item | None:
        """Return the item under ``key``, or None. The key includes the prefix."""
        return self._current().get(key)

    def items(self) -> list[Item]:
        """Return all items as of one revision, sorted by key."""
        return self._current().items()

    def wait_for(self, revision: int) -> None:
        """Wait until the cache reflects ``revision``; raise `ClientError` if it cannot catch up."""
        inner = self._current()
        self._thread.run(inner.wait_for, revision)

    @override
    def __enter__(self) -> Self:
        if self._current()._is_open:  # noqa: SLF001
            raise RuntimeError("the cache is already open")
        if self._thread is not self._client._thread:  # noqa: SLF001 - forked, or closed since
            self._rebind()
            return self
        return super().__enter__()

    def _current(self) -> Cached:
        """Return the async cache, reopening it first if it was open in the parent process."""
        while self._thread.is_inherited and self._inner._is_open:  # noqa: SLF001
            own: Future[None] = Outcome()
            reopening = self._reopenings.setdefault(os.getpid(), own)
            if reopening is not own:
                wait_for(reopening)
                continue
            try:
                if self._inner._is_inherited:  # noqa: SLF001
                    self._rebind()
            finally:
                del self._reopenings[os.getpid()]
                own.set_result(None)
        return self._inner

    def _rebind(self) -> None:
        """Open a copy of the cache in the client's current thread."""
        thread = self._client._thread  # noqa: SLF001
        inner = self._inner._copy_for(thread.client)  # noqa: SLF001
        held = HeldBlock(thread, inner)
        held.enter()
        self._inner, self._held = inner, held
        self._thread = thread  # last, because other threads check it first


class SyncCache(_CachingBlock[Cache]):
    """A blocking `Cache`: ``with client.cache("config/") as cache``. It also works after a fork."""


class SyncLiveSettings(_CachingBlock[LiveSettings[Model]]):
    """Blocking `LiveSettings`: ``with client.settings("app/", Config) as settings``."""

    @override
    def __enter__(self) -> Self:
        super().__enter__()
        if self._inner._callback is not None:  # noqa: SLF001
            remember_hub()
            self._client._notifying.add(self)  # noqa: SLF001
            _clients_with_callbacks.add(self._client)
        return self

    @override
    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._client._notifying.discard(self)  # noqa: SLF001
        super().__exit__(error_type, error, traceback)

    @property
    def value(self) -> Model:
        """The current settings. Read this once to get several fields of the same revision."""
        return self._current().value

    @property
    def validation_error(self) -> InvalidSettingsError | None:
        """Why the stored keys are being ignored, or None if they are valid."""
        return self._current().validation_error


class Lost:
    """A read-only `threading.Event` lookalike that is set when a lease or lock is lost."""

    def __init__(
        self, thread: LoopThread, inner: asyncio.Event, held: HeldBlock[Any] | None = None
    ) -> None:
        self._thread = thread
        self._inner = inner
        self._held = held

    def is_set(self) -> bool:
        self._thread.check_process()
        # Closing the client releases a lock while the thread that holds it continues.
        return self._inner.is_set() or (self._held is not None and self._held.was_interrupted)

    def wait(self, timeout: float | None = None) -> bool:
        """Wait up to ``timeout`` seconds for the loss, and return whether it happened."""
        return self._thread.run(self._wait, timeout)

    def __bool__(self) -> bool:
        return always_true(self, "is_set()")

    async def _wait(self, seconds: float | None) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._inner.wait()
        return self._inner.is_set()


class _RenewedBlock(_Block[Kept]):
    """A lease or lock that is renewed for the duration of the block.

    A thread cannot be canceled, so after a loss the block keeps running and raises when it exits.
    Check ``lost`` between steps, and protect writes with the lock's fence.
    """

    @property
    def lost(self) -> Lost:
        """An event that is set on loss."""
        return Lost(self._thread, self._inner.lost, self._held)

    @property
    def is_lost(self) -> bool:
        """Whether the lease or lock is known to be lost."""
        return self.lost.is_set()


class SyncLease(_RenewedBlock[Lease]):
    """A blocking `Lease`: ``with client.lease(10) as lease``."""

    @property
    def id(self) -> str:
        """The ID to pass as ``lease=`` to writes."""
        return self._inner.id


class SyncLock(_RenewedBlock[Lock]):
    """A blocking `Lock`: ``with client.lock("jobs") as lock``."""

    @property
    def name(self) -> str:
        return self._inner.name

    @property
    def owner(self) -> str:
        return self._inner.owner

    @property
    def token(self) -> int:
        """The fencing token, which increases with each holder."""
        return self._inner.token

    @property
    def fence(self) -> Fence:
        """The fence to pass to writes that this lock protects."""
        return self._inner.fence


class SyncBackup:
    """A blocking `Backup`: ``with client.backup() as backup``, then iterate to the end."""

    def __init__(self, client: "SyncClient", block: AbstractAsyncContextManager[Backup]) -> None:
        self._client = client
        self._thread = client._thread  # noqa: SLF001
        self._held = HeldBlock(self._thread, block)

    def __enter__(self) -> Self:
        self._inner = self._held.enter()
        self.size_bytes = self._inner.size_bytes
        self.revision = self._inner.revision
        return self

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._held.leave(has_failed=error_type is not None)

    __iter__ = _blocking_iterator(Backup.__aiter__)


class SyncTxn(TxnParts):
    """A transaction builder. Nothing is sent until `commit`."""

    def __init__(self, client: "SyncClient") -> None:
        super().__init__()
        self._client = client

    def commit(
        self, *, fence: Fence | None = None, idempotency_key: str | None = None
    ) -> TxnResult:
        """Execute the transaction atomically."""
        return self._client.commit_txn(self.body(), fence, idempotency_key)


class SyncClient:
    """The blocking client. A whole program can share one instance, even at module level.

    It is thread-safe and can be used after a fork. It connects on the first call and closes at
    exit, on `close`, or at the end of a ``with`` block.
    """

    @_signature_of(Client)
    def __init__(self, *args: Any, **kwargs: Any) -> None:  # noqa: ANN401 - see `_signature_of`
        self._make_client = partial(Client, *args, **kwargs)
        # Keyed by PID, because a thread does not survive a fork.
        self._threads = {os.getpid(): LoopThread(self._make_client())}
        self._notifying: set[SyncLiveSettings[Any]] = set()  # open, and with an `on_change`
        weakref.finalize(self, _close_thread, self._threads)  # also runs at exit

    get = _blocking(Client.get)
    put = _blocking(Client.put)
    append = _blocking(Client.append)
    increment = _blocking(Client.increment)
    delete = _blocking(Client.delete)
    wait_for_change = _blocking(Client.wait_for_change)

    range = _blocking_iterator(Client.range)
    stream = _blocking_iterator(Client.stream)
    list = _blocking(Client.list)
    count = _blocking(Client.count)
    delete_range = _blocking(Client.delete_range)
    delete_prefix = _blocking(Client.delete_prefix)

    batch = _factory(Client.batch, SyncBatch)
    writer = _factory(Client.writer, SyncWriter)
    watch = _factory(Client.watch, SyncWatch)
    cache = _factory(Client.cache, SyncCache)
    commit_txn = _blocking(Client.commit_txn)

    def settings(
        self,
        prefix: Data,
        model: type[Model],
        *,
        default: Model | None = None,
        on_change: Callable[[Model, Model], object] | None = None,
    ) -> SyncLiveSettings[Model]:
        """Bind the keys under ``prefix`` to a dataclass or pydantic model; see `Client.settings`.

        ``on_change`` runs in a worker thread, where it can block and use this client.
        """
        if on_change is not None:
            check_callback(on_change)
            if inspect.iscoroutinefunction(on_change):
                raise TypeError("on_change cannot be a coroutine function with a SyncClient")
            on_change = partial(_call_in_thread, on_change)
        inner = self._inner.settings(prefix, model, default=default, on_change=on_change)
        return SyncLiveSettings(self, inner)

    def txn(self) -> SyncTxn:
        """Return a builder for a new transaction."""
        return SyncTxn(self)

    lease = _factory(Client.lease, SyncLease)
    grant_lease = _blocking(Client.grant_lease)
    keep_lease_alive = _blocking(Client.keep_lease_alive)
    revoke_lease = _blocking(Client.revoke_lease)
    get_lease = _blocking(Client.get_lease)
    list_leases = _blocking(Client.list_leases)

    lock = _factory(Client.lock, SyncLock)
    acquire_lock = _blocking(Client.acquire_lock)
    keep_lock_alive = _blocking(Client.keep_lock_alive)
    release_lock = _blocking(Client.release_lock)
    get_lock = _blocking(Client.get_lock)
    list_locks = _blocking(Client.list_locks)

    status = _blocking(Client.status)
    cluster = _blocking(Client.cluster)
    members = _blocking(Client.members)
    add_member = _blocking(Client.add_member)
    promote_member = _blocking(Client.promote_member)
    replace_member = _blocking(Client.replace_member)
    remove_member = _blocking(Client.remove_member)
    transfer_leader = _blocking(Client.transfer_leader)
    snapshot = _blocking(Client.snapshot)
    compact = _blocking(Client.compact)
    hold_upgrade = _blocking(Client.hold_upgrade)
    resume_upgrade = _blocking(Client.resume_upgrade)
    finalize_upgrade = _blocking(Client.finalize_upgrade)
    backup = _factory(Client.backup, SyncBackup)
    restore = _blocking(Client.restore)

    @property
    def endpoints(self) -> tuple[URL, ...]:
        """The configured endpoints."""
        return self._inner.endpoints

    @property
    def revision(self) -> int:
        """The highest store revision seen in any response, or 0 before the first."""
        return self._inner.revision

    def close(self) -> None:
        """Close all connections. A later call reopens them."""
        thread = self._thread
        self._notifying.clear()
        thread.close()
        self._threads[os.getpid()] = LoopThread(thread.client)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    @property
    def _thread(self) -> LoopThread:
        process = os.getpid()
        known = self._threads.get(process)
        return known or self._threads.setdefault(process, LoopThread(self._make_client()))

    @property
    def _inner(self) -> Client:
        return self._thread.client


async def _call_in_thread(callback: Callable[..., object], *args: object) -> None:
    try:
        await call_in_thread(start_callback, partial(copy_context().run, callback, *args))
    except RuntimeError as error:
        if "at interpreter shutdown" not in str(error):  # Python 3.12 starts no threads then
            raise


def _resume_callbacks() -> None:
    """Reopen the settings that have a callback in a forked process, which may never read them."""

    def resume() -> None:
        unpatched("time", "sleep")(_RESUME_DELAY_SECONDS)
        for settings in inherited:
            if settings in settings._client._notifying:  # noqa: SLF001
                settings._current()  # noqa: SLF001

    inherited = [each for client in _clients_with_callbacks for each in client._notifying]  # noqa: SLF001
    if inherited:
        remember_hub(is_forked=True)
        start_thread(resume, "raftkv-resume")


_clients_with_callbacks: Final["weakref.WeakSet[SyncClient]"] = weakref.WeakSet()
if sys.platform != "win32":
    os.register_at_fork(after_in_child=_resume_callbacks)


def _close_thread(threads: dict[int, LoopThread]) -> None:
    if thread := threads.get(os.getpid()):
        thread.close()
