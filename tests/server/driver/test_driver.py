"""The driver with a fake node: when inputs are delivered, and how effects are carried out."""

import asyncio
import socket
import threading
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from multiprocessing.connection import wait

import pytest

from raftkv.kv.outcomes import Written
from raftkv.node.events import (
    Bootstrapped,
    BootstrapRequest,
    CancelRequest,
    CommitTimerExpired,
    Consistency,
    Continue,
    DiskDone,
    Drained,
    DrainRequest,
    Effect,
    Event,
    FrameReceived,
    Get,
    PollMembers,
    ReadRequest,
    ReadResult,
    Reply,
    RoleChanged,
    SetCommitTimer,
    Stop,
    SubmitDisk,
    Tick,
    WriteRequest,
)
from raftkv.node.messages import Failure, FailureCode, PeerFrame
from raftkv.raft.messages import Heartbeat
from raftkv.server.driver import driver as driver_module
from raftkv.server.driver.driver import Driver
from raftkv.server.net.addresses import Address
from raftkv.server.peers.connection import PREAMBLE, Hello, encode
from raftkv.storage.disk import DiskError, DiskOps, DiskQueue, DiskResult, Fdatasync, FsyncDir
from tests.server.fakes import FakeDisk, FakeMetrics, FakeNode
from tests.support.event_loops import VirtualLoop
from tests.support.timing import time_limit
from tests.support.waiting import until

BOTH_LOOPS = True

WRITTEN = Written(revision=1, version=1)
SYNC = SubmitDisk(1, (Fdatasync(3),))
LONG_TICK_SECONDS = 3600.0


class NoDelay:
    def uniform(self, a: float, b: float) -> float:
        return a

    def getrandbits(self, _: int) -> int:
        return 0


class Setting:
    """Creates drivers, and closes them afterwards."""

    def __init__(self) -> None:
        self.drivers: list[Driver] = []
        self.metrics = FakeMetrics()
        self.roles: list[RoleChanged] = []

    def driver(
        self,
        node: FakeNode,
        disk: FakeDisk | None = None,
        *,
        tick_seconds: float = LONG_TICK_SECONDS,
    ) -> Driver:
        made = Driver(
            node,
            disk or FakeDisk(),
            self.metrics,
            NoDelay(),
            tick_seconds=tick_seconds,
            on_role=self.roles.append,
        )
        self.drivers.append(made)
        return made


@pytest.fixture
async def setting() -> AsyncIterator[Setting]:
    made = Setting()
    yield made
    for driver in made.drivers:
        await driver.close()


def answering(answer: object) -> Callable[[Event], Sequence[Effect]]:
    """Return a node that completes every request immediately."""

    def react(event: Event) -> Sequence[Effect]:
        if isinstance(event, WriteRequest | ReadRequest | BootstrapRequest | DrainRequest):
            return [Reply(event.id, answer)]  # type: ignore[arg-type]
        return []

    return react


def write(driver: Driver, command: bytes = b"") -> Awaitable[object]:
    return driver.ask(WriteRequest(driver.next_id(), command, driver.deadline(5.0)))


def reading(driver: Driver, key: bytes = b"k") -> ReadRequest:
    deadline = driver.deadline(5.0)
    return ReadRequest(driver.next_id(), Get(key), Consistency.LOCAL, 0, deadline)


# ---- turns ----------------------------------------------------------------------------------


async def test_all_inputs_of_a_loop_turn_are_handled_together(setting: Setting) -> None:
    node = FakeNode(react=answering(WRITTEN))
    driver = setting.driver(node)
    answers = await asyncio.gather(*(write(driver, b"%d" % n) for n in range(20)))
    assert answers == [WRITTEN] * 20
    [turn] = node.turns
    assert [event.command for event in turn if isinstance(event, WriteRequest)] == [
        b"%d" % n for n in range(20)
    ]
    assert len({event.id for event in turn if isinstance(event, WriteRequest)}) == 20


async def test_inputs_are_handled_while_the_disk_works(setting: Setting) -> None:
    release = threading.Event()

    def perform(_: DiskOps) -> list[DiskResult]:
        assert release.wait(time_limit(10))
        return [None]

    node = FakeNode(react=answering(WRITTEN), starting=[SYNC])
    driver = setting.driver(node, FakeDisk(perform))
    await driver.start()
    assert await write(driver) == WRITTEN
    assert node.events(DiskDone) == []
    release.set()
    await until(lambda: node.events(DiskDone) == [DiskDone(1, [None])], what="the disk's answer")


