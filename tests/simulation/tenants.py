"""Simulated users: they are added, deleted, enabled and disabled while they read and write.

Requests go to any node, including one that is joining, lagging or replaying its log. They are
checked against the model's history of the users, never against a node's.
"""

from collections import Counter
from functools import partial
from random import Random

from raftkv.kv.commands import ChangeUsers, Command, Put, encode_command
from raftkv.kv.outcomes import Applied
from raftkv.kv.users import NO_USERS, User, Users
from raftkv.node.events import Consistency, Get, ReadRequest, Result, WriteRequest
from raftkv.node.messages import Failure, FailureCode
from tests.simulation.cluster import Cluster, Machine, Process
from tests.simulation.oracle import Oracle

NAMES = ("ann", "bob", "anonymous")
PREFIX = b"tenant/"
TIMEOUT_SECONDS = 3.0


def is_allowed(name: str, users: Users) -> bool:
    return not users.auth_enabled or name in users.users


def authorize(name: str, users: Users) -> Failure | None:
    return None if is_allowed(name, users) else Failure(FailureCode.UNAUTHENTICATED, name)


class Tenants:
    def __init__(self, cluster: Cluster, oracle: Oracle) -> None:
        self._cluster, self._oracle, self._world = cluster, oracle, cluster.world
        self._random = Random(cluster.world.seed + 23)
        self.is_stopping = False
        self.reached: Counter[str] = Counter()
        self._history = [NO_USERS, NO_USERS]  # by revision, which starts at 1
        self._acknowledged = 1  # the newest revision that a client knows to be in force
        self._applied: Counter[int] = Counter()  # the newest revision that each member has applied
        self._at_start: dict[Process, int] = {}  # a lower bound of `_acknowledged` at its start
        self._last_round = 1
        self._count = 0

    def start(self) -> None:
        self._oracle.on_command = self._committed
        self._next()

    def _next(self) -> None:
        if self.is_stopping:
            return
        random = self._random
        alive = [machine for machine in self._cluster.machines if machine.process is not None]
        for machine in alive:
            self._at_start.setdefault(machine.process, self._last_round)
            if machine.is_started:
                revision = machine.process.node.core.store.users.revision
                self._applied[machine.member_id] = max(self._applied[machine.member_id], revision)
        self._last_round = self._acknowledged
        if alive:
            action = random.choices((self._change, self._write, self._read), (1, 4, 4))[0]
            action(random.choice(alive), random.choice(NAMES))
        self._world.after(random.uniform(0.0, 0.04), self._next)

    def _deadline(self, machine: Machine) -> float:
        return self._cluster.clock(machine) + TIMEOUT_SECONDS

    def _change(self, machine: Machine, name: str) -> None:
        users = self._history[-1]
        toggled = {} if name == "anonymous" else {name: None if name in users.users else User()}
        change = ChangeUsers(users.revision, self._random.random() < 0.8, toggled)

        def done(result: Result) -> None:
            if isinstance(result, Applied):
                self._acknowledged = max(self._acknowledged, change.revision + 1)

        command, deadline = encode_command(change), self._deadline(machine)
        self._cluster.request(machine, lambda rid: WriteRequest(rid, command, deadline), done)

    def _write(self, machine: Machine, name: str) -> None:
        self._count += 1
        command = encode_command(Put(PREFIX + name.encode(), b"%d" % self._count))
        deadline, least = self._deadline(machine), self._oracle.acknowledged
        self._oracle.sent_once(command)

        def done(result: Result) -> None:
            self._oracle.write_answered(command, least, result)
            if isinstance(result, Failure) and result.code is FailureCode.UNAUTHENTICATED:
                self.reached["write of a deleted user refused"] += 1

        self._cluster.request(
            machine,
            lambda rid: WriteRequest(rid, command, deadline, partial(authorize, name)),
            done,
        )

    def _committed(self, command: Command) -> None:
        if isinstance(command, ChangeUsers):
            users = Users(*self._oracle.model.users)
            if users.revision == len(self._history):
                self._history.append(
                    Users(users.revision, users.auth_enabled, dict(users.users), dict(users.roles))
                )
        elif isinstance(command, Put) and command.key.startswith(PREFIX):
            name = command.key.removeprefix(PREFIX).decode()
            assert is_allowed(name, self._history[-1]), (
                f"authorization: a write of {name} was committed under {self._history[-1]}"
            )

    def _read(self, machine: Machine, name: str) -> None:
        consistency = self._random.choice((Consistency.LINEARIZABLE, Consistency.LOCAL))
        process, deadline, since = machine.process, self._deadline(machine), self._acknowledged

        def done(result: Result) -> None:
            if isinstance(result, Failure):
                return
            self.reached["read of a user served"] += 1
            if any(is_allowed(name, users) for users in self._history[since:]):
                return
            # The model learns of a change only after the turn in which a node has applied it.
            newest = process.node.core.store.users
            if newest.revision >= len(self._history) and is_allowed(name, newest):
                return
            # A local read may be served by a member that has yet to learn that users are enabled.
            oldest = self._applied[machine.member_id]
            recovered = process.node.recovered
            if not recovered.entries and not recovered.base.index:
                oldest = max(oldest, self._at_start[process])
            was_open = any(not users.auth_enabled for users in self._history[oldest:])
            assert consistency is Consistency.LOCAL and was_open, (  # noqa: PT018
                f"authorization: {machine.name} served a {consistency.name} read of {name}"
            )

        guard = partial(authorize, name)
        self._cluster.request(
            machine,
            lambda rid: ReadRequest(rid, Get(PREFIX), consistency, 0, deadline, 0.0, guard),
            done,
        )
