"""What the tests of several commands ask a real node."""

import asyncio
import signal
import sys

from click.testing import CliRunner, Result

from raftkv.cli.main import main
from raftkv.client import Client
from tests.support.http_relay import Fault, in_turn


def keys_of(node):
    return [item["key"] for item in node.json("GET", "/v1/kv")["items"]]


def writes_to(node):
    return [request for request in node.relay.requests if request.method != "GET"]


def restore_signals():
    """For `preexec_fn`: background jobs inherit SIGINT as ignored, and `nohup` ignores SIGHUP."""
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)


class _Recording(Fault):
    """Leaves a response as it is, and keeps its body."""

    def __init__(self):
        super().__init__()
        self.body = bytearray()

    def apply(self, response):
        self.body[:] = response.partition(b"\r\n\r\n")[2]
        return response, False


def record_response(node):
    """Return a buffer that receives the body of the next response."""
    recording = _Recording()
    node.relay.faults = in_turn(recording)
    return recording.body


RAFTKV = (sys.executable, "-m", "raftkv")


def raftkv(*arguments: object, stdin: str | bytes | None = None) -> Result:
    return CliRunner().invoke(main, list(map(str, arguments)), input=stdin, catch_exceptions=False)


def apply(text: str, *options: str) -> Result:
    return raftkv("apply", "-", "--prefix", "app", "--format", "yaml", *options, stdin=text)


def store(node, items):
    async def write():
        async with Client(node.direct_url, timeout_seconds=60) as client:
            await asyncio.gather(*(client.put(key, value) for key, value in items.items()))

    asyncio.run(write())
