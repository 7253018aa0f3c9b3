"""One fast-path request, from its headers to the bytes of its response, without a task.

Parsing, authorization and responses use the same functions as the aiohttp path
(`raftkv.server.http.keys`). If those reject a request, or it needs more than one call to the node,
`Exchanges.create` returns None and the request goes to aiohttp untouched.
"""

import logging
import re
import time
from collections.abc import Callable
from email.utils import formatdate
from functools import lru_cache, partial
from http import HTTPStatus
from math import inf
from time import perf_counter
from typing import Final, NamedTuple, NoReturn, override

from raftkv.kv.commands import Once, Put, encode_command
from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.kv.outcomes import Item, Outcome, Written
from raftkv.node.events import (
    Consistency,
    Get,
    ReadRequest,
    ReadResult,
    Result,
    Stale,
    WriteRequest,
)
from raftkv.node.messages import Failure, RequestId
from raftkv.server.api.replies import Reading, reading
from raftkv.server.api.service import Done, Service
from raftkv.server.auth.access import ANONYMOUS, Caller, ReadKey, WriteKey
from raftkv.server.auth.audit import CLIENT_LEFT, AuditEvent
from raftkv.server.driver.driver import LINEARIZABLE, Driver, HowToRead
from raftkv.server.http.bodies import lease_text, text_of
from raftkv.server.http.fast.headers import Block
from raftkv.server.http.guards import fingerprint_of, once
from raftkv.server.http.keys import (
    Read,
    Write,
    WrittenBody,
    end_write,
    prepare_read,
    prepare_write,
    read_key,
    read_response,
    write_key,
    written_response,
)
from raftkv.server.http.parameters import key_of_path, parse_read_query
from raftkv.server.http.responses import EPOCH, encode
from raftkv.server.http.routes import Api
from raftkv.server.metrics import Metrics
from raftkv.server.problems import INTERNAL, ApiProblem, Refused
from raftkv.server.web.calls import Request, Response

_LOG: Final = logging.getLogger(__name__)

#: The metric labels: route and method.
Label = tuple[str, str]

_KEYS: Final = b"/v1/kv/"
_ONLY_TIMEOUT: Final = re.compile(rb"timeout=[0-9a-z.]{1,20}")
_GET: Final = ("/v1/kv/{key}", "GET")
_PUT: Final = ("/v1/kv/{key}", "PUT")


class Exchange:
    """A request that has been parsed and authorized."""

    __slots__ = (
        "body_bytes", "caller", "completed", "is_deferred", "key", "label", "left_seconds", "raw",
        "request_id", "started_at", "timeout_seconds",
    )  # fmt: skip

    is_write = False
    timeout_seconds: float  # only of a write

    def __init__(
        self, completed: Completed, label: Label, key: bytes, body_bytes: int, started_at: float
    ) -> None:
        self.completed = completed
        self.label = label
        self.key = key
        self.body_bytes = body_bytes  # the Content-Length
        self.started_at = started_at
        self.left_seconds = inf  # of the timeout, when a large body has got a permit
        self.request_id: RequestId = 0
        self.caller = ANONYMOUS
        #: The response, if it must wait for earlier ones, and whether it closes the connection.
        self.raw: tuple[bytes, bool] | None = None
        #: The result was large and could not be sent yet, so the read will be repeated.
        self.is_deferred = False

    def submit(self, driver: Driver, body: bytes) -> None:
        """Submit the request to the node."""
        raise NotImplementedError

    def _submit(self, driver: Driver, request: ReadRequest | WriteRequest) -> None:
        self.request_id = request.id
        driver.submit(request, partial(self.completed, self))

    def respond(self, service: Service, result: Result) -> Response:
        """Build the response from the node's result. Raises Refused."""
        raise NotImplementedError


#: Called with the node's result.
Completed = Callable[[Exchange, Result], None]


class PlainRead(Exchange):
    """`GET` of a key without options, except a timeout: linearizable, raw value."""

    __slots__ = ("how",)
    how: HowToRead

    @override
    def submit(self, driver: Driver, body: bytes) -> None:
        assert not body
        self._submit(driver, driver.read_request(Get(self.key), self.how, self.caller.authorize))

    @override
    def respond(self, service: Service, result: Result) -> Response:
        return _read_response(Read(self.key, self.how), result)


