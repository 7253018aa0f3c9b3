"""A minimal client of etcd's API, built on `h2`, that connects through a real socket."""

import asyncio
from contextlib import asynccontextmanager

import h2.config
import h2.connection
import h2.events

from raftkv.server.etcd import rpc_pb2 as rpc
from tests.server.grpc.support import headers, message, messages
from tests.server.http.harness import SECONDS_MAX, serving


class RpcError(Exception):
    def __init__(self, code: int, text: str) -> None:
        super().__init__(code, text)
        self.code, self.text = code, text


class Stream:
    def __init__(self, client: Client, number: int, kind) -> None:
        self.client, self.number, self.kind = client, number, kind
        self.data, self.unsent = bytearray(), b""
        self.is_ending = False
        self.answers: asyncio.Queue = asyncio.Queue()
        self.status: asyncio.Future = asyncio.get_running_loop().create_future()

    def send(self, request) -> None:
        self.unsent += message(request.SerializeToString())
        self.pump()

    def end(self) -> None:
        self.is_ending = True
        self.pump()

    def pump(self) -> None:
        """Send as much as flow control allows."""
        h2 = self.client.h2
        while self.unsent and (size := min(16384, h2.local_flow_control_window(self.number))) > 0:
            h2.send_data(self.number, self.unsent[:size])
            self.unsent = self.unsent[size:]
        if self.is_ending and not self.unsent:
            self.is_ending = False
            h2.end_stream(self.number)
        self.client.flush()

    def cancel(self) -> None:
        self.client.h2.reset_stream(self.number, 8)
        self.client.flush()

    async def next(self):
        """Return the next response, or raise RpcError if the call has ended."""
        getting = asyncio.ensure_future(self.answers.get())
        async with asyncio.timeout(SECONDS_MAX):
            await asyncio.wait([getting, self.status], return_when=asyncio.FIRST_COMPLETED)
        if getting.done():
            return self.kind.FromString(getting.result())
        getting.cancel()
        self.status.result()
        raise RpcError(0, "the stream is over")

    def received(self, data: bytes) -> None:
        self.data += data
        while len(self.data) >= 5 + int.from_bytes(self.data[1:5] or b"\xff", "big"):
            size = 5 + int.from_bytes(self.data[1:5], "big")
            (one,) = messages(bytes(self.data[:size]))
            self.answers.put_nowait(one)
            del self.data[:size]


class Client(asyncio.Protocol):
    def __init__(self) -> None:
        self.h2 = h2.connection.H2Connection(h2.config.H2Configuration(client_side=True))
        self.streams: dict[int, Stream] = {}
        self.lost = asyncio.get_running_loop().create_future()

    def connection_made(self, transport) -> None:
        self.transport = transport
        self.h2.initiate_connection()
        self.flush()

    def connection_lost(self, exc) -> None:
        self.lost.set_result(None)
        for stream in self.streams.values():
            if not stream.status.done():
                stream.status.set_exception(RpcError(14, "the connection is lost"))
                stream.status.exception()

    def flush(self) -> None:
        self.transport.write(self.h2.data_to_send())

    def data_received(self, data: bytes) -> None:
        for event in self.h2.receive_data(data):
            stream = self.streams.get(getattr(event, "stream_id", None) or 0)
            match event:
                case h2.events.DataReceived():
                    stream.received(event.data)
                    size = event.flow_controlled_length
                    if size:
                        self.h2.acknowledge_received_data(size, event.stream_id)
                case h2.events.ResponseReceived() | h2.events.TrailersReceived():
                    told = {bytes(n).decode(): bytes(v).decode() for n, v in event.headers}
                    if "grpc-status" in told:
                        self._over(stream, int(told["grpc-status"]), told.get("grpc-message", ""))
                case h2.events.StreamReset() if not stream.status.done():
                    stream.unsent = b""
                    self._over(stream, 13, f"the stream was reset: {event.error_code!r}")
        for stream in self.streams.values():
            if stream.unsent:
                stream.pump()
        self.flush()

    def _over(self, stream: Stream, code: int, text: str) -> None:
        if code == 0:
            stream.status.set_result(None)
        else:
            stream.status.set_exception(RpcError(code, text))
            stream.status.exception()  # mark it as retrieved

    def open(self, path: str, kind, **metadata: str) -> Stream:
        """Open a call whose responses are of type ``kind``."""
        number = self.h2.get_next_available_stream_id()
        self.h2.send_headers(number, headers(path, **metadata))
        stream = self.streams[number] = Stream(self, number, kind)
        self.flush()
        return stream

    async def call(self, method: str, request, **metadata: str):
        """Make a unary call to a ``method`` such as ``KV/Range``."""
        name = type(request).__name__.removesuffix("Request")
        stream = self.open(f"/etcdserverpb.{method}", getattr(rpc, f"{name}Response"), **metadata)
        stream.send(request)
        stream.end()
        answer = await stream.next()
        async with asyncio.timeout(SECONDS_MAX):
            await stream.status
        return answer

    async def put(self, key: bytes, value: bytes = b"", token: str = "", **more):
        request = rpc.PutRequest(key=key, value=value, **more)
        return await self.call("KV/Put", request, **_metadata(token))

    async def get(self, key: bytes, end: bytes = b"", token: str = "", **more):
        request = rpc.RangeRequest(key=key, range_end=end, **more)
        return await self.call("KV/Range", request, **_metadata(token))

    async def delete(self, key: bytes, end: bytes = b"", token: str = "", **more):
        request = rpc.DeleteRangeRequest(key=key, range_end=end, **more)
        return await self.call("KV/DeleteRange", request, **_metadata(token))


def _metadata(token: str) -> dict[str, str]:
    return {"token": token} if token else {}


@asynccontextmanager
async def connected(port: int):
    loop = asyncio.get_running_loop()
    transport, client = await loop.create_connection(Client, "127.0.0.1", port)
    try:
        yield client
    finally:
        transport.close()


@asynccontextmanager
async def etcd(driver=None, **more):
    """Yield a client of a new listener. ``client.driver`` is the fake node behind it."""
    async with serving(driver, **more) as served, connected(served.port) as client:
        client.driver, client.served = served.driver, served
        yield client
