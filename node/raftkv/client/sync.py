"""The blocking client, for programs without asyncio.

This module contains no protocol logic. Each method wraps the `Client` method of the same name, and
inherits its signature and docstring (`raftkv.client.blocking.blocks`).
"""

__lazy_modules__ = ["yarl"]

import inspect
import os
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager
from contextvars import copy_context
from functools import partial, wraps
from types import TracebackType
from typing import Any, Concatenate, Final, Self, override

from yarl import URL

from raftkv.client.backup import Backup
from raftkv.client.batch import Batch, Writer
from raftkv.client.blocking.blocks import (
    BlockWrapper,
    FeedWrapper,
    OpenableBlock,
    blocking,
    declare_result,
    direct,
    direct_iterator,
)
from raftkv.client.blocking.closings import Closing
from raftkv.client.blocking.coordination import (
    SyncLease,
    SyncLock,
    SyncRegistration,
)
from raftkv.client.blocking.elections import SyncElection
from raftkv.client.blocking.loop_thread import LoopThread, call_in_thread
from raftkv.client.blocking.semaphores import SyncSemaphore
from raftkv.client.cache import Cache, CacheState, Contents, check_callback
from raftkv.client.client import Client
from raftkv.client.errors import ClientError, InvalidSettingsError
from raftkv.client.locks.lock import Lock
from raftkv.client.locks.managed import ManagedLock
from raftkv.client.model import Data, Event, Fence, Item
from raftkv.client.runtime.termination import is_at_exit
from raftkv.client.runtime.threads import (
    Outcome,
    remember_hub,
    start_callback,
    start_thread,
    unpatched,
    wait_for,
)
from raftkv.client.settings import LiveSettings
from raftkv.client.transport.blocking import BlockingTransport, run_here
from raftkv.client.txn import TxnParts, TxnResult
from raftkv.client.watch import Watch

# Lets a forked process call exec, or close its inherited files, before any connection is opened.
_RESUME_DELAY_SECONDS: Final = 0.5