class AnyRead(Exchange):
    """Any other `GET` of a key, except a long poll."""

    __slots__ = ("parsed",)

    def __init__(self, completed: Completed, label: Label, parsed: Read, started_at: float) -> None:
        super().__init__(completed, label, parsed.key, 0, started_at)
        self.parsed = parsed

    @override
    def submit(self, driver: Driver, body: bytes) -> None:
        assert not body
        parsed = self.parsed
        request = driver.read_request(
            Get(parsed.key, parsed.revision), parsed.how, self.caller.authorize
        )
        self._submit(driver, request)

    @override
    def respond(self, service: Service, result: Result) -> Response:
        return _read_response(self.parsed, result)


class PlainPut(Exchange):
    """`PUT` of a key without options, except a timeout and an Idempotency-Key."""

    __slots__ = ("idempotency_key", "target")
    idempotency_key: bytes | None
    target: bytes

    is_write = True

    @override
    def submit(self, driver: Driver, body: bytes) -> None:
        put = Put(self.key, body)
        command: Put | Once = put
        if self.idempotency_key is not None:
            digest = fingerprint_of(b"PUT", self.target, body)
            command = once(put, self.idempotency_key, digest, self.caller)
        request = driver.write_request(
            encode_command(command), self.timeout_seconds, self.caller.authorize, self.left_seconds
        )
        self._submit(driver, request)

    @override
    def respond(self, service: Service, result: Result) -> Response:
        return written_response(self.key, service.done(_write_result(result)))


class AnyWrite(Exchange):
    """Any other write of a key, unless its lease must be authorized first."""

    __slots__ = ("write",)

    is_write = True

    def __init__(
        self, completed: Completed, label: Label, write: Write, body_bytes: int, started_at: float
    ) -> None:
        super().__init__(completed, label, write.command.key, body_bytes, started_at)
        self.write = write
        self.timeout_seconds = write.how.timeout_seconds

    @override
    def submit(self, driver: Driver, body: bytes) -> None:
        command = encode_command(self.write.complete(body))
        request = driver.write_request(
            command, self.write.how.timeout_seconds, self.caller.authorize, self.left_seconds
        )
        self._submit(driver, request)

    @override
    def respond(self, service: Service, result: Result) -> Response:
        return end_write(service, self.write, _write_result(result))


def _read_response(parsed: Read, result: Result) -> Response:
    assert isinstance(result, ReadResult | Stale | Failure), "the result of a read"
    return read_response(parsed, reading(result, parsed.how.consistency, ReadResult))


def _write_result(result: Result) -> Outcome | Failure:
    assert isinstance(result, Outcome | Failure), "the result of a write"
    return result


class ClientFacts(NamedTuple):
    """What a connection says about its client."""

    certified: str | None = None  # the common name in its certificate
    is_loopback: bool = False


