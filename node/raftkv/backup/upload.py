"""Restores a backup by uploading it to a running, uninitialized node."""

import asyncio
import io
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, cast

from raftkv.backup.backup_file import payload_bytes
from raftkv.backup.errors import BackupError
from raftkv.backup.progress import Progress
from raftkv.backup.source import Source
from raftkv.client import AccessError, Client, ClientError
from raftkv.client.model import JsonObject
from raftkv.kv.archive import encode_segment

_POLL_SECONDS: Final = 0.5
# Time allowed for the node to restart and load the backup.
_RESTART_SECONDS_MAX: Final = 900.0


def cluster_id_of(status: JsonObject) -> str | None:
    """Return the cluster ID in a node's status. Raise `ClientError` if it is still starting."""
    if status["cluster_id"] is None and status["state"] == "joining":
        raise ClientError("the node has only just started: try again")
    return cast("str | None", status["cluster_id"])


async def send(client: Client, source: Source, cluster_id: str, progress: Progress) -> None:
    """Upload a source to the first endpoint, which then exits to create the cluster."""
    if cluster_id == source.cluster_id:
        raise BackupError(f"the backup is from cluster {cluster_id}: choose a different cluster ID")
    size_bytes = payload_bytes(source.content, has_segments=source.at_ms is None)
    with progress("restore", size_bytes) as advance:
        body = _Body(source, size_bytes, advance)
        try:
            await client.restore(client.endpoints[0], body, cluster_id=cluster_id)
        except ClientError as error:
            if body.error is not None:
                raise body.error from None
            if getattr(error, "code", None) == "bad_body":
                raise source.unusable(error) from None
            raise


async def wait_for_cluster(client: Client, cluster_id: str) -> None:
    """Wait until the first endpoint is the leader of the new cluster."""
    deadline = time.monotonic() + _RESTART_SECONDS_MAX
    while time.monotonic() < deadline:
        with suppress(ClientError):
            try:
                status = await client.status(client.endpoints[0])
            except AccessError:  # access was allowed before, so the restored users are in effect
                return
            if status.get("cluster_id") == cluster_id and status["role"] == "leader":
                return
        await asyncio.sleep(_POLL_SECONDS)
    raise BackupError(f"the node did not come back as cluster {cluster_id}; see its log")


class _Body:
    """The request body: the backup, followed by the segments to replay."""

    def __init__(self, source: Source, size_bytes: int, advance: Callable[[int], None]) -> None:
        self._file = source.content
        self._file.seek(0)
        self._remaining = size_bytes
        self._segments = iter(source.segments)
        self._segment = io.BytesIO()
        self._advance = advance
        self.error: BackupError | None = None

    def read(self, size: int, /) -> bytes:
        try:
            chunk = self._file.read(min(size, self._remaining))
            self._remaining -= len(chunk)
            self._advance(len(chunk))
            while not (chunk := chunk or self._segment.read(size)):
                if (segment := next(self._segments, None)) is None:
                    break
                self._segment = io.BytesIO(encode_segment(segment))
        except BackupError as error:  # the HTTP client would hide it behind a connection error
            self.error = error
            raise
        return chunk
