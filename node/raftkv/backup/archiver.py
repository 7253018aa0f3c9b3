"""Continuous archiving: stores every change to a cluster alongside its backups.

The archiver has no state outside the repository. It resumes after the last revision that can be
restored, so it can be killed at any time, and several archivers can run concurrently.

The time of a change can be proven only by probes that were sent as it happened (`recorder`). So the
probes continue whenever the archiver waits for the repository: before the stream starts, and during
an outage. The changes themselves can wait in the cluster's history.
"""

import asyncio
import hashlib
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Final, cast

from raftkv.backup.errors import BackupError, OutageError
from raftkv.backup.lineage import find_histories
from raftkv.backup.recorder import PROBES_MAX, Cut, Instant, OutOfOrderError, Probe, Recorder
from raftkv.backup.repository import Manifest, Repository
from raftkv.backup.timeline import Timeline
from raftkv.backup.times import format_time, now_ms
from raftkv.backup.upload import cluster_id_of
from raftkv.backup.verify import back_up
from raftkv.client import (
    AccessError,
    Client,
    ClientError,
    CompactedError,
    EpochChangedError,
    UnreachableError,
    Watch,
)
from raftkv.kv.archive import Segment

# Chosen so that a change reaches the archive within ten seconds, including the upload.
_FLUSH_SECONDS: Final = 8.0
_PROBE_INTERVAL_SECONDS: Final = 0.25
_PROBE_TIMEOUT_SECONDS: Final = 5.0
# A lagging watch that delivers nothing for this long is considered broken. Nodes report progress
# every ten seconds; the extra margin allows for a very large revision.
_STALL_SECONDS: Final = 90.0
_FINAL_WAIT_SECONDS: Final = 2.0
_USERS_POLL_SECONDS: Final = 5.0
_USERS_BACKUP_PAUSE_SECONDS: Final = 60.0
_RETRY_SECONDS: Final = 1.0
_QUEUED_SEGMENTS_MAX: Final = 2
_CONCURRENT_LOOKUPS: Final = 16


