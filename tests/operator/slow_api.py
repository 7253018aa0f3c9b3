"""An API server that holds selected requests, and a clock that skips the wait."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from unittest.mock import patch

from aiohttp import web
from aiohttp.test_utils import TestServer
from aiohttp.typedefs import Handler
from kubernetes.aio.client import Configuration

from raftkv_operator.kube.api_client import ApiClient
from tests.operator.fake_kubernetes import FakeKubernetes


class Held:
    """A request that waits, as it does for an admission webhook."""

    def __init__(self) -> None:
        self.is_released = False
        self.is_abandoned = False  # the client closed the connection, so it never takes effect
        self._release = asyncio.Event()

    def release(self) -> None:
        self.is_released = True
        self._release.set()

    async def wait(self) -> None:
        try:
            await self._release.wait()
        except asyncio.CancelledError:
            self.is_abandoned = True
            raise


class SlowApi:
    access: ApiClient

    def __init__(self) -> None:
        self.kubernetes = FakeKubernetes()
        self.is_slow: Callable[[web.Request], bool] = lambda _request: False
        self.held: list[Held] = []
        self.skipped_seconds = 0.0

    @web.middleware
    async def hold(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if self.is_slow(request):
            await request.read()
            self.held.append(Held())
            await self.held[-1].wait()
        return await handler(request)

    async def skip(self, seconds: float) -> None:
        """Advance the monotonic clock, and let the timers that are due take effect."""
        self.skipped_seconds += seconds
        for _ in range(10):
            await asyncio.sleep(0)


@asynccontextmanager
async def slow_api() -> AsyncIterator[SlowApi]:
    api = SlowApi()
    app = api.kubernetes.build_app()
    app.middlewares.append(api.hold)
    monotonic = time.monotonic
    with patch.object(time, "monotonic", lambda: monotonic() + api.skipped_seconds):
        async with TestServer(app) as server:
            api.access = ApiClient(Configuration(host=str(server.make_url("")).rstrip("/")))
            yield api
