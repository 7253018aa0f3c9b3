"""Fuzz targets for client input: HTTP headers and bodies, and the parsers behind them."""

import asyncio
import re
from typing import Any, Final, cast

from multidict import CIMultiDict

from raftkv.server.api.service import Service
from raftkv.server.api.settings import ApiSettings, Listener
from raftkv.server.http.routes import ROUTES, Api
from raftkv.server.listener import create_server
from raftkv.server.metrics import Metrics
from raftkv.server.web.calls import Request
from tests.fuzz.support import Sink, Taken, must
from tests.server.http.fake_driver import FakeDriver

# The version is the request's own, also one that is refused.
_STATUS_LINE: Final = re.compile(rb"HTTP/[0-9]\.[0-9] [1-5][0-9][0-9] ")


async def _serve(content: bytes, step: int) -> bytes:
    server = create_server(
        Listener.CLIENT | Listener.ADMIN,
        Service(FakeDriver(), ApiSettings(node_name="n1", linger_seconds=0.0), Metrics()),
        host="127.0.0.1",
        tokens=None,
    )
    # The first protocol may hand the connection over to another.
    sink = Sink()
    sink.protocol = server()
    sink.protocol.connection_made(sink)
    is_lost = False

    def now() -> asyncio.Protocol:
        return cast("asyncio.Protocol", sink.get_protocol())

    def lose() -> None:
        nonlocal is_lost
        if not is_lost:
            is_lost = True
            asyncio.get_running_loop().call_soon(now().connection_lost, None)

    sink.closed = lose
    for start in range(0, len(content), step):
        if sink.is_closed:
            break
        now().data_received(content[start : start + step])
        if start % (16 * step) == 0:
            await asyncio.sleep(0)
    # A few loop turns are enough, because nothing here waits for anything else.
    for _ in range(30):
        await asyncio.sleep(0)
    if not sink.is_closed:
        now().eof_received()
        sink.close()
    for _ in range(3):
        await asyncio.sleep(0)
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)
    return bytes(sink.written)


def http_head(data: bytes) -> None:
    """Feed a client connection. The response must be valid HTTP, and never a server error."""
    taken = Taken(data)
    step = taken.number(1) + 1
    with asyncio.Runner() as runner:
        runner.get_loop().set_exception_handler(_raise_later)
        _UNHANDLED.clear()
        written = runner.run(_serve(taken.rest[:4096], step))
    assert not _UNHANDLED, _UNHANDLED
    assert not written or _STATUS_LINE.match(written), written[:100]
    assert b'"code":"internal"' not in written, written
    assert b" 500 " not in written[:40]


_UNHANDLED: Final[list[str]] = []


def _raise_later(_loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    _UNHANDLED.append(repr(context))


async def _answer_all(query: str, headers: CIMultiDict[str], body: bytes) -> None:
    """Send the input to every route, and abandon calls that still wait after a few turns."""

    async def read_body(_limit: int) -> bytes:
        return body

    service = Service(FakeDriver(), ApiSettings(node_name="n1"), Metrics())
    api = Api(Listener.CLIENT | Listener.ADMIN, service, must_be_local=True)
    for route in ROUTES:
        path = route.path.format(
            key="a", base64url="YQ", name="a", id="00000000000000ab", file="app.js"
        )
        request = Request(route.method, f"{path}?{query}", headers, read_body)
        call = asyncio.ensure_future(api.respond(request))
        for _ in range(10):
            if call.done():
                break
            await asyncio.sleep(0)
        if not call.done():
            call.cancel()
            await asyncio.wait((call,))
        else:
            must(call.result().status < 500)
    service.watches.close()
    await asyncio.sleep(0)


def json_body(data: bytes) -> None:
    """Every JSON body is either accepted or rejected with a specific error."""
    for query in ("", "token=1", "op=append"):
        asyncio.run(_answer_all(query, CIMultiDict(), data))


def http_target(data: bytes) -> None:
    """Every target, query and header value is either accepted or rejected with a specific error."""
    text = Taken(data).rest.decode("utf-8", "surrogateescape")
    query, _, value = text.partition("\n")
    headers = CIMultiDict[str](
        [
            (name, value)
            for name in (
                *("If-Match", "If-None-Match", "Idempotency-Key", "X-RaftKV-Fence"),
                *("Last-Event-ID", "Accept", "Accept-Encoding", "Authorization"),
            )
        ]
    )
    asyncio.run(_answer_all(query, CIMultiDict(), b""))
    asyncio.run(_answer_all("", headers, b""))