class Archiver:
    """Archives one cluster, sending messages to ``log`` and status updates to ``report``."""

    def __init__(
        self,
        repository: Repository,
        scratch: Path | None,
        log: Callable[[str], None],
        report: Callable[[Mapping[str, object]], None],
    ) -> None:
        self._repository = repository
        self._scratch = scratch
        self._log = log
        self._report = report
        self._has_started = False
        self._last_error = ""
        self._stop = asyncio.Event()
        self._cluster_id: str | None = None
        # Those sent to that cluster while no stream was running, each with its time of arrival.
        self._probes: deque[tuple[Probe, Instant]] = deque(maxlen=PROBES_MAX)

    async def run(self, client: Client, stop: asyncio.Event, start_seconds: float = 0.0) -> None:
        """Archive until ``stop`` is set.

        It tries to reach the cluster for ``start_seconds``. Once started, it waits out any outage.
        """
        self._stop = stop
        start_by = time.monotonic() + start_seconds
        while not stop.is_set():
            try:
                await self._resume(client)
            except EpochChangedError:  # the address now belongs to another cluster
                pass
            except ClientError as error:
                may_start = error.is_transient and time.monotonic() < start_by
                if isinstance(error, AccessError) or not (self._has_started or may_start):
                    raise
                self._note(error)
                seconds_left = inf if self._has_started else start_by - time.monotonic()
                await asyncio.sleep(min(_RETRY_SECONDS, seconds_left))

    def _note(self, error: Exception) -> None:
        if str(error) != self._last_error:
            self._last_error = str(error)
            self._log(f"Note: archiving is interrupted, retrying: {error}")

    async def _despite_outages[Result](self, work: Callable[[], Awaitable[Result]]) -> Result:
        """Repeat ``work`` until the repository is available. A refusal still ends the archiver."""
        has_failed = False
        while True:
            try:
                result = await work()
            except OutageError as error:
                if self._stop.is_set() or not self._has_started:
                    raise
                self._note(error)
            else:
                if has_failed and self._last_error:
                    self._last_error = ""
                    self._log("the repository is available again")
                return result
            has_failed = True
            await asyncio.sleep(_RETRY_SECONDS)

    async def _resume(self, client: Client) -> None:
        cluster_id = cluster_id_of(await client.status())
        if cluster_id is None:
            raise BackupError("the node is not in a cluster yet")
        if cluster_id != self._cluster_id:
            self._cluster_id = cluster_id
            self._probes.clear()
        self._probes.append((await _probe(client), _now()))  # fail before the slow listing
        read = partial(asyncio.to_thread, read_timeline, self._repository, cluster_id)
        timeline = await self._while_probing(client, read)
        if timeline is not None:
            with suppress(CompactedError):
                await self._follow(client, cluster_id, timeline)
                return
        await self._while_probing(client, partial(self._back_up, client))

    async def _while_probing[Result](
        self, client: Client, work: Callable[[], Awaitable[Result]]
    ) -> Result:
        async def probe() -> None:
            while True:
                await asyncio.sleep(_PROBE_INTERVAL_SECONDS)
                with suppress(ClientError):
                    self._probes.append((await _probe(client), _now()))

        probing = asyncio.create_task(probe())
        try:
            return await self._despite_outages(work)
        finally:
            probing.cancel()

    async def _back_up(self, client: Client) -> Manifest:
        path, manifest = await back_up(client, self._repository, self._scratch)
        self._log(f"took a backup: {self._repository.url_of(path)}")
        return manifest

    async def _back_up_users(self, client: Client, timeline: Timeline) -> None:
        """Take a backup whenever users or roles have changed, which watches do not report.

        Otherwise a restore would combine the newest keys with outdated access rules, or with none.
        """
        read = partial(asyncio.to_thread, self._repository.manifest, timeline.backups[-1])
        manifest = await self._despite_outages(read)
        while True:
            await asyncio.sleep(_USERS_POLL_SECONDS)
            revision = cast("int", (await client.status()).get("users_revision", 1))
            if revision > (manifest.users_revision if manifest else 1):
                manifest = await self._despite_outages(partial(self._back_up, client))
                await asyncio.sleep(_USERS_BACKUP_PAUSE_SECONDS)

    async def _follow(self, client: Client, cluster_id: str, timeline: Timeline) -> None:
        start = {"restorable_from": format_time(timeline.extent[0])}

        def put(segment: Segment, cut: Cut) -> None:
            self._repository.put_segment(
                segment, cut.until_ms, is_late=cut.is_late, is_partial=cut.is_partial
            )
            if not cut.is_partial:
                until = format_time(cut.until_ms)
                self._report({"archived_until": until, "revision": cut.last, **start})

        async def upload(segment: Segment, cut: Cut) -> None:
            await self._despite_outages(partial(asyncio.to_thread, put, segment, cut))

        async with client.watch(prefix=b"", from_revision=timeline.revision) as watch:
            epoch = hashlib.sha256(cluster_id.encode()).hexdigest()[:16]
            if not (watch.last_event_id or "").startswith(epoch):
                raise UnreachableError("the endpoints belong to different clusters")
            stream = _Stream(
                client, watch, cluster_id, timeline.revision, upload, earlier_probes=self._probes
            )
            self._probes.clear()
            await stream.probe()
            if not self._has_started or self._last_error:
                self._log(f"following from revision {timeline.revision}; press Ctrl-C to stop")
            self._has_started, self._last_error = True, ""
            await stream.run(self._stop, self._back_up_users(client, timeline))


