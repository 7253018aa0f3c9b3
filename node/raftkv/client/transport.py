"""HTTP connections, timeouts and retries.

A request is retried only when there is no risk of applying it twice:

- if it was never sent, or a node responded that it was not committed;
- after any failure, if it is a read or idempotent (`Repeat.SAFE`);
- after any failure, if it has an Idempotency-Key (`Repeat.KEYED`). Nodes remember the first outcome
  for ten minutes. The key covers the whole request, so every attempt is byte-identical, including
  its `timeout` parameter.

Such a request is also *hedged*: if a node stays silent, another attempt starts on a new connection,
and the first response counts. The earlier attempt continues, because the node may only be slow.

aiohttp resends PUT and DELETE when a pooled connection breaks; `_never_resend` disables that.
"""

import asyncio
import io
import os
import secrets
import ssl as ssl_module
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from enum import Enum, auto
from random import Random, SystemRandom
from typing import Final

import aiohttp
import msgspec
from yarl import URL

from raftkv.client.connections import SMALL_BODY_BYTES, Connector
from raftkv.client.endpoints import Endpoint, EndpointPool
from raftkv.client.errors import ClientError, OutcomeUnknownError, UnreachableError
from raftkv.client.home import Home
from raftkv.client.identity import Identity
from raftkv.client.isolation import Guard
from raftkv.client.tls import ssl_context
from raftkv.client.wire import Response, duration, failure

# Extra time for a response that the node sends right at its deadline.
_RESPONSE_GRACE_SECONDS: Final = 1.0
# An address that drops packets must not consume the time needed to try other endpoints.
_CONNECT_SECONDS_MAX: Final = 2.0
# The silence before the second attempt of a call. Later attempts follow after half of that.
_HEDGE_SECONDS: Final = 2.0
# Limits on the concurrent attempts of one call, since the cause of the silence may be overload.
_ATTEMPTS_MAX: Final = 3
_URGENT_ATTEMPTS_MAX: Final = 8
# OpenSSL's error reasons when the server responds in plaintext.
_NO_TLS: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "HTTP_REQUEST")
_TLS_PROBE_SECONDS: Final = 1.0
# The longest timeout the API accepts.
_DEADLINE_SECONDS_MAX: Final = 60.0
# Nodes replay these statuses for an applied write, which resolves an earlier unknown outcome.
_APPLIED_STATUSES: Final = frozenset({200, 201, 404, 409, 412})


class Repeat(Enum):
    """Whether a request may be resent when a node may already have received it."""

    NEVER = auto()
    SAFE = auto()  # a read, or idempotent
    KEYED = auto()  # with an Idempotency-Key


class Request(msgspec.Struct, frozen=True):
    """An API request and its retry policy."""

    method: str
    path: str
    query: dict[str, str] = {}  # values are percent-encoded
    headers: dict[str, str] = {}
    body: bytes | None = None
    repeat: Repeat = Repeat.SAFE
    has_deadline: bool = False  # the route accepts ?timeout=
    wait_seconds: float = 0.0  # long-poll time, added to the timeout
    to_leader: bool = False  # sending it to the leader saves a hop
    # Makes the request urgent: attempts start at least this often, regardless of any backoff.
    retry_seconds: float | None = None

    @property
    def is_write(self) -> bool:
        return self.method not in ("GET", "HEAD")

    def target(self, seconds: float) -> str:
        """Return the path and query. ``seconds`` is the node's time budget, including the wait."""
        query = dict(self.query)
        if self.has_deadline:
            left = max(0.0, seconds - self.wait_seconds)
            query["timeout"] = duration(min(_DEADLINE_SECONDS_MAX, left))
        joined = "&".join(f"{name}={value}" for name, value in query.items())
        return f"{self.path}?{joined}" if joined else self.path


class NotSentError(Exception):
    """The connection failed, so the node cannot have received the request."""


class InterruptedRequestError(Exception):
    """The connection broke or timed out, so the node may have received the request."""


