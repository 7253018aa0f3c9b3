"""The rules of a lane, on a clock that the test sets."""

import asyncio

import pytest

from raftkv.server.api import admission
from raftkv.server.api.admission import Admission, Client, Share
from raftkv.server.config.capacity import admission_bytes
from raftkv.server.problems import OVERLOADED, Refused

MIB = 1 << 20


class Requests:
    """Requests by name. One called "a1/2" is the second on the connection "a1" of the host "a"."""

    def __init__(self, monkeypatch):
        self.now = 0.0
        monkeypatch.setattr(admission, "monotonic", lambda: self.now)
        self.are_writes_blocked = False
        self.admission = Admission(48 * MIB, lambda: self.are_writes_blocked)
        self.lane = self.admission.reads
        self.shares, self.started, self.refused = {}, [], []

    def ask(self, *names, timeout=None, lane=None, size=MIB, continues=False):
        for name in names:
            client = Client(name[0], name.partition("/")[0])
            share = self.shares[name] = Share(lane or self.lane, client, timeout)
            if continues:
                share.continue_list()
            if share.try_turn(size):
                self.started.append(name)
            else:
                share.wait(size, lambda problem, name=name: self._decided(name, problem))
        return share

    def _decided(self, name, problem):
        assert problem is None or problem.kind is OVERLOADED
        (self.started if problem is None else self.refused).append(name)

    async def finish(self, *names):
        for name in names:
            self.shares.pop(name).close()
            await asyncio.sleep(0)

    async def finish_all(self):
        while running := [name for name in self.started if name in self.shares]:
            await self.finish(running[0])

    async def pass_time(self, seconds):
        self.now += seconds
        for lane in (self.admission.reads, self.admission.writes):
            lane._check()
        await asyncio.sleep(0)


@pytest.fixture
async def requests(monkeypatch):
    made = Requests(monkeypatch)
    yield made
    await made.finish(*list(made.shares))
    for lane in (made.admission.reads, made.admission.writes):
        left = lane.held_bytes, lane.waiting_count, lane._running_bytes, lane._queued_bytes
        assert (left, lane._open, lane.sending, lane.overdrawn) == ((0, 0, 0, 0), {}, {}, None)


@pytest.mark.parametrize(("memory", "budget"), [(64, 24), (256, 48), (576, 128), (64_000, 128)])
def test_the_budget_follows_the_memory_up_to_a_ceiling(memory, budget):
    assert admission_bytes(memory * MIB) == budget * MIB


async def test_hosts_take_turns_and_so_do_the_connections_of_each(requests):
    requests.ask("x1/1", "x1/2", "a1/1", "a1/2", "a1/3", "a2/1", "b1/1", "b1/2")
    assert requests.started == ["x1/1", "x1/2"]
    await requests.finish_all()
    assert requests.started[2:] == ["a1/1", "b1/1", "a2/1", "b1/2", "a1/2", "a1/3"]


async def test_writes_that_do_not_finish_hold_up_no_reads(requests):
    requests.ask(*(f"w{number}" for number in range(9)), lane=requests.admission.writes)
    requests.ask("r1", "r2")
    assert requests.started == ["w0", "w1", "w2", "w3", "w4", "w5", "r1", "r2"]


async def test_fewer_writes_start_while_reads_wait(requests):
    requests.ask("r1", "r2", "r3")
    requests.ask("w1", "w2", lane=requests.admission.writes)
    assert requests.started == ["r1", "r2", "w1"]


@pytest.mark.parametrize(("seconds", "started"), [(0.4, ["w1", "w2"]), (0.6, ["w1"])])
async def test_fewer_writes_start_while_a_read_is_slow(requests, seconds, started):
    requests.ask("r1")
    await requests.pass_time(seconds)
    requests.ask("w1", "w2", lane=requests.admission.writes)
    assert requests.started == ["r1", *started]


async def test_a_write_that_exceeds_all_turns_runs_alone(requests):
    requests.ask("w1", "w2", lane=requests.admission.writes, size=20 * MIB)
    assert requests.started == ["w1"]
    await requests.finish_all()
    assert requests.started == ["w1", "w2"]


async def test_a_request_waits_as_long_as_it_can_still_finish(requests):
    for name in ("a1", "a2"):
        requests.ask(name)
        requests.now += 1.0
        await requests.finish(name)
    requests.ask("b1", "b2", "c1")
    requests.ask("d1", timeout=60)
    await requests.pass_time(56.9)
    assert requests.refused == []
    await requests.pass_time(0.2)
    assert (requests.refused, requests.lane.refused_count) == (["d1"], 1)
    assert requests.lane.waited_seconds == pytest.approx(57.1)


