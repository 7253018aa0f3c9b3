"""Reads the body of a request from aiohttp, within its limits on size and time."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final

from aiohttp import HttpVersion10, web

from raftkv.server.admission.rules import SMALL_BYTES
from raftkv.server.admission.shares import Share, Shares
from raftkv.server.api.settings import ApiSettings
from raftkv.server.problems import (
    BAD_BODY,
    EXPECTATION_FAILED,
    TOO_LARGE,
    Refused,
)
from raftkv.server.web.calls import Request
from raftkv.server.web.connection import (
    body_timeout,
    restarts_body_timeout,
)

# What aiohttp may buffer before it stops reading the socket.
_READ_AHEAD_BYTES: Final = 256 << 10


class BodyReader:
    """The body of one request. A large one may wait for memory, and then for a permit."""

    def __init__(self, raw: web.BaseRequest, settings: ApiSettings, shares: Shares) -> None:
        self.request: Request | None = None
        self._raw = raw
        self._settings = settings
        self._shares = shares
        self._share: Share | None = None
        self._received_bytes = self._bytes_max = 0

    async def read(self, bytes_max: int) -> bytes:
        """Read the whole body. Raise Refused (413) before buffering more than ``bytes_max``."""
        declared, self._bytes_max = self._raw.content_length, bytes_max
        if declared is not None and declared > bytes_max:
            raise _too_large(bytes_max)
        await _handle_expect(self._raw)
        content = self._raw.content
        try:
            # Usually the body arrives with the headers.
            body = content.read_nowait() if content.is_eof() else await self._receive()
        except TimeoutError:
            share = self._share
            problem = share.problem if share and share.refusal else body_timeout(self._settings)
            raise Refused.because(problem) from None
        except web.RequestPayloadError:
            raise Refused(BAD_BODY, "the body does not match its framing headers") from None
        if len(body) > bytes_max:
            raise _too_large(bytes_max)
        if len(body) > SMALL_BYTES:
            share = self._open_share()
            share.receive(len(body))
            await share.take_permit()
            assert self.request is not None
            self.request.left_seconds = share.left_seconds
        return body

    def close(self) -> None:
        """Return the permit, because the request has its result."""
        self.request = None
        if self._share is not None:
            self._share.close()

    @property
    def is_refused_early(self) -> bool:
        """Whether admission has refused the request while its client is still sending it."""
        return bool(self._share and self._share.refusal) and not self._raw.content.is_eof()

    async def discard(self) -> None:
        """Read the rest of a refused body, because many clients read no response before that."""
        with suppress(TimeoutError, Refused, web.RequestPayloadError):
            async with asyncio.timeout(self._settings.body_seconds_max) as timeout:
                while await self._next_part(timeout):
                    pass

    async def _receive(self) -> bytes:
        parts, declared = bytearray(), self._raw.content_length
        async with asyncio.timeout(self._settings.body_seconds_max) as timeout:

            def interrupt() -> None:
                if self._share is not None and self._share.refusal and not timeout.expired():
                    timeout.reschedule(0)

            try:
                while part := await self._next_part(timeout):
                    parts += part
                    is_large = (declared or len(parts)) > SMALL_BYTES
                    if is_large and not self._raw.content.at_eof():
                        self._open_share().on_wake = interrupt
                        await self._wait_for_memory(declared or self._bytes_max, timeout)
            finally:
                if self._share is not None:
                    self._share.on_wake = None
        return bytes(parts)

    async def _next_part(self, timeout: asyncio.Timeout) -> bytes:
        part = await self._raw.content.readany()
        if restarts_body_timeout(self._received_bytes, len(part)):
            self._restart(timeout)
        self._received_bytes += len(part)
        if self._received_bytes > self._bytes_max:
            raise _too_large(self._bytes_max)
        return part

    async def _wait_for_memory(self, size_bytes: int, timeout: asyncio.Timeout) -> None:
        share = self._open_share()
        seconds = self._settings.body_seconds_max
        if share.may_continue_upload(self._received_bytes, size_bytes, seconds):
            return
        share.receive(min(size_bytes, self._received_bytes + _READ_AHEAD_BYTES))
        timeout.reschedule(None)
        await share.wait()
        self._restart(timeout)

    def _restart(self, timeout: asyncio.Timeout) -> None:
        if not timeout.expired():
            timeout.reschedule(asyncio.get_running_loop().time() + self._settings.body_seconds_max)

    def _open_share(self) -> Share:
        assert self.request is not None
        if self._share is None:
            seconds = self.request.timeout_seconds
            self._share = self.request.open_share(self._shares.for_write, seconds)
        return self._share


async def read_chunks(request: web.BaseRequest, settings: ApiSettings) -> AsyncIterator[bytes]:
    await _handle_expect(request)
    try:
        while True:
            async with asyncio.timeout(settings.body_seconds_max):
                part = await request.content.readany()
            if not part:
                return
            yield part
    except TimeoutError:
        raise Refused.because(body_timeout(settings)) from None
    except web.RequestPayloadError:
        raise Refused(BAD_BODY, "the body does not match its framing headers") from None


async def _handle_expect(request: web.BaseRequest) -> None:
    expectation = request.headers.get("Expect")
    if expectation is None or request.version == HttpVersion10:
        return
    if expectation.lower() != "100-continue":
        raise Refused(EXPECTATION_FAILED, "only Expect: 100-continue is supported")
    if not request.content.is_eof():
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        request.writer.output_size = 0  # an interim response does not start the response


def _too_large(bytes_max: int) -> Refused:
    return Refused(TOO_LARGE, f"the body is larger than the limit of {bytes_max} bytes")
