"""A TCP proxy on loopback, which applies the faults of `Links`.

    async with Proxy(node.url) as proxy, Client(proxy.url) as client:
        proxy.links.cut(CLIENT, node.url)

Bytes are delayed, held or corrupted, and connections are reset. As in TCP, a live connection never
drops bytes. Two subclasses read the traffic: see `proxied_cluster` and `http_relay`.
"""

import asyncio
import socket
import struct
from contextlib import asynccontextmanager, suppress
from time import perf_counter

from tests.support.links import Links

#: In a link, the name of whatever connects to a proxy. A target's name is its URL.
CLIENT = "client"
CHUNK_BYTES = 64 << 10
_DELAYED_CHUNKS_MAX = 1000
# Only this many bytes of a chunk are sent singly; otherwise nothing would get through in time.
_SLICED_BYTES = 64


class Proxy:
    """Like a Kubernetes Service, it passes each new connection to the next of its ``targets``."""

    def __init__(self, *targets, port=0, links=None):
        self.targets = list(targets)  # URLs or HOST:PORT, on loopback
        self.port = port
        self.links = links or Links()
        self.accepted_count = 0
        self.connections = set()

    @property
    def url(self):
        return f"http://127.0.0.1:{self.port}"

    async def __aenter__(self):
        self._loop = asyncio.get_running_loop()
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", self.port)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_):
        self._server.close()
        await self._disconnect()

    def disconnect(self):
        """Drop all open connections. Call it from another thread than the proxy's."""
        asyncio.run_coroutine_threadsafe(self._disconnect(), self._loop).result()

    async def _disconnect(self):
        while connections := list(self.connections):
            for connection in connections:
                connection.cancel()
            await asyncio.wait(connections)

    def _accept(self, reader, writer):
        target = self.targets[self.accepted_count % len(self.targets)]
        self.accepted_count += 1

        async def serve():
            with suppress(OSError, EOFError):
                await self.forward(reader, writer, target)

        connection = asyncio.create_task(serve())
        self.connections.add(connection)
        connection.add_done_callback(lambda _: writer.transport.abort())
        connection.add_done_callback(self.connections.discard)

    async def forward(self, reader, writer, target):
        """Serve one connection."""
        async with connect(target) as far:
            await self.join((reader, writer), far, lambda: (CLIENT, target))

    async def join(self, near, far, link):
        """Pass data both ways until one end closes. ``link()`` names the near and the far end."""
        there, back = asyncio.Queue(_DELAYED_CHUNKS_MAX), asyncio.Queue(_DELAYED_CHUNKS_MAX)
        work = (
            self._receive(near[0], there, link),
            self._deliver(there, far[1]),
            self._receive(far[0], back, lambda: link()[::-1]),
            self._deliver(back, near[1]),
        )
        tasks = [asyncio.create_task(each) for each in work]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _receive(self, reader, queue, link):
        while data := await reader.read(CHUNK_BYTES):
            await queue.put((data, link(), perf_counter()))
            # Only a delay needs data in flight. Every other fault pushes back on the sender.
            if not self.links.fault_of(link()).delay_seconds:
                await queue.join()
        await queue.join()
        await self.links.wait_while_cut(link(), has_data=False)

    async def _deliver(self, queue, writer):
        random, done = self.links.random, self.links.done
        writer.transport.set_write_buffer_limits(0)  # so that closing loses nothing
        while True:
            data, link, received_at = await queue.get()
            await self.links.wait_while_cut(link)
            fault = self.links.fault_of(link)
            if fault.delay_seconds:
                done["delay", link] += 1
                await asyncio.sleep(received_at + fault.delay_seconds - perf_counter())
            if random.random() < fault.clog_chance:
                done["clog", link] += 1
                await asyncio.sleep(fault.clog_seconds)
            if fault.bytes_per_second:
                done["thin", link] += 1
                await asyncio.sleep(len(data) / fault.bytes_per_second)
            if random.random() < fault.flip_chance:
                done["flip", link] += 1
                data = bytearray(data)
                data[random.randrange(len(data))] ^= 1 << random.randrange(8)
            if random.random() < fault.reset_chance:
                done["reset", link] += 1
                writer.write(data[: len(data) // 2])
                await writer.drain()
                _reset(writer)
                return
            if fault.is_sliced:
                done["slice", link] += 1
                for place in range(min(len(data), _SLICED_BYTES)):
                    writer.write(data[place : place + 1])
                    await asyncio.sleep(0)
                data = data[_SLICED_BYTES:]
            writer.write(data)
            await writer.drain()
            queue.task_done()


@asynccontextmanager
async def connect(target):
    """Yield the reader and the writer of a new connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", int(target.rpartition(":")[2]))
    try:
        yield reader, writer
    finally:
        writer.transport.abort()


def _reset(writer):
    """Close with a RST, discarding any data that the peer has not read."""
    sock = writer.get_extra_info("socket")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()
