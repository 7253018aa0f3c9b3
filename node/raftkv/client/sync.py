"""The blocking client, for programs without asyncio.

This module contains no protocol logic. Each method wraps the `Client` method of the same name,
inherits its signature and docstring, and runs it in `raftkv.client.loop_thread`.
"""

import inspect
import os
import sys
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager
from contextvars import copy_context
from functools import partial, wraps
from types import TracebackType
from typing import Any, Concatenate, Final, ParamSpec, Self, TypeVar

from typing_extensions import override
from yarl import URL

from raftkv.client.backup import Backup
from raftkv.client.batch import Batch, Writer
from raftkv.client.cache import Cache, CacheState, Contents, check_callback
from raftkv.client.client import Client
from raftkv.client.errors import ClientError, InvalidSettingsError
from raftkv.client.loop_thread import HeldBlock, LoopThread, call_in_thread
from raftkv.client.model import Data, Event, Fence, Item
from raftkv.client.settings import LiveSettings
from raftkv.client.sync_blocks import (
    Block,
    BlockWrapper,
    FeedWrapper,
    Inner,
    Inner_co,
    OpenableBlock,
    blocking,
    blocking_iterator,
)
from raftkv.client.sync_coordination import (
    Kept,
    Lost,
    SyncElection,
    SyncLease,
    SyncLock,
    SyncRegistration,
)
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

# Includes the names that were released from this module and have moved.
__all__ = [
    "Block", "Inner", "Inner_co", "Kept", "Lost", "SyncBackup", "SyncBatch", "SyncCache",
    "SyncClient", "SyncLease", "SyncLiveSettings", "SyncLock", "SyncTxn", "SyncWatch", "SyncWriter",
]  # fmt: skip

Result = TypeVar("Result")
Model = TypeVar("Model")
Cached = TypeVar("Cached", bound=Cache)
Made = TypeVar("Made")
Arguments = ParamSpec("Arguments")

# Lets a forked process call exec, or close its inherited files, before any connection is opened.
_RESUME_DELAY_SECONDS: Final = 0.5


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


class SyncBatch(BlockWrapper[Batch]):
    """A blocking `Batch`: ``with client.batch() as batch: batch.put(key, value)``."""

    put = blocking(Batch.put)
    delete = blocking(Batch.delete)
    flush = blocking(Batch.flush)

    @property
    def revision(self) -> int:
        """The revision of the last committed transaction."""
        return self._inner.revision


class SyncWriter(BlockWrapper[Writer]):
    """A blocking `Writer`, which combines the writes of concurrent threads."""

    put = blocking(Writer.put)
    append = blocking(Writer.append)
    increment = blocking(Writer.increment)
    delete = blocking(Writer.delete)


class SyncWatch(FeedWrapper[Watch, Event]):
    """A blocking `Watch`: ``with client.watch(prefix="a/") as watch``, then iterate over it."""

    groups = blocking_iterator(Watch.groups)

    @property
    def revision(self) -> int:
        """The revision up to which all changes have been received."""
        return self._inner.revision