class Exchanges:
    """Creates the exchanges of one listener, and renders their results."""

    def __init__(self, api: Api, metrics: Metrics) -> None:
        # The `perf_counter` time and the status of the last response.
        self.now = 0.0
        self.status = 0
        self.audits_writes = api.audit is not None and api.audit.has_writes
        self._api = api
        self._service = api.service
        self._driver = api.service.driver
        self._value_bytes_max = api.service.settings.value_bytes_max
        self._record_write = api.service.record_write
        self._observe = metrics.observe_request
        self._wire = Wire(api)

    def create(
        self, completed: Completed, line: re.Match[bytes], block: Block, client: ClientFacts
    ) -> Exchange | None:
        """Return an authorized exchange for these headers, to be submitted once it has its body.

        Return None if the request is not served here, or would be rejected.
        """
        method, target = line.groups()
        path, _, query = target.partition(b"?")
        if method == b"GET":
            is_plain = block.is_plain_read
        else:
            is_plain = method == b"PUT" and (block.is_plain_write or block.only_key is not None)
        how = _only_timeout(query) if is_plain and path.startswith(_KEYS) else None
        if how is None:
            return self._any(completed, method.decode(), target.decode(), block, client)
        try:
            key = path[len(_KEYS) :]
            if b"%" in key or not 0 < len(key) <= KEY_BYTES_MAX:
                key = key_of_path(key.decode())
            exchange: PlainRead | PlainPut
            if method == b"GET":
                exchange = PlainRead(completed, _GET, key, block.body_bytes, perf_counter())
                exchange.how = how
            else:
                exchange = PlainPut(completed, _PUT, key, block.body_bytes, perf_counter())
                exchange.idempotency_key, exchange.target = block.only_key, target
                exchange.timeout_seconds = how.timeout_seconds
            # Credentials matter on an open listener too, because users may be enabled meanwhile.
            callers, certified = self._api.callers, client.certified
            is_local = client.is_loopback and block.has_local_headers
            if block.credentials or certified is not None or not callers.is_open[is_local]:
                exchange.caller = Caller()
                callers.attach(exchange.caller, block.credentials, certified, is_local=is_local)
                exchange.caller.must_be_allowed((WriteKey if exchange.is_write else ReadKey)(key))
        except Refused:
            return None
        body_bytes_max = self._value_bytes_max if exchange.is_write else 0
        return exchange if block.body_bytes <= body_bytes_max else None

    def _any(
        self, completed: Completed, method: str, target: str, block: Block, client: ClientFacts
    ) -> Exchange | None:
        started_at = perf_counter()
        request = Request(method, target, block.headers, _no_body, certified=client.certified)
        request.is_local = client.is_loopback and block.has_local_headers
        try:
            route = self._api.admit(request)
            if route.handler is read_key:
                parsed = prepare_read(request)
                if block.body_bytes or parsed.wait_seconds is not None or parsed.revision:
                    return None
                if not _is_allowed(request):
                    return None
                read = AnyRead(completed, (route.path, method), parsed, started_at)
                read.caller = request
                return read
            if route.handler is not write_key:
                return None
            write = prepare_write(self._service, request)
        except Refused:
            return None
        limit = self._value_bytes_max if write.has_body else 0
        if block.body_bytes > limit or write.lease or write.how.may_redirect:
            return None
        if not _is_allowed(request):
            return None
        created = AnyWrite(completed, (route.path, method), write, block.body_bytes, started_at)
        created.caller = request
        return created

    def render(self, exchange: Exchange, result: Result) -> tuple[bytes, bool]:
        """Count the response, and return its bytes and whether it closes the connection."""
        self.now = now = perf_counter()
        if not self._wire.has_epoch:
            self._wire = Wire(self._api)
        closes = self._driver.draining_since is not None
        status = 200
        if type(exchange) is PlainRead and type(result) is ReadResult and result.item is not None:
            raw = self._wire.found(result, result.item, closes=closes)
        elif type(exchange) is PlainPut and type(result) is Written:
            self._record_write(result.revision)
            status = 201 if result.version == 1 else 200
            raw = self._wire.written(exchange.key, result, closes=closes)
        else:
            try:
                response = exchange.respond(self._service, result)
            except Refused as refused:
                response = self._api.failed(refused.problem)
            except Exception as error:  # noqa: BLE001 - as aiohttp does for its handlers
                log_bug(error)
                problem = ApiProblem(INTERNAL, "internal error; see the server's log")
                response, closes = self._api.failed(problem), True
            status = response.status
            raw = self._wire.response(response, closes=closes)
        self._observe(*exchange.label, status, now - exchange.started_at)
        self.status = status
        return raw, closes

    def record(self, exchange: Exchange, result: Result | None, peer: object) -> None:
        """Audit the last response. ``result`` is None if the client left before it."""
        audit = self._api.audit
        status = CLIENT_LEFT if result is None else self.status
        is_write = self.audits_writes and exchange.is_write
        if audit is None or not (is_write or status in (401, 403)):
            return
        path, method = exchange.label
        revision = None if isinstance(result, Failure) else getattr(result, "revision", None)
        audit.record(
            exchange.caller.who,
            str(peer[0]) if isinstance(peer, tuple) else None,
            AuditEvent(method, path, exchange.key, status, revision),
        )

    def refuse(self, exchange: Exchange, problem: ApiProblem) -> bytes:
        """Render the error for a request that never reached the node. It closes the connection."""
        response = self._api.failed(problem)
        self._observe(*exchange.label, response.status, perf_counter() - exchange.started_at)
        return self._wire.response(response, closes=True)


def _only_timeout(query: bytes) -> HowToRead | None:
    """Return the options of a query that has none but a valid timeout, or else None."""
    if not query:
        return LINEARIZABLE
    return _parse_timeout(query) if _ONLY_TIMEOUT.fullmatch(query) else None


