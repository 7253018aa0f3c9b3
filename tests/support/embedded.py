"""Real nodes inside the test's process, for tests of the client and the command line.

A node has its own thread and event loop, so blocking and async tests use it in the same way:

    with embedded_node() as node:
        node.relay.faults = in_turn(Fault(after=True))  # the first response is lost
        with SyncClient(node.url) as client:
            client.increment("n")
        assert node.get("n") == b"1"
"""

import asyncio
import json
import os
import shutil
import ssl
import sys
import tempfile
import threading
from base64 import b64decode
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from urllib.parse import quote

import psutil
import uvloop
from click.testing import CliRunner

from raftkv.cli.main import main
from raftkv.kv.prefetch import Urgency
from raftkv.lmdb_store import page_cache
from raftkv.server.config.flags import parse_flags
from raftkv.server.config.settings import resolve
from raftkv.server.process.lifecycle import NodeProcess
from raftkv.server.process.logs import LogContext
from raftkv.storage.layout import WAL
from tests.support.http_relay import HttpRelay
from tests.support.ports import free_port
from tests.support.timing import time_limit

_WAIT_SECONDS = time_limit(60)
_POLL_SECONDS = 0.002


class _EmbeddedProcess(NodeProcess):
    """All of a node, except what belongs to a process: signals, the collector and the watchdog."""

    def __init__(self, settings):
        super().__init__(settings, LogContext(settings.name))
        self._engines._catches_faults = False
        self._page_cache = self._driver._page_cache
        self._page_cache._run = self._prefetch_until_exit

    def _prefetch_until_exit(self):
        with suppress(SystemExit):
            page_cache.PageCache._run(self._page_cache)

    def _handle_signals(self):
        pass

    def _tune_gc(self):
        pass

    def _watch_loop(self):
        pass

    async def _close(self):
        """Also release the threads and the log's file, which a process keeps until it exits."""
        self._listeners.close()  # ends the watches, as a drain would
        await super()._close()
        for _ in range(page_cache._THREADS):
            self._page_cache.prefetch(lambda _reader: (), Urgency.SCRUB, done=sys.exit)
        for file in psutil.Process().open_files():
            if Path(file.path).is_relative_to(self._settings.flags.data.resolve() / WAL):
                os.close(file.fd)


