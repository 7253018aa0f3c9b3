"""Clients of `Admission` in virtual time, on a node with one core.

Each kind of request is a generator that makes the same calls as the real handler. It yields the
time at which it continues, or None to wait until it is woken. It also counts the memory that it
really has, so that the budget is not checked against admission's own figures.
"""

import heapq
from collections import Counter
from functools import partial
from itertools import count
from math import inf

from raftkv.server.admission.fair_queue import Client
from raftkv.server.admission.memory_budget import MemoryBudget
from raftkv.server.admission.rules import SMALL_BYTES, TICK_SECONDS, Admission
from raftkv.server.admission.state import ShareState

MIB = 1 << 20
PAGE_BYTES, PAGE_SECONDS, WRITE_SECONDS_PER_BYTE = 400_000, 0.002, 0.01 / MIB
#: The time in which a client decodes an HTTP page, relative to that in which the node reads it.
DECODING = 0.3
#: The limit for an HTTP body that makes no progress. A stalled client leaves after twice that.
STALL_SECONDS_MAX = 30.0


class Request(ShareState):
    """``client`` is "host/connection". ``rate`` is that of its link, and 0 if it has stalled."""

    def __init__(self, kind, client, *, at=0.0, timeout=5.0, size=MIB, rate=inf, **options):
        self.client, self.timeout_seconds = Client(client.partition("/")[0], client), timeout
        self.kind, self.at, self.size, self.rate = kind, at, size, rate
        self.quorum_seconds = options.pop("quorum_seconds", 0.005)
        self.leaves_after = options.pop("leaves_after", inf)
        self.cursors = options.pop("cursors", (None, None))  # that it sends, and that it gets
        self.on_end = options.pop("on_end", lambda _: None)
        assert not options
        self.real_bytes = self.real_cached_bytes = 0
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
            self.real_bytes = self.real_cached_bytes = 0
            self.node.call_at(self.node.now, self.node.end, self, self.refusal)
        elif self.is_asleep:
            self.is_asleep = False
            self.node.call_at(self.node.now, self.node.resume, self)

    def evict(self, size_bytes):
        evicted_bytes = min(self.real_cached_bytes, -(-size_bytes // PAGE_BYTES) * PAGE_BYTES)
        self.real_cached_bytes -= evicted_bytes
        return evicted_bytes

    def with_permit(self, cpu_seconds):
        if not self.node.admission.ask_for_permit(self, self.node.now):
            yield None
        self.node.started.setdefault(self)
        yield self.node.compute(cpu_seconds)

    def reserve(self, size_bytes):
        if not self.node.admission.ask_for_memory(self, size_bytes, self.node.now):
            yield None

    def transfer(self, size_bytes):
        if not self.rate:
            self.node.call_at(self.node.now + 2 * STALL_SECONDS_MAX, self.node.end, self, "stalled")
            yield inf
        yield self.node.now + size_bytes / min(self.rate, 1e9)

    def send(self, size_bytes):
        """Wait until the client has read ``size_bytes`` of `real_bytes`."""
        self.reports_progress = True
        self.node.admission.wait_for_client(self, self.real_bytes, self.node.now)
        steps = 1 if self.rate == inf else 4
        for _ in range(steps):
            yield from self.transfer(size_bytes / steps)
            self.node.admission.note_progress(self, self.node.now)
        self.real_bytes -= size_bytes


def _upload(request, *, needs_window):
    admission, node = request.node.admission, request.node
    is_narrowed = needs_window and admission.budget.is_greedy(request.client)
    first_bytes, request.real_bytes = 4096 if is_narrowed else SMALL_BYTES, 1460
    admission.receive(request, request.real_bytes, node.now)
    if 0 < request.rate < inf:
        yield from request.transfer(first_bytes)
    request.real_bytes = first_bytes
    while request.real_bytes < request.size:
        if not admission.receive(request, request.real_bytes, node.now) or needs_window:
            is_granted = admission.ask_for_memory(request, request.size, node.now)
            if admission.is_slow(request) and not needs_window:
                request.timeout_seconds = max(request.timeout_seconds, STALL_SECONDS_MAX)
            if not is_granted:
                yield None
        part_bytes = min(request.size - request.real_bytes, 4 * SMALL_BYTES, request.rate or inf)
        yield from request.transfer(part_bytes)
        request.real_bytes += part_bytes
    admission.receive(request, request.size, node.now)
    yield from request.with_permit(request.cpu_seconds)
    yield node.now + request.quorum_seconds


def http_upload(request):
    yield from _upload(request, needs_window=False)


def grpc_upload(request):
    yield from _upload(request, needs_window=True)


def one_page(request):
    yield from request.reserve(request.size)
    request.real_bytes = request.size
    yield from request.send(request.real_bytes)


def whole_list(request):
    admission = request.node.admission
    for _ in range(request.pages):
        yield from request.with_permit(PAGE_SECONDS)
        request.real_cached_bytes += PAGE_BYTES * admission.budget.try_cache(request, PAGE_BYTES)
    for _ in range(request.pages):
        if request.real_cached_bytes:
            request.real_cached_bytes -= PAGE_BYTES
            admission.budget.release_cached(request, PAGE_BYTES)
        else:
            yield from request.with_permit(PAGE_SECONDS)
        request.real_bytes = PAGE_BYTES
        yield from request.send(PAGE_BYTES)


def http_page(request):
    for _ in range(request.pages):
        yield from request.with_permit(PAGE_SECONDS)
    request.next_cursor = request.cursors[1]
    request.node.admission.wait_for_client(request, 0, request.node.now)


def stream(request):
    for _ in range(request.pages):
        yield from request.with_permit(PAGE_SECONDS)
        request.real_bytes = PAGE_BYTES
        yield from request.send(PAGE_BYTES)


def sorted_list(request):
    for _ in range(request.pages):
        yield from request.with_permit(PAGE_SECONDS)
        yield from request.reserve(request.real_bytes + PAGE_BYTES)
        request.real_bytes += PAGE_BYTES
    while request.real_bytes:
        yield from request.send(PAGE_BYTES)


class Retrier:
    """A program that needs one list, and starts again whenever a request fails.

    The list takes ``parts`` requests. Its ``timeout`` applies to "each" of them, or to "all"
    together. If it is "hidden", the program enforces it for all, and tells the node a longer one.
    """

    def __init__(self, node, random, kind, client, *, at, pages, timeout, parts=1, applies="all"):
        self.node, self.random, self.kind, self.client = node, random, kind, client
        self.pages, self.parts, self.timeout, self.applies = pages, parts, timeout, applies
        self.served_at, self.gives_up_at = inf, at + 16 * timeout
        node.call_at(at, self._ask, 0, at + timeout)

    def _ask(self, part, deadline):
        left = self.timeout if self.applies == "each" else max(0.001, deadline - self.node.now)
        request = Request(
            self.kind,
            self.client,
            at=self.node.now,
            size=self.pages // self.parts * PAGE_BYTES,
            timeout=60 if self.applies == "hidden" else left,
            leaves_after=left,
            cursors=[str(n) if 0 < n < self.parts else None for n in (part, part + 1)],
            on_end=partial(self._continue, part + 1, deadline),
        )
        self.node.start(request)

    def _continue(self, part, deadline, request):
        node = self.node
        if request.outcome != "done":
            if (at := node.now + self.random.uniform(0.1, 0.5)) < self.gives_up_at:
                node.call_at(at, self._ask, 0, at + self.timeout)
        elif part < self.parts:
            node.call_at(node.now + DECODING * request.cpu_seconds, self._ask, part, deadline)
        else:
            self.served_at = node.now


class Node:
    """Runs requests until all have ended, and checks what must hold under any load."""

    def __init__(self, budget_bytes=48 * MIB, mutant=Admission):
        if issubclass(mutant, MemoryBudget):
            self.admission = Admission(mutant(budget_bytes))
        else:
            self.admission = mutant(MemoryBudget(budget_bytes))
        self.now = self._busy_until = 0.0
        self.started = {}  # the requests, in the order of their first permits
        self._events, self._numbers, self._open = [], count(), set()

    def call_at(self, at, function, *arguments):
        if at < inf:
            heapq.heappush(self._events, (at, next(self._numbers), function, arguments))

    def compute(self, seconds):
        self._busy_until = max(self._busy_until, self.now) + seconds
        return self._busy_until

    def run(self, requests):
        for request in requests:
            self.call_at(request.at, self.start, request)
        self.call_at(0.0, self._tick)
        while self._events:
            self.now, _, function, arguments = heapq.heappop(self._events)
            function(*arguments)
        for lane in (self.admission.reads, self.admission.writes):
            assert (lane.held_bytes, lane.is_busy) == (0, False)
            assert not any(pool.granted_bytes or pool.granted_by_connection for pool in lane.pools)
        assert self.admission.budget.overdrawn is None
        assert (self.admission._started_writes, self.admission._progress_at) == (set(), {})
        return requests

    def start(self, request):
        lane = self.admission.writes if request.is_write else self.admission.reads
        ShareState.__init__(request, lane, request.client, request.timeout_seconds)
        if request.kind is stream:
            self.admission.mark_stream(request)
        is_list = request.kind in (whole_list, http_page, stream, sorted_list)
        cursor = request.cursors[0]
        is_favored = cursor and self.admission.continue_list(request, cursor)
        if is_list and lane.is_busy and not is_favored:
            self.admission.expect_pages(request, request.pages)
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
            self.admission.close(request, self.now, has_failed=outcome != "done")
            request.on_end(request)

    def _tick(self):
        if self.admission.needs_ticks:
            self.admission.tick(self.now, has_backlog=self._busy_until > self.now + TICK_SECONDS)
        self._check_memory()
        self._check_counters()
        self._check_that_nothing_waits_in_vain()
        assert self.now < 3600, f"these never end: {self._open}"
        if self._events or self._open:
            self.call_at(self.now + TICK_SECONDS, self._tick)

    def _check_memory(self):
        sizes = [each.real_bytes + each.real_cached_bytes for each in self._open]
        assert sum(sizes) - max(sizes, default=0) <= self.admission.budget.size_bytes

    def _check_counters(self):
        admission, budget = self.admission, self.admission.budget
        held, granted, ungranted, waiting = Counter(), Counter(), Counter(), set()
        for share in self._open:
            held[share.pool] += share.held_bytes
            granted[share.pool] += share.granted_bytes
            if not share.is_granted:
                assert not share.has_started
                ungranted[share.client.connection] += share.held_bytes
            if share.queue is not None:
                assert (share.has_permit, share.is_over) == (False, False)
                waiting.add(share)
        assert waiting == admission._waiting_since.keys()
        assert (budget.held_bytes, budget._ungranted_bytes) == (held.total(), ungranted.total())
        assert dict(budget._ungranted_by_connection) == dict(+ungranted)
        for lane in (admission.reads, admission.writes):
            assert lane.waiting_count == sum(share.lane is lane for share in waiting)
            for pool in lane.pools:
                assert pool.held_bytes == held[pool]
                assert pool.granted_bytes == granted[pool] == pool.granted_by_connection.total()

    def _check_that_nothing_waits_in_vain(self):
        admission = self.admission
        reads, writes = admission.reads, admission.writes
        for permits in reads.permits:
            is_full = len(permits.running) >= (1 if permits.favored else 2)
            assert is_full or not (permits.queue or permits.resuming)
        (permits,) = writes.permits
        assert permits.running or not permits.queue
        is_busy = permits.queue or (permits.running and admission._has_backlog)
        is_free = admission.budget.held_bytes < admission.budget.size_bytes // 8
        for pool in (*reads.pools, *writes.pools):
            if pool.queue and not (is_busy and pool in writes.pools):
                assert pool.granted_bytes
                assert not is_free
        assert admission.budget.overdrawn is not None or not admission._for_growth
        for request in self._open:
            assert request.is_asleep <= (request.queue is not None or bool(request.refusal))