class WrongSchemeError(InterruptedRequestError):
    """A plaintext request was sent to a TLS port, so retrying is pointless."""


async def _never_resend(
    request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Convert connection errors into exceptions that aiohttp's retry loop does not catch."""
    try:
        return await handler(request)
    except aiohttp.ClientConnectorCertificateError as error:
        reason = f"its certificate is not trusted: {error.certificate_error}"
        raise NotSentError(f"{request.url.origin()}: {reason}") from error
    except aiohttp.ClientConnectorError as error:
        raise NotSentError(
            f"{request.url.origin()}: {_connect_failure(request.url, error)}"
        ) from error
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise InterruptedRequestError(str(error) or type(error).__name__) from error


async def _accepts_tls(url: URL) -> bool:
    """Check whether ``url`` accepts a TLS handshake. No data is sent and nothing is trusted."""
    context = ssl_module.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl_module.CERT_NONE
    try:
        async with asyncio.timeout(_TLS_PROBE_SECONDS):
            _, writer = await asyncio.open_connection(url.host, url.port, ssl=context)
    except (OSError, TimeoutError):  # includes SSLError
        return False
    writer.close()
    return True


def _connect_failure(url: URL, error: aiohttp.ClientConnectorError) -> str:
    if isinstance(error, aiohttp.ClientConnectorDNSError):  # its errno is not an OS errno
        return f"cannot resolve {url.host}"
    if isinstance(error.os_error, ssl_module.SSLError):
        if error.os_error.reason in _NO_TLS:
            return f"it serves http, not https: use {url.origin().with_scheme('http')}"
        return f"TLS handshake failed: {error.os_error.reason or error.os_error}"
    code = error.os_error.errno
    return os.strerror(code).lower() if code else str(error.os_error)


class Transport:
    """Sends requests with failover between endpoints. Must be opened before use."""

    def __init__(
        self,
        urls: tuple[URL, ...],
        *,
        timeout_seconds: float,
        token: str | None,
        ssl: ssl_module.SSLContext | bool | None,
        cluster_id: str | None,
        fail_fast: bool,
        identity: Identity | None = None,
        random: Random | None = None,
        is_from_environment: bool = False,
    ) -> None:
        self.urls = urls
        self.pool = EndpointPool(urls, random or SystemRandom())
        self.timeout_seconds = timeout_seconds
        # The highest revision seen in any response, for read-your-writes.
        self.revision = 0
        self._guard = Guard(urls, is_from_environment=is_from_environment)
        self._ssl = ssl
        self._fail_fast = fail_fast
        self._headers: dict[str, str] = {}
        self._identity = identity
        self._uses_mounted_token = identity is not None and token is None
        if token is not None:
            self._headers["Authorization"] = f"Bearer {token}"
        if cluster_id is not None:
            self._headers["X-RaftKV-Cluster"] = cluster_id
        self._session: aiohttp.ClientSession | None = None
        self._connector: Connector | None = None
        self._home: Home | None = None
        self._responded: set[URL] = set()  # endpoints that have responded at least once

    def at_home(self) -> Home:
        """Return the client's home; raise RuntimeError if it is closed or open elsewhere."""
        if self._home is None:
            raise RuntimeError("the client is not open: use it as an async context manager")
        self._home.check()
        return self._home

    def is_left(self) -> bool:
        return self._home is not None and self._home.is_left()

    async def open(self) -> None:
        """Create the session. Connections are opened on demand."""
        if self._home is not None and not self._home.loop.is_closed():
            self._home.check()
        if self._session is not None:
            self._session.detach()
        self._home = Home()
        tls = self._ssl
        if tls is None:
            tls = True
            if any(url.scheme == "https" for url in self.urls):
                tls = ssl_context()
                if self._identity is not None:
                    self._identity.trust(tls)
        self._connector = Connector(self._home, ssl=tls)
        self._session = aiohttp.ClientSession(
            connector=self._connector,
            auto_decompress=False,
            cookie_jar=aiohttp.DummyCookieJar(),
            headers=self._headers,
            middlewares=(_never_resend,),
            skip_auto_headers=("Content-Type", "Accept-Encoding"),
        )

    async def close(self) -> None:
        session, home = self._session, self._home
        if session is None or home is None:
            return
        if home.is_left():
            await session.close()
        else:
            session.detach()
        self._session = self._connector = self._home = None

    def reconnect(self, endpoint: Endpoint) -> None:
        """Stop reusing connections: behind a load balancer, a new one may reach another node."""
        if self._connector is not None:
            self._connector.discard_idle(endpoint.url)

    async def call(self, request: Request, timeout_seconds: float | None = None) -> Response:
        """Send a request, retrying until there is a final response or the deadline passes.

        Raises:
            UnreachableError: no node responded; a write was certainly not committed.
            OutcomeUnknownError: a write was sent, but no node reported its outcome.
        """
        self.at_home()
        total = self.timeout_seconds if timeout_seconds is None else timeout_seconds
        return await _Call(self, request, total + request.wait_seconds, self._fail_fast).run()

    async def once(
        self,
        url: URL,
        request: Request,
        seconds: float,
        patience_seconds: float | None = None,
        on_headers: Callable[[], None] = lambda: None,
    ) -> Response:
        """Make a single attempt; raise `NotSentError` or `InterruptedRequestError` on failure.

        ``seconds`` is the timeout sent to the node, and ``patience_seconds`` the time the caller
        has left, which may be shorter.
        """
        patience = seconds if patience_seconds is None else min(seconds, patience_seconds)
        total = patience + _RESPONSE_GRACE_SECONDS
        async with self._send(url, request, seconds, aiohttp.ClientTimeout(total=total)) as got:
            on_headers()
            body = await got.read()
        response = Response(got.status, got.headers.copy(), body)
        self.revision = max(self.revision, response.revision())
        return response

    @asynccontextmanager
    async def stream(
        self,
        url: URL,
        request: Request,
        *,
        silence_seconds: float,
        body: AsyncIterator[bytes] | None = None,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Make a single attempt and yield the response with its body unread.

        ``body`` streams a request body of any length. Raises like `once`, including inside the
        block if the connection breaks or is idle for ``silence_seconds``.
        """
        timeout = aiohttp.ClientTimeout(total=None, sock_read=silence_seconds)
        async with self._send(url, request, self.timeout_seconds, timeout, body) as response:
            yield response

    def _with_token(self, headers: dict[str, str]) -> dict[str, str]:
        """Add the current mounted token to ``headers``, unless a token was configured."""
        if not self._uses_mounted_token or self._identity is None:
            return headers
        token = self._identity.token()
        return headers if token is None else {**headers, "Authorization": f"Bearer {token}"}

    @asynccontextmanager
    async def _send(
        self,
        url: URL,
        request: Request,
        seconds: float,
        timeout: aiohttp.ClientTimeout,
        chunks: AsyncIterator[bytes] | None = None,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        self.at_home()
        self._guard.check(is_write=request.is_write)
        assert self._session is not None
        is_hurried = len(self.pool) > 1 or request.wait_seconds
        connect_seconds = min(seconds, _CONNECT_SECONDS_MAX) if is_hurried else seconds
        timeout = aiohttp.ClientTimeout(timeout.total, None, timeout.sock_read, connect_seconds)
        try:
            async with self._session.request(
                request.method,
                # encoded=True stops yarl from decoding or normalizing the key in the path.
                URL(f"{url.origin()}{request.target(seconds)}", encoded=True),
                headers=self._with_token(request.headers),
                data=_payload(request.body) if chunks is None else chunks,
                timeout=timeout,
                allow_redirects=False,
            ) as response:
                self._responded.add(url.origin())
                yield response
        except (InterruptedRequestError, aiohttp.ClientResponseError) as error:
            # An endpoint that has never responded may have been given the wrong scheme.
            if (
                url.scheme == "http"
                and url.origin() not in self._responded
                and await _accepts_tls(url)
            ):
                secure = url.origin().with_scheme("https")
                raise WrongSchemeError(f"{url.origin()} requires https: use {secure}") from error
            raise InterruptedRequestError(str(error) or type(error).__name__) from error
        except aiohttp.ConnectionTimeoutError as error:
            raise NotSentError(f"{url.origin()}: connecting timed out") from error
        except TimeoutError as error:
            raise InterruptedRequestError("timed out waiting for the response") from error
        except aiohttp.ClientError as error:
            raise InterruptedRequestError(str(error) or type(error).__name__) from error


class _Call:
    """The retry loop of one call."""

    def __init__(
        self, transport: Transport, request: Request, total_seconds: float, fail_fast: bool
    ) -> None:
        self._transport = transport
        self._home = transport.at_home()
        self._pool = transport.pool
        self._request = request
        self._fail_fast = fail_fast
        self._total_seconds = total_seconds
        self._deadline = asyncio.get_running_loop().time() + total_seconds
        # Set once an attempt may have taken effect. Only a definite outcome can override it.
        self._unknown: OutcomeUnknownError | None = None
        self._unconnected = 0  # consecutive attempts that could not connect
        self._attempts: dict[asyncio.Task[Response | ClientError], Endpoint] = {}  # in flight
        self._is_receiving = False  # a response has begun to arrive
        self._has_hedged = False
        # A rejection says nothing about other attempts of the same write, so it waits for them.
        self._rejection: Response | None = None

    async def run(self) -> Response:
        try:
            return await self._run()
        finally:
            for attempt in self._attempts:
                self._home.cancel(attempt)

    async def _run(self) -> Response:
        failed: ClientError | None = None
        while self._attempts or self._rejection is None:
            if not self._attempts and not self._start(is_first=failed is None):
                assert failed is not None
                raise self._unknown or failed
            done, _ = await asyncio.wait(
                self._attempts, timeout=self._hedge_seconds(), return_when=asyncio.FIRST_COMPLETED
            )
            if not done:
                self._hedge()
                continue
            attempt = done.pop()
            del self._attempts[attempt]
            outcome = attempt.result()
            if isinstance(outcome, Response):
                if not self._request.is_write or outcome.status in _APPLIED_STATUSES:
                    return outcome
                self._rejection = outcome
                if self._request.repeat is not Repeat.KEYED:
                    break
                continue
            failed = outcome
            if self._request.wait_seconds and not self._unconnected:
                self._fail_fast = False  # the address is right, so wait out the outage
            is_hopeless = self._unconnected >= len(self._pool) and not self._attempts
            if self._fail_fast and is_hopeless and not (self._unknown or self._rejection):
                raise failed
        if self._unknown is not None:
            raise self._unknown
        return self._rejection

    def _start(self, *, is_first: bool = False) -> bool:
        """Start an attempt on the best endpoint; return False if it is too late for that."""
        request, now = self._request, asyncio.get_running_loop().time()
        endpoint, wait_seconds = self._pool.pick(now, for_write=request.to_leader)
        wait_seconds = min(wait_seconds, request.retry_seconds or wait_seconds)
        needed_seconds = 0.0
        if self._has_hedged and request.repeat is Repeat.KEYED:
            # Giving up before the node does would turn a definite failure into an unknown outcome.
            needed_seconds = self._attempt_seconds() - _RESPONSE_GRACE_SECONDS / 2
        is_in_time = now + wait_seconds + needed_seconds < self._deadline
        if is_in_time or is_first:
            attempt = self._attempt(endpoint, wait_seconds if is_in_time else 0.0)
            self._attempts[asyncio.create_task(attempt)] = endpoint
        return is_in_time or is_first

    def _hedge_seconds(self) -> float | None:
        """Return how long to wait before starting another attempt, or None to start none."""
        request = self._request
        if self._rejection is not None:
            return None
        if request.retry_seconds is not None:
            return request.retry_seconds if len(self._attempts) < _URGENT_ATTEMPTS_MAX else None
        if (
            (request.is_write and request.repeat is not Repeat.KEYED)
            or request.wait_seconds
            or len(request.body or b"") > SMALL_BODY_BYTES
            or len(self._attempts) >= _ATTEMPTS_MAX
        ):
            return None
        return _HEDGE_SECONDS / 2 if self._has_hedged else _HEDGE_SECONDS

    def _hedge(self) -> None:
        silent = next(reversed(self._attempts.values()))
        is_backing_off = asyncio.get_running_loop().time() < silent.not_before
        if self._is_receiving or (is_backing_off and self._request.retry_seconds is None):
            return
        self._has_hedged = True
        self._pool.avoid(silent)
        self._transport.reconnect(silent)
        self._start()

    def _on_headers(self) -> None:
        self._is_receiving = True

    def _failed(self, endpoint: Endpoint, response: Response | None = None) -> None:
        self._is_receiving = False
        retry_after_seconds = 0.0 if response is None else response.retry_after_seconds()
        self._pool.failed(endpoint, asyncio.get_running_loop().time(), retry_after_seconds)
        if response is None or response.status != 429:  # new connections would add to an overload
            self._transport.reconnect(endpoint)

    async def _attempt(self, endpoint: Endpoint, wait_seconds: float) -> Response | ClientError:
        """Return a final response or a retryable error; raise an error that is not retryable."""
        if wait_seconds:
            await asyncio.sleep(wait_seconds)
        request = self._request
        left = max(0.001, self._deadline - asyncio.get_running_loop().time())
        try:
            response = await self._transport.once(
                endpoint.url, request, self._attempt_seconds(), left, self._on_headers
            )
        except NotSentError as error:
            self._unconnected += 1
            self._failed(endpoint)
            return UnreachableError(f"cannot connect to {error}")
        except InterruptedRequestError as error:
            self._unconnected = 0
            self._failed(endpoint)
            has_wrong_scheme = isinstance(error, WrongSchemeError)
            context = "" if has_wrong_scheme else f"{endpoint.url.origin()} did not respond: "
            lost = (
                OutcomeUnknownError(str(error))
                if request.is_write
                else UnreachableError(f"{context}{error}")
            )
            if has_wrong_scheme and len(self._pool) == 1:
                raise lost from None
            return self._record_unknown(lost) if isinstance(lost, OutcomeUnknownError) else lost
        self._unconnected = 0
        if not self._can_retry(response):
            self._pool.succeeded(endpoint)
            return response
        self._failed(endpoint, response)
        rejection = failure(response, is_write=request.is_write)
        if isinstance(rejection, OutcomeUnknownError):
            return self._record_unknown(rejection)
        return rejection

    def _attempt_seconds(self) -> float:
        """Return the timeout for one attempt, leaving time to retry on another endpoint."""
        wait_seconds = self._request.wait_seconds
        if self._request.repeat is Repeat.KEYED:  # constant, because the key covers it
            return max(self._total_seconds / 2, min(self._total_seconds, 1.0))
        left = max(0.001, self._deadline - asyncio.get_running_loop().time())
        if self._request.repeat is Repeat.NEVER or len(self._pool) == 1:
            return left
        return min(left, wait_seconds + max((left - wait_seconds) / 2, 0.25))

    def _record_unknown(self, error: OutcomeUnknownError) -> OutcomeUnknownError:
        if self._request.repeat is Repeat.NEVER:
            raise error
        self._unknown = error
        return error

    def _can_retry(self, response: Response) -> bool:
        if response.status < 429:
            return False
        problem = response.problem()
        can_repeat = self._request.repeat is not Repeat.NEVER
        if problem is None:  # a proxy's error page says nothing about a write
            return can_repeat
        if problem.outcome == "unknown" and self._request.is_write:
            return can_repeat
        return problem.retryable


def new_key() -> str:
    """Generate a random Idempotency-Key."""
    return secrets.token_urlsafe(16)


def _payload(body: bytes | None) -> bytes | io.BytesIO | None:
    """Wrap a body over 1 MiB in a file object, so that aiohttp writes it in chunks."""
    return io.BytesIO(body) if body is not None and len(body) > 1 << 20 else body