class _Stream:
    """A watch with three tasks that read changes, send probes and upload segments.

    Only the watch moves the recorder forward, in the order of its stream: it delivers the next
    group of changes, or reports progress, only after `_read` has recorded the previous group.
    A probe supplies a time, which counts once the stream has reached its revision.
    """

    def __init__(
        self,
        client: Client,
        watch: Watch,
        cluster_id: str,
        after: int,
        upload: Callable[[Segment, Cut], Awaitable[None]],
        *,
        earlier_probes: Iterable[tuple[Probe, Instant]],
    ) -> None:
        self._client = client
        self._watch = watch
        self._cluster_id = cluster_id
        self._upload = upload
        self._recorder = Recorder(after, _now())
        for probe, arrived in earlier_probes:
            self._recorder.add_probe(probe, arrived)
        watch.on_status = self._on_status
        self._cluster_revision = after
        self._progress = (after, time.monotonic())
        self._wake_uploader = asyncio.Event()
        self._uploaded = asyncio.Event()
        self._is_finished = False
        self._has_lookup_failed = False
        # Events carry only the lease ID, so the TTL is fetched promptly, before the lease expires.
        self._ttls: dict[int, asyncio.Task[int | None]] = {}
        self._lookups = asyncio.Semaphore(_CONCURRENT_LOOKUPS)

    async def run(self, stop: asyncio.Event, companion: Coroutine[None, None, None]) -> None:
        """Run until ``stop`` is set or a task fails, then upload the changes received so far."""
        producers = list(map(asyncio.create_task, (self._read(), self._poll(stop), companion)))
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
            with suppress(asyncio.CancelledError):
                producers[0].exception()
            if isinstance(outcome_of_read, OutOfOrderError):
                uploader.cancel()
                raise outcome_of_read
            self._recorder.flush(_now(), is_final=True)
            self._is_finished = True
            self._wake_uploader.set()
            await uploader
        try:
            for task in done:
                task.result()
        finally:
            del done, producers, task, _  # they hold the error, whose traceback holds them

    async def probe(self) -> None:
        """Send one probe, and raise if the watch has stalled."""
        probe = await _probe(self._client)
        if probe.revision < self._cluster_revision:
            raise UnreachableError("the revision went backwards: this is a different cluster")
        self._cluster_revision = probe.revision
        recorder = self._recorder
        recorder.add_probe(probe, _now())
        position, since = self._progress
        if recorder.position != position or position >= probe.revision or recorder.ready:
            self._progress = (recorder.position, time.monotonic())
        elif time.monotonic() - since > _STALL_SECONDS:
            raise BackupError(
                f"archiving has stalled: the cluster is at revision {probe.revision}, but no "
                f"change after revision {position} has arrived for {_STALL_SECONDS:.0f} s"
            )

    def _on_status(self, status: int | ClientError) -> None:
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
            self._recorder.add(group[0].revision, changes, leases, _now())
            if self._recorder.ready:
                self._wake_uploader.set()
            while len(self._recorder.ready) > _QUEUED_SEGMENTS_MAX:
                self._uploaded.clear()
                await self._uploaded.wait()

    async def _poll(self, stop: asyncio.Event) -> None:
        flush_at = time.monotonic() + _FLUSH_SECONDS
        while not stop.is_set():
            with suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), _PROBE_INTERVAL_SECONDS)
            await self.probe()
            if time.monotonic() >= flush_at and not self._recorder.ready:
                self._recorder.flush(_now())
                flush_at = time.monotonic() + _FLUSH_SECONDS
            self._wake_uploader.set()
        # Include every write that was acknowledged before the stop.
        await self.probe()
        deadline = time.monotonic() + _FINAL_WAIT_SECONDS
        while self._recorder.position < self._cluster_revision and time.monotonic() < deadline:  # noqa: ASYNC110 - progress has no event
            await asyncio.sleep(0.01)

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
            segment = Segment(self._cluster_id, cut.after, cut.last, cut.revisions, tuple(ttls))
            await self._upload(segment, cut)
            ready.popleft()
            self._uploaded.set()

    async def _fetch_ttl(self, lease: int) -> int | None:
        """Return a lease's TTL in milliseconds, 0 if it has ended, or None if that is unknown."""
        async with self._lookups:
            if self._has_lookup_failed:
                return None
            try:
                info = await self._client.get_lease(f"{lease:016x}")
            except ClientError:
                # The cluster is failing, so do not make the remaining lookups wait for a timeout.
                self._has_lookup_failed = self._is_finished
                return None
        return 0 if info is None else round(info.ttl_seconds * 1000)


def read_timeline(repository: Repository, cluster_id: str) -> Timeline | None:
    """Return the cluster's timeline, or None if the repository has no verified backup of it."""
    listing = repository.scan()
    # Skip backups from `raftkv backup DIRECTORY`, which prunes without regard to the archive.
    listing.backups[:] = [each for each in listing.backups if not each.is_standalone]
    for history in find_histories(repository, listing):
        if (history.place, history.cluster_id) == ("", cluster_id):
            return history.timeline
    return None


async def _probe(client: Client) -> Probe:
    sent = _now()
    try:
        async with asyncio.timeout(_PROBE_TIMEOUT_SECONDS):
            return Probe((await client.list(limit=1, keys_only=True)).revision, sent)
    except TimeoutError:
        raise UnreachableError("no node is responding to reads") from None


def _now() -> Instant:
    return Instant(int(time.monotonic() * 1000), now_ms())
