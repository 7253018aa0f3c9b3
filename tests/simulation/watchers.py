"""Simulated watchers, which are served by the real hub on every node.

A watcher resumes on a random node whenever its watch ends. Some read slowly, and one never reads.
Some hubs are so slow that they have their node slow the writers, and delay sweeps. The checks:

- Each watcher receives every change of its range once, in order, and never from before a revision
  that it was told it had reached.
- In the end, all watchers but the stalled one reach the last revision, and no writer is slowed.
- A sweep ends no watch that is ready for its changes, unless the node has waited for it.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from random import Random
from typing import NamedTuple

from msgspec.structs import replace

from raftkv.kv.changes import ChangesAfter, KeyChange
from raftkv.node.events import (
    Advanced,
    AwaitWatches,
    Consistency,
    Effect,
    HistoryCompacted,
    ReadRequest,
    Stale,
    Tick,
)
from raftkv.server.api.feeds import BATCH_BYTES_MAX, Encoder, Span, Subscription, Watch
from raftkv.server.api.hub import Host, Hub, State
from tests.simulation.change_readers import RANGES
from tests.simulation.cluster import Cluster, Machine, Process
from tests.simulation.oracle import Oracle

WATCHERS = 6
STEP_SECONDS = (0.00001, 0.0005, 0.02)  # how long one step of a hub's work takes
SWEEP_WAIT_SECONDS = 1.0  # at least
_LARGE = bytes(BATCH_BYTES_MAX)


class _Event(NamedTuple):
    revision: int
    body: bytes
    change: KeyChange


class _Encoder(Encoder):
    """Passes the changes through. Some are so large that the rest of their batch is not kept."""

    def encode(self, change, *, with_previous):
        return _Event(change.revision, b"" if change.revision % 7 else _LARGE, change)

    def join(self, events):
        return b""


_ENCODER = _Encoder()


class Watchers:
    """The hubs and watchers of a run. They do nothing before `start`."""

    def __init__(self, cluster: Cluster, oracle: Oracle) -> None:
        self.cluster, self.oracle = cluster, oracle
        self.random = Random(f"watchers {cluster.world.seed}")
        self.reached: Counter[str] = Counter()
        self.is_healed = False
        self._servers: dict[Machine, _Server] = {}
        self._watchers: list[_Watcher] = []

    def start(self) -> None:
        self.cluster.complete_tick = self._complete_tick
        self._watchers = [_Watcher(self, number) for number in range(WATCHERS)]
        for watcher in self._watchers:
            watcher.stay_connected()

    def server_of(self, machine: Machine) -> _Server | None:
        server = self._servers.get(machine)
        return server if server is not None and server.is_running else None

    def any_server(self) -> _Server | None:
        machine = self.random.choice(self.cluster.machines)
        if machine.is_started and self.server_of(machine) is None:
            self._servers[machine] = _Server(self, machine)
        return self.server_of(machine)

    def after_turn(self, machine: Machine, effects: list[Effect]) -> None:
        if (server := self.server_of(machine)) is not None:
            server.after_turn(effects)

    def _complete_tick(self, machine: Machine, tick: Tick) -> Tick:
        if (server := self.server_of(machine)) is None:
            return tick
        slows_writes = server.hub.on_tick()
        self.reached["writers slowed for a hub"] += slows_writes
        return replace(tick, is_watched=bool(server.hub.states), slows_writes=slows_writes)

    def have_reached(self, revision: int) -> bool:
        """Return whether all reading watchers are at ``revision``, and writers are not slowed."""
        servers = [server for server in self._servers.values() if server.is_running]
        return all(w.is_stalled or w.after == revision for w in self._watchers) and not any(
            server.process.node.parts.writes.is_slowed for server in servers
        )

    def check(self) -> None:
        for watcher in self._watchers:
            watcher.check()


class _Server:
    """The hub of one process, and what `raftkv.server.api.watches` does for it."""

    def __init__(self, watchers: Watchers, machine: Machine) -> None:
        assert machine.process is not None
        self.process: Process = machine.process
        self._watchers, self._machine = watchers, machine
        self._cluster, self._world = watchers.cluster, watchers.cluster.world
        self._step_seconds = watchers.random.choice(STEP_SECONDS)
        self._busy_until = 0.0
        self._compacted = self.store.compacted_revision
        self._snapshots = self.process.node.parts.snapshots
        self._installed_count = self._snapshots.installed_count
        host = Host(
            clock=self._clock,
            call_later=self.later,
            read=lambda query: self.read(self._shrunk(query), self.hub.resume),
            post=self._post,
            must_send_elsewhere=self._is_isolated,
            record_lag=lambda _seconds: None,
            check_seconds=0.5,
        )
        self.hub = Hub(host, self.store.revision)

    @property
    def is_running(self) -> bool:
        return self._machine.process is self.process

    @property
    def store(self):
        return self.process.node.core.store

    @property
    def now(self) -> float:
        return self._cluster.clock(self._machine)

    def _clock(self) -> float:
        """Return the hub's time, which passes as it works."""
        seconds = STEP_SECONDS[0] if self._watchers.is_healed else self._step_seconds
        self._busy_until = max(self._busy_until, self._world.now) + seconds
        return self._busy_until

    def later(self, seconds: float, callback: Callable[[], None]) -> None:
        def run() -> None:
            if self.is_running and self.process.is_paused:
                self.later(0.1, callback)
            elif self.is_running:
                callback()

        # Work that has been done delays what follows, but never by more than a few slices.
        self._busy_until = min(self._busy_until, self._world.now + 0.1)
        self._world.after(max(self._busy_until - self._world.now, 0.0) + seconds, run)

    def _shrunk(self, query: ChangesAfter) -> ChangesAfter:
        return replace(query, records_max=self._watchers.random.choice((1, 4, query.records_max)))

    def read(self, query: ChangesAfter, done: Callable[[object], None]) -> None:
        self._cluster.request(
            self._machine,
            lambda number: ReadRequest(number, query, Consistency.LOCAL, 0, self.now + 5.0),
            lambda result: self.later(0.0, partial(done, result)),
        )

    def _post(self, event: AwaitWatches) -> None:
        self._watchers.reached["sweep delayed for a hub"] += event.seconds > 0
        # A simulated turn may take only its first inputs. The driver's turns take all.
        inbox = self.process.inbox
        inbox[:] = [event, *(each for each in inbox if type(each) is not AwaitWatches)]
        self._cluster.deliver(self._machine, self.process, inbox.pop())

    def _is_isolated(self) -> bool:
        raft = self.process.node.core.raft
        return raft.leader_id is None or raft.is_removed

    def after_turn(self, effects: list[Effect]) -> None:
        for effect in effects:
            if type(effect) is Advanced:
                self.hub.on_revision(effect.revision, effect.last_slice)
            elif type(effect) is HistoryCompacted:
                for watch, state in self.hub.states.items():
                    is_awaited = state is not State.HELD and watch.revision >= self._compacted
                    watch.safe_until = self.now + SWEEP_WAIT_SECONDS if is_awaited else -inf
                self.hub.on_compaction(effect.revision)
        store = self.store
        if self._snapshots.installed_count > self._installed_count:  # with the leader's sweeps
            for watch in self.hub.states:
                watch.safe_until = -inf
        self._compacted = store.compacted_revision
        self._installed_count = self._snapshots.installed_count
        for watch in self.hub.states:
            assert watch.revision >= store.swept_revision or self.now >= watch.safe_until, (
                "watch sweep: the node did not wait for a watch that was ready for its changes"
            )


