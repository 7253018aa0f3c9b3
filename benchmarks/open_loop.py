"""An open-loop load generator, which sends on schedule regardless of earlier requests.

Latency is measured from the scheduled time, not the send time, which avoids coordinated omission
(as in wrk2). Every operation is recorded, so percentiles are exact and the history can be checked.

`run` executes a plan in a separate process, isolated from the harness. That process reads the plan
as one line of JSON and writes a `Result` as MessagePack.
"""

import asyncio
import gc
import select
import selectors
import sys
from bisect import bisect
from collections import deque
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from random import Random
from time import monotonic
from typing import Final, cast, override

import msgspec

from benchmarks.dialects import DIALECTS, response_length, value_of
from benchmarks.judge import Operation

_ROOT: Final = Path(__file__).parent.parent
_SWEEP_SECONDS: Final = 0.05
_LEAD_SECONDS: Final = 0.2  # time to connect before the first request
_CLOSING_SECONDS: Final = 5.0


class LoadPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The requests to send, their rate and their targets."""

    system: str  # a key of `DIALECTS`
    addresses: tuple[tuple[str, int], ...]
    rate: float  # requests per second
    seconds: float
    prefix: str  # common to all keys
    keys: int
    key_digits: int = 10
    value_bytes: int = 256
    read_share: float = 0.0
    zipf: float = 0.0  # the exponent; 0 is uniform
    #: Each write has a key of its own, ``prefix`` and its number: for finding lost ones.
    has_unique_keys: bool = False
    first_number: int = 0
    connections: int = 64  # opened before the first request
    connections_max: int = 64  # more are opened, up to this limit, when none is free
    timeout_seconds: float = 10.0
    give_up_seconds: float = 60.0  # drop a request that waits this long for a connection
    seed: int = 1


class Result(msgspec.Struct, frozen=True):
    """All operations and their outcomes, in order of completion."""

    history: list[Operation]
    due: list[float]  # scheduled times, parallel to ``history``
    unsent: int  # dropped before they could be sent
    late_seconds: float  # the generator's worst lag behind its schedule

    def latencies(self, kind: str) -> list[float]:
        """Return the latencies of successful operations in seconds, ascending."""
        return sorted(
            each.end - due
            for each, due in zip(self.history, self.due, strict=True)
            if each.kind == kind and each.outcome == "done"
        )

    def count(self, outcome: str) -> int:
        """Count the operations with this outcome."""
        return sum(each.outcome == outcome for each in self.history)


class ScheduledRequest(msgspec.Struct, gc=False):
    due: float
    is_read: bool
    key: int
    number: int
    start: float = 0.0


def schedule(plan: LoadPlan) -> list[ScheduledRequest]:
    """Return the plan's requests, evenly spaced from time 0."""
    randomness = Random(plan.seed)
    count = max(1, round(plan.rate * plan.seconds))
    kinds = [randomness.random() < plan.read_share for _ in range(count)]
    if plan.zipf:
        keys = zipf_keys(plan.keys, plan.zipf, count, randomness)
    elif plan.read_share:
        keys = [randomness.randrange(plan.keys) for _ in range(count)]
    else:
        keys = [number % plan.keys for number in range(count)]
    return [
        ScheduledRequest(
            number / plan.rate,
            is_read,
            plan.first_number + number if plan.has_unique_keys else key,
            plan.first_number + number,
        )
        for number, (is_read, key) in enumerate(zip(kinds, keys, strict=True))
    ]


def zipf_keys(keys: int, exponent: float, count: int, randomness: Random) -> list[int]:
    """Draw ranks with probability 1 / rank**exponent and scatter them over the keys."""
    sums = list(accumulate(1 / rank**exponent for rank in range(1, keys + 1)))
    ranks = (bisect(sums, randomness.random() * sums[-1]) for _ in range(count))
    # A coprime multiplier maps ranks to distinct keys and keeps hot keys from being adjacent.
    return [min(rank, keys - 1) * 7_919 % keys for rank in ranks]


