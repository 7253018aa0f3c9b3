"""Simulated clients that each run and record one operation at a time, on any node."""

from functools import partial
from random import Random

from raftkv.kv.commands import (
    Append,
    ChangeUsers,
    Command,
    Comparison,
    Condition,
    Delete,
    EtcdBranch,
    EtcdCompare,
    EtcdDelete,
    EtcdPut,
    EtcdRange,
    EtcdTxn,
    Put,
    Target,
    encode_command,
)
from raftkv.kv.outcomes import (
    Branched,
    ConditionFailed,
    Deleted,
    EtcdOutcome,
    Removed,
    Selected,
    TooLarge,
    Written,
)
from raftkv.kv.users import User
from raftkv.node.events import (
    Consistency,
    Get,
    ReadRequest,
    ReadResult,
    RequestEtcd,
    Result,
    WriteRequest,
)
from raftkv.node.messages import Failure, FailureCode
from tests.linearizability.history import Certainty, Operation, OpKind
from tests.simulation.cluster import Cluster, Machine, Process
from tests.simulation.oracle import Oracle

KEYS = ("a", "b", "c", "d", "e")
VALUE_BYTES_MAX = 1 << 20
PAUSE_SECONDS_MAX = 2.5  # between two bursts
ETCD_FROM_SECONDS = 4.0  # in seeds in which some clients use etcd's API


class Clients:
    """All clients of a run, and their combined history."""

    def __init__(self, cluster: Cluster, oracle: Oracle, count: int, *, uses_etcd: bool) -> None:
        self._cluster = cluster
        self.oracle = oracle
        self._world = cluster.world
        self.history: list[Operation] = []
        self.is_stopping = False
        self.idle_count = 0
        self._count = count
        self._last_revision: dict[str, int] = {}
        self._values_made = 0
        self._etcd = Random(self._world.seed + 19) if uses_etcd else None

    def start(self) -> None:
        for client in range(self._count):
            self._world.after(self._world.rng.uniform(0.0, 0.5), partial(self._next, client))

    @property
    def are_done(self) -> bool:
        """Whether all clients have stopped, which they do once ``is_stopping`` is set."""
        return self.idle_count == self._count

    def _next(self, client: int) -> None:
        if self.is_stopping:
            self.idle_count += 1
            return
        world = self._world
        alive = [m for m in self._cluster.machines if m.process is not None]
        if not alive:
            world.after(0.05, lambda: self._next(client))
            return
        machine = world.rng.choice(alive)
        kind = world.rng.choices(
            (OpKind.PUT, OpKind.GET, OpKind.DELETE, OpKind.APPEND, OpKind.CAS), (30, 40, 5, 15, 10)
        )[0]
        by_etcd = self._uses_etcd(machine)
        _Request(self, client, machine, world.rng.choice(KEYS), kind, by_etcd=by_etcd).send()

    def _uses_etcd(self, machine: Machine) -> bool:
        """Return whether the next request uses etcd's API, which requires it to be enabled."""
        process = machine.process
        if self._etcd is None or self._world.now < ETCD_FROM_SECONDS or process is None:
            return False
        if process.node.core and process.node.core.store.etcd_enabled:
            if self._etcd.random() < 0.1:
                self._change_users(machine, process)
            return self._etcd.random() < 0.5
        self._cluster.deliver(machine, process, RequestEtcd())
        return False

    def _change_users(self, machine: Machine, process: Process) -> None:
        """Add two users concurrently, based on the same revision, so that one change is stale."""
        revision = process.node.core.store.users.revision
        deadline = self._cluster.clock(machine) + 1.0
        self.oracle.reached["change of users"] += 1
        for _ in range(2):
            command = encode_command(ChangeUsers(revision, False, {self.new_value(): User()}))
            self.oracle.sent_once(command)
            self._cluster.request(
                machine,
                partial(WriteRequest, command=command, deadline=deadline),
                partial(self.oracle.write_answered, command, self.oracle.acknowledged),
            )

    def finish(self, operation: Operation) -> None:
        """Record an operation, and continue its client after a think time."""
        self.history.append(operation)
        if operation.mod_revision:
            self._last_revision[operation.key] = operation.mod_revision
        elif operation.revision and operation.is_effective_write:
            self._last_revision[operation.key] = operation.revision
        # Work in bursts, so that a long run still has plenty of concurrency.
        pause_max = 0.02 if self._world.chance(0.9) else PAUSE_SECONDS_MAX
        pause = self._world.rng.uniform(0.0, pause_max)
        self._world.after(pause, lambda: self._next(operation.client))

    def new_value(self) -> str:
        """Return a value that is unique within the run."""
        self._values_made += 1
        return f"v{self._values_made};"

    def guess_revision(self, key: str) -> int:
        """Return a plausible current revision for the key, or 0 for a missing key."""
        return self._last_revision.get(key, 0)


