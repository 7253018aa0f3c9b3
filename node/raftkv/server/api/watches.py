"""Runs the `Hub` on asyncio, for the watches and long polls of both protocols."""

import asyncio
import logging
from abc import abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from math import inf
from time import perf_counter
from typing import Any, Final, Protocol, override

from raftkv.kv.changes import ChangesAfter
from raftkv.kv.records import revision_of
from raftkv.node.events import Consistency
from raftkv.server.api import feeds
from raftkv.server.api.change_pages import change_pages
from raftkv.server.api.feeds import EncodedEvent, Span, Subscription, Watch
from raftkv.server.api.hub import Host, Hub
from raftkv.server.api.serving import Serving
from raftkv.server.api.settings import ApiSettings
from raftkv.server.driver.driver import Driver, HowToRead
from raftkv.server.metrics import Metrics
from raftkv.server.problems import COMPACTED, OVERLOADED, Refused

_LOG: Final = logging.getLogger(__name__)

CHECK_SECONDS: Final = 1.0
#: A watch is not ready while its client leaves more than this unread.
UNREAD_BYTES_MAX: Final = 1 << 20
_WARNING_SECONDS: Final = 300.0


class ArchiverWatch(Protocol):
    """The watch of an archiver, which a stopping node serves until it takes no more writes."""

    @property
    def is_behind(self) -> bool: ...

    def leave(self) -> None: ...


class WatchHub(Hub):
    """The hub of a node. Not thread-safe."""

    def __init__(
        self,
        driver: Driver,
        metrics: Metrics,
        settings: ApiSettings,
        serving: Callable[[], Serving],
    ) -> None:
        progress_seconds = min(
            settings.watch_progress_seconds, settings.flags.watch_progress_notify_interval
        )
        self._loop = asyncio.get_running_loop()
        host = Host(
            clock=perf_counter,
            call_later=self._loop.call_later,
            read=self._read,
            post=driver.post,
            must_send_elsewhere=self._must_send_elsewhere,
            record_lag=metrics.watch_lag_seconds.observe,
            check_seconds=min(CHECK_SECONDS, progress_seconds / 2),
        )
        super().__init__(host, driver.view.revision)
        self.driver = driver
        #: Backlogs read one page at a time, because other reads queue behind theirs.
        self.reading = asyncio.Lock()
        self.archivers: set[ArchiverWatch] = set()
        self._settings = settings
        self._serving = serving
        self._is_closing = self._was_draining = False
        self._warned_at = -inf
        driver.on_revision, driver.on_compaction = self.on_revision, self.on_compaction
        driver.on_users.append(lambda _: self.check_soon())
        driver.is_watched = lambda: bool(self.states)
        driver.slows_writes = self._slows_writes
        metrics.show_watchers(lambda: self.count)

    @property
    def count(self) -> int:
        """The number of watches and long polls."""
        return len(self.states)

    @property
    def is_full(self) -> bool:
        return self.count >= self._settings.flags.max_watchers

    def check_capacity(self) -> None:
        """Raise Refused (429) if the watch limit is reached."""
        if self.is_full:
            detail = (
                f"this node has reached its limit of {self._settings.flags.max_watchers} watches"
            )
            raise Refused(OVERLOADED, detail)

    @override
    def add(self, watch: Watch) -> None:
        if not self.states:
            self._was_draining = self.driver.draining_since is not None
        super().add(watch)
        if self._is_closing:
            watch.on_unavailable()

    @contextmanager
    def poll(self, start: bytes, end: bytes | None, after: int) -> Iterator[Change]:
        """Yield a future for the first change in [``start``, ``end``) after a revision."""
        poll = _Poll(Subscription(start, end), after)
        poll.change = self._loop.create_future()
        self.add(poll)
        try:
            yield poll.change
        finally:
            self.remove(poll)

    def close(self) -> None:
        """Send all current and future watches elsewhere, because the node is shutting down."""
        self._is_closing = True
        self.check_soon()

    @override
    def resume(self, result: object = None) -> None:
        try:
            super().resume(result)
        except Exception:  # noqa: BLE001 - a bug ends the watches, not the node
            # End all watches: clients could not distinguish a dead feed from an idle store.
            _LOG.critical("internal error in the change feed", exc_info=True)
            self.reset()

    def _read(self, query: ChangesAfter) -> None:
        request = self.driver.read_request(query, HowToRead(Consistency.LOCAL))
        self.driver.submit(request, partial(self._loop.call_soon, self.resume))

    def _slows_writes(self) -> bool:
        is_overloaded = self.on_tick()
        if is_overloaded and self.clock() - self._warned_at >= _WARNING_SECONDS:
            self._warned_at = self.clock()
            _LOG.warning("slowing writes, because changes are made faster than watches are served")
        return is_overloaded

    def _must_send_elsewhere(self) -> bool:
        # A drain sends watches away only once: one that comes back may have no other node.
        driver, was_draining = self.driver, self._was_draining
        self._was_draining = driver.draining_since is not None
        has_started_to_drain = self._was_draining and not was_draining
        return self._is_closing or has_started_to_drain or self._serving().ends_watches


