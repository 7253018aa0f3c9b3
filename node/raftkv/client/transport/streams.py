"""Failover and line splitting for streaming responses."""

from collections.abc import AsyncIterable, AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from msgspec.structs import replace

from raftkv.client.errors import ClientError, UnreachableError
from raftkv.client.protocol.endpoints import Endpoint, Refusals
from raftkv.client.protocol.requests import Request
from raftkv.client.protocol.responses import Response
from raftkv.client.protocol.retries import InterruptedRequestError, NotSentError
from raftkv.client.protocol.wire import failure
from raftkv.client.transport.base import Transport
from raftkv.client.transport.connection import Connection

# The first attempts to open a stream wait only this long, in case their node is dead.
_QUICK_SECONDS: Final = 2.0
_QUICK_RESUMPTIONS: Final = 3


class BrokenStreamError(Exception):
    """The response ended prematurely. The data received so far is valid."""


class Stream:
    """A response whose body is still arriving."""

    def __init__(
        self, transport: Transport, connection: Connection, silence_seconds: float
    ) -> None:
        #: The status and the headers, and the start of the body.
        self.response = connection.parser.take()
        #: The connection counts as broken after this time without data.
        self.silence_seconds = silence_seconds
        self._transport = transport
        self._connection = connection

    async def parts(self) -> AsyncIterator[bytes]:
        """Yield the body as it arrives; raise `InterruptedRequestError` if it ends early."""
        transport, parser = self._transport, self._connection.parser
        if self.response.body:
            yield self.response.body
        while parser.parts or not parser.is_complete:
            await transport.until(
                self._connection,
                lambda: parser.parts or parser.is_complete,
                transport.now() + self.silence_seconds,
            )
            if parser.parts:
                yield parser.take_body()

    async def read(self) -> Response:
        return replace(self.response, body=b"".join([part async for part in self.parts()]))


