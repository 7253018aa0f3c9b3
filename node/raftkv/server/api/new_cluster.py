"""Turns a running node into the first member of a new cluster.

`PUT /v1/cluster/restore` uploads a backup to an empty node, and `POST /v1/cluster/recover` reuses
the data of a member that has lost its quorum. Both only record the request on disk and stop the
process. The next start creates the cluster (`raftkv.backup.in_place.finish_pending`).
"""

import asyncio
import logging
import os
import re
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from raftkv.backup import backup_file, in_place
from raftkv.backup.folder import private
from raftkv.server.driver.driver import Driver
from raftkv.server.loop.threads import finish_in_thread
from raftkv.server.problems import BAD_BODY, BAD_HEADER, CONFLICT, QUOTA, Refused

_LOG: Final = logging.getLogger(__name__)

_CLUSTER_ID: Final = re.compile(r"[0-9A-Za-z._-]{1,64}")
_UPLOAD: Final = "restore.part"
# A restore holds the upload, a verified copy of it, the store and a snapshot at the same time.
_SPACE_FACTOR: Final = 4
# Longer than an election, so that a change of leader is not mistaken for a lost quorum.
_LEADERLESS_SECONDS_MIN: Final = 10.0


class NewCluster:
    """Handles restore and recover requests, and calls ``stop`` when the node must restart."""

    def __init__(self, data: Path, driver: Driver, stop: Callable[[], None]) -> None:
        self._data = data
        self._driver = driver
        self._stop = stop
        self._one_at_a_time = asyncio.Lock()
        self._is_scheduled = False
        #: Set this whenever the node learns of a leader.
        self.leader_found: Final = asyncio.Event()

    async def cancel_outdated_requests(self) -> None:
        """Withdraw the request of `raftkv new-cluster` whenever the old cluster turns out to work.

        The command does not restart the node. If the lost members return first, nobody will, and
        a restart weeks later would split the cluster.
        """
        while await self.leader_found.wait():
            self.leader_found.clear()
            async with self._one_at_a_time:
                try:
                    if not self._is_scheduled:
                        await finish_in_thread(partial(in_place.cancel, self._data))
                except OSError as error:
                    _LOG.warning("cannot cancel a request for a new cluster: %s", error)

    async def force_new_cluster(self, cluster_id: str) -> None:
        """Schedule the creation of a new cluster from this member's data, or raise `Refused`."""
        status = self._driver.view.status()
        if status.cluster_id is None:
            raise Refused(CONFLICT, "this node is not in a cluster, so it has no data to recover")
        if self._driver.view.is_directory_deleted:
            raise Refused(CONFLICT, self._driver.view.why_unhealthy)  # a restart would lose all
        since = status.seconds_since_leader
        if status.leader is not None or (since is not None and since < _LEADERLESS_SECONDS_MIN):
            detail = f"cluster {status.cluster_id} had a leader moments ago, so it is not lost"
            raise Refused(CONFLICT, detail)
        async with self._one_at_a_time:
            await self._schedule(cluster_id)

    async def receive_backup(
        self, cluster_id: str, size_bytes: int | None, chunks: AsyncIterator[bytes]
    ) -> None:
        """Store an uploaded backup and schedule a new cluster from it, or raise `Refused`.

        Does nothing if the node is already in that cluster, so the request can be retried.
        """
        if not _CLUSTER_ID.fullmatch(cluster_id):
            detail = "X-RaftKV-Cluster must be the new cluster's id: 1 to 64 letters, digits, . _ -"
            raise Refused(BAD_HEADER, detail)
        if self._driver.view.status().cluster_id == cluster_id:
            return
        self._require_empty()
        if self._one_at_a_time.locked() or self._is_scheduled:
            raise Refused(CONFLICT, "another backup is being uploaded")
        upload = self._data / _UPLOAD
        try:
            async with self._one_at_a_time:
                await self._save(upload, size_bytes, chunks)
                self._require_empty()  # it may have been added to a cluster during the upload
                await self._schedule(cluster_id, upload)
        except OSError as error:
            reason = os.strerror(error.errno or 0)
            raise Refused(QUOTA, f"cannot write the backup: {reason}") from None
        finally:
            with suppress(OSError):
                upload.unlink(missing_ok=True)

    async def _schedule(self, cluster_id: str, backup: Path | None = None) -> None:
        """Record the request and stop the node, even if the client disconnects in between.

        Otherwise the request would take effect by surprise, whenever the node next restarts.
        """

        def record() -> None:
            in_place.schedule(self._data, cluster_id, backup)
            self._is_scheduled = True

        try:
            await finish_in_thread(record)
        finally:
            if self._is_scheduled:
                self._stop()

    def _require_empty(self) -> None:
        status = self._driver.view.status()
        if status.cluster_id is not None:
            detail = f"this node belongs to cluster {status.cluster_id}; its data is unchanged"
            raise Refused(CONFLICT, detail)
        if status.member_id == 0:
            raise Refused(CONFLICT, "this node is starting")

    async def _save(self, path: Path, size_bytes: int | None, chunks: AsyncIterator[bytes]) -> None:
        limit = shutil.disk_usage(self._data).free // _SPACE_FACTOR
        detail = f"not enough disk space: a restore needs {_SPACE_FACTOR} times the backup's size"
        if (size_bytes or 0) > limit:
            raise Refused(QUOTA, detail)
        with await finish_in_thread(lambda: open(path, "w+b", opener=private)) as file:
            async for chunk in chunks:
                if file.tell() + len(chunk) > limit:
                    raise Refused(QUOTA, detail)
                await finish_in_thread(partial(file.write, chunk))
            try:
                await finish_in_thread(partial(backup_file.verify_file, file, self._data))
            except ValueError as error:
                raise Refused(BAD_BODY, f"the backup cannot be restored: {error}") from None
            await finish_in_thread(partial(os.fsync, file.fileno()))
