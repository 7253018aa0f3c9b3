"""Streaming download and upload of backups."""

__lazy_modules__ = ["raftkv.storage.trailer", "yarl"]

from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, Protocol

from yarl import URL

from raftkv.client.arguments import checked_endpoint, checked_header
from raftkv.client.calls import ClientBase
from raftkv.client.errors import DamagedBackupError, OutcomeUnknownError, UnreachableError
from raftkv.client.model import JsonObject
from raftkv.client.protocol.requests import Request
from raftkv.client.protocol.retries import InterruptedRequestError, NotSentError
from raftkv.client.protocol.wire import decode
from raftkv.client.runtime.home import Home, LoopBound, bound_to_loop
from raftkv.client.transport.streams import BrokenStreamError, Stream, Streams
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

    def __init__(self, response: Stream, find_home: Callable[[], Home] = Home) -> None:
        super().__init__(find_home)
        self._stream = response
        # None if the node does not know the size in advance.
        self.size_bytes = self._stream.response.number(b"content-length") or None
        # The store revision that the backup holds.
        self.revision = self._stream.response.revision

    @bound_to_loop
    async def __aiter__(self) -> AsyncGenerator[bytes]:
        """Yield the file in chunks and verify its trailing checksum.

        Raises:
            DamagedBackupError: the download is truncated or corrupt and must be discarded.
        """
        checksum = Checksum()
        try:
            async for chunk in self._stream.parts():
                checksum.update(chunk)
                yield chunk
            checksum.verify()
        except ValueError as error:
            raise DamagedBackupError(f"the backup is damaged: {error}") from error
        except InterruptedRequestError as error:
            raise DamagedBackupError(f"the backup download was interrupted: {error}") from error


class BackupCalls(ClientBase):
    """Backup and restore."""

    @asynccontextmanager
    async def backup(self, *, local: bool = False) -> AsyncIterator[Backup]:
        """Download the store at one revision, for the duration of a ``with`` block.

        This can take longer than ``timeout_seconds``, but fails after 900 s of silence.

        Args:
            local: download what the client's only endpoint has, even if that member has no leader.
                The backup may lack acknowledged writes.
        """
        if local and self._transport.context.endpoints.count > 1:
            raise ValueError("a local backup needs exactly one endpoint: the member to save")
        request = Request("GET", "/v1/backup", {"local": "true"} if local else {})
        streams = Streams(
            self._transport, "application/octet-stream", silence_seconds=_READ_TIMEOUT_SECONDS
        )
        try:
            async with streams.open(request) as response:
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
        transport = self._transport
        node = transport.context.endpoints.at(checked_endpoint(endpoint))
        headers = {
            "X-RaftKV-Cluster": checked_header("cluster_id", cluster_id),
            "Transfer-Encoding": "chunked",
        }
        request = Request("PUT", "/v1/cluster/restore", headers=headers)

        async def chunks() -> AsyncIterator[bytes]:
            while chunk := await transport.run_blocking(partial(source.read, _CHUNK_BYTES)):
                yield chunk

        upload = transport.stream(
            node, request, header_seconds=_READ_TIMEOUT_SECONDS, body=chunks()
        )
        try:
            async with upload as connection:
                result = await Stream(transport, connection, _READ_TIMEOUT_SECONDS).read()
        except NotSentError as error:
            raise UnreachableError(f"cannot connect to {error}") from None
        except InterruptedRequestError as error:
            raise OutcomeUnknownError(str(error)) from None
        decode(result, JsonObject, is_write=True)
