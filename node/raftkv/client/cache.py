"""An in-memory copy of a prefix, kept current by a watch."""

import asyncio
import copy
import inspect
import logging
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from math import inf
from operator import attrgetter
from types import TracebackType
from typing import Any, Final, Literal, Self

from raftkv.client.arguments import (
    accepts_arguments,
    checked_bytes,
    checked_number,
    checked_seconds,
)
from raftkv.client.errors import ClientError, HistoryLostError, StaleCacheError, UnreachableError
from raftkv.client.model import Data, Event, Item
from raftkv.client.ranges import RangeCalls, pages
from raftkv.client.runtime.clock import elapsed
from raftkv.client.runtime.home import Home, LoopBound
from raftkv.client.runtime.threads import Outcome, wait_for
from raftkv.client.watch import WatchCalls

CacheState = Literal["closed", "live", "stale"]
Contents = dict[bytes, Item]

_log: Final = logging.getLogger("raftkv.client")

_RETRY_SECONDS: Final = 1.0
# Nodes confirm an idle watch every 10 s, so a longer silence means a broken connection.
_SILENCE_SECONDS_MAX: Final = 15.0
_WARN_EVERY_SECONDS: Final = 60.0
# How long `wait_for` relies on the watch before it reloads.
_CATCH_UP_SECONDS: Final = 0.5
# How long a forked process waits for current contents before it serves the inherited ones.
_RESUME_SECONDS: Final = 0.5


