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
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Final

from raftkv.backup.errors import BackupError, OutageError
from raftkv.backup.lineage import find_histories
from raftkv.backup.recorder import PROBES_MAX, Cut, Instant, Probe
from raftkv.backup.repository import Repository
from raftkv.backup.stream import PROBE_INTERVAL_SECONDS, ArchiverWatch, Stream, now, send_probe
from raftkv.backup.timeline import Timeline
from raftkv.backup.upload import cluster_id_of
from raftkv.backup.verify import back_up
from raftkv.client import (
    AccessError,
    Client,
    ClientError,
    CompactedError,
    EpochChangedError,
    UnreachableError,
)
from raftkv.kv.archive import Segment
from raftkv.levels import FLOOR_LEVEL
from raftkv.times import format_time

_RETRY_SECONDS: Final = 1.0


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
        self._is_unproven = False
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

    def _note_probe(self, error: Exception | None) -> None:
        """Log a failed probe once, whatever the wording of the next failures."""
        if error is not None and not self._is_unproven:
            self._log(f"Note: a read failed, so the times of further changes are unknown: {error}")
        self._is_unproven = error is not None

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
        status = await client.status()
        _refuse_unsupported(str(status["version"]))
        cluster_id = cluster_id_of(status)
        if cluster_id is None:
            raise BackupError("the node is not in a cluster yet")
        if cluster_id != self._cluster_id:
            self._cluster_id = cluster_id
            self._probes.clear()
        self._probes.append((await send_probe(client), now()))  # fail before the slow listing
        if not self._has_started:
            check = partial(asyncio.to_thread, self._repository.check_encryption)
            await self._while_probing(client, check)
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
                await asyncio.sleep(PROBE_INTERVAL_SECONDS)
                with suppress(ClientError):
                    self._probes.append((await send_probe(client), now()))

        probing = asyncio.create_task(probe())
        try:
            return await self._despite_outages(work)
        finally:
            probing.cancel()

    async def _back_up(self, client: Client) -> None:
        path, _ = await back_up(client, self._repository, self._scratch)
        self._log(f"took a backup: {self._repository.url_of(path)}")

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

        async with ArchiverWatch(client, timeline.revision) as watch:
            epoch = hashlib.sha256(cluster_id.encode()).hexdigest()[:16]
            if not (watch.last_event_id or "").startswith(epoch):
                raise UnreachableError("the endpoints belong to different clusters")
            stream = Stream(
                client,
                watch,
                cluster_id,
                timeline.revision,
                upload,
                earlier_probes=self._probes,
                note=self._note_probe,
            )
            self._probes.clear()
            await stream.probe()
            if not self._has_started or self._last_error:
                self._log(f"following from revision {timeline.revision}; press Ctrl-C to stop")
            self._has_started, self._last_error = True, ""
            await stream.run(self._stop)


def _refuse_unsupported(version: str) -> None:
    """Such a member sends no users and roles, so a restore would bring back revoked access."""
    oldest = FLOOR_LEVEL.first_release
    if int(version.partition(".")[0]) < int(oldest.partition(".")[0]):
        raise BackupError(
            f"the member runs release {version}, which cannot be archived: first upgrade the "
            f"cluster to {oldest}.0, and use the archiver of that release until then"
        )


def read_timeline(repository: Repository, cluster_id: str) -> Timeline | None:
    """Return the cluster's timeline, or None if the repository has no verified backup of it."""
    listing = repository.scan()
    # Skip backups from `raftkv backup DIRECTORY`, which prunes without regard to the archive.
    listing.backups[:] = [each for each in listing.backups if not each.is_standalone]
    for history in find_histories(repository, listing):
        if (history.place, history.cluster_id) == ("", cluster_id):
            return history.timeline
    return None
