"""Turns one watch on a cluster into archive segments, until the watch or the archiver stops."""

import asyncio
import base64
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from math import inf
from typing import Final, override

from raftkv.backup.errors import BackupError
from raftkv.backup.recorder import Cut, Instant, OutOfOrderError, Probe, Recorder
from raftkv.client import AccessError, Client, ClientError, Event, UnreachableError, Watch
from raftkv.client.feed import Groups
from raftkv.client.protocol.sse import SseEvent
from raftkv.client.transport import streams
from raftkv.kv.archive import Segment
from raftkv.times import now_ms

PROBE_INTERVAL_SECONDS: Final = 0.25
# Chosen so that a change reaches the archive within ten seconds, including the upload.
_FLUSH_SECONDS: Final = 8.0
_PROBE_TIMEOUT_SECONDS: Final = 5.0
# A lagging watch that delivers nothing for this long is considered broken. Nodes report progress
# every ten seconds; the extra margin allows for a very large revision.
_STALL_SECONDS: Final = 90.0
_FINAL_WAIT_SECONDS: Final = 2.0
# If the members are stopped too, their signals may come this much later than the archiver's.
_SIGNALS_APART_SECONDS: Final = 1.0
# A member exits at most this long after its own signal.
_MEMBER_STOP_SECONDS: Final = 50.0
_STOPPING_FLUSH_SECONDS: Final = 0.5
_QUEUED_SEGMENTS_MAX: Final = 2
_CONCURRENT_LOOKUPS: Final = 16


class ArchiverWatch(Watch):
    """A watch on all keys that also gets the users and roles, and outlasts its node's drain."""

    def __init__(self, client: Client, after: int) -> None:
        transport = client._transport  # noqa: SLF001 - programs have no use for such a watch
        super().__init__(transport, {"prefix": ""}, from_revision=after)
        self.on_users: Callable[[bytes], None] = lambda _: None
        self._has_users = False  # from the current connection

    @override
    def _headers(self) -> dict[str, str]:
        return {**super()._headers(), "X-RaftKV-Archiver": "true"}

    @override
    async def _steps(self, stream: streams.Stream) -> AsyncIterator[tuple[Groups[Event], SseEvent]]:
        """The archiver has checked the release of one member, but any other may serve the watch."""
        self._has_users = False
        async for groups, last in super()._steps(stream):
            if groups and not self._has_users:
                raise BackupError(
                    "a member sends changes without the users and roles: upgrade it, or let the "
                    "proxy in front of it pass the header X-RaftKV-Archiver"
                )
            yield groups, last

    @override
    def _collect(self, event: SseEvent, group: list[Event]) -> tuple[Event, ...]:
        if event.kind == "users":
            self._has_users = True
            self.on_users(base64.b64decode(event.data))
        return super()._collect(event, group)


