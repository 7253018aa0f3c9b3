"""A reverse proxy that serves a node under a path, as an ingress does."""

from contextlib import AsyncExitStack, suppress

import aiohttp
from aiohttp import web
from yarl import URL

from tests.support.ports import free_port

_HOP_BY_HOP = {"connection", "keep-alive", "transfer-encoding"}


class PathProxy:
    """Removes ``path`` from each request, keeps its `Host`, and streams the response."""

    def __init__(self, node_url, path):
        self._node_url, self._path, self._port = node_url, path, free_port()
        self.url = f"http://127.0.0.1:{self._port}{path}"
        #: The targets of the requests outside the path, which got 404.
        self.outside = []

    async def __aenter__(self):
        self._cleanup = AsyncExitStack()
        self._session = await self._cleanup.enter_async_context(
            aiohttp.ClientSession(auto_decompress=False, timeout=aiohttp.ClientTimeout())
        )
        runner = web.ServerRunner(web.Server(self._forward, handler_cancellation=True))
        await runner.setup()
        self._cleanup.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", self._port).start()
        return self

    async def __aexit__(self, *_):
        await self._cleanup.aclose()

    async def _forward(self, request):
        if not request.raw_path.startswith(self._path):
            self.outside.append(request.raw_path)
            return web.Response(status=404)
        url = URL(f"{self._node_url}/{request.raw_path.removeprefix(self._path)}", encoded=True)
        async with self._session.request(
            request.method,
            url,
            headers=_end_to_end(request.headers),
            data=await request.read() or None,
            allow_redirects=False,
        ) as upstream:
            response = web.StreamResponse(
                status=upstream.status, headers=_end_to_end(upstream.headers)
            )
            with suppress(ConnectionResetError):  # the page abandons requests, such as a watch
                await response.prepare(request)
                async for data in upstream.content.iter_any():
                    await response.write(data)
            return response


def _end_to_end(headers):
    return [(name, value) for name, value in headers.items() if name.lower() not in _HOP_BY_HOP]