class _CachingBlock(OpenableBlock[Cached]):
    """A cache that reopens itself on first use in a forked process."""

    _client: "SyncClient"  # type: ignore[mutable-override]  # only the constructor assigns it

    def __init__(self, client: "SyncClient", inner: Cached) -> None:
        super().__init__(client, inner)
        # By PID, the reopening in progress. Unlike a lock, this suits threads and greenlets.
        self._reopenings: dict[int, Future[None]] = {}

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
        else:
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

    @property
    def value(self) -> Model:
        """The current settings. Read this once to get several fields of the same revision."""
        return self._current().value

    @property
    def validation_error(self) -> InvalidSettingsError | None:
        """Why the stored keys are being ignored, or None if they are valid."""
        return self._current().validation_error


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

    __iter__ = blocking_iterator(Backup.__aiter__)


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
        self._notifying: set[_CachingBlock[Any]] = set()  # open, and with an `on_change`
        weakref.finalize(self, _close_thread, self._threads)  # also runs at exit

    get = blocking(Client.get)
    put = blocking(Client.put)
    append = blocking(Client.append)
    increment = blocking(Client.increment)
    delete = blocking(Client.delete)
    wait_for_change = blocking(Client.wait_for_change)

    range = blocking_iterator(Client.range)
    stream = blocking_iterator(Client.stream)
    list = blocking(Client.list)
    count = blocking(Client.count)
    delete_range = blocking(Client.delete_range)
    delete_prefix = blocking(Client.delete_prefix)

    batch = _factory(Client.batch, SyncBatch)
    writer = _factory(Client.writer, SyncWriter)
    watch = _factory(Client.watch, SyncWatch)
    commit_txn = blocking(Client.commit_txn)

    def cache(
        self,
        prefix: Data,
        *,
        max_stale_seconds: float | None = None,
        on_change: Callable[[Contents, Contents], object] | None = None,
    ) -> SyncCache:
        """Return an in-memory copy of a prefix that follows its changes; see `Client.cache`.

        ``on_change`` runs in a worker thread, where it can block and use this client.
        """
        on_change = _in_thread(on_change)
        inner = self._inner.cache(prefix, max_stale_seconds=max_stale_seconds, on_change=on_change)
        return SyncCache(self, inner)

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
        on_change = _in_thread(on_change)
        inner = self._inner.settings(prefix, model, default=default, on_change=on_change)
        return SyncLiveSettings(self, inner)

    def txn(self) -> SyncTxn:
        """Return a builder for a new transaction."""
        return SyncTxn(self)

    lease = _factory(Client.lease, SyncLease)
    grant_lease = blocking(Client.grant_lease)
    keep_lease_alive = blocking(Client.keep_lease_alive)
    revoke_lease = blocking(Client.revoke_lease)
    get_lease = blocking(Client.get_lease)
    list_leases = blocking(Client.list_leases)

    lock = _factory(Client.lock, SyncLock)
    acquire_lock = blocking(Client.acquire_lock)
    keep_lock_alive = blocking(Client.keep_lock_alive)
    release_lock = blocking(Client.release_lock)
    get_lock = blocking(Client.get_lock)
    list_locks = blocking(Client.list_locks)

    register = _factory(Client.register, SyncRegistration)
    election = _factory(Client.election, SyncElection)

    status = blocking(Client.status)
    cluster = blocking(Client.cluster)
    members = blocking(Client.members)
    add_member = blocking(Client.add_member)
    promote_member = blocking(Client.promote_member)
    replace_member = blocking(Client.replace_member)
    remove_member = blocking(Client.remove_member)
    transfer_leader = blocking(Client.transfer_leader)
    snapshot = blocking(Client.snapshot)
    compact = blocking(Client.compact)
    hold_upgrade = blocking(Client.hold_upgrade)
    resume_upgrade = blocking(Client.resume_upgrade)
    finalize_upgrade = blocking(Client.finalize_upgrade)
    backup = _factory(Client.backup, SyncBackup)
    restore = blocking(Client.restore)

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


def _in_thread(on_change: Callable[..., object] | None) -> Callable[..., object] | None:
    if on_change is None:
        return None
    check_callback(on_change)
    if inspect.iscoroutinefunction(on_change):
        raise TypeError("on_change cannot be a coroutine function with a SyncClient")
    return partial(_call_in_thread, on_change)


async def _call_in_thread(callback: Callable[..., object], *args: object) -> None:
    try:
        await call_in_thread(start_callback, partial(copy_context().run, callback, *args))
    except RuntimeError as error:
        if "at interpreter shutdown" not in str(error):  # Python 3.12 starts no threads then
            raise


def _resume_callbacks() -> None:
    """Reopen the caches that have a callback in a forked process, which may never read them."""

    def resume() -> None:
        unpatched("time", "sleep")(_RESUME_DELAY_SECONDS)
        for cache in inherited:
            if cache in cache._client._notifying:  # noqa: SLF001
                cache._current()  # noqa: SLF001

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