def _factory[**Arguments, Made, Result](
    method: Callable[Concatenate[Client, Arguments], Made],
    wrapper: Callable[[SyncClient, Made], Result],
    *,
    is_direct: bool = False,
) -> Callable[Concatenate[SyncClient, Arguments], Result]:
    """Wrap a factory method so that it returns its result inside ``wrapper``."""

    @wraps(method)
    def make(self: SyncClient, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        return wrapper(self, method(self._direct if is_direct else self._inner, *args, **kwargs))

    declare_result(make, wrapper)
    return make


def _signature_of[**Arguments](
    _original: Callable[Arguments, object],
) -> Callable[[Callable[..., None]], Callable[Concatenate[SyncClient, Arguments], None]]:
    """Give a constructor the signature of another for type checkers, as `wraps` does for `help`."""
    return lambda constructor: constructor


def _one_at_a_time[**Arguments, Result](
    method: Callable[Concatenate[Batch, Arguments], Coroutine[Any, Any, Result]],
) -> Callable[Concatenate[SyncBatch, Arguments], Result]:
    """Like `direct`, for the methods of a batch that threads may share."""

    @wraps(method)
    def call(self: SyncBatch, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        with self._lock:
            return run_here(method(self._direct, *args, **kwargs))

    return call


class SyncBatch:
    """A blocking `Batch`: ``with client.batch() as batch: batch.put(key, value)``."""

    def __init__(self, client: SyncClient, inner: Batch) -> None:
        self._client = client  # prevents the client from being garbage-collected
        self._direct = inner
        self._lock = threading.RLock()

    put = _one_at_a_time(Batch.put)
    delete = _one_at_a_time(Batch.delete)
    flush = _one_at_a_time(Batch.flush)
    __exit__ = _one_at_a_time(Batch.__aexit__)

    def __enter__(self) -> Self:
        run_here(self._direct.__aenter__())
        return self

    @property
    def revision(self) -> int:
        """The revision of the last committed transaction."""
        return self._direct.revision


class SyncWriter(BlockWrapper[Writer]):
    """A blocking `Writer`, which combines the writes of concurrent threads."""

    put = blocking(Writer.put)
    append = blocking(Writer.append)
    increment = blocking(Writer.increment)
    delete = blocking(Writer.delete)


class SyncWatch(FeedWrapper[Watch, Event]):
    """A blocking `Watch`: ``with client.watch(prefix="a/") as watch``, then iterate over it."""

    def groups(self) -> Iterator[tuple[Event, ...]]:
        """Yield the events of each revision as one tuple.

        Raises:
            CompactedError: the changes since the last event have been compacted.
            EpochChangedError: the store was restored from a backup, or has restarted empty.
        """
        while group := self._read(whole_group=True):
            yield group

    @property
    def revision(self) -> int:
        """The revision up to which all events have been read, from which a new watch can resume.

        While a reader waits, it follows the store.
        """
        return self._inner.revision


class _CachingBlock[Cached: Cache](OpenableBlock[Cached]):
    """A cache that reopens itself on first use in a forked process."""

    _client: SyncClient  # type: ignore[mutable-override]  # only the constructor assigns it

    def __init__(self, client: SyncClient, inner: Cached) -> None:
        super().__init__(client, inner)
        self._works_unattended = inner._callback is not None  # noqa: SLF001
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
        if self._thread is not self._current_thread:
            self._rebind()
        else:
            super().__enter__()
        if self._works_unattended:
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
        thread = self._current_thread
        inner = self._inner._copy_for(thread.client)  # noqa: SLF001
        self._enter(thread, inner)
        self._inner = inner
        self._thread = thread  # last, because other threads check it first


class SyncCache(_CachingBlock[Cache]):
    """A blocking `Cache`: ``with client.cache("config/") as cache``. It also works after a fork."""


class SyncLiveSettings[Model](_CachingBlock[LiveSettings[Model]]):
    """Blocking `LiveSettings`: ``with client.settings("app/", Config) as settings``."""

    @property
    def value(self) -> Model:
        """The current settings. Read this once to get several fields of the same revision."""
        return self._current().value

    @property
    def validation_error(self) -> InvalidSettingsError | None:
        """Why stored keys are being ignored, or None if all are valid."""
        return self._current().validation_error


class SyncBackup:
    """A blocking `Backup`: ``with client.backup() as backup``, then iterate to the end."""

    def __init__(self, client: SyncClient, block: AbstractAsyncContextManager[Backup]) -> None:
        self._client = client  # prevents the client from being garbage-collected
        self._block = block

    def __enter__(self) -> Self:
        self._direct = run_here(self._block.__aenter__())
        # None if the node does not know the size in advance.
        self.size_bytes = self._direct.size_bytes
        # The store revision that the backup holds.
        self.revision = self._direct.revision
        return self

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        run_here(self._block.__aexit__(None, None, None))

    __iter__ = direct_iterator(Backup.__aiter__)


class SyncTxn(TxnParts):
    """A transaction builder. Nothing is sent until `commit`."""

    def __init__(self, client: SyncClient) -> None:
        super().__init__()
        self._client = client

    def commit(
        self, *, fence: Fence | None = None, idempotency_key: str | None = None
    ) -> TxnResult:
        """Execute the transaction atomically.

        Raises:
            RequestFailedError: an operation failed ("not_a_counter", "too_large", ...), and
                nothing was changed.
        """
        return self._client.commit_txn(self.body(), fence, idempotency_key)


class _ClientOfThreads(Client):
    _lock_class: type[Lock] = ManagedLock


class _Process:
    """One process's part of a `SyncClient`. Neither threads nor connections survive a fork."""

    def __init__(self, client: Client) -> None:
        self.thread = LoopThread(client)
        self.transport = BlockingTransport(client._transport.context)  # noqa: SLF001
        self.direct = client._copy_with(self.transport)  # noqa: SLF001

    def close(self, *, is_final: bool = False) -> None:
        if is_at_exit():
            # A later exit handler may wait for workers, which need calls to finish their work.
            self.transport.close(stays_usable=True)
            self.thread.close(Closing.by_exit_handler())
        else:
            self.transport.close()
            self.thread.close(Closing.at_end() if is_final else Closing.by_caller())


class SyncClient:
    """The blocking client. A whole program can share one instance, even at module level.

    It is thread-safe and can be used after a fork. It connects on the first call and closes at
    exit, on `close`, or at the end of a ``with`` block. Where an event loop is running, as in a
    notebook, its calls block that loop.
    """

    @_signature_of(Client)
    @wraps(Client.__init__)
    def __init__(self, *args: Any, **kwargs: Any) -> None:  # noqa: ANN401 - see `_signature_of`
        self._make_client = partial(_ClientOfThreads, *args, **kwargs)
        self._processes = {os.getpid(): _Process(self._make_client())}
        self._notifying: set[_CachingBlock[Any]] = set()  # open, and with an `on_change`
        weakref.finalize(self, _close_process, self._processes)  # also runs at exit

    get = direct(Client.get)
    put = direct(Client.put)
    append = direct(Client.append)
    increment = direct(Client.increment)
    delete = direct(Client.delete)
    wait_for_change = direct(Client.wait_for_change)

    range = direct_iterator(Client.range)
    stream = direct_iterator(Client.stream)
    list = direct(Client.list)
    count = direct(Client.count)
    delete_range = direct(Client.delete_range)
    delete_prefix = direct(Client.delete_prefix)

    batch = _factory(Client.batch, SyncBatch, is_direct=True)
    writer = _factory(Client.writer, SyncWriter)
    watch = _factory(Client.watch, SyncWatch)
    commit_txn = direct(Client.commit_txn)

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

    def settings[Model](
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
    grant_lease = direct(Client.grant_lease)
    keep_lease_alive = direct(Client.keep_lease_alive)
    revoke_lease = direct(Client.revoke_lease)
    get_lease = direct(Client.get_lease)
    list_leases = direct(Client.list_leases)

    lock = _factory(Client.lock, SyncLock)
    acquire_lock = direct(Client.acquire_lock)
    keep_lock_alive = direct(Client.keep_lock_alive)
    release_lock = direct(Client.release_lock)
    get_lock = direct(Client.get_lock)
    list_locks = direct(Client.list_locks)
    semaphore = _factory(Client.semaphore, SyncSemaphore)

    register = _factory(Client.register, SyncRegistration)
    election = _factory(Client.election, SyncElection)

    status = direct(Client.status)
    cluster = direct(Client.cluster)
    members = direct(Client.members)
    add_member = direct(Client.add_member)
    promote_member = direct(Client.promote_member)
    replace_member = direct(Client.replace_member)
    remove_member = direct(Client.remove_member)
    transfer_leader = direct(Client.transfer_leader)
    snapshot = direct(Client.snapshot)
    compact = direct(Client.compact)
    hold_upgrade = direct(Client.hold_upgrade)
    resume_upgrade = direct(Client.resume_upgrade)
    finalize_upgrade = direct(Client.finalize_upgrade)
    backup = _factory(Client.backup, SyncBackup, is_direct=True)
    restore = direct(Client.restore)

    @property
    def endpoints(self) -> tuple[URL, ...]:
        """The configured endpoints."""
        return self._inner.endpoints

    @property
    def revision(self) -> int:
        """The highest store revision seen from the current cluster, or 0 before any response."""
        return self._inner.revision

    def close(self) -> None:
        """End all waits, streams, campaigns and registrations. A later call reopens the client.

        It releases only the locks that this thread took with ``acquire``. Any other lock, permit or
        lease gets ``is_lost``, but is renewed until its block ends or it is released.
        """
        process = self._process()
        self._notifying.clear()
        process.close()
        # The old thread still renews the locks, leases and leaderships of unfinished work.
        client = process.thread.client._copy_for_another_loop()  # noqa: SLF001
        self._processes[os.getpid()] = _Process(client)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def _process(self) -> _Process:
        pid = os.getpid()
        known = self._processes.get(pid)
        return known or self._processes.setdefault(pid, _Process(self._make_client()))

    @property
    def _direct(self) -> Client:
        """The client whose calls run on their caller's thread."""
        return self._process().direct

    @property
    def _thread(self) -> LoopThread:
        return self._process().thread

    @property
    def _inner(self) -> Client:
        """The client that lives in the background thread."""
        return self._process().thread.client


def _in_thread(on_change: Callable[..., object] | None) -> Callable[..., object] | None:
    if on_change is None:
        return None
    check_callback(on_change)
    if inspect.iscoroutinefunction(on_change):
        raise TypeError("on_change cannot be a coroutine function with a SyncClient")
    return partial(_call_in_thread, on_change)


async def _call_in_thread(callback: Callable[..., object], *args: object) -> None:
    await call_in_thread(start_callback, partial(copy_context().run, callback, *args))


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


_clients_with_callbacks: Final[weakref.WeakSet[SyncClient]] = weakref.WeakSet()
if sys.platform != "win32":
    os.register_at_fork(after_in_child=_resume_callbacks)


def _close_process(processes: dict[int, _Process]) -> None:
    if process := processes.get(os.getpid()):
        process.close(is_final=True)
