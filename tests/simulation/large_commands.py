"""Commands that are applied in steps.

With a tiny ``chunk_keys``, any command on several keys is paused. A pause lasts only a few turns,
so random reads and faults rarely fall inside one. This module aims them there. It also runs a
client whose commands are rolled back or have deferred results.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random

from msgspec.structs import replace

from raftkv.kv.changes import Changes, ChangesAfter
from raftkv.kv.commands import (
    Command,
    Condition,
    DeleteRange,
    EtcdBranch,
    EtcdDelete,
    EtcdPut,
    EtcdRange,
    EtcdTxn,
    Put,
    Txn,
    encode_command,
)
from raftkv.kv.listing import GetLease, LeaseFound
from raftkv.kv.outcomes import Branched, Deferred, Removed, TxnFailed, Written
from raftkv.kv.ranges import Page, Range
from raftkv.kv.store import Store
from raftkv.node.events import (
    Consistency,
    Event,
    Get,
    Query,
    ReadRequest,
    RequestEtcd,
    Result,
    SnapshotRequest,
    Stale,
    WriteRequest,
)
from raftkv.node.messages import Failure, RequestId
from tests.simulation.cluster import Cluster, Machine
from tests.simulation.oracle import Oracle

TIMEOUT_SECONDS = 1.0
# Transactions delete the range of the first keys, and write the others. No key changes twice.
DELETED = (b"y/0", b"y/4")
KEYS = [b"y/%d" % number for number in range(6)]
LONG_KEY = b"y/1" + b"." * 600


class LargeCommands:
    def __init__(self, cluster: Cluster, oracle: Oracle) -> None:
        self._cluster, self._world, self._oracle = cluster, cluster.world, oracle
        self._random = Random(cluster.world.seed + 29)
        self._fault_chance = self._random.choice((0.02, 0.1, 0.3))
        self._struck_at = 0  # each entry gets at most one fault, so that replaying it can succeed
        self.is_stopping = False
        self.is_done = True
        self.reached: Counter[str] = Counter()
        self._made = 0
        self._paused_at: dict[Machine, int] = {}  # the applied index at the last pause
        self._changes: list[tuple[ChangesAfter, Changes]] = []
        self._leases: list[tuple[GetLease, LeaseFound]] = []

    def start(self) -> None:
        self.is_done = False
        self._pause()

    def check(self) -> None:
        """Compare the changes and leases that were read during pauses with the model."""
        for query, page in self._changes:
            self._oracle.check_told(page.changes, query.revision, page.revision, b"", None)
        for wanted, found in self._leases:
            state = self._oracle.model.states[found.revision]
            keys = {key for key, item in state.items() if item.lease == wanted.lease}
            assert set(found.lease.keys if found.lease else ()) == keys, (
                f"linearizability: read {found}, expected the keys {keys}"
            )

    # ---- reads and faults between two steps -------------------------------------------------

    def after_turn(self, machine: Machine) -> None:
        """Call this after every turn of a node."""
        core = machine.process.node.core
        if core is None or not core.store.is_paused or self.is_stopping:
            return
        index = core.store.applied_index
        if self._paused_at.get(machine) != index:
            self._paused_at[machine] = index
            self.reached["entry paused"] += 1
        if self._random.random() < 0.5:
            self._read(machine, core.store)
        if index > self._struck_at and self._random.random() < self._fault_chance:
            self._struck_at = index
            self._random.choice((self._crash, self._sleep, self._request_snapshot))(machine)

    def _read(self, machine: Machine, store: Store) -> None:
        random = self._random
        state = self._oracle.model.states[store.revision]
        queries: list[Query] = [
            Get(random.choice(KEYS)),
            Range(is_descending=random.random() < 0.5, scan_max=1 << 20),
            Range(count_only=True, scan_max=1 << 20),
            ChangesAfter(max(store.revision - 2, store.compacted_revision), with_previous=True),
        ]
        queries += [GetLease(item.lease) for item in state.values() if item.lease][-2:]
        query = random.choice(queries)

        def responded(result: Result) -> None:
            if not isinstance(result, Stale):
                return
            self.reached["read amid an entry"] += store.is_paused
            if isinstance(query, ChangesAfter):
                self._changes.append((query, result.found))
            elif isinstance(query, GetLease):
                self._leases.append((query, result.found))
            else:
                self._oracle.read_answered(query, 0, result.found)

        until = self._cluster.clock(machine) + TIMEOUT_SECONDS
        self._cluster.request(
            machine, lambda rid: ReadRequest(rid, query, Consistency.LOCAL, 0, until), responded
        )

    def _crash(self, machine: Machine) -> None:
        self.reached["crash amid an entry"] += 1
        # An engine may commit after any slice. Only then does the next process see the pause.
        machine.process.node.core.store.engine.commit()
        self._cluster.kill(machine)
        self._world.after(self._random.uniform(0.001, 0.5), partial(self._restart, machine))

    def _restart(self, machine: Machine) -> None:
        if machine.process is None:
            self._cluster.start(machine)

    def _sleep(self, machine: Machine) -> None:
        """Stop the process for long enough that it may be deposed, or need a snapshot."""
        self.reached["sleep amid an entry"] += 1
        self._cluster.pause(machine, self._random.uniform(0.3, 1.5))

    def _request_snapshot(self, machine: Machine) -> None:
        self.reached["snapshot requested amid an entry"] += 1
        self._cluster.request(machine, SnapshotRequest, lambda _: None)

    # ---- the client -------------------------------------------------------------------------

    def _pause(self) -> None:
        self._world.after(self._random.uniform(0.0, 0.2), self._next)

    def _next(self) -> None:
        if self.is_stopping:
            self.is_done = True
            return
        self._request_etcd()
        command = self._command()
        data, least = encode_command(command), self._oracle.acknowledged
        self._oracle.sent_once(data)

        def responded(result: Result | None) -> None:
            if isinstance(result, Branched):
                self._resolve(command, least, result)
                return
            self.reached["transaction rolled back"] += isinstance(result, TxnFailed)
            self.reached["long key written"] += isinstance(result, Written)
            if result is not None:
                self._oracle.write_answered(data, least, result)
            self._pause()

        self._ask(lambda rid, until: WriteRequest(rid, data, until), responded)

    def _request_etcd(self) -> None:
        """Only etcd's transactions have deferred results, so enable them."""
        machine = self._random.choice(self._cluster.machines)
        process = machine.process
        if machine.is_started and not process.node.core.store.etcd_enabled:
            self._cluster.deliver(machine, process, RequestEtcd())

    def _command(self) -> Command:
        random, model = self._random, self._oracle.model
        self._made += 1
        value, roll = b"large %d;" % self._made, random.random()
        if roll < 0.05:
            return Put(LONG_KEY, value)
        if roll < 0.45:
            puts = tuple(Put(key, value) for key in random.sample(KEYS, 4))
            return Txn((), puts, (), random.choice((3, 10, 10)), 100)
        if roll < 0.75 and model.etcd_enabled:
            ops = (
                EtcdPut(KEYS[4], value),
                EtcdRange(b"y/", b"y0"),
                EtcdDelete(*DELETED, with_previous=True),
                EtcdRange(b"y/", b"y0"),
            )
            return EtcdTxn(EtcdBranch((), ops), 1, random.choice((0, 7, 100)), 1 << 20)
        last = Put(KEYS[5], value, Condition(exists=random.random() < 0.5))
        delete = DeleteRange(*DELETED, random.choice((2, 10)))
        return Txn((), (Put(KEYS[4], value), delete, last), (), 10, 100)

    def _resolve(self, txn: EtcdTxn, least: int, outcome: Branched) -> None:
        """Read the deferred results one by one, as the server does, and record the response."""
        results = list(outcome.results)
        number = next((n for n, each in enumerate(results) if isinstance(each, Deferred)), None)
        if number is None:
            self._oracle.write_answered(encode_command(txn), least, outcome)
            self._pause()
            return
        op, deferred = txn.branch.success[number], results[number]
        query = Range(
            op.start,
            op.end,
            deferred.revision,
            scan_max=1 << 20,
            sub_revision=deferred.sub_revision,
        )

        def responded(page: Result | None) -> None:
            if page is None or isinstance(page, Failure):
                self._pause()
                return
            assert isinstance(page, Page), page
            assert page.resume is None
            self.reached["deferred result"] += 1
            if isinstance(deferred.outcome, Removed):
                results[number] = replace(deferred.outcome, previous=page.items)
            else:
                results[number] = replace(deferred.outcome, items=page.items, count=page.count)
            self._resolve(txn, least, replace(outcome, results=tuple(results)))

        linearizable = Consistency.LINEARIZABLE
        self._ask(lambda rid, until: ReadRequest(rid, query, linearizable, 0, until), responded)

    def _ask(
        self,
        make: Callable[[RequestId, float], Event],
        responded: Callable[[Result | None], None],
    ) -> None:
        """Send a request to any node. ``responded`` is called once, with None after a timeout."""
        waiting = [responded]

        def finish(result: Result | None = None) -> None:
            if waiting:
                waiting.pop()(result)

        alive = [machine for machine in self._cluster.machines if machine.process is not None]
        if alive:
            machine = self._random.choice(alive)
            until = self._cluster.clock(machine) + TIMEOUT_SECONDS
            self._cluster.request(machine, lambda rid: make(rid, until), finish)
        self._world.after(TIMEOUT_SECONDS + 0.3, finish)