class _Watcher:
    """A client, which outlives its watches."""

    def __init__(self, watchers: Watchers, number: int) -> None:
        self.watchers, self.random = watchers, watchers.random
        self.keys = RANGES[number % len(RANGES)]
        self.is_stalled = number == 0  # stops reading after its first events
        self.is_slow = number % 2 == 0
        self.is_http = number >= WATCHERS - 2
        self.start = self.after = 0  # it has received everything between the two
        self.received: list[KeyChange] = []
        self._watch: _Watch | None = None

    def stay_connected(self) -> None:
        watch, watchers = self._watch, self.watchers
        if watch is not None and not watchers.is_healed and self.random.random() < 0.05:
            watch.server.hub.remove(watch)
        if watch is None or not watch.is_open:
            server = watchers.any_server()
            if server is not None and not server.process.is_paused:
                self._watch = (_HttpWatch if self.is_http else _Watch)(self, server)
                server.hub.add(self._watch)
        watchers.cluster.world.after(self.random.uniform(0.0, 0.6), self.stay_connected)

    def receive(self, changes: Sequence[KeyChange]) -> None:
        assert changes[0].revision > self.after, (
            f"watch order: a hub sent revision {changes[0].revision} after {self.after}"
        )
        self.received += changes
        self.after = changes[-1].revision

    def check(self) -> None:
        self.watchers.oracle.check_told(self.received, self.start, self.after, *self.keys)