class MicrosecondSelector(selectors.EpollSelector):
    """A selector with sub-millisecond timeouts, which epoll would round up."""

    @override
    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is not None and timeout > 0:
            select.select([self.fileno()], [], [], timeout)
            timeout = 0
        return super().select(timeout)


class _Connection(asyncio.Protocol):
    """A keep-alive connection with at most one request in flight."""

    def __init__(self, generator: Generator) -> None:
        self._generator = generator
        self._received = bytearray()
        self._transport: asyncio.Transport | None = None
        self.scheduled: ScheduledRequest | None = None

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._generator.connected(self)

    @override
    def data_received(self, data: bytes) -> None:
        self._received += data
        length = response_length(self._received)
        if length is not None and len(self._received) >= length:
            response = bytes(self._received[:length])
            del self._received[:length]
            self._generator.responded(self, response)

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._generator.lost(self)

    def send(self, scheduled: ScheduledRequest, request: bytes) -> None:
        assert self._transport is not None
        self.scheduled = scheduled
        scheduled.start = monotonic()
        self._transport.write(request)

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()


class Generator:
    """Executes one plan in the running loop."""

    def __init__(self, plan: LoadPlan) -> None:
        self._plan = plan
        self._dialect = DIALECTS[plan.system]
        self._waiting: deque[ScheduledRequest] = deque()  # due, but waiting for a connection
        self._idle: list[_Connection] = []
        self._busy: set[_Connection] = set()
        self._open = 0  # includes connections being established
        self._connects: set[asyncio.Task[None]] = set()
        self._next_address = 0
        self._history: list[Operation] = []
        self._due: list[float] = []
        self._unsent = 0
        self._late_seconds = 0.0
        self._schedule = schedule(plan)
        self._place = 0
        self._over = asyncio.Event()

    async def run(self) -> Result:
        """Run until every request has completed, timed out or been dropped."""
        loop = asyncio.get_running_loop()
        for _ in range(min(self._plan.connections, len(self._schedule))):
            self._connect()
        began = monotonic() + _LEAD_SECONDS
        for scheduled in self._schedule:
            scheduled.due += began
        loop.call_at(began, self._fire)
        self._sweep()
        plan = self._plan
        longest = _LEAD_SECONDS + plan.seconds + plan.timeout_seconds + plan.give_up_seconds
        async with asyncio.timeout(longest + _CLOSING_SECONDS):
            await self._over.wait()
        for connection in [*self._idle, *self._busy]:
            connection.abort()
        for task in self._connects:
            task.cancel()
        await asyncio.gather(*self._connects, return_exceptions=True)
        return Result(self._history, self._due, self._unsent, self._late_seconds)

    # Callbacks from connections.

    def connected(self, connection: _Connection) -> None:
        self._idle.append(connection)
        self._serve_waiting()

    def responded(self, connection: _Connection, response: bytes) -> None:
        now = monotonic()
        scheduled = connection.scheduled
        assert scheduled is not None, "a response without a request"
        connection.scheduled = None
        self._busy.discard(connection)
        self._idle.append(connection)
        read = self._dialect.read if scheduled.is_read else self._dialect.written
        said = read(response)
        number = said.number if scheduled.is_read else scheduled.number
        self._record(scheduled, now, said.outcome, number, said.revision)
        self._serve_waiting()

    def lost(self, connection: _Connection) -> None:
        if connection in self._idle:
            self._idle.remove(connection)
        self._busy.discard(connection)
        self._open -= 1
        scheduled, connection.scheduled = connection.scheduled, None
        if scheduled is not None:
            self._record(scheduled, monotonic(), "unknown", scheduled.number, 0)
        self._serve_waiting()

    def _fire(self) -> None:
        """Send the requests that are due, and schedule the next wakeup."""
        now = monotonic()
        scheduled = self._schedule
        while self._place < len(scheduled) and scheduled[self._place].due <= now:
            self._late_seconds = max(self._late_seconds, now - scheduled[self._place].due)
            self._waiting.append(scheduled[self._place])
            self._place += 1
        self._serve_waiting()
        if self._place < len(scheduled):
            asyncio.get_running_loop().call_at(scheduled[self._place].due, self._fire)

    def _serve_waiting(self) -> None:
        while self._waiting and self._idle:
            connection, scheduled = self._idle.pop(), self._waiting.popleft()
            self._busy.add(connection)
            connection.send(scheduled, self._request(scheduled))
        for _ in range(len(self._waiting) - len(self._connects)):
            if self._open >= self._plan.connections_max:
                break
            self._connect()
        if not self._waiting and not self._busy and self._place == len(self._schedule):
            self._over.set()

    def _request(self, scheduled: ScheduledRequest) -> bytes:
        plan = self._plan
        key = f"{plan.prefix}{scheduled.key:0{plan.key_digits}d}".encode()
        if scheduled.is_read:
            return self._dialect.get(key)
        return self._dialect.put(key, value_of(scheduled.number, plan.value_bytes))

    def _connect(self) -> None:
        self._open += 1
        addresses = self._plan.addresses
        host, port = addresses[self._next_address % len(addresses)]
        self._next_address += 1
        task = asyncio.create_task(self._connect_to(host, port))
        self._connects.add(task)
        task.add_done_callback(self._connects.discard)

    async def _connect_to(self, host: str, port: int) -> None:
        loop = asyncio.get_running_loop()
        try:
            await loop.create_connection(lambda: _Connection(self), host, port)
        except OSError:
            self._open -= 1

    def _sweep(self) -> None:
        """Time out requests that have waited too long."""
        now = monotonic()
        while self._waiting and now - self._waiting[0].due > self._plan.give_up_seconds:
            self._waiting.popleft()
            self._unsent += 1
        for connection in list(self._busy):
            scheduled = connection.scheduled
            if scheduled is not None and now - scheduled.start > self._plan.timeout_seconds:
                connection.abort()
        self._serve_waiting()
        if not self._over.is_set():
            asyncio.get_running_loop().call_later(_SWEEP_SECONDS, self._sweep)

    def _record(
        self, scheduled: ScheduledRequest, now: float, outcome: str, number: int, revision: int
    ) -> None:
        kind = "get" if scheduled.is_read else "put"
        self._history.append(
            Operation(kind, scheduled.key, number, scheduled.start, now, revision, outcome)  # type: ignore[arg-type]
        )
        self._due.append(scheduled.due)


