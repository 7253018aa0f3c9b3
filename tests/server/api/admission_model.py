"""Clients of `Admission` in virtual time, on a node with one core.

Each kind of request is a generator that makes the same calls as the real handler. It yields the
time at which it continues, or None to wait until it is woken. It also counts the memory that it
really has, so that the budget is not checked against admission's own figures.
"""

import heapq
from itertools import count
from math import inf

from raftkv.server.api.admission import SMALL_BYTES, TICK_SECONDS, Admission, Ticket
from raftkv.server.api.fair_queue import Client
from raftkv.server.api.memory_budget import MemoryBudget

MIB = 1 << 20
PAGE_BYTES, PAGE_SECONDS, WRITE_SECONDS_PER_BYTE = 400_000, 0.002, 0.01 / MIB
#: The node disconnects a client that makes no progress for this long.
STALL_SECONDS_MAX = 30.0


class Request(Ticket):
    """``client`` is "host/connection". ``rate`` is that of its link, and 0 if it has stalled."""

    def __init__(self, kind, client, *, at=0.0, timeout=5.0, size=MIB, rate=inf, **options):
        super().__init__(None, Client(client.partition("/")[0], client), timeout)
        self.kind, self.at, self.size, self.rate = kind, at, size, rate
        self.quorum_seconds = options.pop("quorum_seconds", 0.005)
        self.leaves_after = options.pop("leaves_after", inf)
        assert not options
        self.real_bytes = self.real_kept_bytes = 0
        self.outcome = self.ended_at = self.node = self.steps = None
        self.is_asleep = False

    def __repr__(self):
        return f"{self.kind.__name__}({self.client.connection}, {self.size}, at {self.at:.1f})"

    @property
    def is_write(self):
        return self.kind in (http_upload, grpc_upload)

    @property
    def pages(self):
        return -(-self.size // PAGE_BYTES)

    @property
    def cpu_seconds(self):
        return self.size * WRITE_SECONDS_PER_BYTE if self.is_write else self.pages * PAGE_SECONDS

    def wake(self):
        if self.refusal:
            self.real_bytes = self.real_kept_bytes = 0
            self.node.call_at(self.node.now, self.node.end, self, self.refusal)
        elif self.is_asleep:
            self.is_asleep = False
            self.node.call_at(self.node.now, self.node.resume, self)

    def give_back(self, size_bytes):
        given_bytes = min(self.real_kept_bytes, -(-size_bytes // PAGE_BYTES) * PAGE_BYTES)
        self.real_kept_bytes -= given_bytes
        return given_bytes

    def turn(self, cpu_seconds):
        if not self.node.admission.ask_for_turn(self, self.node.now):
            yield None
        yield self.node.compute(cpu_seconds)

    def reserve(self, size_bytes):
        if not self.node.admission.ask_for_memory(self, size_bytes, self.node.now):
            yield None

    def transfer(self, size_bytes):
        if not self.rate:
            self.node.call_at(self.node.now + STALL_SECONDS_MAX, self.node.end, self, "stalled")
            yield inf
        yield self.node.now + size_bytes / min(self.rate, 1e9)

    def send(self, size_bytes):
        """Wait until the client has read ``size_bytes`` of `real_bytes`."""
        self.reports_progress = True
        self.node.admission.wait_for_client(self, self.real_bytes, self.node.now)
        steps = 1 if self.rate == inf else 4
        for _ in range(steps):
            yield from self.transfer(size_bytes / steps)
            self.node.admission.hear(self, self.node.now)
        self.real_bytes -= size_bytes


def _upload(request, *, needs_window):
    admission, node = request.node.admission, request.node
    is_narrowed = needs_window and admission.budget.is_greedy(request.client)
    request.real_bytes = 4096 if is_narrowed else SMALL_BYTES
    while request.real_bytes < request.size:
        if not admission.receive(request, request.real_bytes, node.now) or needs_window:
            yield from request.reserve(request.size)
        part_bytes = min(request.size - request.real_bytes, 4 * SMALL_BYTES)
        yield from request.transfer(part_bytes)
        request.real_bytes += part_bytes
    admission.receive(request, request.size, node.now)
    yield from request.turn(request.cpu_seconds)
    yield node.now + request.quorum_seconds


def http_upload(request):
    yield from _upload(request, needs_window=False)


def grpc_upload(request):
    yield from _upload(request, needs_window=True)


def one_page(request):
    yield from request.reserve(min(request.size, PAGE_BYTES))
    request.real_bytes = min(request.size, PAGE_BYTES)
    yield from request.send(request.real_bytes)


def whole_list(request):
    admission = request.node.admission
    for _ in range(request.pages):
        yield from request.turn(PAGE_SECONDS)
        request.real_kept_bytes += PAGE_BYTES * admission.budget.keep(request, PAGE_BYTES)
    for _ in range(request.pages):
        if request.real_kept_bytes:
            request.real_kept_bytes -= PAGE_BYTES
            admission.budget.drop(request, PAGE_BYTES)
        else:
            yield from request.turn(PAGE_SECONDS)
        request.real_bytes = PAGE_BYTES
        yield from request.send(PAGE_BYTES)


def stream(request):
    for _ in range(request.pages):
        yield from request.turn(PAGE_SECONDS)
        request.real_bytes = PAGE_BYTES
        yield from request.send(PAGE_BYTES)


def sorted_list(request):
    for _ in range(request.pages):
        yield from request.turn(PAGE_SECONDS)
        yield from request.reserve(request.real_bytes + PAGE_BYTES)
        request.real_bytes += PAGE_BYTES
    while request.real_bytes:
        yield from request.send(PAGE_BYTES)


class Node:
    """Runs requests until all have ended, and checks what must hold under any load."""

    def __init__(self, budget_bytes=48 * MIB, mutant=Admission):
        if issubclass(mutant, MemoryBudget):
            self.admission = Admission(mutant(budget_bytes))
        else:
            self.admission = mutant(MemoryBudget(budget_bytes))
        self.now = self._busy_until = 0.0
        self._events, self._numbers, self._open = [], count(), set()

    def call_at(self, at, function, *arguments):
        if at < inf:
            heapq.heappush(self._events, (at, next(self._numbers), function, arguments))

    def compute(self, seconds):
        self._busy_until = max(self._busy_until, self.now) + seconds
        return self._busy_until

    def run(self, requests):
        for request in requests:
            self.call_at(request.at, self._start, request)
        self.call_at(0.0, self._tick)
        while self._events:
            self.now, _, function, arguments = heapq.heappop(self._events)
            function(*arguments)
        for lane in (self.admission.reads, self.admission.writes):
            left = lane.held_bytes, lane.granted_bytes, lane.waiting_count
            assert (left, lane.running, lane.granted_by_connection) == ((0, 0, 0), {}, {})
        assert self.admission.budget.overdrawn is None
        assert (self.admission._started_writes, self.admission._heard_at) == (set(), {})
        return requests

    def _start(self, request):
        lane = self.admission.writes if request.is_write else self.admission.reads
        request.lane = request.account = lane
        request.node, request.steps = self, request.kind(request)
        self._open.add(request)
        self.call_at(self.now + request.leaves_after, self.end, request, "left")
        self.resume(request)

    def resume(self, request):
        if request.outcome or request.refusal:
            return
        at = next(request.steps, "done")
        if at == "done":
            self.end(request, at)
        elif at is None:
            request.is_asleep = True
        else:
            self.call_at(at, self.resume, request)

    def end(self, request, outcome):
        if not request.outcome:
            request.outcome, request.ended_at = outcome, self.now
            self._open.remove(request)
            self.admission.close(request, self.now)

    def _tick(self):
        if self.admission.needs_ticks:
            self.admission.tick(self.now, has_backlog=self._busy_until > self.now + TICK_SECONDS)
        self._check_memory()
        self._check_that_nothing_waits_in_vain()
        assert self.now < 3600, f"these never end: {self._open}"
        if self._events or self._open:
            self.call_at(self.now + TICK_SECONDS, self._tick)

    def _check_memory(self):
        sizes = [each.real_bytes + each.real_kept_bytes for each in self._open]
        assert sum(sizes) - max(sizes, default=0) <= self.admission.budget.size_bytes

    def _check_that_nothing_waits_in_vain(self):
        admission = self.admission
        reads, writes = admission.reads, admission.writes
        assert len(reads.running) == 2 or not (reads.for_turn or reads.for_rest_of_slice)
        assert writes.running or not writes.for_turn
        for lane in (reads, writes):
            is_free = reads.held_bytes + writes.held_bytes < admission.budget.size_bytes // 8
            is_busy = lane is writes and lane.running and admission._has_backlog
            if lane.for_memory and not (lane.for_turn or is_busy):
                assert lane.granted_bytes
                assert not is_free
        queues = reads.for_turn, reads.for_rest_of_slice, reads.for_memory, None
        for request in self._open:
            assert request.is_asleep <= (request.queue is not None or bool(request.refusal))
            if request.lane is reads and not any(request.queue is each for each in queues):
                assert admission.budget.overdrawn is not None