class Stream:
    """A watch with three tasks that read changes, send probes and upload segments.

    Only the watch moves the recorder forward, in the order of its stream: it delivers the next
    group of changes, or reports progress, only after `_read` has recorded the previous group.
    A probe supplies a time, which counts once the stream has reached its revision.
    """

    def __init__(
        self,
        client: Client,
        watch: ArchiverWatch,
        cluster_id: str,
        after: int,
        upload: Callable[[Segment, Cut], Awaitable[None]],
        *,
        earlier_probes: Iterable[tuple[Probe, Instant]],
        note: Callable[[ClientError | None], None],
    ) -> None:
        self._client = client
        self._watch = watch
        self._cluster_id = cluster_id
        self._upload = upload
        self._note = note  # gets the error of each probe, or None
        self._recorder = Recorder(after, now())
        for probe, arrived in earlier_probes:
            self._recorder.add_probe(probe, arrived)
        watch.on_status = self._on_status
        watch.on_users = lambda record: self._recorder.add_users(record, now())
        self._is_watching = True  # false while the watch cannot reconnect
        self._cluster_revision = after
        self._progress = (after, time.monotonic())
        self._wake_uploader = asyncio.Event()
        self._uploaded = asyncio.Event()
        self._is_finished = False
        self._has_lookup_failed = False
        # Events carry only the lease ID, so the TTL is fetched promptly, before the lease expires.
        self._ttls: dict[int, asyncio.Task[int | None]] = {}
        self._lookups = asyncio.Semaphore(_CONCURRENT_LOOKUPS)

    async def run(self, stop: asyncio.Event) -> None:
        """Run until ``stop`` is set or a task fails, then upload the changes received so far."""
        producers = [asyncio.create_task(self._read()), asyncio.create_task(self._poll(stop))]
        uploader = asyncio.create_task(self._write())
        try:
            done, _ = await asyncio.wait(
                [*producers, uploader], return_when=asyncio.FIRST_COMPLETED
            )
        finally:
            for task in producers:
                task.cancel()
            outcome_of_read, *_ = await asyncio.gather(*producers, return_exceptions=True)
            # A reference cycle would keep this stream's changes. A task that was
            # cancelled in `asyncio.wait` is in one until its outcome is retrieved.
            self._watch.on_status = lambda _: None
            self._watch.on_users = lambda _: None
            with suppress(asyncio.CancelledError):
                producers[0].exception()
            if isinstance(outcome_of_read, OutOfOrderError):
                uploader.cancel()
                raise outcome_of_read
            self._recorder.flush(now(), is_final=True)
            self._is_finished = True
            self._wake_uploader.set()
            await uploader
        try:
            for task in done:
                task.result()
        finally:
            del done, producers, task, _  # they hold the error, whose traceback holds them

    async def probe(self) -> None:
        """Send one probe, and raise if the watch has stalled.

        A failed probe ends the stream only if the watch is broken too. A node that is stopping may
        be out of reach for new connections, while it still takes writes and reports them here.
        """
        try:
            probe = await send_probe(self._client)
        except ClientError as error:
            if isinstance(error, AccessError) or not self._is_watching:
                raise
            self._note(error)
            return
        self._note(None)
        if probe.revision < self._cluster_revision:
            raise UnreachableError("the revision went backwards: this is a different cluster")
        self._cluster_revision = probe.revision
        recorder = self._recorder
        recorder.add_probe(probe, now())
        position, since = self._progress
        if recorder.position != position or position >= probe.revision or recorder.ready:
            self._progress = (recorder.position, time.monotonic())
        elif time.monotonic() - since > _STALL_SECONDS:
            raise BackupError(
                f"archiving has stalled: the cluster is at revision {probe.revision}, but no "
                f"change after revision {position} has arrived for {_STALL_SECONDS:.0f} s"
            )

    def _on_status(self, status: int | ClientError) -> None:
        self._is_watching = isinstance(status, int)
        if isinstance(status, int):  # the probes report an outage
            self._recorder.advance(status)

    async def _read(self) -> None:
        async for group in self._watch.groups():
            items = [each.item for each in group]
            changes = [(e.key, None if e.item is None else e.item.value) for e in group]
            leases = [0 if item is None else int(item.lease, 16) for item in items]
            for lease in set(leases) - {0}:
                if lease not in self._ttls:
                    self._ttls[lease] = asyncio.create_task(self._fetch_ttl(lease))
            self._recorder.add(group[0].revision, changes, leases, now())
            if self._recorder.ready:
                self._wake_uploader.set()
            while len(self._recorder.ready) > _QUEUED_SEGMENTS_MAX:
                self._uploaded.clear()
                await self._uploaded.wait()

    async def _poll(self, stop: asyncio.Event) -> None:
        flush_at = time.monotonic() + _FLUSH_SECONDS
        ends_at = inf
        while time.monotonic() < ends_at:
            if stop.is_set():
                ends_at = min(ends_at, time.monotonic() + _SIGNALS_APART_SECONDS)
            await asyncio.sleep(PROBE_INTERVAL_SECONDS)
            await self.probe()
            if time.monotonic() >= flush_at and not self._recorder.ready:
                self._recorder.flush(now())
                flush_at = time.monotonic() + _FLUSH_SECONDS
            self._wake_uploader.set()
        # If the cluster is stopping too, its last writes are still to come. Upload them as they
        # arrive, because a supervisor may not wait for long.
        with suppress(TimeoutError):
            async with asyncio.timeout(_MEMBER_STOP_SECONDS):
                while self._is_watching and not await self._is_cluster_serving():
                    await self.probe()
                    if not self._recorder.ready:
                        self._recorder.flush(now())
                    self._wake_uploader.set()
                    await asyncio.sleep(_STOPPING_FLUSH_SECONDS)
        # Include every write that was acknowledged before the stop.
        await self.probe()
        deadline = time.monotonic() + _FINAL_WAIT_SECONDS
        while self._recorder.position < self._cluster_revision and time.monotonic() < deadline:  # noqa: ASYNC110 - progress has no event
            await asyncio.sleep(0.01)

    async def _is_cluster_serving(self) -> bool:
        """Return whether the archiver can reach a member that is not draining."""
        with suppress(ClientError, TimeoutError):
            async with asyncio.timeout(_PROBE_TIMEOUT_SECONDS):
                return (await self._client.status())["state"] != "draining"
        return False

    async def _write(self) -> None:
        ready = self._recorder.ready
        while ready or not self._is_finished:
            if not ready:
                self._wake_uploader.clear()
                await self._wake_uploader.wait()
                continue
            cut, ttls = ready[0], []
            for lease in sorted({each for r in cut.revisions for each in r.leases if each}):
                lookup = self._ttls.pop(lease, None) or self._fetch_ttl(lease)
                if (ttl_ms := await lookup) is not None:
                    ttls.append((lease, ttl_ms))
            segment = Segment(
                self._cluster_id, cut.after, cut.last, cut.revisions, tuple(ttls), cut.users
            )
            await self._upload(segment, cut)
            ready.popleft()
            self._uploaded.set()

    async def _fetch_ttl(self, lease: int) -> int | None:
        """Return a lease's TTL in milliseconds, 0 if it has ended, or None if that is unknown."""
        async with self._lookups:
            if self._has_lookup_failed:
                return None
            try:
                async with asyncio.timeout(_PROBE_TIMEOUT_SECONDS):
                    info = await self._client.get_lease(f"{lease:016x}")
            except ClientError, TimeoutError:
                # The cluster is failing, so do not make the remaining lookups wait for a timeout.
                self._has_lookup_failed = self._is_finished
                return None
        return 0 if info is None else round(info.ttl_seconds * 1000)


async def send_probe(client: Client) -> Probe:
    sent = now()
    try:
        async with asyncio.timeout(_PROBE_TIMEOUT_SECONDS):
            return Probe((await client.list(limit=1, keys_only=True)).revision, sent)
    except TimeoutError:
        raise UnreachableError("no node is responding to reads") from None


def now() -> Instant:
    return Instant(int(time.monotonic() * 1000), now_ms())
