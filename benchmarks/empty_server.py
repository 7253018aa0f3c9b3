"""`python -m benchmarks.empty_server PORT`: a no-op server to measure the load generator.

It counts requests by their blank lines, so it works only with `benchmarks.open_loop`.
"""

import asyncio
import sys
from typing import Final, cast

import uvloop
from typing_extensions import override

_RESPONSE: Final = b'HTTP/1.1 200 OK\r\nETag: "1"\r\nContent-Length: 2\r\n\r\n{}'


class _Empty(asyncio.Protocol):
    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not subclass asyncio's.
        self._transport = cast("asyncio.Transport", transport)

    @override
    def data_received(self, data: bytes) -> None:
        if count := data.count(b"\r\n\r\n"):
            self._transport.write(_RESPONSE * count)


async def _serve(port: int) -> None:
    loop = asyncio.get_running_loop()
    server = await loop.create_server(_Empty, "127.0.0.1", port)
    print("ready", flush=True)
    await server.serve_forever()


if __name__ == "__main__":
    uvloop.run(_serve(int(sys.argv[1])))
