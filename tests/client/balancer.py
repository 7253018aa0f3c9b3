"""A load balancer in front of nodes, which can make any of them go silent."""

import asyncio
import itertools
from contextlib import asynccontextmanager, suppress

from yarl import URL


class Balancer:
    """Like a Kubernetes Service, it keeps each connection with the backend that it reached first.

    The connections of a silent backend stay open and deliver nothing, as with a frozen process.
    """

    def __init__(self, backends):
        self.backends = list(backends)  # for new connections, in turn
        self.silent = set()
        self.delayed = 0  # how many sends of clients have gone to a silent backend
        self.url = ""
        self._turns = itertools.count()
        self._handlers = set()

    async def _serve(self, reader, writer):
        self._handlers.add(asyncio.current_task())
        backend = self.backends[next(self._turns) % len(self.backends)]
        writers, pumps = [writer], []
        try:
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", URL(backend).port)
            writers.append(far_writer)
            pumps = [
                asyncio.create_task(self._pump(backend, reader, far_writer, is_request=True)),
                asyncio.create_task(self._pump(backend, far_reader, writer, is_request=False)),
            ]
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
        except (OSError, asyncio.CancelledError):
            pass
        finally:
            for pump in pumps:
                pump.cancel()
            for each in writers:
                each.close()
            self._handlers.discard(asyncio.current_task())

    async def _pump(self, backend, source, target, *, is_request):
        with suppress(OSError):
            while True:
                data = await source.read(1 << 16)
                if is_request and data and backend in self.silent:
                    self.delayed += 1
                while backend in self.silent:  # noqa: ASYNC110 - other threads change it
                    await asyncio.sleep(0.05)
                if not data:
                    return
                target.write(data)


@asynccontextmanager
async def balancer(*backends):
    made = Balancer(backends)
    async with await asyncio.start_server(made._serve, "127.0.0.1", 0) as server:
        made.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            yield made
        finally:
            server.close()
            for handler in made._handlers:
                handler.cancel()
            await asyncio.gather(*made._handlers, return_exceptions=True)
