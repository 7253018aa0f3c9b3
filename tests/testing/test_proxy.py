"""The fault proxy injects and counts the configured faults."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest

from raftkv.server.peers.connection import PREAMBLE, Hello, encode
from tests.support.links import Link, LinkFault, Links, around, everywhere
from tests.support.proxied_cluster import PeerProxy
from tests.support.timing import time_limit
from tests.support.waiting import until

pytestmark = pytest.mark.long  # tests only the test harness

NAMES = ("n1", "n2")
THERE: Link = ("n1", "n2")
BACK: Link = ("n2", "n1")
MESSAGE = b"0123456789" * 10


class Ends:
    """A proxied connection from member 1 (``n1``) to ``n2``."""

    def __init__(self) -> None:
        self.links = Links()
        self.sender: tuple[asyncio.StreamReader, asyncio.StreamWriter]
        self.node: tuple[asyncio.StreamReader, asyncio.StreamWriter]

    async def connect(self, stack: AsyncExitStack) -> None:
        """Connect before the proxy has identified member 1."""
        loop = asyncio.get_running_loop()
        accepted: asyncio.Future[tuple[asyncio.StreamReader, asyncio.StreamWriter]]
        accepted = loop.create_future()
        server = await asyncio.start_server(
            lambda reader, writer: accepted.set_result((reader, writer)), "127.0.0.1", 0
        )
        names: dict[int, str] = {}
        proxy = PeerProxy("n2", server.sockets[0].getsockname()[1], names, links=self.links)
        await stack.enter_async_context(proxy)
        self.sender = await asyncio.open_connection("127.0.0.1", proxy.port)
        opening = PREAMBLE + b"".join(encode(Hello("c1", 1, 2, 0)))
        self.sender[1].write(opening)
        async with asyncio.timeout(time_limit(10)):
            self.node = await accepted
            assert await self.node[0].readexactly(len(opening)) == opening
        server.close()
        names[1] = "n1"

    async def say(self, link: Link) -> asyncio.StreamReader:
        """Send `MESSAGE` in one direction and return the receiving end."""
        (reader, _), (_, writer) = (
            (self.node, self.sender) if link == THERE else (self.sender, self.node)
        )
        writer.write(MESSAGE)
        await writer.drain()
        return reader

    async def done(self, kind: str, link: Link) -> None:
        """Wait until the fault has been applied to the link."""

        async def poll() -> bool:
            return self.links.done[kind, link] > 0

        await until(poll, 10.0, what=f"{kind} of {link}")


@pytest.fixture
async def ends() -> AsyncIterator[Ends]:
    ends = Ends()
    async with AsyncExitStack() as stack:
        await ends.connect(stack)
        yield ends
        for _, writer in (ends.sender, ends.node):
            writer.transport.abort()


@pytest.mark.parametrize("link", [THERE, BACK])
async def test_link_opened_before_identification_is_cut(ends: Ends, link: Link) -> None:
    ends.links.set_faults(around(["n1"], NAMES))
    reader = await ends.say(link)
    await ends.done("cut", link)
    assert not ends.links.done["cut", link[::-1]]
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(reader.read(1), 0.1)
    ends.links.heal()
    async with asyncio.timeout(time_limit(10)):
        assert await reader.readexactly(len(MESSAGE)) == MESSAGE


@pytest.mark.parametrize("link", [THERE, BACK])
@pytest.mark.parametrize(
    ("kind", "fault"),
    [
        ("delay", LinkFault(delay_seconds=0.001)),
        ("clog", LinkFault(clog_chance=1.0, clog_seconds=0.001)),
        ("thin", LinkFault(bytes_per_second=1_000_000)),
        ("slice", LinkFault(is_sliced=True)),
    ],
)
async def test_delays_do_not_change_the_data(
    ends: Ends, kind: str, fault: LinkFault, link: Link
) -> None:
    ends.links.set_faults({link: fault})
    reader = await ends.say(link)
    async with asyncio.timeout(time_limit(10)):
        assert await reader.readexactly(len(MESSAGE)) == MESSAGE
    assert ends.links.effects() == {kind: ends.links.done[kind, link]}


@pytest.mark.parametrize("link", [THERE, BACK])
async def test_one_bit_of_a_chunk_is_flipped(ends: Ends, link: Link) -> None:
    ends.links.set_faults(everywhere(LinkFault(flip_chance=1.0), NAMES))
    reader = await ends.say(link)
    async with asyncio.timeout(time_limit(10)):
        heard = await reader.readexactly(len(MESSAGE))
    flipped = int.from_bytes(heard, "big") ^ int.from_bytes(MESSAGE, "big")
    # A chunk is the result of one read, usually the whole message.
    assert flipped.bit_count() == ends.links.done["flip", link] > 0


@pytest.mark.parametrize("link", [THERE, BACK])
async def test_connection_is_reset_within_a_chunk(ends: Ends, link: Link) -> None:
    ends.links.set_faults({link: LinkFault(reset_chance=1.0)})
    reader = await ends.say(link)
    await ends.done("reset", link)
    heard = b""
    async with asyncio.timeout(time_limit(10)):
        try:
            while chunk := await reader.read(len(MESSAGE)):
                heard += chunk
        except ConnectionResetError:
            pass
    assert len(heard) < len(MESSAGE)
    assert MESSAGE.startswith(heard)


async def test_direction_without_faults_is_unaffected(ends: Ends) -> None:
    ends.links.set_faults({BACK: LinkFault(is_cut=True)})
    reader = await ends.say(THERE)
    async with asyncio.timeout(time_limit(10)):
        assert await reader.readexactly(len(MESSAGE)) == MESSAGE
    assert not ends.links.done