class _Request:
    """One operation of one client."""

    def __init__(
        self,
        clients: Clients,
        client: int,
        machine: Machine,
        key: str,
        kind: OpKind,
        *,
        by_etcd: bool,
    ) -> None:
        self._by_etcd = by_etcd and kind not in (OpKind.GET, OpKind.APPEND)
        if self._by_etcd:
            clients.oracle.reached["write by etcd's API"] += 1
        self._clients = clients
        self._cluster = clients._cluster
        self._world = clients._cluster.world
        self._machine = machine
        self._process: Process | None = machine.process
        self._is_over = False
        self._call_ns = self._now_ns()
        self._client, self._key, self._kind = client, key, kind
        self._argument = "" if kind in (OpKind.GET, OpKind.DELETE) else clients.new_value()
        self._expected = clients.guess_revision(key) if kind is OpKind.CAS else 0
        self._sent = b""  # the command
        self._least = clients.oracle.acknowledged

    def _now_ns(self) -> int:
        return round(self._world.now * 1e9)

    def send(self) -> None:
        timeout = self._world.rng.choice((0.5, 1.0, 3.0))
        deadline = self._cluster.clock(self._machine) + timeout
        if self._kind is OpKind.GET:
            query = Get(self._key.encode())
            self._cluster.request(
                self._machine,
                lambda rid: ReadRequest(rid, query, Consistency.LINEARIZABLE, 0, deadline),
                self._on_response,
            )
        else:
            command = self._sent = encode_command(self._command())
            if self._argument:
                self._clients.oracle.sent_once(command)
            self._cluster.request(
                self._machine, lambda rid: WriteRequest(rid, command, deadline), self._on_response
            )
        self._world.after(timeout + 0.3, self._give_up)
        self._watch()

    def _watch(self) -> None:
        """The client sees its connection reset when the process dies."""
        if self._is_over:
            return
        if self._machine.process is not self._process:
            self._give_up()
            return
        self._world.after(0.05, self._watch)

    def _command(self) -> Command:
        key, argument = self._key.encode(), self._argument.encode()
        if self._by_etcd:
            return EtcdTxn(self._branch(key, argument), 9, 9, VALUE_BYTES_MAX)
        match self._kind:
            case OpKind.PUT:
                return Put(key, argument)
            case OpKind.DELETE:
                return Delete(key)
            case OpKind.APPEND:
                return Append(key, argument, VALUE_BYTES_MAX)
            case _:
                if self._expected == 0:
                    return Put(key, argument, Condition(exists=False))
                return Put(key, argument, Condition(revisions=(self._expected,)))

    def _branch(self, key: bytes, argument: bytes) -> EtcdBranch:
        if self._kind is OpKind.DELETE:
            return EtcdBranch((), (EtcdDelete(key),))
        compare = EtcdCompare(key, b"", Target.MOD_REVISION, Comparison.EQUAL, self._expected)
        compares = (compare,) if self._kind is OpKind.CAS else ()
        return EtcdBranch(compares, (EtcdPut(key, argument),), (EtcdRange(key),))

    def _give_up(self) -> None:
        if not self._is_over:
            certainty = Certainty.NOT_COMMITTED if self._kind is OpKind.GET else Certainty.UNKNOWN
            self._finish(certainty=certainty)

    def _on_response(self, result: Result) -> None:
        if self._is_over or self._machine.process is not self._process:
            return  # a dead process cannot have sent this
        oracle = self._clients.oracle
        if self._sent:
            oracle.write_answered(self._sent, self._least, result)
        else:
            oracle.read_answered(Get(self._key.encode()), self._least, result)
        match result:
            case Failure(code=FailureCode.UNKNOWN):
                self._finish(certainty=Certainty.UNKNOWN)
            case Failure():
                self._finish(certainty=Certainty.NOT_COMMITTED)
            case ReadResult(item=item, revision=revision):
                value = None if item is None else item.value.decode()
                mod = 0 if item is None else item.mod_revision
                self._known(value=value, mod_revision=mod, revision=revision)
            case Written(revision=revision, version=version):
                self._known(existed=version > 1, revision=revision)
            case Deleted(revision=revision, count=count):
                self._known(existed=count > 0, revision=revision)
            case ConditionFailed(revision=revision, mod_revision=mod):
                self._known(succeeded=False, mod_revision=mod, revision=revision)
            case Branched(results=(result,)):
                self._answered_by_etcd(result)
            case TooLarge():
                raise AssertionError("no value of this workload is too large")
            case _:
                raise AssertionError(f"unexpected result {result!r}")

    def _answered_by_etcd(self, result: EtcdOutcome) -> None:
        match result:
            case Written(revision=revision, version=version):
                self._known(existed=version > 1, revision=revision)
            case Removed(revision=revision, count=count):
                self._known(existed=count > 0, revision=revision)
            case Selected(revision=revision, items=items):
                mod = items[0].mod_revision if items else 0
                self._known(succeeded=False, mod_revision=mod, revision=revision)
            case _:
                raise AssertionError(f"unexpected result {result!r}")

    def _known(
        self,
        *,
        succeeded: bool = True,
        existed: bool | None = None,
        value: str | None = None,
        mod_revision: int | None = None,
        revision: int | None = None,
    ) -> None:
        self._is_over = True
        self._clients.finish(
            Operation(
                client=self._client,
                key=self._key,
                kind=self._kind,
                call_ns=self._call_ns,
                return_ns=self._now_ns(),
                argument=self._argument,
                expected_revision=self._expected,
                succeeded=succeeded,
                existed=existed,
                value=value,
                mod_revision=mod_revision,
                revision=revision,
            )
        )

    def _finish(self, certainty: Certainty) -> None:
        self._is_over = True
        self._clients.finish(
            Operation(
                client=self._client,
                key=self._key,
                kind=self._kind,
                call_ns=self._call_ns,
                certainty=certainty,
                argument=self._argument,
                expected_revision=self._expected,
            )
        )
