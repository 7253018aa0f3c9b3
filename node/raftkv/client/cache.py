"""An in-memory copy of a prefix, kept current by a watch."""

import asyncio
from collections.abc import Callable
from types import TracebackType
from typing import Final, Self

from raftkv.client.arguments import checked_bytes, checked_number
from raftkv.client.errors import ClientError, HistoryLostError
from raftkv.client.home import Home, LoopBound
from raftkv.client.model import Data, Event, Item
from raftkv.client.ranges import RangeCalls
from raftkv.client.watch import WatchCalls

_RETRY_SECONDS: Final = 1.0


class Cache(LoopBound):
    """Use as ``async with client.cache("config/") as cache``, then read from it without waiting.

    It is behind the cluster by the time that a change takes to arrive, and by more while no node
    can be reached: then it shows what it had. All keys of a transaction change at once.
    """

    def __init__(self, calls: "CacheCalls", prefix: bytes, find_home: Callable[[], Home]) -> None:
        """Made by `Client.cache`."""
        super().__init__(find_home)
        self._calls = calls
        self._prefix = prefix
        self._items: dict[bytes, Item] = {}
        self._follower: asyncio.Task[None] | None = None
        self._changed = asyncio.Condition()
        # The store's revision that it shows. Changes of other keys do not advance it.
        self.revision = 0

    def get(self, key: Data) -> Item | None:
        """The item under ``key``, or None."""
        return self._items.get(checked_bytes("key", key))

    def items(self) -> list[Item]:
        """All of them, by key."""
        return [item for _, item in sorted(self._items.items())]

    async def wait_for(self, revision: int) -> None:
        """Wait until it shows the change of this revision, such as `Written.revision`."""
        self._check_loop()
        revision = checked_number("revision", revision)
        async with self._changed:
            await self._changed.wait_for(lambda: self.revision >= revision)

    async def _load(self) -> None:
        """All keys as they were at one revision."""
        items: dict[bytes, Item] = {}
        page = await self._calls.list(self._prefix)
        items.update((item.key, item) for item in page.items)
        while page.next_cursor is not None:
            page = await self._calls.list(self._prefix, cursor=page.next_cursor)
            items.update((item.key, item) for item in page.items)
        self._items = items
        await self._show(page.revision)

    async def _show(self, revision: int) -> None:
        async with self._changed:
            self.revision = revision
            self._changed.notify_all()

    async def _follow(self) -> None:
        is_lost = False
        while True:
            try:
                if is_lost:
                    await self._load()
                    is_lost = False
                async with self._calls.watch(
                    prefix=self._prefix, from_revision=self.revision
                ) as watch:
                    async for group in watch.groups():
                        self._apply(group)
                        await self._show(group[-1].revision)
            except HistoryLostError:  # cut off for long, or the store was restored
                is_lost = True
            except ClientError:
                await asyncio.sleep(_RETRY_SECONDS)

    def _apply(self, group: tuple[Event, ...]) -> None:
        for event in group:
            if event.item is None:
                self._items.pop(event.key, None)
            else:
                self._items[event.key] = event.item

    async def __aenter__(self) -> Self:
        """Returns once all keys are there."""
        self._check_loop()
        await self._load()
        self._follower = asyncio.create_task(self._follow())
        return self

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._should_close() and self._follower is not None:
            self._follower.cancel()
            await asyncio.wait([self._follower])


class CacheCalls(RangeCalls, WatchCalls):
    """Reading without asking."""

    def cache(self, prefix: Data) -> Cache:
        """All keys that begin with ``prefix`` (``b""``: every key), followed as they change."""
        return Cache(self, checked_bytes("prefix", prefix), self._check_loop)
