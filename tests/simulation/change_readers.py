"""Simulated readers, which follow the changes from some revision on, across nodes.

Like `raftkv.server.api.service`, a reader starts at the revision of a linearizable read and then
queries random nodes for later changes. By the end it must have received every change since its
start, in order and exactly once. Its start must include everything acknowledged before it asked.
Some watch only a range of keys. They are checked against both the applied commands and a store.
"""

from collections import Counter
from collections.abc import Callable
from random import Random

from raftkv.kv.changes import Changes, ChangesAfter, KeyChange, read_changes
from raftkv.kv.ranges import Page, Range
from raftkv.kv.store import Store
from raftkv.node.events import Consistency, ReadRequest, Result, Stale
from raftkv.node.messages import Failure, FailureCode, RequestId
from tests.simulation.cluster import Cluster
from tests.simulation.oracle import Oracle

PATIENCE_SECONDS = 0.5
PAUSE_SECONDS_MAX = 0.4
RANGES: tuple[tuple[bytes, bytes | None], ...] = ((b"", None), (b"x/", b"x0"), (b"a", b"c"))


class ChangeReaders:
    """All watchers of a run."""

    def __init__(self, cluster: Cluster, oracle: Oracle, count: int) -> None:
        self._oracle = oracle
        self.random = Random(cluster.world.seed + 1)  # does not affect the faults
        self.reached: Counter[str] = Counter()
        self.readers = [
            _Reader(self, cluster, lambda: oracle.acknowledged, RANGES[number % len(RANGES)])
            for number in range(count)
        ]

    def start(self) -> None:
        for reader in self.readers:
            reader.pause()

    def have_reached(self, revision: int) -> bool:
        """Return whether all watchers have received everything up to ``revision``."""
        return all(reader.after == revision for reader in self.readers)

    def check(self, store: Store) -> None:
        """Assert that no watcher missed, repeated or reordered a change in ``store``."""
        for reader in self.readers:
            start = max(reader.start or 0, store.compacted_revision)
            first, last = reader.keys
            wanted = ChangesAfter(start, first, last, 1 << 30, 1 << 40, with_previous=True)
            history = read_changes(store.engine, store.revision, wanted).changes
            assert reader.after is not None
            end = min(reader.after, store.revision)
            received = [change for change in reader.received if start < change.revision <= end]
            happened = [change for change in history if change.revision <= end]
            assert received == happened, (
                f"watch order: a reader from {start} to {end} received other changes"
            )
            if reader.start is not None:
                self._oracle.check_told(reader.received, reader.start, end, first, last)


class _Reader:
    """One watcher."""

    def __init__(
        self,
        readers: ChangeReaders,
        cluster: Cluster,
        acknowledged: Callable[[], int],
        keys: tuple[bytes, bytes | None],
    ) -> None:
        self.keys = keys  # the watched key range
        self._readers = readers
        self._cluster, self._world = cluster, cluster.world
        self._acknowledged = acknowledged
        self._attempt = 0  # responses to earlier attempts are ignored
        self._least = 0  # the lowest acceptable start revision
        self.start: int | None = None  # None until it has started
        self.after: int | None = None  # it has received everything up to here
        self.received: list[KeyChange] = []

    def pause(self) -> None:
        """Schedule the next query."""
        self._attempt += 1
        seconds = self._readers.random.uniform(0.0, PAUSE_SECONDS_MAX)
        self._world.after(seconds, self._ask)

    def _ask(self) -> None:
        self._attempt += 1
        alive = [machine for machine in self._cluster.machines if machine.process is not None]
        if not alive:
            self.pause()
            return
        machine, try_ = self._readers.random.choice(alive), self._attempt
        self._least = self._acknowledged()
        until = self._cluster.clock(machine) + PATIENCE_SECONDS
        self._cluster.request(
            machine,
            lambda rid: self._request(rid, until),
            lambda result: self._on_response(try_, result),
        )
        self._world.after(PATIENCE_SECONDS, lambda: self._give_up(try_))

    def _request(self, request_id: RequestId, deadline: float) -> ReadRequest:
        if self.after is None:
            nothing = Range(b"", b"")
            return ReadRequest(request_id, nothing, Consistency.LINEARIZABLE, 0, deadline)
        records_max = self._readers.random.choice((1, 3, 100))
        first, last = self.keys
        wanted = ChangesAfter(self.after, first, last, records_max=records_max, with_previous=True)
        return ReadRequest(request_id, wanted, Consistency.LOCAL, 0, deadline)

    def _give_up(self, try_: int) -> None:
        if try_ == self._attempt:
            self.pause()

    def _on_response(self, try_: int, result: Result) -> None:
        if try_ != self._attempt:
            return
        found = result.found if isinstance(result, Stale) else result
        match found:
            case Page():
                assert found.revision >= self._least, (
                    "watch order: a reader started before an acknowledged revision"
                )
                self.start = self.after = found.revision
            case Changes():
                assert self.after is not None
                self.received += found.changes
                self.after = found.revision
            case Failure(code=FailureCode.COMPACTED):
                self._readers.reached["compacted under a change reader"] += 1
                self.start = self.after = found.revision
                self.received.clear()
            case Failure(code=FailureCode.FUTURE_REVISION):
                self._readers.reached["change reader ahead of a node"] += 1
            case _:
                assert isinstance(found, Failure), found
        self.pause()