# ---- long polls -----------------------------------------------------------------------------

#: Done once a key may have changed, with a revision up to which none has. The result is None if the
#: node cannot serve.
Change = asyncio.Future[int | None]


class _Poll(Watch):
    """A watch that waits for one change, and needs to know only that it has happened."""

    change: Change

    @override
    def send(self, *_: Any, **__: Any) -> None:
        if not self.change.done():
            self.change.set_result(self.revision)

    @override
    def abort(self) -> None:
        if not self.change.done():
            self.change.set_result(None)

    on_held = on_compacted = send
    on_unavailable = abort


# ---- watches with a connection --------------------------------------------------------------

#: Reads the events of a `Span` page by page. It can be called more than once.
Pages = Callable[[], AsyncIterator[list[EncodedEvent]]]


class StreamedWatch(Watch):
    """A watch whose client may read slowly."""

    __slots__ = ("backlog",)
    backlog: Backlog

    @override
    def on_held(self, pending: Span | int) -> None:
        self.backlog.add(self, pending)

    @abstractmethod
    async def drain(self) -> None:
        """Wait until the watch is ready."""

    @abstractmethod
    async def send_pages(self, pages: Pages, revision: int) -> None:
        """Like `send`, for events of any size, with flow control."""


class Backlog:
    """Serves the held watches of one connection, at the pace of its client.

    A watch is held if its client has stopped reading, or if its events are too large for a batch,
    such as a million deletions. A task runs while any watch waits.
    """

    def __init__(self, hub: WatchHub) -> None:
        self._hub = hub
        self._waiting: deque[tuple[StreamedWatch, Span | int]] = deque()
        self._task: asyncio.Task[None] | None = None

    def add(self, watch: StreamedWatch, pending: Span | int) -> None:
        self._waiting.append((watch, pending))
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._serve())

    def cancel(self) -> None:
        self._waiting.clear()
        if self._task is not None:
            self._task.cancel()
            self._task = None  # its traceback refers to this object

    async def _serve(self) -> None:
        """Return watches to the feeds, only as many at a time as their client can take."""
        hub, released_bytes = self._hub, 0
        while self._waiting:
            watch, pending = self._waiting.popleft()
            if watch not in hub.states:
                continue
            try:
                await watch.drain()
                if isinstance(pending, Span):
                    pages = partial(self._read_span, watch, pending)
                    await watch.send_pages(pages, pending.until)
                    watch.after = pending.until
                else:
                    released_bytes += pending + feeds.EVENT_OVERHEAD_BYTES
            except Exception as error:  # noqa: BLE001 - it ends this watch, not the others
                self._end(watch, error)
            hub.release(watch)
            if released_bytes >= UNREAD_BYTES_MAX:
                released_bytes, served = 0, asyncio.Event()
                hub.between_batches(served.set)
                await served.wait()

    def _end(self, watch: Watch, error: Exception) -> None:
        self._hub.remove(watch)
        if isinstance(error, Refused) and error.problem.kind is COMPACTED:
            watch.on_compacted(int(dict(error.problem.fields)["oldest_revision"]))
        elif isinstance(error, Refused) and not error.problem.kind.retryable:
            watch.on_refused(error)
        else:
            if not isinstance(error, ConnectionError | Refused):
                _LOG.error("internal error in a watch", exc_info=error)
            watch.abort()

    async def _read_span(self, watch: Watch, span: Span) -> AsyncIterator[list[EncodedEvent]]:
        subscription = watch.subscription
        encode = partial(subscription.encoder.encode, with_previous=subscription.with_previous)
        starts_inside = watch.after < revision_of(span.first)
        query = ChangesAfter(
            revision_of(span.first) - 1 if starts_inside else watch.after,
            subscription.start,
            subscription.end,
            feeds.PAGE_RECORDS_MAX,
            feeds.PAGE_BYTES_MAX,
            subscription.with_previous,
            may_start_compacted=True,
            may_split=True,
            resume=span.first if starts_inside else None,
            last=span.last,
        )
        pages = change_pages(self._hub.driver, query, revision_of(span.last))
        while True:
            async with self._hub.reading:
                if (page := await anext(pages, None)) is None:
                    return
            watch.check()
            if events := [encode(change) for change in page.changes if subscription.wants(change)]:
                yield events
