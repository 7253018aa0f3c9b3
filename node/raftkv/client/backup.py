"""Streaming download and upload of backups."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final, Protocol

import aiohttp
from yarl import URL

from raftkv.client.arguments import checked_endpoint, checked_text
from raftkv.client.calls import Caller
from raftkv.client.errors import DamagedBackupError, OutcomeUnknownError, UnreachableError
from raftkv.client.home import Home, LoopBound, bound_to_loop
from raftkv.client.model import JsonObject
from raftkv.client.streams import BrokenStreamError, Streams
from raftkv.client.transport import InterruptedRequestError, NotSentError, Request
from raftkv.client.wire import Response, decode
from raftkv.storage.trailer import Checksum

# The node writes the whole file before it responds, which can take over two minutes for 2 GiB on a
# slow, busy disk.
_READ_TIMEOUT_SECONDS: Final = 900.0
_CHUNK_BYTES: Final = 1 << 20


class Readable(Protocol):
    """A binary file-like object."""

    def read(self, size: int, /) -> bytes:
        """Read up to ``size`` bytes; return ``b""`` at the end of the file."""


class Backup(LoopBound):
    """A backup download. Iterate over it to the end to receive and verify its chunks."""

    def __init__(
        self, response: aiohttp.ClientResponse, find_home: Callable[[], Home] = Home
    ) -> None:
        super().__init__(find_home)
        self._response = response
        # None if the node does not know the size in advance.
        self.size_bytes = response.content_length
        self.revision = int(response.headers.get("X-RaftKV-Revision", "0"))

    @bound_to_loop
    async def __aiter__(self) -> AsyncGenerator[bytes, None]:
        """Yield the file in chunks and verify its trailing checksum.

        Raises:
            DamagedBackupError: the download is truncated or corrupt and must be discarded.
        """
        checksum = Checksum()
        try:
            async for chunk in self._response.content.iter_any():
                checksum.update(chunk)
                yield chunk
            checksum.verify()
        except ValueError as error:
            raise DamagedBackupError(f"the backup is damaged: {error}") from error
        except (aiohttp.ClientError, TimeoutError, InterruptedRequestError) as error:
            raise DamagedBackupError(f"the backup download was interrupted: {error}") from error


class BackupCalls(Caller):
    """Backup and restore."""

    @asynccontextmanager
    async def backup(self) -> AsyncIterator[Backup]:
        """Download the store at one revision: ``async with client.backup() as backup``."""
        streams = Streams(
            self._transport, "application/octet-stream", silence_seconds=_READ_TIMEOUT_SECONDS
        )
        try:
            async with streams.open(Request("GET", "/v1/backup")) as response:
                yield Backup(response, self._check_loop)
        except BrokenStreamError as error:
            raise DamagedBackupError(f"the backup download was interrupted: {error}") from error

    async def restore(self, endpoint: URL | str, source: Readable, *, cluster_id: str) -> None:
        """Bootstrap a new cluster from a backup, on a running node that has not joined one.

        The node exits after receiving the backup. Once restarted, it is the only member.

        Args:
            endpoint: the node's address; use its admin port if it has one.
            source: the backup, open for reading.
            cluster_id: a new, never used cluster ID of letters, digits and ``. _ -``.
        """
        url = checked_endpoint(endpoint)
        headers = {"X-RaftKV-Cluster": checked_text("cluster_id", cluster_id)}
        request = Request("PUT", "/v1/cluster/restore", headers=headers)

        async def chunks() -> AsyncIterator[bytes]:
            while chunk := await asyncio.to_thread(source.read, _CHUNK_BYTES):
                yield chunk

        upload = self._transport.stream(
            url, request, silence_seconds=_READ_TIMEOUT_SECONDS, body=chunks()
        )
        try:
            async with upload as response:
                result = Response(response.status, response.headers.copy(), await response.read())
        except NotSentError as error:
            raise UnreachableError(f"cannot connect to {error}") from None
        except InterruptedRequestError as error:
            raise OutcomeUnknownError(str(error)) from None
        decode(result, JsonObject, is_write=True)
