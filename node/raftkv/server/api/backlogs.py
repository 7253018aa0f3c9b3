"""Serves the watches that the hub has put on hold, at the pace of their clients.

A watch is held if its client has stopped reading, or if its events are too large for a batch, such
as a million deletions. Each connection has one `Backlog`, and a task while that is not empty.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Final, Protocol

from raftkv.kv.changes import Changes, ChangesAfter
from raftkv.kv.records import revision_of
from raftkv.server.api import feeds
from raftkv.server.api.change_pages import change_pages
from raftkv.server.api.feeds import Backlog, EncodedEvent, Span, Watch

#: A watch is not ready while its client leaves more than this unread.
UNREAD_BYTES_MAX: Final = 1 << 20


class Hub(Protocol):
    """The part of `WatchHub` that the backlogs use."""

    def has(self, watch: Watch) -> bool: ...
    def move(self, watch: Watch) -> None: ...
    def end(self, watch: Watch, error: Exception) -> None: ...
    def between_batches(self, callback: Callable[[], None]) -> None: ...
    async def read(self, query: ChangesAfter) -> Changes | None: ...


class Backlogs:
    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._reading = asyncio.Lock()  # the node runs all queued reads in one turn

    def hold(self, watch: Watch, pending: Span | int) -> None:
        """Move ``watch`` from its feed to its connection's backlog."""
        if watch.feed is not None:
            watch.feed.remove(watch)
        backlog = watch.backlog
        backlog.waiting.append((watch, pending))
        if backlog.task is None or backlog.task.done():
            backlog.task = asyncio.create_task(self._serve(backlog))

    async def _serve(self, backlog: Backlog) -> None:
        """Return watches to the feeds, only as many at a time as their client can take."""
        hub, released_bytes = self._hub, 0
        while backlog.waiting:
            watch, pending = backlog.waiting.popleft()
            if not hub.has(watch):
                continue
            try:
                await watch.drain()
                if isinstance(pending, Span):
                    pages = partial(self._read_span, watch, pending)
                    await watch.send_pages(pages, pending.store_revision)
                    watch.after = pending.until
                else:
                    released_bytes += pending + feeds.EVENT_OVERHEAD_BYTES
            except Exception as error:  # noqa: BLE001 - it ends this watch, not the others
                hub.end(watch, error)
            hub.move(watch)
            if released_bytes >= UNREAD_BYTES_MAX:
                released_bytes, served = 0, asyncio.Event()
                hub.between_batches(served.set)
                await served.wait()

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
        async for page in change_pages(self._read, query, revision_of(span.last)):
            watch.check()
            if events := [encode(change) for change in page.changes if subscription.wants(change)]:
                yield events

    async def _read(self, query: ChangesAfter) -> Changes:
        while True:
            async with self._reading:
                if (page := await self._hub.read(query)) is not None:
                    return page
