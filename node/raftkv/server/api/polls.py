"""A watch that waits for one change, and needs to know only that it has happened."""

import asyncio
from collections.abc import Sequence
from typing import Final

from typing_extensions import override

from raftkv.kv.changes import KeyChange
from raftkv.server.api.feeds import Backlog, EncodedEvent, Pages, Subscription, Watch


class _NoEncoder:
    def encode(self, change: KeyChange, *, with_previous: bool) -> EncodedEvent:
        return EncodedEvent(change.revision, b"")

    def join(self, events: Sequence[EncodedEvent]) -> bytes:
        return b""


_NO_ENCODER: Final = _NoEncoder()


class Poll(Watch):
    """Waits for a change in [``start``, ``end``) after ``revision``."""

    def __init__(self, start: bytes, end: bytes | None, revision: int) -> None:
        super().__init__(Subscription(start, end, _NO_ENCODER), revision, Backlog())
        #: Positive once a key may have changed, or 0 if the node cannot serve.
        self.changed: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        #: When `changed` is set, no key has changed up to this revision.
        self.unchanged_until = revision

    def _wake(self, revision: int) -> None:
        if not self.changed.done():
            self.unchanged_until = self.revision
            self.changed.set_result(revision)

    @override
    def send(self, events: Sequence[EncodedEvent], joined: bytes, revision: int) -> None:
        self._wake(revision)

    @override
    async def send_pages(self, pages: Pages, revision: int) -> None:
        self._wake(revision)

    @override
    def on_compacted(self, oldest_revision: int) -> None:
        self._wake(oldest_revision)

    @override
    def on_unavailable(self) -> None:
        self._wake(0)

    @override
    def abort(self) -> None:
        self._wake(0)