@lru_cache(maxsize=256)
def _parse_timeout(query: bytes) -> HowToRead | None:
    try:
        return parse_read_query(query.decode())[0]
    except Refused:
        return None


def log_bug(error: Exception) -> None:
    _LOG.error("internal error while handling a request", exc_info=error)


async def _no_body(_bytes_max: int) -> NoReturn:
    raise AssertionError("the fast path reads the body itself")


def _is_allowed(request: Request) -> bool:
    """Fail closed: if the handler did not authorize, `Api.respond` reports an internal error."""
    return request.identify is None or request.is_allowed


# ---- bytes ----------------------------------------------------------------------------------

_CLOSE: Final = b"Connection: close\r\n"
_NO_BODY: Final = frozenset({204, 304})  # and no Content-Length


class Wire:
    """Serializes responses, with the same status, headers and body that aiohttp would send.

    The most common responses use templates. These are derived from a response that the regular
    functions built, so the two paths cannot drift apart.
    """

    def __init__(self, api: Api) -> None:
        self._common = api.common
        #: If not, the templates are outdated once the node has joined a cluster.
        self.has_epoch = EPOCH in self._common
        self._date_second = 0
        self._date = b""
        item = Item(b"k", b"", 1, 1, 1)
        found = Reading(ReadResult(item, 1), Consistency.LINEARIZABLE)
        self._found = self._template(
            read_response(Read(b"k"), found),
            {
                "X-RaftKV-Revision": b"%d",
                "ETag": b'"%d"',
                "X-RaftKV-Create-Revision": b"%d",
                "X-RaftKV-Mod-Revision": b"%d",
                "X-RaftKV-Version": b"%d",
                "X-RaftKV-Lease": b"%b",
            },
        )
        variable = {"ETag": b'"%d"', "X-RaftKV-Revision": b"%d"}
        created, replaced = (
            written_response(b"k", Done(Written(1, version), 1)) for version in (1, 2)
        )
        self._created = self._template(created, variable)
        self._replaced = self._template(replaced, variable)

    def _template(self, sample: Response, variable: dict[str, bytes]) -> bytes:
        """Build a format string for the ``variable`` headers, length, date, close and body."""
        headers = self._common | sample.headers
        assert variable.keys() <= headers.keys(), "a header was renamed"
        preamble = _status_line(sample.status) + "".join(
            f"{name}: {value}\r\n" for name, value in headers.items() if name not in variable
        )
        varied = b"".join(b"%b: %b\r\n" % (name.encode(), form) for name, form in variable.items())
        fixed = preamble.encode("utf-8").replace(b"%", b"%%")
        return fixed + varied + b"Content-Length: %d\r\nDate: %b\r\n%b\r\n%b"

    def found(self, result: ReadResult, item: Item, *, closes: bool) -> bytes:
        """Render a 200 with the raw value from a linearizable read."""
        value = item.value
        return self._found % (
            result.revision,
            item.mod_revision,
            item.create_revision,
            item.mod_revision,
            item.version,
            lease_text(item.lease).encode() if item.lease else b"0",
            len(value),
            self._date_line(),
            _CLOSE if closes else b"",
            value,
        )

    def written(self, key: bytes, outcome: Written, *, closes: bool) -> bytes:
        """Render a 200 or 201 for a stored ``key``."""
        revision = outcome.revision
        body = encode(WrittenBody(*text_of(key), revision, outcome.version))
        template = self._created if outcome.version == 1 else self._replaced
        return template % (
            revision,
            revision,
            len(body),
            self._date_line(),
            _CLOSE if closes else b"",
            body,
        )

    def response(self, response: Response, *, closes: bool) -> bytes:
        """Render any response that is not streamed."""
        status = response.status
        lines = [_status_line(status)]
        headers = self._common | response.headers
        lines += [f"{name}: {value}\r\n" for name, value in headers.items()]
        if status not in _NO_BODY:
            lines.append(f"Content-Length: {len(response.body)}\r\n")
        preamble = "".join(lines).encode("utf-8")
        close = _CLOSE if closes else b""
        return b"%bDate: %b\r\n%b\r\n%b" % (preamble, self._date_line(), close, response.body)

    def _date_line(self) -> bytes:
        now = int(time.time())
        if now != self._date_second:
            self._date_second = now
            self._date = formatdate(now, usegmt=True).encode("ascii")
        return self._date


def _status_line(status: int) -> str:
    return f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\n"
