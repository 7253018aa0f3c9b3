"""Reads the body of a request from aiohttp, within its limits on size and time."""

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from aiohttp import HttpVersion10, web

from raftkv.server.api.admission import SMALL_BYTES, UPLOAD_SECONDS, WRITE_SECONDS, Lane, Share
from raftkv.server.api.settings import ApiSettings
from raftkv.server.problems import (
    BAD_BODY,
    EXPECTATION_FAILED,
    TOO_LARGE,
    Refused,
)
from raftkv.server.web.calls import Request
from raftkv.server.web.connection import (
    ASKING_BYTES,
    body_timeout,
    restarts_body_timeout,
)

# What aiohttp may buffer before it stops reading the socket.
_READ_AHEAD_BYTES: Final = 256 << 10


class BodyReader:
    """The body of one request. A large one waits for its turn before most of it is read."""

    def __init__(self, raw: web.BaseRequest, settings: ApiSettings, lane: Lane) -> None:
        self.request: Request | None = None
        self._raw = raw
        self._settings = settings
        self._lane = lane
        self._share: Share | None = None

    async def read(self, bytes_max: int) -> bytes:
        """Read the whole body. Raise Refused (413) before buffering more than ``bytes_max``."""
        declared = self._raw.content_length
        if declared is not None and declared > bytes_max:
            raise _too_large(bytes_max)
        await _handle_expect(self._raw)
        content = self._raw.content
        try:
            # Usually the body arrives with the headers.
            body = content.read_nowait() if content.is_eof() else await self._receive(bytes_max)
        except TimeoutError:
            raise Refused.because(body_timeout(self._settings)) from None
        except web.RequestPayloadError:
            raise Refused(BAD_BODY, "the body does not match its framing headers") from None
        if len(body) > bytes_max:
            raise _too_large(bytes_max)
        if len(body) > SMALL_BYTES:
            share = self._share or await self._wait_for_turn(len(body), len(body))
            share.lapse_after(WRITE_SECONDS)
        return body

    def close(self) -> None:
        """End the turn, because the request has its result."""
        self.request = None
        if self._share is not None:
            self._share.close()

    async def _receive(self, bytes_max: int) -> bytes:
        parts, seconds = bytearray(), self._settings.body_seconds_max
        declared, clock = self._raw.content_length, asyncio.get_running_loop().time
        async with asyncio.timeout(seconds) as timeout:
            while part := await self._raw.content.readany():
                if len(parts) + len(part) > bytes_max:
                    raise _too_large(bytes_max)
                if restarts_body_timeout(len(parts), len(part)):
                    timeout.reschedule(clock() + seconds)
                parts += part
                is_large = (declared or len(parts)) > SMALL_BYTES
                if self._share is None and is_large and len(parts) >= ASKING_BYTES:
                    timeout.reschedule(None)
                    held_bytes = len(parts) + _READ_AHEAD_BYTES
                    share = await self._wait_for_turn(declared or bytes_max, held_bytes)
                    share.lapse_after(UPLOAD_SECONDS)
                    timeout.reschedule(clock() + seconds)
        return bytes(parts)

    async def _wait_for_turn(self, size_bytes: int, held_bytes: int) -> Share:
        assert self.request is not None
        share = self._share = self.request.open_share(self._lane, self.request.timeout_seconds)
        await share.turn(size_bytes, min(size_bytes, held_bytes))
        return share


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
