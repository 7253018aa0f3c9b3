"""The phases of a graceful shutdown."""

import asyncio
from dataclasses import replace

import pytest

from raftkv.node.events import Drained
from raftkv.node.status import ClusterStatus, Status
from raftkv.raft.messages import Member
from raftkv.server.process.drain import (
    FINISH_SECONDS_MIN,
    POLL_SECONDS,
    DrainProgress,
    ForcedExit,
    drain,
    may_end,
    may_stop_listening,
)
from tests.server.fakes import cluster, status
from tests.support.event_loops import VirtualLoop
from tests.support.waiting import until

THREE = tuple(Member(n, f"n{n}", f"h{n}:1", "") for n in (1, 2, 3))


def progress(
    drained_seconds: float = 8.0,
    forced_seconds: float | None = None,
    in_flight: int = 0,
    *,
    signal_seconds: float | None = None,
    finishing_seconds: float | None = None,
    is_leader: bool = False,
    has_peers: bool = True,
) -> DrainProgress:
    return DrainProgress(
        signal_seconds=drained_seconds if signal_seconds is None else signal_seconds,
        drained_seconds=drained_seconds,
        finishing_seconds=finishing_seconds,
        forced_seconds=forced_seconds,
        in_flight=in_flight,
        is_leader=is_leader,
        has_peers=has_peers,
    )


@pytest.mark.parametrize(
    ("now", "stops"),
    [
        (progress(7.9), False),  # load balancers may still route here
        (progress(8.0), True),
        (progress(8.0, in_flight=64), True),  # returning clients would delay it forever
        (progress(8.0, is_leader=True), False),  # looking for a successor
        (progress(10.9, is_leader=True), False),
        (progress(11.0, is_leader=True), True),  # none was found
        (progress(8.0, is_leader=True, has_peers=False), True),  # no successor is possible
        (progress(8.0, signal_seconds=0.0), True),  # already drained by an administrator
        (progress(0.1, 0.0), True),  # second signal
        (progress(0.1, 0.0, is_leader=True), True),
        (progress(0.1, signal_seconds=50.0), True),  # the drain was cancelled repeatedly
    ],
)
def test_when_a_draining_node_closes_its_listeners(now: DrainProgress, stops: bool) -> None:
    assert may_stop_listening(now, drain_seconds=8.0) is stops


@pytest.mark.parametrize(
    ("now", "ends"),
    [
        (progress(8.1), False),  # it still listens
        (progress(8.1, finishing_seconds=0.1), True),
        (progress(8.0, finishing_seconds=0.05), False),  # a client may just have connected
        # requests are not interrupted
        (progress(20.0, in_flight=1, finishing_seconds=12.0), False),
        (progress(49.9, in_flight=1, finishing_seconds=40.0), False),
        (progress(50.0, in_flight=1, finishing_seconds=40.0), True),  # Kubernetes kills at 60
        # An earlier drain by an administrator does not shorten this phase.
        (progress(90.0, in_flight=1, signal_seconds=1.0, finishing_seconds=1.0), False),
        (progress(0.2, 0.2, finishing_seconds=0.2), True),  # second signal: immediately ...
        (progress(0.2, 0.2, in_flight=1, finishing_seconds=0.2), False),
        (progress(2.1, 2.0, in_flight=1, finishing_seconds=2.0), True),  # ... or soon
    ],
)
def test_when_a_draining_node_may_exit(now: DrainProgress, ends: bool) -> None:
    assert may_end(now) is ends


@pytest.mark.parametrize(
    ("facts", "seconds"),
    [
        ({"has_peers": False}, FINISH_SECONDS_MIN),
        ({"is_leader": True}, FINISH_SECONDS_MIN),
        ({}, 5.0),  # its leader may take writes for longer
        ({"has_peers": False, "is_archiver_behind": True}, 10.0),
    ],
)
def test_how_long_an_archiver_delays_the_exit(facts, seconds):
    now = replace(progress(20.0), has_archiver=True, **facts)
    assert not may_end(replace(now, finishing_seconds=seconds - 0.01))
    assert may_end(replace(now, finishing_seconds=seconds))


@pytest.mark.parametrize("seconds", [0.0, 8.0, 40.0])
def test_the_drain_ends_before_the_pod_is_killed(seconds: float) -> None:
    worst = progress(55.0, in_flight=9, is_leader=True)
    assert may_stop_listening(worst, seconds)
    assert may_end(replace(worst, finishing_seconds=0.0))