async def test_continue_calls_the_node_again_without_an_event(setting: Setting) -> None:
    effects: dict[type, Sequence[Effect]] = {Tick: [Continue()]}
    node = FakeNode(react=lambda event: effects.get(type(event), ()))
    driver = setting.driver(node)
    driver.post(Tick())
    await until(lambda: len(node.turns) == 2, what="two turns")
    assert node.turns == [[Tick()], []]


async def test_commit_timer_fires_once_after_its_last_extension(
    setting: Setting, virtual_time: VirtualLoop
) -> None:
    effects: dict[type, Sequence[Effect]] = {Tick: [SetCommitTimer(0.01)]}
    node = FakeNode(react=lambda event: effects.get(type(event), ()))
    driver = setting.driver(node)
    for _ in range(3):
        driver.post(Tick())
        await asyncio.sleep(0.009)
    assert node.events(CommitTimerExpired) == []
    for seconds in (0.002, 1.0):
        await asyncio.sleep(seconds)
        assert node.events(CommitTimerExpired) == [CommitTimerExpired()]


async def test_postponed_timer_does_not_spin(
    setting: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A loop with millisecond timers fires shorter ones immediately."""
    fired: list[float] = []
    on_timer = Driver._on_commit_timer

    def count(self: Driver) -> None:
        fired.append(self._loop.time())
        on_timer(self)

    monkeypatch.setattr(Driver, "_on_commit_timer", count)
    effects: dict[type, Sequence[Effect]] = {Tick: [SetCommitTimer(0.002)]}
    node = FakeNode(react=lambda event: effects.get(type(event), ()))
    driver = setting.driver(node)
    for _ in range(300):
        driver.post(Tick())
        await asyncio.sleep(0.0013)
    await until(lambda: node.events(CommitTimerExpired), what="it expires")
    assert max(Counter(fired).values()) <= 2


async def test_role_changes_are_reported(setting: Setting) -> None:
    change = RoleChanged("leader", 3, 1)
    driver = setting.driver(FakeNode(react=lambda _: [change]))
    driver.post(Tick())
    await until(lambda: setting.roles == [change], what="told")


# ---- requests -------------------------------------------------------------------------------


async def test_request_reaches_the_node_unchanged(setting: Setting) -> None:
    node = FakeNode(react=answering(ReadResult(None, 7)))
    driver = setting.driver(node)
    before = asyncio.get_running_loop().time()
    request = reading(driver)
    assert before + 5 <= request.deadline <= asyncio.get_running_loop().time() + 5
    assert await driver.ask(request) == ReadResult(None, 7)
    assert node.turns[0] == [request]


async def test_bootstrap_and_drain_return_results(setting: Setting) -> None:
    answers: dict[type, object] = {
        BootstrapRequest: Bootstrapped("c1", repeated=False),
        DrainRequest: Drained(draining=True),
    }
    node = FakeNode(react=lambda event: answering(answers[type(event)])(event))
    driver = setting.driver(node)
    request = BootstrapRequest(driver.next_id(), "c1", ())
    assert await driver.ask(request) == Bootstrapped("c1", repeated=False)
    since = [driver.draining_since]
    for draining in (True, True, False):
        await driver.drain(draining=draining, avoid=(2,))
        since.append(driver.draining_since)
    assert since[0] is since[3] is None
    assert since[1] == since[2] is not None
    first = node.events(DrainRequest)[0]
    assert isinstance(first, DrainRequest)
    assert first.avoid == (2,)


async def test_cancelled_caller_cancels_its_request(setting: Setting) -> None:
    node = FakeNode()
    driver = setting.driver(node)
    waiting = asyncio.ensure_future(write(driver))
    await until(lambda: node.turns, what="the request")
    [request] = node.turns[0]
    assert isinstance(request, WriteRequest)
    waiting.cancel()
    await until(lambda: len(node.turns) == 2, what="the cancellation")
    assert node.turns[1] == [CancelRequest(request.id)]
    assert driver.pending_count == 0
    with pytest.raises(asyncio.CancelledError):
        await waiting


async def test_completed_request_is_not_cancelled(setting: Setting) -> None:
    node = FakeNode(react=answering(WRITTEN))
    driver = setting.driver(node)
    waiting = asyncio.ensure_future(write(driver))
    await until(lambda: node.turns and driver.pending_count == 0, what="the answer")
    waiting.cancel()
    await asyncio.wait([waiting])
    driver.post(Tick())
    await until(lambda: len(node.turns) == 2, what="another turn")
    assert node.events(CancelRequest) == []


# ---- the disk -------------------------------------------------------------------------------


async def test_submissions_are_performed_in_order_by_one_thread(setting: Setting) -> None:
    seen: list[tuple[int, DiskOps]] = []

    def perform(ops: DiskOps) -> list[DiskResult]:
        seen.append((threading.get_ident(), ops))
        return [len(seen)]

    submissions = [SubmitDisk(n, (FsyncDir(str(n)),)) for n in range(1, 51)]
    node = FakeNode(starting=submissions)
    driver = setting.driver(node, FakeDisk(perform))
    await driver.start()
    await until(lambda: len(node.events(DiskDone)) == 50, what="all done")
    assert [ops for _, ops in seen] == [submission.ops for submission in submissions]
    assert len({thread for thread, _ in seen}) == 1
    assert seen[0][0] != threading.get_ident()
    assert node.events(DiskDone) == [DiskDone(n, [n]) for n in range(1, 51)]


async def test_failed_operation_is_passed_to_the_node(setting: Setting) -> None:
    error = DiskError(Fdatasync(3), 5, "input/output error")

    def perform(_: DiskOps) -> list[DiskResult]:
        raise error

    node = FakeNode(starting=[SYNC])
    driver = setting.driver(node, FakeDisk(perform))
    await driver.start()
    await until(lambda: node.events(DiskDone) == [DiskDone(1, error)], what="told")
    assert not driver.stopped.done()


async def test_only_durable_writes_are_measured(setting: Setting) -> None:
    node = FakeNode(starting=[SubmitDisk(1, (FsyncDir("."),)), SubmitDisk(2, (Fdatasync(3),))])
    driver = setting.driver(node)
    await driver.start()
    await until(lambda: len(node.events(DiskDone)) == 2, what="both done")
    assert len(setting.metrics.wal_fsync_seconds) == 1


async def test_hung_disk_marks_the_node_as_stuck(
    setting: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = threading.Event()

    def perform(_: DiskOps) -> list[DiskResult]:
        assert release.wait(time_limit(10))
        return []

    driver = setting.driver(FakeNode(starting=[SYNC]), FakeDisk(perform))
    await driver.start()
    assert driver.is_stuck() is None
    monkeypatch.setattr(driver_module, "STUCK_SECONDS", 0.01)
    await until(lambda: "disk" in (driver.is_stuck() or ""), what="stuck")
    release.set()
    await until(lambda: driver.is_stuck() is None, what="not stuck")


async def test_the_log_does_not_wait_behind_a_snapshot(setting: Setting) -> None:
    release = threading.Event()
    threads = set[int]()

    def perform(ops: DiskOps) -> list[DiskResult]:
        threads.add(threading.get_ident())
        if isinstance(ops[0], FsyncDir):
            assert release.wait(time_limit(10))
        return []

    submissions = [
        SubmitDisk(1, (FsyncDir("snapshots"), Fdatasync(9)), DiskQueue.BULK),
        SubmitDisk(2, (FsyncDir("again"),), DiskQueue.BULK),
        *(SubmitDisk(number, (Fdatasync(3),)) for number in (3, 4, 5)),
    ]
    node = FakeNode(starting=submissions)
    driver = setting.driver(node, FakeDisk(perform))
    await driver.start()
    await until(lambda: len(node.events(DiskDone)) == 3, what="the log is written")
    assert node.events(DiskDone) == [DiskDone(number, []) for number in (3, 4, 5)]
    await until(lambda: len(threads) == 2, what="the snapshot waits in a thread of its own")
    release.set()
    await until(lambda: len(node.events(DiskDone)) == 5, what="all done")
    # The time of a snapshot says nothing about the log.
    assert len(setting.metrics.wal_fsync_seconds) == 3


async def test_snapshot_may_take_longer_than_the_log(
    setting: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = threading.Event()

    def perform(_: DiskOps) -> list[DiskResult]:
        assert release.wait(time_limit(10))
        return []

    node = FakeNode(starting=[SubmitDisk(1, (FsyncDir("."),), DiskQueue.BULK)])
    driver = setting.driver(node, FakeDisk(perform))
    await driver.start()
    monkeypatch.setattr(driver_module, "STUCK_SECONDS", 0.0)
    assert driver.is_stuck() is None
    monkeypatch.setattr(driver_module, "BULK_STUCK_SECONDS", 0.01)
    await until(lambda: "disk" in (driver.is_stuck() or ""), what="stuck")
    release.set()
    await until(lambda: driver.is_stuck() is None, what="not stuck")


# ---- ticks ----------------------------------------------------------------------------------


async def test_ticks_come_at_their_interval(setting: Setting) -> None:
    node = FakeNode()
    driver = setting.driver(node, tick_seconds=0.005)
    started_at = asyncio.get_running_loop().time()
    await driver.start()
    await until(lambda: len(node.events(Tick)) >= 20, what="twenty ticks")
    elapsed = asyncio.get_running_loop().time() - started_at
    assert elapsed >= 20 * 0.005 - 0.002
    assert len(setting.metrics.event_loop_lag_seconds) >= 20


async def test_idle_node_gets_its_ticks_together_and_before_any_input(setting: Setting) -> None:
    node = FakeNode(sleeps=4)
    driver = setting.driver(node, tick_seconds=0.005)
    await driver.start()
    await until(
        lambda: [tick.count for tick in node.events(Tick)][-2:] == [4, 4], what="it has slept"
    )
    threading.Event().wait(0.1)  # a pause of the process counts no further than the planned sleep
    node.sleeps, request = 0, reading(driver)
    driver.submit(request, lambda _: None)
    await until(lambda: request in node.events(ReadRequest), what="the request arrives")
    turn = next(turn for turn in node.turns if request in turn)
    assert (turn[0].count, turn[1:]) == (4, [request])
    await until(
        lambda: [tick.count for tick in node.events(Tick)][-2:] == [1, 1], what="it is awake"
    )


async def test_idle_node_still_wakes_after_inputs_that_leave_it_idle(setting: Setting) -> None:
    node = FakeNode(sleeps=4)
    driver = setting.driver(node, tick_seconds=0.005)
    await driver.start()
    await until(lambda: node.events(Tick), what="it sleeps")
    for _ in range(5):
        driver.post(PollMembers())
        await asyncio.sleep(0)
    count = len(node.events(Tick))
    await until(lambda: len(node.events(Tick)) > count + 1, what="its timer has fired twice")


async def test_turn_without_input_does_not_run_the_node(setting: Setting) -> None:
    node, parsed = FakeNode(), asyncio.Event()
    driver = setting.driver(node)
    await driver.start()
    driver.turns.before(parsed.set)
    await parsed.wait()
    assert node.turns == []


async def test_a_late_tick_counts_once(setting: Setting, virtual_time: VirtualLoop) -> None:
    node = FakeNode()
    driver = setting.driver(node, tick_seconds=0.05)
    await driver.start()
    virtual_time.now += 0.5  # the loop was blocked for ten ticks
    for _ in range(10):
        await asyncio.sleep(0)
    (tick,) = node.events(Tick)
    assert tick.count == 1
    assert tick.missed in (8, 9)
    assert max(setting.metrics.event_loop_lag_seconds) > 0.4


async def test_peer_frames_are_handled_before_a_late_tick(setting: Setting) -> None:
    """Otherwise a suspended process would start an election against a live leader."""
    loop = asyncio.get_running_loop()
    ours, theirs = socket.socketpair()
    frame = PeerFrame("c1", 2, 1, (Heartbeat(2, 1, 1, 0, 0, 1),))
    seen: list[str] = []

    def react(event: Event) -> Sequence[Effect]:
        if isinstance(event, FrameReceived):
            seen.append("heartbeat")
        elif isinstance(event, Tick):
            seen.append("tick")
            theirs.send(b"x")
        return ()

    # Only ticks that become due during the stall exist. On a busy machine, others would already be
    # queued.
    driver = setting.driver(FakeNode(react=react), tick_seconds=LONG_TICK_SECONDS)
    address = await driver.transport.listen(Address("127.0.0.1", 0), lambda _: None)
    with socket.create_connection((address.host, address.port)) as peer:
        peer.sendall(PREAMBLE + b"".join(encode(Hello("c1", 2, 1, 1))))
        await until(lambda: driver.transport._latest, what="greeted")
        (incoming,) = driver.transport._latest.values()

        def stand_still() -> None:
            """Stall in the worst phase of the loop: while polling sockets, with the timer next."""
            ours.recv(1)
            peer.sendall(b"".join(encode(frame)))
            wait([incoming._transport.get_extra_info("socket").fileno()], 10)
            driver._on_tick_timer()

        loop.add_reader(ours, stand_still)
        await driver.start()
        theirs.send(b"x")
        await until(lambda: len(seen) >= 20, what="ten rounds")
        loop.remove_reader(ours)
    assert seen[:20] == ["heartbeat", "tick"] * 10
    await driver.close()
    ours.close()
    theirs.close()


# ---- the end --------------------------------------------------------------------------------


async def test_stop_fails_everything_and_reports_the_reason(setting: Setting) -> None:
    node = FakeNode(react=lambda event: [Stop("fsync failed")] if event == Tick() else [])
    driver = setting.driver(node)
    writing = asyncio.ensure_future(write(driver))
    asking = asyncio.ensure_future(driver.ask(reading(driver)))
    await until(lambda: driver.pending_count == 2, what="both wait")
    driver.post(Tick())
    assert await driver.stopped == "fsync failed"
    lost, refused = await writing, await asking
    assert isinstance(lost, Failure)
    assert isinstance(refused, Failure)
    assert (lost.code, refused.code) == (FailureCode.UNKNOWN, FailureCode.STOPPED)
    turns = len(node.turns)
    driver.post(Tick())
    late = await write(driver)
    assert isinstance(late, Failure)
    assert late.code == FailureCode.STOPPED
    assert len(node.turns) == turns
    await driver.close()
    assert not node.is_closed


async def test_request_cancelled_during_shutdown_gets_no_result(setting: Setting) -> None:
    driver = setting.driver(FakeNode())
    answers: list[object] = []

    def take(answer: object) -> None:
        answers.append(answer)
        driver.cancel(other.id)

    driver.submit(reading(driver, b"a"), take)
    other = reading(driver, b"b")
    driver.submit(other, answers.append)
    driver.refuse_requests()
    assert answers == [Failure(FailureCode.STOPPED, "the node is stopping")]
    assert driver.pending_count == 0


async def test_exception_in_the_node_stops_it_permanently(setting: Setting) -> None:
    def react(_: Event) -> Sequence[Effect]:
        raise AssertionError("match went back")

    driver = setting.driver(FakeNode(react=react))
    driver.post(Tick())
    assert await driver.stopped == "internal error: AssertionError: match went back"


async def test_close_does_not_wait_for_a_disk_that_hangs(
    setting: Setting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(driver_module, "DISK_SECONDS_MAX", 0.05)
    release = threading.Event()

    def perform(_: DiskOps) -> list[DiskResult]:
        assert release.wait(time_limit(10))
        return []

    node = FakeNode(starting=[SYNC])
    driver = setting.driver(node, FakeDisk(perform))
    await driver.start()
    async with asyncio.timeout(time_limit(5)):
        assert not await driver.close()
    assert not node.is_closed, "half a write is no clean end"
    release.set()


async def test_close_lets_the_disk_finish_before_it_closes_the_node(setting: Setting) -> None:
    release = threading.Event()
    done: list[str] = []

    def perform(_: DiskOps) -> list[DiskResult]:
        assert release.wait(time_limit(10))
        done.append("disk")
        return []

    def react(event: Event) -> Sequence[Effect]:
        if isinstance(event, DiskDone) and event.submission == 1:
            return [SubmitDisk(2, ())]
        return []

    node = FakeNode(starting=[SYNC], react=react)
    driver = setting.driver(node, FakeDisk(perform))
    await driver.start()
    closing = asyncio.ensure_future(driver.close())
    await asyncio.sleep(0)
    driver.post(Tick())
    was_closed = node.is_closed
    release.set()
    await closing
    assert not was_closed
    assert done == ["disk", "disk"]
    assert node.is_closed
    assert node.events(Tick) == []


async def test_start_returns_when_the_node_has_its_identity(setting: Setting) -> None:
    node = FakeNode(identity=None, starting=[SYNC])
    driver = setting.driver(node)
    starting = asyncio.ensure_future(driver.start())
    await until(lambda: node.events(DiskDone), what="recovery goes on")
    before = driver.view.identity
    assert not starting.done()
    node.identity = FakeNode().identity
    driver.post(Tick())
    await starting
    assert (before, driver.view.identity) == (None, node.identity)