class Streams:
    """Opens and reopens a streaming response on any available endpoint.

    It gives up when the client's timeout passes without progress. With ``is_endless``, it retries
    forever once data has arrived. ``is_prompt`` means that nodes send the headers without delay, so
    the client's timeout applies to them. ``on_error`` is called for each failure to open.
    Unless ``is_patient``, the kernel breaks a stream within seconds of an outage.
    """

    def __init__(
        self,
        transport: Transport,
        content_type: str,
        *,
        silence_seconds: float,
        is_endless: bool = False,
        is_prompt: bool = False,
        is_patient: bool = True,
        on_error: Callable[[ClientError], None] = lambda _: None,
    ) -> None:
        transport.at_home()
        self._transport = transport
        self._endpoints = transport.context.endpoints
        self._timeout_seconds = transport.context.timeout_seconds
        self._content_type = content_type
        self._endpoint: Endpoint | None = None  # serving the current response
        self._silence_seconds = silence_seconds
        self._is_endless = is_endless
        self._is_prompt = is_prompt
        self._is_patient = is_patient
        self._has_progressed = False  # since the last break
        self._on_error = on_error
        self._quick_attempts = 1
        self._refusals: Refusals = []
        self._deadline: float | None = self._new_deadline()

    def _new_deadline(self) -> float:
        return self._transport.now() + self._timeout_seconds

    def progressed(self) -> None:
        """Reset the deadline, because data has arrived."""
        self._quick_attempts = _QUICK_RESUMPTIONS if self._is_endless else 1
        self._deadline = None if self._is_endless else self._new_deadline()
        self._has_progressed = True

    def leave(self, why: ClientError) -> None:
        """Back off from the current endpoint; raise ``why`` if the deadline has passed."""
        if self._endpoint is not None:
            self._failed(self._endpoint)
        self._raise_if_expired(why)

    @asynccontextmanager
    async def open(self, request: Request) -> AsyncIterator[Stream]:
        """Yield a 200 response with its body unread.

        Raises:
            BrokenStreamError: the stream broke inside the block; reopen it to resume.
            ClientError: the request was rejected, or no node responded in time.
        """
        transport = self._transport
        while True:
            endpoint, wait_seconds = self._endpoints.pick(transport.now(), refusals=self._refusals)
            await transport.sleep(wait_seconds)
            self._endpoint = endpoint
            accepted: Connection | None = None
            header_seconds = self._header_seconds()
            late_at = transport.now() + header_seconds
            try:
                async with transport.stream(
                    endpoint, request, header_seconds=header_seconds, is_patient=self._is_patient
                ) as opened:
                    stream = Stream(transport, opened, self._silence_seconds)
                    if (
                        stream.response.status == 200
                        and stream.response.content_type == self._content_type
                    ):
                        accepted = opened
                        self._endpoints.succeeded(endpoint)
                        self._refusals.clear()
                        transport.context.accepted(opened.token)
                        yield stream
                        return
                    rejection = await stream.read()
                if await transport.should_resend(rejection, opened.token):
                    self._raise_if_expired(failure(rejection, is_write=False))
                else:
                    self._handle_rejection(endpoint, rejection)
            except (NotSentError, InterruptedRequestError) as error:
                self._failed(endpoint)
                if accepted is not None:
                    self._on_break(is_silent=accepted.has_timed_out)
                    raise BrokenStreamError(str(error)) from error
                if transport.now() >= late_at:
                    self._quick_attempts = max(0, self._quick_attempts - 1)
                what = (
                    "cannot connect to" if isinstance(error, NotSentError) else "no response from"
                )
                unreachable = UnreachableError(f"{what} {_with_origin(endpoint, error)}")
                self._on_error(unreachable)
                self._raise_if_expired(unreachable)

    def _on_break(self, *, is_silent: bool) -> None:
        """Let a resumption outlast as long an outage as the stream itself would have."""
        if is_silent and self._has_progressed and self._deadline is not None:
            self._deadline = max(self._deadline, self._transport.now() + self._silence_seconds)
        self._has_progressed = False

    def _header_seconds(self) -> float:
        """Return how long the next attempt waits for the response's headers."""
        seconds = self._timeout_seconds
        if not self._is_prompt:
            return self._silence_seconds
        if self._quick_attempts and seconds > 2 * _QUICK_SECONDS:
            return _QUICK_SECONDS
        # Leave time to try another endpoint. If there is only one, let it report its own timeout.
        seconds = max(seconds / 2, 1.0) if self._endpoints.count > 1 else seconds + 1.0
        return min(seconds, self._silence_seconds)

    def _handle_rejection(self, endpoint: Endpoint, rejection: Response) -> None:
        error = failure(rejection, is_write=False)
        problem = rejection.problem()
        if rejection.status < 429 or (problem is not None and not problem.retryable):
            raise error
        seconds = rejection.retry_after_seconds
        if rejection.status == 429:
            self._endpoints.refused(endpoint, self._transport.now(), seconds, self._refusals)
        else:
            self._failed(endpoint, seconds)
        self._on_error(error)
        self._raise_if_expired(error)

    def _failed(self, endpoint: Endpoint, retry_after_seconds: float = 0.0) -> None:
        self._endpoints.failed(endpoint, self._transport.now(), retry_after_seconds)
        endpoint.generation += 1

    def _raise_if_expired(self, error: ClientError) -> None:
        if self._deadline is not None and self._transport.now() >= self._deadline:
            raise error


async def lines(chunks: AsyncIterable[bytes], line_bytes_max: int) -> AsyncIterator[list[bytes]]:
    """Yield the lines that each chunk completes, without terminators. Drop an incomplete last one.

    Raises `BrokenStreamError` if a line exceeds ``line_bytes_max``.
    """
    pending: list[bytes] = []
    size = 0
    async for chunk in chunks:
        *complete, rest = chunk.split(b"\n")
        if complete:
            complete[0] = b"".join([*pending, complete[0]])
            pending, size = [], 0
            if b"\r" in chunk or complete[0].endswith(b"\r"):
                complete = [line.removesuffix(b"\r") for line in complete]
            yield complete
        pending.append(rest)
        size += len(rest)
        if size > line_bytes_max:
            raise BrokenStreamError(f"a line is longer than {line_bytes_max} bytes")


def _with_origin(endpoint: Endpoint, error: Exception) -> str:
    origin = str(endpoint.origin)
    return str(error) if str(error).startswith(origin) else f"{origin}: {error}"
