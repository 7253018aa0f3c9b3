"""Failover and line splitting for streaming responses."""

import asyncio
from collections.abc import AsyncIterable, AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final

import aiohttp

from raftkv.client.endpoints import Endpoint
from raftkv.client.errors import ClientError, UnreachableError
from raftkv.client.transport import (
    InterruptedRequestError,
    NotSentError,
    Request,
    Transport,
)
from raftkv.client.wire import Response, failure

# The first attempts to open a stream wait only this long, in case their node is dead.
_QUICK_SECONDS: Final = 2.0
_QUICK_RESUMPTIONS: Final = 3


class BrokenStreamError(Exception):
    """The response ended prematurely. The data received so far is valid."""


class Streams:
    """Opens and reopens a streaming response on any available endpoint.

    It gives up when the client's timeout passes without progress. With ``is_endless``, it retries
    forever once data has arrived. ``is_prompt`` means that nodes send the headers without delay, so
    the client's timeout applies to them. ``on_error`` is called for each failure to open.
    """

    def __init__(
        self,
        transport: Transport,
        content_type: str,
        *,
        silence_seconds: float,
        is_endless: bool = False,
        is_prompt: bool = False,
        on_error: Callable[[ClientError], None] = lambda _: None,
    ) -> None:
        self._transport = transport
        self._content_type = content_type
        self._endpoint: Endpoint | None = None  # serving the current response
        self._silence_seconds = silence_seconds
        self._is_endless = is_endless
        self._is_prompt = is_prompt
        self._on_error = on_error
        self._quick_attempts = 1
        self._deadline: float | None = self._new_deadline()

    def _new_deadline(self) -> float:
        return asyncio.get_running_loop().time() + self._transport.timeout_seconds

    def progressed(self) -> None:
        """Reset the deadline, because data has arrived."""
        self._quick_attempts = _QUICK_RESUMPTIONS if self._is_endless else 1
        self._deadline = None if self._is_endless else self._new_deadline()

    def leave(self, why: ClientError) -> None:
        """Back off from the current endpoint; raise ``why`` if the deadline has passed."""
        if self._endpoint is not None:
            self._failed(self._endpoint)
        self._raise_if_expired(why)

    @asynccontextmanager
    async def open(self, request: Request) -> AsyncIterator[aiohttp.ClientResponse]:
        """Yield a 200 response with its body unread.

        Raises:
            BrokenStreamError: the stream broke inside the block; reopen it to resume.
            ClientError: the request was rejected, or no node responded in time.
        """
        while True:
            endpoint = self._endpoint = await self._next_endpoint()
            is_open = False
            try:
                async with AsyncExitStack() as stack:
                    response = await self._send(stack, endpoint, request)
                    if response.status == 200 and response.content_type == self._content_type:
                        is_open = True
                        self._transport.pool.succeeded(endpoint)
                        yield response
                        return
                    body = await response.read()
                    rejection = Response(response.status, response.headers.copy(), body)
                self._handle_rejection(endpoint, rejection)
            except (NotSentError, InterruptedRequestError) as error:
                self._failed(endpoint)
                if is_open:
                    raise BrokenStreamError(str(error)) from error
                what = (
                    "cannot connect to" if isinstance(error, NotSentError) else "no response from"
                )
                unreachable = UnreachableError(f"{what} {_with_origin(endpoint, error)}")
                self._on_error(unreachable)
                self._raise_if_expired(unreachable)

    async def _send(
        self, stack: AsyncExitStack, endpoint: Endpoint, request: Request
    ) -> aiohttp.ClientResponse:
        """Return the response once its headers have arrived; ``stack`` closes it."""
        transport = self._transport
        # Leave time to try another endpoint. If there is only one, let it report its own timeout.
        seconds = transport.timeout_seconds
        seconds = max(seconds / 2, 1.0) if len(transport.pool) > 1 else seconds + 1.0
        if self._quick_attempts and transport.timeout_seconds > 2 * _QUICK_SECONDS:
            seconds = _QUICK_SECONDS
        stream = transport.stream(endpoint.url, request, silence_seconds=self._silence_seconds)
        try:
            async with asyncio.timeout(seconds if self._is_prompt else None):
                return await stack.enter_async_context(stream)
        except TimeoutError:
            self._quick_attempts = max(0, self._quick_attempts - 1)
            raise InterruptedRequestError("timed out waiting for the response") from None

    async def _next_endpoint(self) -> Endpoint:
        loop = asyncio.get_running_loop()
        endpoint, wait_seconds = self._transport.pool.pick(loop.time())
        if wait_seconds:
            await asyncio.sleep(wait_seconds)
        return endpoint

    def _handle_rejection(self, endpoint: Endpoint, rejection: Response) -> None:
        error = failure(rejection, is_write=False)
        problem = rejection.problem()
        if rejection.status < 429 or (problem is not None and not problem.retryable):
            raise error
        self._failed(endpoint, rejection.retry_after_seconds())
        self._on_error(error)
        self._raise_if_expired(error)

    def _failed(self, endpoint: Endpoint, retry_after_seconds: float = 0.0) -> None:
        now = asyncio.get_running_loop().time()
        self._transport.pool.failed(endpoint, now, retry_after_seconds)
        self._transport.reconnect(endpoint)

    def _raise_if_expired(self, error: ClientError) -> None:
        if self._deadline is not None and asyncio.get_running_loop().time() >= self._deadline:
            raise error


async def chunks_of(
    response: aiohttp.ClientResponse, silence_seconds: float | None
) -> AsyncIterator[bytes]:
    """Yield a response's body; raise `BrokenStreamError` if it pauses for ``silence_seconds``."""
    while True:
        try:
            async with asyncio.timeout(silence_seconds):
                chunk = await response.content.readany()
        except TimeoutError:
            raise BrokenStreamError("the node has stopped responding") from None
        if not chunk:
            return
        yield chunk


async def lines(chunks: AsyncIterable[bytes], line_bytes_max: int) -> AsyncIterator[bytes]:
    """Split a stream into lines without terminators, dropping an incomplete last line.

    Raises `BrokenStreamError` if a line exceeds ``line_bytes_max``.
    """
    pending: list[bytes] = []
    size = 0
    async for chunk in chunks:
        first, *others = chunk.split(b"\n")
        pending.append(first)
        size += len(first)
        for other in others:
            yield b"".join(pending).removesuffix(b"\r")
            pending, size = [other], len(other)
        if size > line_bytes_max:
            raise BrokenStreamError(f"a line is longer than {line_bytes_max} bytes")


def _with_origin(endpoint: Endpoint, error: Exception) -> str:
    origin = str(endpoint.url.origin())
    return str(error) if str(error).startswith(origin) else f"{origin}: {error}"