@pytest.mark.long
async def test_under_sustained_overload_requests_start_with_most_of_their_time_left(requests):
    left_seconds, running = [], {}
    for step in range(3000):  # each takes half a second, and they arrive ten times as fast
        requests.ask(f"a{step}", timeout=5)
        await requests.pass_time(0.025)
        for name in requests.started:
            running[name] = requests.now
            left_seconds.append(requests.shares[name].deadline - requests.now)
        done = [name for name, since in running.items() if requests.now - since >= 0.499]
        requests.started.clear()
        await requests.finish(*done, *requests.refused)
        running = {name: since for name, since in running.items() if name not in done}
        requests.refused.clear()
    assert len(left_seconds) > 0.9 * 4 * requests.now
    assert min(left_seconds) > 1.4
    assert min(left_seconds[30:]) > 3.7


async def test_a_list_that_has_started_comes_first_but_not_for_ever(requests):
    requests.ask("a1", "a2", "b1")
    requests.ask("c1", "c2", "c3", continues=True)
    await requests.finish("a1", "a2")
    await requests.pass_time(1.1)
    await requests.finish_all()
    assert requests.started == ["a1", "a2", "c1", "c2", "b1", "c3"]


async def test_a_list_that_has_started_also_comes_first_if_pages_are_slow(requests):
    requests.ask("a1", "a2", "b1", "d1", "e1")
    await requests.pass_time(2.0)
    await requests.finish("a1", "a2")
    requests.ask("c1", continues=True)
    await requests.pass_time(2.0)
    await requests.finish_all()
    assert requests.started[4:] == ["c1", "e1"]


async def test_the_client_with_the_longest_queue_pays_for_a_full_one(requests):
    writes = requests.admission.writes
    for number in range(24):
        requests.ask(f"a1/{number}", lane=writes).hold(MIB - 4096)
    requests.ask("b1", lane=writes).hold(MIB - 4096)
    await asyncio.sleep(0)
    assert requests.refused == ["a1/23"]
    assert writes.held_bytes <= writes.memory_bytes


async def test_a_connection_that_reads_nothing_gets_no_more_turns(requests):
    for number in range(4):
        requests.ask(f"a1/{number}").start_sending()
    requests.ask("a1/4", "a2")
    assert requests.started[4:] == ["a2"]
    await requests.finish("a1/0")
    assert requests.started[5:] == ["a1/4"]


async def test_a_slow_reader_gives_its_memory_back_when_another_needs_it(requests):
    slow, other = requests.ask("a1"), requests.ask("b1")
    assert slow.keep(16 * MIB)
    slow.start_sending(lambda: slow.free(slow.held_bytes))
    assert other.keep(MIB), "some is left for modest results"
    assert not other.keep(10 * MIB)
    requests.now += 1.1
    assert other.keep(10 * MIB)
    assert slow.held_bytes == 0


async def test_one_sort_at_a_time_may_exceed_the_budget(requests):
    first, second = requests.ask("a1"), requests.ask("b1")
    first.insist(100 * MIB)
    second.insist(MIB)
    with pytest.raises(Refused, match="busy with large reads"):
        second.insist(100 * MIB)
    await requests.finish("a1")
    second.insist(100 * MIB)


async def test_the_turn_of_a_slow_upload_lapses(requests):
    writes = requests.admission.writes
    requests.ask("a1", lane=writes, size=6 * MIB).lapse_after(0.5)
    requests.ask("b1", lane=writes)
    await requests.pass_time(0.4)
    assert requests.started == ["a1"]
    await requests.pass_time(0.2)
    assert (requests.started, writes.held_bytes) == (["a1", "b1"], 6 * MIB)


async def test_blocked_writes_give_their_turns_back_while_there_is_memory(requests):
    writes = requests.admission.writes
    requests.ask(*(f"a{number}" for number in range(30)), lane=writes)
    await requests.pass_time(0.1)
    assert len(requests.started) == 6
    requests.are_writes_blocked = True
    for _ in range(5):
        await requests.pass_time(0.1)
    assert (len(requests.started), requests.refused) == (6 + 17, [])
    assert writes.held_bytes <= writes.memory_bytes


async def test_a_request_that_leaves_the_queue_is_told_nothing(requests):
    requests.ask("a1", "a2", "b1", "b2")
    requests.shares.pop("a1").close()
    await requests.finish("b1")  # before it has learned of its turn
    assert requests.started == ["a1", "a2", "b2"]