async def run(plan: LoadPlan) -> Result:
    """Execute ``plan`` in a separate process; raise RuntimeError if it fails."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "benchmarks.open_loop"),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        cwd=_ROOT,
    )
    try:
        said, complaints = await process.communicate(msgspec.json.encode(plan) + b"\n")
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode != 0:
        tail = complaints.decode(errors="replace").strip().splitlines()[-1:]
        raise RuntimeError(f"the load generator failed: {' '.join(tail)}")
    return msgspec.msgpack.decode(said, type=Result)


def addresses(urls: Sequence[str]) -> tuple[tuple[str, int], ...]:
    """Parse each `http://HOST:PORT` into a host and a port."""
    parts = (url.removeprefix("http://").rsplit(":", 1) for url in urls)
    return tuple((host, int(port)) for host, port in parts)


def main() -> None:
    """Read a plan from standard input, execute it and write the result."""
    plan = msgspec.json.decode(sys.stdin.readline(), type=LoadPlan)
    # The hot path creates no cycles, and a GC pause would be counted as server latency.
    gc.disable()
    loop = asyncio.SelectorEventLoop(MicrosecondSelector())
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        result = runner.run(_perform(plan))
    sys.stdout.buffer.write(msgspec.msgpack.encode(result))


async def _perform(plan: LoadPlan) -> Result:
    return await Generator(plan).run()


if __name__ == "__main__":
    main()