class Cache(LoopBound):
    """An in-memory copy of a prefix: ``async with client.cache("config/") as cache``.

    Reads send no request, and the keys of a transaction change together. While the cluster is
    unreachable or denies access, the cache logs warnings, keeps retrying and serves its last
    contents; see `state`, `age_seconds` and `error`. Reading a closed cache raises an error.
    """

    def __init__(
        self,
        calls: CacheCalls,
        prefix: bytes,
        find_home: Callable[[], Home],
        *,
        max_stale_seconds: float | None = None,
        on_change: Callable[[Any, Any], object] | None = None,
    ) -> None:
        super().__init__(find_home)
        self._calls = calls
        self._prefix = prefix
        self._max_stale_seconds = max_stale_seconds
        self._items: dict[bytes, Item | None] = {}  # None only while `_apply` runs
        self._follower: asyncio.Task[None] | None = None
        self._callback = on_change
        self._notifier: asyncio.Task[None] | None = None
        self._reported: object = None  # the last snapshot that the callback knows
        self._advanced = asyncio.Event()
        self._loading = asyncio.Lock()
        self._revision = 0
        self._confirmed_at = -inf  # when a node last confirmed the contents
        self._error: ClientError | None = None
        self._warned_at = -inf
        self._is_resumed = False  # a copy of a cache that is open in the parent process
        # Set while such a copy serves the inherited contents, until its first reload has ended.
        self._reloading: Future[None] | None = None

    @property
    def revision(self) -> int:
        """The store revision that the contents reflect."""
        return self._revision

    @property
    def state(self) -> CacheState:
        """Either "live" (following changes), "stale" (disconnected) or "closed"."""
        if not self._is_open or self._is_inherited:
            return "closed"
        is_live = self._error is None and self.age_seconds <= _SILENCE_SECONDS_MAX
        return "live" if is_live else "stale"

    @property
    def age_seconds(self) -> float:
        """The time since a node last confirmed the contents; up to 10 s for an idle, live cache."""
        return elapsed() - self._confirmed_at

    @property
    def error(self) -> ClientError | None:
        """The error that currently keeps the cache from updating, if any."""
        return self._error

    def get(self, key: Data) -> Item | None:
        """Return the item under ``key``, or None. The key includes the prefix."""
        self._check_readable()
        return self._items.get(checked_bytes("key", key))

    def items(self) -> list[Item]:
        """Return all items, sorted by key."""
        self._check_readable()
        return self._sorted_items()

    async def wait_for(self, revision: int) -> None:
        """Wait until the cache reflects ``revision``, such as that of your own write.

        Raises:
            ClientError: the cache cannot catch up, for example during an outage.
        """
        self._check_loop()
        revision = checked_number("revision", revision)
        self._check_open()
        while self._revision < revision:
            try:
                async with asyncio.timeout(_CATCH_UP_SECONDS):
                    await self._advanced.wait()
            except TimeoutError:
                self._check_open()
                # A write outside the prefix produces no event, so reload to reach its revision. For
                # a stale cache, the reload also raises the underlying error.
                if self._calls.revision >= revision or self.state == "stale":
                    await self._catch_up(revision)

    async def __aenter__(self) -> Self:
        """Load all keys and start following changes."""
        self._check_loop()
        if self._is_open:
            raise RuntimeError("the cache is already open")
        self._notifier = None  # may belong to the parent of a forked process
        try:
            async with asyncio.timeout(_RESUME_SECONDS if self._is_resumed else None):
                await self._load()
        except TimeoutError:
            self._error = UnreachableError("it has not been reloaded since the process was forked")
            self._reloading = Outcome()
        except ClientError as error:
            if not self._can_open_despite(error):
                raise
            self._on_status(error)
        self._follower = asyncio.create_task(self._follow())
        self._follower.add_done_callback(lambda _: self._end_reloading())
        return self

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._should_close() and self._follower is not None:
            tasks = [task for task in (self._follower, self._notifier) if task is not None]
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            self._confirmed_at, self._is_resumed = -inf, False

    @property
    def _is_open(self) -> bool:
        return self._follower is not None and not self._follower.done()

    @property
    def _name(self) -> str:
        return repr(self._prefix.decode(errors="replace"))

    def _check_open(self) -> None:
        self._check_process()
        if not self._is_open:
            raise RuntimeError(
                f"the cache of {self._name} is not open: use it inside its `with` block,"
                " while its client is open"
            )

    def _check_readable(self) -> None:
        self._check_open()
        reloading, age, limit = self._reloading, self.age_seconds, self._max_stale_seconds
        if age == inf or (limit is not None and age > limit and self.state == "stale"):
            if reloading is not None:  # only the caches of a `SyncClient` survive a fork
                wait_for(reloading)
                self._check_readable()
                return
            since = "has not been loaded yet" if age == inf else f"is {age:.0f} s old"
            reason = self._error or "no response from the node"
            raise StaleCacheError(f"the cache of {self._name} {since}: {reason}", code="stale")

    def _end_reloading(self) -> None:
        reloading, self._reloading = self._reloading, None
        if reloading is not None:
            reloading.set_result(None)

    def _can_open_despite(self, _error: ClientError) -> bool:
        """Return whether the cache can serve fallback data after the initial load failed."""
        return self._is_resumed

    def _copy_for(self, calls: CacheCalls) -> Self:
        """Return an unopened copy with the same contents, for the client of a forked process."""
        clone = copy.copy(self)
        LoopBound.__init__(clone, calls._check_loop)  # noqa: SLF001
        vars(clone).update(
            _calls=calls,
            _items=dict(self._items),
            _follower=None,
            _reloading=None,
            _is_resumed=self._is_open,
            _advanced=asyncio.Event(),
            _loading=asyncio.Lock(),
        )
        return clone

    def _sorted_items(self) -> list[Item]:
        # The copy is atomic, so this is safe while the event loop runs in another thread.
        return sorted(filter(None, self._items.copy().values()), key=attrgetter("key"))

    async def _follow(self) -> None:
        needs_load = self._error is not None
        while True:
            try:
                if needs_load:
                    await self._load()
                if self._reloading is not None:
                    self._error = None
                    self._end_reloading()
                watch = self._calls.watch(prefix=self._prefix, from_revision=self._revision)
                watch.on_status = self._on_status
                async with watch:
                    async for group in watch.groups():
                        self._apply(group)
            except HistoryLostError as error:
                _log.info("reloading the cache of %s: %s", self._name, error)
            except ClientError as error:
                self._on_status(error)
                self._end_reloading()
                await asyncio.sleep(_RETRY_SECONDS)
            except Exception:  # noqa: BLE001 - logged, and reads raise from now on
                _log.exception("the cache of %s has stopped", self._name)
                return
            # A new watch does not know the old one's epoch, so it would miss a restore.
            needs_load = True

    async def _read_all(self) -> tuple[dict[bytes, Item | None], int]:
        items: dict[bytes, Item | None] = {}
        async for page in pages(partial(self._calls.list, self._prefix)):
            items.update({item.key: item for item in page.items})
        return items, page.revision

    async def _load(self) -> None:
        """Replace the contents. The revision goes back if the store was restored."""
        async with self._loading:
            self._items, loaded = await self._read_all()
            self._on_change()
            self._revision = loaded
            self._confirm(loaded)

    async def _catch_up(self, revision: int) -> None:
        """Reload while the watch is running. Discard the result if the watch has overtaken it."""
        async with self._loading:
            if self._revision < revision:
                items, loaded = await self._read_all()
                if loaded > self._revision:
                    self._items = items
                    self._on_change()
                    self._confirm(loaded)

    def _apply(self, group: tuple[Event, ...]) -> None:
        if group[-1].revision <= self._revision:  # already loaded by `_catch_up`
            return
        changes = {event.key: event.item for event in group}
        # A single update, so that other threads never see half of a transaction.
        self._items.update(changes)
        for key, item in changes.items():
            if item is None:
                del self._items[key]
        self._on_change()
        self._revision = group[-1].revision

    def _on_change(self) -> None:
        """Called when the contents have changed or were reloaded, before `revision` shows that."""
        if self._callback is None:
            return
        if not (self._is_open or self._is_resumed):
            self._reported = self._snapshot()
        elif self._notifier is None or self._notifier.done():
            self._notifier = asyncio.create_task(self._notify(self._callback))

    def _snapshot(self) -> object:
        """Return the value to pass to the callback."""
        return dict(self._items)

    def _differ(self, old: Any, new: Any) -> bool:  # noqa: ANN401 - results of `_snapshot`
        # A reload changes `Item.revision` even if the keys are the same.
        return old.keys() != new.keys() or any(
            (item.mod_revision, item.value) != (new[key].mod_revision, new[key].value)
            for key, item in old.items()
            if item is not new[key]
        )

    async def _notify(self, callback: Callable[[Any, Any], object]) -> None:
        """Run the callback until it has seen the latest contents.

        This is a separate task, so a slow callback skips versions instead of delaying updates.
        """
        while self._differ(old := self._reported, new := self._snapshot()):
            self._reported = self._snapshot()  # a copy of its own, which the callback cannot modify
            try:
                result = callback(old, new)
                if inspect.isawaitable(result):
                    await result
            except Exception:  # noqa: BLE001 - must not stop later callbacks
                _log.exception("the on_change callback for %s failed", self._name)

    def _on_status(self, status: int | ClientError) -> None:
        """Record that the watch is current up to a revision, or why it has failed."""
        now = elapsed()
        if isinstance(status, ClientError):
            self._error = status
            if now - self._warned_at >= _WARN_EVERY_SECONDS:
                self._warned_at = now
                _log.warning("the cache of %s is not being updated: %s", self._name, status)
            return
        if self._warned_at > -inf:
            _log.warning("the cache of %s is being updated again", self._name)
        self._error, self._warned_at = None, -inf
        self._confirm(status)

    def _confirm(self, revision: int) -> None:
        self._confirmed_at = elapsed()
        self._revision = max(self._revision, revision)
        self._advanced.set()
        self._advanced.clear()


