"""A TCP proxy that injects network faults between nodes.

Each node advertises a proxy port instead of its own. The proxy identifies the sender from a
connection's first frame (`Hello` or `Probe`), so each *direction* can have its own faults. Bytes
are delayed, held or corrupted, and connections are reset. As in TCP, a live connection never drops
bytes.
"""

import asyncio
import socket
import struct
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import cast

from raftkv.server.peers.connection import FrameReader, Hello, ProtocolError, decode_opening

_CHUNK_BYTES = 64 << 10
# Only this many bytes of a chunk are sent singly; otherwise nothing would get through in time.
_SLICED_BYTES = 64

#: The names of the sending and the receiving node.
Link = tuple[str, str]


@dataclass(frozen=True)
class Fault:
    """The faults of one direction."""

    is_cut: bool = False  # hold all data, like a firewall that drops packets
    delay_seconds: float = 0.0  # per chunk
    clog_chance: float = 0.0  # chance that a chunk waits `clog_seconds`, as in a retransmission
    clog_seconds: float = 0.2
    reset_chance: float = 0.0  # chance of a reset in the middle of a chunk
    flip_chance: float = 0.0  # chance that one bit of a chunk is flipped
    is_sliced: bool = False  # a byte at a time
    bytes_per_second: int = 0  # 0 is unlimited


WELL = Fault()


def around(names: Iterable[str], among: Iterable[str]) -> dict[Link, Fault]:
    """Partition ``names`` from the others in both directions."""
    inside, nodes = set(names), list(among)
    return {
        (a, b): Fault(is_cut=True)
        for a in nodes
        for b in nodes
        if (a in inside) is not (b in inside)
    }


def everywhere(fault: Fault, among: Iterable[str]) -> dict[Link, Fault]:
    """Apply the same faults to every direction."""
    names = list(among)
    return {(a, b): fault for a in names for b in names if a != b}


@dataclass
class FaultProxy:
    """Forwards connections to the nodes' peer ports and applies ``faults``."""

    seed: int = 0
    faults: dict[Link, Fault] = field(default_factory=dict)
    #: member id -> name. Who is not known suffers nothing until it is: names are learned from
    #: nodes that are up, and their links are older.
    names: dict[int, str] = field(default_factory=dict)
    #: What was done to which link, for tests that must not pass because nothing happened.
    done: Counter[tuple[str, Link]] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        self._random = Random(self.seed)
        self._changed = asyncio.Event()
        self._servers: list[asyncio.Server] = []
        self._tasks: set[asyncio.Task[None]] = set()

    async def forward(self, name: str, port: int, target_port: int) -> None:
        """Listen at ``port`` for the node ``name``, whose own peer port is ``target_port``."""

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await self._serve(name, target_port, reader, writer)

        self._servers.append(await asyncio.start_server(serve, "127.0.0.1", port))

    async def close(self) -> None:
        for server in self._servers:
            server.close()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # ---- faults ----------------------------------------------------------------------------

    def set_faults(self, faults: dict[Link, Fault]) -> None:
        """Replace the current faults."""
        self.faults = faults
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    def heal(self) -> None:
        """Remove all faults and release held data."""
        self.set_faults({})

    def effects(self) -> Counter[str]:
        """Count the injected faults by kind, over all links."""
        total: Counter[str] = Counter()
        for (kind, _), count in self.done.items():
            total[kind] += count
        return total

    # ---- connections -----------------------------------------------------------------------

    async def _serve(
        self,
        name: str,
        target_port: int,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        task = cast("asyncio.Task[None]", asyncio.current_task())
        self._tasks.add(task)
        onward: asyncio.StreamWriter | None = None
        try:
            wait_started, sender = await self._introduction(reader)

            # Look it up per chunk, because most connections open before their members are
            # identified.
            def to_node() -> Link:
                return self.names.get(sender, ""), name

            def to_sender() -> Link:
                return name, self.names.get(sender, "")

            await self._pass(to_node)
            back, onward = await asyncio.open_connection("127.0.0.1", target_port)
            onward.write(wait_started)
            there = asyncio.create_task(self._pump(reader, onward, to_node))
            here = asyncio.create_task(self._pump(back, writer, to_sender))
            try:
                await asyncio.wait({there, here}, return_when=asyncio.FIRST_COMPLETED)
            finally:
                there.cancel()
                here.cancel()
                await asyncio.gather(there, here, return_exceptions=True)
        except (OSError, EOFError, ProtocolError, asyncio.CancelledError):
            pass  # the connection or the proxy was closed
        finally:
            self._tasks.discard(task)
            for each in (writer, onward):
                if each is not None:
                    each.transport.abort()

    async def _introduction(self, reader: asyncio.StreamReader) -> tuple[bytes, int]:
        """Read through the first frame, and return the bytes and the sender's ID."""
        wait_started, frames = b"", FrameReader(expects_preamble=True)
        while True:
            chunk = await reader.read(_CHUNK_BYTES)
            if not chunk:
                raise EOFError
            wait_started += chunk
            for body in frames.feed(chunk):
                opening = decode_opening(body)
                # Probes do not belong to any link.
                return wait_started, opening.sender if isinstance(opening, Hello) else 0

    async def _pass(self, direction: Callable[[], Link]) -> tuple[Fault, Link]:
        """Wait until the direction is not cut, then return it and its faults."""
        while (fault := self.faults.get(link := direction(), WELL)).is_cut:
            self.done["cut", link] += 1
            await self._changed.wait()
        return fault, link

    async def _pump(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        direction: Callable[[], Link],
    ) -> None:
        random = self._random
        with suppress(ConnectionError):
            while data := await reader.read(_CHUNK_BYTES):
                fault, link = await self._pass(direction)
                if fault is WELL:
                    writer.write(data)
                    await writer.drain()
                    continue
                wait_seconds = fault.delay_seconds
                if wait_seconds:
                    self.done["delay", link] += 1
                if random.random() < fault.clog_chance:
                    self.done["clog", link] += 1
                    wait_seconds += fault.clog_seconds
                if fault.bytes_per_second:
                    self.done["thin", link] += 1
                    wait_seconds += len(data) / fault.bytes_per_second
                if wait_seconds:
                    await asyncio.sleep(wait_seconds)
                if random.random() < fault.flip_chance:
                    self.done["flip", link] += 1
                    changed = bytearray(data)
                    changed[random.randrange(len(data))] ^= 1 << random.randrange(8)
                    data = bytes(changed)
                if random.random() < fault.reset_chance:
                    self.done["reset", link] += 1
                    writer.write(data[: len(data) // 2])
                    await writer.drain()
                    _reset(writer)
                    return
                if fault.is_sliced:
                    self.done["slice", link] += 1
                    for place in range(min(len(data), _SLICED_BYTES)):
                        writer.write(data[place : place + 1])
                        await asyncio.sleep(0)
                    data = data[_SLICED_BYTES:]
                writer.write(data)
                await writer.drain()


def _reset(writer: asyncio.StreamWriter) -> None:
    """Close with a RST, discarding any data that the peer has not read."""
    sock = writer.get_extra_info("socket")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()
