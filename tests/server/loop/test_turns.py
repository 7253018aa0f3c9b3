"""The order of a turn, and what connections do before and after it."""

import asyncio

import pytest

from raftkv.server.loop.turns import Turns
from tests.server.http.fake_driver import FakeDriver
from tests.server.http.harness import serving
from tests.support.waiting import until

BOTH_LOOPS = True

HOST = b" HTTP/1.1\r\nHost: localhost\r\n"
GET = b"GET /v1/kv/a" + HOST + b"\r\n"


class Trail(list):
    """Turns that record their steps."""

    def __init__(self):
        self.turns = Turns(lambda: self.append("node"))

    def add(self, step):
        return lambda: self.append(step)


async def test_input_is_processed_before_the_node_runs_and_output_after():
    trail = Trail()

    def take():
        trail.append("take")
        trail.turns.request()  # as every request does
        trail.turns.after(trail.add("write"))

    trail.turns.before(take)
    trail.turns.before(take)
    assert trail == []
    await asyncio.sleep(0)
    assert trail == ["take", "take", "node", "write", "write"]
    await asyncio.sleep(0)
    assert len(trail) == 5, "one turn was enough"


async def test_input_during_a_turn_gets_the_next_one():
    trail = Trail()
    trail.turns.before(lambda: trail.turns.before(trail.add("second")))
    await asyncio.sleep(0)
    assert trail == ["node"]
    await asyncio.sleep(0)
    assert trail == ["node", "second", "node"]


async def test_write_outside_a_turn_needs_no_turn():
    trail = Trail()
    trail.turns.after(trail.add("write"))
    await asyncio.sleep(0)
    assert trail == ["write"]


@pytest.fixture
def late_turns(monkeypatch):
    """A driver whose turns run under the test's control."""
    driver = FakeDriver()
    waiting = []

    class Late:
        def before(self, take):
            waiting.append(take)

        def after(self, write):
            asyncio.get_running_loop().call_soon(write)

    driver.turns = Late()

    def turn():
        takes = waiting.copy()
        waiting.clear()
        for take in takes:
            take()

    driver.waiting_for_turn = waiting
    driver.turn = turn
    return driver


async def test_connection_waiting_for_its_turn_is_not_idle(late_turns):
    async with serving(late_turns) as served, served.connect() as raw:
        raw.send(GET)
        await until(lambda: late_turns.waiting_for_turn)
        (connection,) = served.server._fast.connections
        assert not connection.is_idle
        assert not late_turns.reads
        late_turns.turn()
        assert (await raw.answer()).status == 404
        await until(lambda: connection.is_idle)


async def test_input_received_before_shutdown_is_served(late_turns):
    async with serving(late_turns) as served, served.connect() as raw:
        raw.send(GET)
        await until(lambda: late_turns.waiting_for_turn)
        ending = asyncio.create_task(served.server.shutdown(5.0))
        assert (await raw.answer()).status == 404
        assert await raw.until_closed() == b""
        await ending


async def test_client_that_left_before_the_turn_submits_nothing(late_turns):
    async with serving(late_turns) as served:
        async with served.connect() as raw:
            raw.send(GET)
            await until(lambda: late_turns.waiting_for_turn)
        await until(lambda: not served.server.connection_count)
        late_turns.turn()
        assert not late_turns.reads


async def test_input_larger_than_one_read_is_processed_in_order(late_turns):
    async with serving(late_turns) as served, served.connect() as raw:
        raw.send(GET * 2 + GET[:30])
        await until(lambda: late_turns.waiting_for_turn)
        raw.send(GET[30:])
        await until(lambda: late_turns.reads)  # a second read does not wait for the turn
        late_turns.turn()
        assert [(await raw.answer()).status for _ in range(3)] == [404] * 3
        assert len(late_turns.reads) == 3