class _Watch(Watch):
    def __init__(self, watcher: _Watcher, server: _Server) -> None:
        subscription = Subscription(*watcher.keys, _ENCODER, with_previous=True)
        super().__init__(subscription, watcher.after, progress_seconds=0.5)
        self.watcher, self.server = watcher, server
        self.safe_until = -inf  # on the node's clock: until then, no sweep may pass this watch
        self._ready_at = 0.0
        self._reached = watcher.watchers.reached

    @property
    def is_open(self) -> bool:
        return self.server.is_running and self in self.server.hub.states

    @property
    def is_ready(self) -> bool:
        return self._ready_at <= self.watcher.watchers.cluster.world.now

    def send(self, events, joined, revision) -> None:
        assert self.is_ready, "watch order: a hub sent events to a client that does not read"
        watcher, world = self.watcher, self.watcher.watchers.cluster.world
        watcher.receive([event.change for event in events])
        self._reached["busy watch"] += self.is_busy
        if watcher.is_stalled:
            self._ready_at = inf
        elif watcher.is_slow and watcher.random.random() < 0.3:
            self._ready_at = world.now + watcher.random.uniform(0.0, 1.0)

    def on_held(self, pending: Span | int) -> None:
        self._reached["watch held"] += 1
        self.safe_until = -inf
        seconds = max(self._ready_at - self.watcher.watchers.cluster.world.now, 0.0)
        if seconds < inf:
            self.server.later(seconds, partial(self._serve, pending))

    def _serve(self, pending: Span | int) -> None:
        if not isinstance(pending, Span):
            self.server.hub.release(self)
            return
        whole = {"records_max": 1 << 30, "bytes_max": 1 << 40, "may_start_compacted": True}
        query = ChangesAfter(self.after, *self.watcher.keys, with_previous=True, **whole)
        self.server.read(replace(query, last=pending.last), partial(self._on_span, pending))

    def _on_span(self, span: Span, result: object) -> None:
        if self.is_open and isinstance(result, Stale):
            page = result.found
            if page.changes:
                self.watcher.receive(page.changes)
            self.after = min(page.revision, span.until)
            self._reached["events read again for one watch"] += 1
        self.server.hub.release(self)

    def send_progress(self) -> None:
        assert self.revision >= self.watcher.after, "watch order: progress went backward"
        self.watcher.after = self.revision

    def on_compacted(self, oldest_revision: int) -> None:
        self._reached["compacted under a hub"] += 1
        watcher = self.watcher
        watcher.check()
        watcher.start = watcher.after = max(oldest_revision, watcher.after)
        watcher.received = []

    def abort(self) -> None:
        self.server.hub.remove(self)

    on_unavailable = abort


class _HttpWatch(_Watch):
    may_fall_behind = False
