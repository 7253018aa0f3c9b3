"""A backup that arrives at an empty node while it runs, and becomes the first state of a cluster.

`PUT /v1/cluster/restore` brings it here. It is written beside the node's other files and verified;
then a new cluster is ordered (`raftkv.server.new_cluster`), and the process ends. Its next start
makes the cluster. Whoever is killed in between begins again: the sender, or that start.
"""

import asyncio
import os
import re
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftkv.server import new_cluster
from raftkv.server.api.problems import BAD_BODY, BAD_HEADER, CONFLICT, QUOTA, Refused
from raftkv.server.driver import Driver

_CLUSTER_ID: Final = re.compile(r"[0-9A-Za-z._-]{1,64}")
_PART: Final = "restore.part"
# The file itself, a copy of it, the store, and a snapshot of that: as a restore has them at once.
_ROOM: Final = 4


class IncomingBackup:
    """Takes one backup at a time."""

    def __init__(self, data: Path, driver: Driver, end: Callable[[], None]) -> None:
        """``end`` is called when the node is to start anew."""
        self._data = data
        self._driver = driver
        self._end = end
        self._is_busy = False

    async def take(
        self, cluster_id: str, size_bytes: int | None, pieces: AsyncIterator[bytes]
    ) -> None:
        """Let the node's next start make the cluster ``cluster_id`` of a backup. Raises Refused.

        Nothing is taken, and nothing is wrong, if the node is in that cluster already.
        """
        if not _CLUSTER_ID.fullmatch(cluster_id):
            detail = "X-RaftKV-Cluster names the new cluster: 1 to 64 letters, digits and . _ -"
            raise Refused(BAD_HEADER, detail)
        if self._driver.status().cluster_id == cluster_id:
            return
        self._must_be_empty()
        if self._is_busy:
            raise Refused(CONFLICT, "another backup is arriving")
        self._is_busy, is_ordered = True, False
        part = self._data / _PART
        try:
            await self._receive(part, size_bytes, pieces)
            self._must_be_empty()  # it may have been added to a cluster meanwhile
            await asyncio.to_thread(new_cluster.order_from_backup, self._data, part, cluster_id)
            is_ordered = True
        except OSError as error:
            why = os.strerror(error.errno or 0)
            raise Refused(QUOTA, f"the backup cannot be written: {why}") from None
        finally:
            self._is_busy = is_ordered
            with suppress(OSError):
                part.unlink(missing_ok=True)
        self._end()

    def _must_be_empty(self) -> None:
        found = self._driver.status().cluster_id
        if found is not None:
            raise Refused(CONFLICT, f"this node belongs to cluster {found}: its data stays")
        if self._driver.status().member_id == 0:
            raise Refused(CONFLICT, "this node is starting")

    async def _receive(
        self, part: Path, size_bytes: int | None, pieces: AsyncIterator[bytes]
    ) -> None:
        room = shutil.disk_usage(self._data).free // _ROOM
        received_bytes = size_bytes or 0
        with part.open("w+b") as file:
            if received_bytes <= room:
                received_bytes = 0
                async for piece in pieces:
                    received_bytes += len(piece)
                    if received_bytes > room:
                        break
                    await asyncio.to_thread(file.write, piece)
            if received_bytes > room:
                raise Refused(QUOTA, f"a restore takes {_ROOM} times the backup: there is no room")
            try:
                await asyncio.to_thread(new_cluster.verify_file, file)
            except ValueError as error:
                detail = f"this is no backup that can be restored: {error}"
                raise Refused(BAD_BODY, detail) from None
            await asyncio.to_thread(os.fsync, file.fileno())