class DrainingNode:
    """The part of a driver that the drain uses."""

    def __init__(self) -> None:
        self.draining_since: float | None = None
        self.pending_count = 0
        self.stopped: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self.role = "follower"
        self.caught_up = True
        self.members = THREE

    async def drain(self, *, draining: bool) -> Drained:
        assert draining
        assert self.draining_since is None
        self.draining_since = asyncio.get_running_loop().time()
        return Drained(draining=True)

    @property
    def view(self):
        return self

    def status(self) -> Status:
        return status(role=self.role, caught_up=self.caught_up)

    def cluster(self) -> ClusterStatus:
        return cluster(*self.members)


class Listeners:
    """The part of the listeners that the drain uses."""

    def __init__(self) -> None:
        self.owed = 0
        self.closed_at: float | None = None

    def in_flight(self) -> int:
        return self.owed

    def close(self) -> None:
        assert self.closed_at is None
        self.closed_at = asyncio.get_running_loop().time()


@pytest.fixture
async def node(virtual_time: VirtualLoop) -> DrainingNode:
    return DrainingNode()


@pytest.fixture
async def listeners() -> Listeners:
    return Listeners()


async def some_polls() -> None:
    await asyncio.sleep(5 * POLL_SECONDS)


async def test_the_sequence(node: DrainingNode, listeners: Listeners) -> None:
    """Report not ready, wait for the time and the successor, close, finish requests."""
    node.role, node.pending_count, listeners.owed = "leader", 1, 1
    clock = asyncio.get_running_loop().time
    started_at = clock()
    draining = asyncio.ensure_future(drain(node, listeners, 0.05, ForcedExit()))
    await until(lambda: node.draining_since is not None, what="not ready")
    await until(lambda: clock() > started_at + 0.06, what="the time has passed")
    await some_polls()
    assert listeners.closed_at is None, "closed while it leads"
    node.role = "follower"
    await until(lambda: listeners.closed_at is not None, what="the listeners are closed")
    await until(
        lambda: clock() > (listeners.closed_at or 0) + 0.11, what="more than the shortest time"
    )
    await some_polls()
    assert not draining.done(), "ended before it had answered"
    node.pending_count = 0
    await some_polls()
    assert not draining.done(), "ended before the answers had left"
    listeners.owed = 0
    async with asyncio.timeout(5):
        await draining


async def test_drain_lasts_as_long_as_configured(
    node: DrainingNode, listeners: Listeners, virtual_time: VirtualLoop
) -> None:
    await drain(node, listeners, 8.0, ForcedExit())
    assert listeners.closed_at is not None
    assert 8.0 <= listeners.closed_at < 8.0 + 2 * POLL_SECONDS
    assert 0 <= virtual_time.now - listeners.closed_at - FINISH_SECONDS_MIN < 2 * POLL_SECONDS


async def test_earlier_drain_by_an_administrator_counts(
    node: DrainingNode, listeners: Listeners
) -> None:
    node.draining_since = asyncio.get_running_loop().time() - 9
    async with asyncio.timeout(5):
        await drain(node, listeners, 8.0, ForcedExit())
    assert listeners.closed_at == 0


async def test_drain_cancelled_during_shutdown_restarts(
    node: DrainingNode, listeners: Listeners
) -> None:
    draining = asyncio.ensure_future(drain(node, listeners, 8.0, ForcedExit()))
    await until(lambda: node.draining_since is not None, what="not ready")
    node.draining_since = None
    await until(lambda: node.draining_since is not None, what="not ready again")
    draining.cancel()


async def test_node_that_was_never_ready_does_not_wait(
    node: DrainingNode, listeners: Listeners
) -> None:
    node.caught_up = False
    async with asyncio.timeout(1):
        await drain(node, listeners, 30.0, ForcedExit())
    assert listeners.closed_at == 0


async def test_second_signal_shortens_the_drain(node: DrainingNode, listeners: Listeners) -> None:
    node.role = "leader"
    force = ForcedExit()
    draining = asyncio.ensure_future(drain(node, listeners, 8.0, force))
    await until(lambda: node.draining_since is not None, what="not ready")
    assert not draining.done()
    force.record()
    since = force.since
    force.record()
    assert force.since == since
    async with asyncio.timeout(1):
        await draining


async def test_a_node_that_stops_while_draining_ends_the_drain(
    node: DrainingNode, listeners: Listeners
) -> None:
    listeners.owed = 1
    draining = asyncio.ensure_future(drain(node, listeners, 8.0, ForcedExit()))
    await until(lambda: node.draining_since is not None, what="not ready")
    node.stopped.set_result("fsync failed")
    async with asyncio.timeout(5):
        await draining