class EmbeddedNode:
    """A running node. Clients reach it at `url`, through a relay that can inject faults.

    The methods bypass both the relay and the client under test. ``flags`` are fields of `Flags`.
    """

    def __init__(self, directory, name="n1", **flags):
        self.port, peer_port = free_port(), flags.pop("peer_port", None) or free_port()
        self.relay = HttpRelay(self.port)
        self.headers = {}  # for the requests of this object, such as a token
        self._flags = {
            "id": name,
            "data": directory / name,
            "runtime_dir": directory,
            "addr": f"127.0.0.1:{self.port}",
            "peer_addr": f"127.0.0.1:{peer_port}",
            "peers": f"{name}=127.0.0.1:{peer_port}",
            **flags,
        }
        self._has_tls = "tls_cert" in flags

    @property
    def url(self):
        """The relay's URL, or the node's own if it has TLS, which the relay cannot read."""
        return self.direct_url if self._has_tls else self.relay.url

    @property
    def direct_url(self):
        return f"{'https' if self._has_tls else 'http'}://127.0.0.1:{self.port}"

    def call(self, method, target, body=None, headers=None):
        """Return the status and the body of the response. A dict is sent as JSON."""
        if isinstance(body, dict):
            body, headers = json.dumps(body), {"Content-Type": "application/json"} | (headers or {})
        if self._has_tls:
            connection = HTTPSConnection(
                "127.0.0.1",
                self.port,
                timeout=_WAIT_SECONDS,
                context=ssl._create_unverified_context(),
            )
        else:
            connection = HTTPConnection("127.0.0.1", self.port, timeout=_WAIT_SECONDS)
        with closing(connection):
            connection.request(method, target, body, self.headers | (headers or {}))
            response = connection.getresponse()
            return response.status, response.read()

    def json(self, method, target, body=None):
        """Return the parsed response to a request that must succeed."""
        status, content = self.call(method, target, body)
        assert status < 300, content
        return json.loads(content)

    def put(self, key, value):
        """Return the revision of the write."""
        return self.json("PUT", f"/v1/kv/{quote(key)}", value)["revision"]

    def get(self, key):
        status, value = self.call("GET", f"/v1/kv/{quote(key)}")
        assert status in (200, 404), value
        return value if status == 200 else None

    def values(self):
        """Return all keys and values, as bytes."""
        found = self.json("POST", "/v3/kv/range", {"key": "AA==", "range_end": "AA=="})
        return {
            b64decode(each["key"]): b64decode(each.get("value", ""))
            for each in found.get("kvs", ())
        }

    @property
    def revision(self):
        return self.json("GET", "/v1/kv?count_only=true")["revision"]

    def add_relay(self):
        """Return another relay to this node, which a client takes for a second endpoint."""
        return self._in_loop(self._relays.enter_async_context(HttpRelay(self.port)))

    def start(self):
        """Start the node, also after `stop`. It is not ready yet."""
        self._in_loop(self._start())

    def stop(self):
        """Stop the node without a drain. The relay stays, and drops its connections."""
        self._in_loop(self._stop())

    def restart_empty(self, *, restoring=None):
        """Come back as a new cluster at the same address, like a container without a volume."""
        self.stop()
        flags = self._flags
        shutil.rmtree(flags["data"])
        if restoring is not None:
            arguments = [
                "restore",
                str(restoring),
                "--id",
                flags["id"],
                "--data",
                str(flags["data"]),
            ]
            arguments += ["--peer-url", flags["peer_addr"], "--client-url", self.url]
            assert CliRunner().invoke(main, arguments, catch_exceptions=False).exit_code == 0
        self.start()
        self.wait_ready()

    def wait_ready(self):
        self._in_loop(self._wait_ready())

    def __enter__(self):
        self._loop = uvloop.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="node", daemon=True)
        self._thread.start()
        self._relays, self._running = AsyncExitStack(), None
        self._in_loop(self._relays.enter_async_context(self.relay))
        self.start()
        return self

    def __exit__(self, *_):
        try:
            self._in_loop(self._relays.aclose())
            self.stop()
            self._in_loop(self._loop.shutdown_default_executor())
        finally:
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    def _in_loop(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(_WAIT_SECONDS)

    async def _start(self):
        flags = parse_flags(**{"advertise_client": self.url} | self._flags)
        self._process = _EmbeddedProcess(resolve(flags, "localhost"))
        self._running = asyncio.create_task(self._process.run())

    async def _stop(self):
        running, self._running = self._running, None
        if running is None:
            return
        has_failed = running.done()
        running.cancel()
        await asyncio.wait([running])
        if has_failed:
            raise AssertionError(f"the node stopped by itself with code {running.result()}")

    async def _wait_ready(self):
        while True:
            if self._running.done():
                await self._stop()
            with suppress(OSError):
                if (await asyncio.to_thread(self.call, "GET", "/readyz"))[0] == 200:
                    return
            await asyncio.sleep(_POLL_SECONDS)


@contextmanager
def embedded_cluster(size, **flags):
    """Yield the nodes of a new cluster, once all are ready."""
    ports = {f"n{number}": free_port() for number in range(1, size + 1)}
    flags.setdefault("peers", ",".join(f"{name}=127.0.0.1:{port}" for name, port in ports.items()))
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        nodes = [
            stack.enter_context(EmbeddedNode(Path(directory), name, peer_port=port, **flags))
            for name, port in ports.items()
        ]
        for node in nodes:
            node.wait_ready()
        yield nodes


@contextmanager
def embedded_node(**flags):
    """Yield a new cluster's only node, once it is ready."""
    with embedded_cluster(1, **flags) as (node,):
        yield node
