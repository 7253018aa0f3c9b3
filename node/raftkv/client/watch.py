"""Watches, which deliver each change exactly once.

A `Watch` reads the server's event stream (docs/http-api.md). If the stream breaks, it resumes on
another endpoint after the last complete revision, using Last-Event-ID, and drops duplicates.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from itertools import groupby
from typing import Final, Literal, override

import msgspec

from raftkv.client.arguments import checked_bytes, checked_number
from raftkv.client.calls import ClientBase
from raftkv.client.errors import ClientError, CompactedError, EpochChangedError, UnreachableError
from raftkv.client.feed import Feed, Groups
from raftkv.client.model import Data, Event, Item
from raftkv.client.protocol.requests import Request
from raftkv.client.protocol.sse import SseEvent, SseParser
from raftkv.client.protocol.wire import ItemBody, decode_line, query_bytes, to_bytes
from raftkv.client.runtime.home import bound_to_loop
from raftkv.client.transport.base import Transport
from raftkv.client.transport.streams import BrokenStreamError, Stream, Streams, lines

# The server sends an event or a keepalive at least every 10 s.
_READ_TIMEOUT_SECONDS: Final = 25.0
# A node that echoes this header also sends a comment every second.
_HEARTBEAT: Final = "X-RaftKV-Heartbeat"
_HEARTBEAT_TIMEOUT_SECONDS: Final = 2.5
_EVENTS: Final = "text/event-stream"
# One event per line: two values of up to 16 MiB, which JSON escapes can make six times as long.
_LINE_BYTES_MAX: Final = 193 << 20


class _EventBody(msgspec.Struct, frozen=True):
    key: str
    key_encoding: str = "utf-8"
    value: str | None = None
    value_encoding: str = "utf-8"
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    lease: str = "0"
    prev: ItemBody | None = None


class _PositionBody(msgspec.Struct, frozen=True):
    revision: int = 0
    oldest_revision: int = 0


_EVENT_DECODER: Final = msgspec.json.Decoder(_EventBody)
_POSITION_DECODER: Final = msgspec.json.Decoder(_PositionBody)


class Watch(Feed[Event]):
    """A stream of changes: ``async with client.watch(prefix="a/") as watch``, then iterate.

    No change is missed once the block is entered. Iteration yields single events; `groups` yields
    them by revision. It ends when the block exits or any task calls `close`.
    """

    def __init__(
        self, transport: Transport, query: dict[str, str], *, from_revision: int | None
    ) -> None:
        super().__init__("the watch", transport.at_home)
        self._transport = transport
        self._query = query
        self._from_revision = from_revision
        # `revision` together with the cluster's epoch, as `EPOCH:REVISION`.
        self.last_event_id: str | None = None
        # The revision up to which all events have been read, from which a new watch can resume.
        # While a reader waits, it follows the store.
        self.revision = from_revision or 0
        # The ID and revision that the stream has reached. The events up to there may be unread.
        self._received: tuple[str | None, int] = (None, self.revision)
        self._reported_revision = self.revision  # the last one that `on_status` was given
        # Called with `revision` whenever all events up to it have been consumed, including on an
        # idle stream, and with the error whenever reconnecting fails.
        self.on_status: Callable[[int | ClientError], None] = lambda _: None

    @bound_to_loop
    async def groups(self) -> AsyncGenerator[tuple[Event, ...]]:
        """Yield the events of each revision as one tuple.

        Raises:
            CompactedError: the changes since the last event have been compacted.
            EpochChangedError: the store was restored from a backup, or has restarted empty.
        """
        while await self._fill():
            yield self._take(whole_group=True)

    @override
    def _on_read(self, group: tuple[Event, ...]) -> None:
        epoch, _, _ = (self._received[0] or "").rpartition(":")
        self.last_event_id, self.revision = f"{epoch}:{group[0].revision}", group[0].revision

    @override
    async def _fill(self) -> bool:
        if self._buffered and self._groups is not None and self._reported_revision < self.revision:
            self._report()
            # A reader that never awaits must not hold the event loop for many revisions.
            await asyncio.sleep(0)
        return await super()._fill()

    def _report(self) -> None:
        self._reported_revision = self.revision
        self.on_status(self.revision)

    @override
    async def _follow(self) -> AsyncGenerator[Groups[Event]]:
        """Yield groups indefinitely, starting with none for the first progress event.

        It continues only after all of them have been read. So whenever it reports its progress, the
        position of the stream is that of the program.
        """
        if not self._taken_count:  # unread groups have been dropped, and must be repeated
            self._received = (self.last_event_id, self.revision)
        streams = Streams(
            self._transport,
            _EVENTS,
            silence_seconds=_READ_TIMEOUT_SECONDS,
            is_endless=True,
            is_prompt=True,
            on_error=lambda error: self.on_status(error),  # noqa: PLW0108 - it can be set later
        )
        is_first = True
        reason = "the stream ended"
        silence_seconds = _HEARTBEAT_TIMEOUT_SECONDS
        while True:
            stable_at = self._transport.now() + _READ_TIMEOUT_SECONDS
            request = Request("GET", "/v1/watch", self._query | self._start(), self._headers())
            try:
                async with streams.open(request) as stream:
                    if has_heartbeats := _HEARTBEAT.lower().encode() in stream.response.headers:
                        stream.silence_seconds = silence_seconds
                    async for groups, last in self._steps(stream):
                        streams.progressed()
                        if not (groups or self._buffered):  # there is nothing to read
                            self.last_event_id, self.revision = self._received
                        if groups or (is_first and last.kind == "progress"):
                            is_first = False
                            yield groups
                        if last.kind == "bye":
                            break
                        if groups or last.id is not None:
                            self._report()
                            if has_heartbeats and self._transport.now() >= stable_at:
                                stream.silence_seconds = _HEARTBEAT_TIMEOUT_SECONDS
                                silence_seconds = _HEARTBEAT_TIMEOUT_SECONDS
            except BrokenStreamError as error:
                reason = str(error)
                # On a congested link, a large revision would otherwise start over forever.
                silence_seconds = min(2 * silence_seconds, _READ_TIMEOUT_SECONDS)
            # Back off from this endpoint, so that a broken one is not retried in a tight loop.
            streams.leave(UnreachableError(f"no events received: {reason}"))

    async def _steps(self, stream: Stream) -> AsyncIterator[tuple[Groups[Event], SseEvent]]:
        """Yield the groups that have arrived together, and the last event of that step.

        Any event other than a change is a separate step, and so is an error. It therefore takes
        effect only after the changes before it have been read.
        """
        parser = SseParser()
        group: list[Event] = []
        async for arrived in lines(stream.parts(), _LINE_BYTES_MAX):
            for are_changes, run in groupby(parser.feed(arrived), _is_change):
                events = list(run)
                if not are_changes:
                    for event in events:
                        complete = self._collect(event, group)
                        yield [complete] if complete else [], event
                    continue
                groups: list[tuple[Event, ...]] = []
                try:
                    for event in events:
                        if complete := self._collect(event, group):
                            groups.append(complete)  # noqa: PERF401 - kept after an error
                except ClientError, BrokenStreamError:
                    if groups:
                        yield groups, events[-1]
                    raise
                yield groups, events[-1]

    def _start(self) -> dict[str, str]:
        if self._received[0] is not None or self._from_revision is None:
            return {}
        return {"from": str(self._from_revision)}

    def _headers(self) -> dict[str, str]:
        # Accepting only text/event-stream would make errors arrive inside the stream.
        headers = {"Accept": f"{_EVENTS}, application/problem+json", _HEARTBEAT: "true"}
        if (last_id := self._received[0]) is not None:
            headers["Last-Event-ID"] = last_id
        return headers

    def _collect(self, event: SseEvent, group: list[Event]) -> tuple[Event, ...]:
        """Add ``event`` to ``group``, and return the group once its revision is complete."""
        match event.kind:
            case "put" | "delete":
                group.append(_event(event.kind, event))
            case "compacted":
                body = decode_line(event.data or b"{}", _POSITION_DECODER)
                oldest = body.oldest_revision
                raise CompactedError(
                    "the requested changes have been compacted", oldest_revision=oldest
                )
            case _:
                pass  # progress and bye carry only an ID
        if event.id is None:
            return ()
        complete = tuple(group)
        group.clear()
        revision = self._revision_of(event.id)
        last_id, last_revision = self._received
        if last_id is not None and revision <= last_revision:
            return ()  # a duplicate
        self._received = (event.id, max(revision, last_revision))
        return complete

    def _revision_of(self, event_id: str) -> int:
        epoch, _, number = event_id.rpartition(":")
        if not number.isascii() or not number.isdigit():
            raise BrokenStreamError(f"invalid event ID: {event_id!r}")
        if (last_id := self._received[0]) is not None and last_id.rpartition(":")[0] != epoch:
            raise EpochChangedError("the store was restored from a backup")
        return int(number)


class WatchCalls(ClientBase):
    """The client's watch methods."""

    def watch(
        self,
        *,
        key: Data | None = None,
        prefix: Data | None = None,
        from_revision: int | None = None,
        prev: bool = False,
    ) -> Watch:
        """Watch one key or a prefix.

        Args:
            key: the key to watch.
            prefix: the prefix to watch instead; ``b""`` matches every key.
            from_revision: start after this revision. By default, start now. To resume, pass the
                `Watch.revision` that you saved after handling an event.
            prev: include the previous item in each event.
        """
        if (key is None) == (prefix is None):
            raise ValueError("pass either a key or a prefix to watch()")
        name, target = ("prefix", prefix) if key is None else ("key", key)
        query = {name: query_bytes(checked_bytes(name, target))}
        if from_revision is not None:
            from_revision = checked_number("from_revision", from_revision)
        if prev:
            query["prev"] = "true"
        return Watch(self._transport, query, from_revision=from_revision)


def _is_change(event: SseEvent) -> bool:
    return event.kind in ("put", "delete")


def _event(kind: Literal["put", "delete"], event: SseEvent) -> Event:
    body = decode_line(event.data, _EVENT_DECODER)
    key = to_bytes(body.key, body.key_encoding)
    prev = None if body.prev is None else body.prev.item(body.mod_revision)
    if kind == "delete":
        return Event("delete", key, None, body.mod_revision, prev)
    value = to_bytes(body.value or "", body.value_encoding)
    item = Item(
        key, value, body.create_revision, body.mod_revision, body.version, body.mod_revision,
        body.lease,
    )  # fmt: skip
    return Event("put", key, item, body.mod_revision, prev)