class CacheCalls(RangeCalls, WatchCalls):
    """Cached reads."""

    def cache(
        self,
        prefix: Data,
        *,
        max_stale_seconds: float | None = None,
        on_change: Callable[[Contents, Contents], object] | None = None,
    ) -> Cache:
        """Return an in-memory copy of a prefix that follows its changes.

        Args:
            prefix: ``b""`` caches every key.
            max_stale_seconds: make reads raise `StaleCacheError` while the cache is stale and
                older than this. By default it serves its last contents indefinitely.
            on_change: called with the old and the new contents, as dicts of items by key, after
                each change, one call at a time. It may be a coroutine function.
        """
        if max_stale_seconds is not None:
            max_stale_seconds = checked_seconds(
                "max_stale_seconds", max_stale_seconds, may_be_zero=True
            )
        prefix = checked_bytes("prefix", prefix)
        if on_change is not None:
            check_callback(on_change)
        return Cache(
            self, prefix, self._check_loop, max_stale_seconds=max_stale_seconds, on_change=on_change
        )


def check_callback(on_change: Callable[..., object]) -> None:
    """Raise TypeError early if ``on_change`` does not accept two arguments."""
    if not accepts_arguments(on_change, 2):
        raise TypeError("on_change must be a function of two arguments: old and new")
