"""Visits every short history of the real consensus core on three members, breadth first.

A history is a sequence of steps. In one step:

1. One of the scope's events happens to a member: it times out, proposes, restarts, and so on.
2. That member and one or both of the others exchange messages, for any number of rounds. A round
   delivers what the previous one sent. All other messages are lost.
3. Each write completes at once, unless the disk stalls. Then the member keeps running with that
   write in flight, and crashes at the end of the step with none, part or all of it on its disk.
   This happens at most once in a history.

`ClusterChecker` runs after every call on a member. From every state between two steps, the cluster
must also commit a new entry once the faults end. That is checked for one schedule, in which every
message arrives and the members time out in turn.

Two histories are merged only if they end in the same `State`: the same members (see
`frozen_hosts`), and the same record in the checker. docs/internals/testing.md lists what is not
covered.
"""

import gc
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import cycle, islice, takewhile
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from raftkv.demo.cluster import DemoCluster
from raftkv.demo.describe import (
    describe_conf_state,
    describe_entry_ids,
    describe_hard_state,
    describe_message,
    describe_write,
)
from raftkv.raft import Message, NodeId, Role
from tests.raft import events
from tests.raft.checkers import ClusterChecker, Record
from tests.raft.events import IDS, Event
from tests.raft.frozen_hosts import Call, ExploredHost, FrozenHost

ROUNDS_MAX = 50  # without a timer, members fall silent much sooner
HEALING_STEPS_MAX = 30

FAULTS_END = "the faults end"
WRITE_LOST = "crashes with none of the write on its disk"
WRITE_TORN = "crashes with part of the write on its disk"
WRITE_KEPT = "crashes with all of the write on its disk"

Members = tuple[FrozenHost, ...]  # in the order of IDS


@dataclass(frozen=True)
class Scope:
    """Where the histories start, and what may happen in them."""

    prelude: Sequence[Event]  # these lead from three empty nodes to the start, without a fault
    events: Sequence[Event]
    resumed: Sequence[Event] = ()  # these happen once the faults end, if they are possible
    reverted: Sequence[NodeId] = ()  # only these may enter quarantine


@dataclass(frozen=True)
class Coverage:
    """What the histories reached, so that a test can show that they were the intended ones."""

    states: int
    hosts: list[ExploredHost]  # every state of a member between two steps
    happened: set[str]  # the texts of events, and the kinds of crash


class ViolationError(AssertionError):
    """A broken property, with a history of as few steps as possible that breaks it."""

    def __init__(self, reason: str, moment: Moment) -> None:
        self.reason = reason
        faulty = takewhile(lambda item: item != FAULTS_END, _items(moment.trail))
        self.steps = [item.text for item in faulty if isinstance(item, Event)]
        super().__init__(f"{reason}\n{_describe(moment)}")


class State(NamedTuple):
    """The cluster between two steps, when no message or write is in flight."""

    members: Members
    record: Record
    may_stall: bool


class Trail(msgspec.Struct, frozen=True, gc=False):
    """A history as a linked list, so that histories share their beginnings."""

    earlier: Trail | None
    last: Event | Call | str


class Moment(msgspec.Struct, frozen=True, gc=False):
    """The cluster at any point of a step, and how it got there."""

    members: Members
    record: Record
    may_stall: bool = False
    stalled: NodeId | None = None
    in_flight: tuple[Message, ...] = ()
    trail: Trail | None = None

    @property
    def state(self) -> State:
        return State(self.members, self.record, self.may_stall)

    def member(self, node_id: NodeId) -> FrozenHost:
        return self.members[node_id - 1]

    def leaders(self) -> list[NodeId]:
        return [i for i in IDS if self.member(i).host.raft.role.kind is Role.LEADER]

    def noting(self, item: Event | Call | str) -> Moment:
        return replace(self, trail=Trail(self.trail, item))


def explore(scope: Scope, depth: int, *, crashes_in_writes: bool = True) -> Coverage:
    """Check every history of up to ``depth`` steps, and raise `ViolationError` for a bad one."""
    gc.disable()  # nearly every object lives until the end, so collections only cost time
    try:
        return _Explorer(scope).explore(depth, crashes_in_writes)
    finally:
        gc.enable()


class _Explorer:
    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.seen: set[State] = set()
        self.happened: set[str] = set()
        self.checker = ClusterChecker(DemoCluster())
        self.checker.reverted = set(scope.reverted)
        self.checked: dict[tuple[Members, Record, NodeId | None], Record] = {}
        self.records: dict[Record, Record] = {}  # one object for each value
        self.recovering: set[State] = set()  # these are known to commit once the faults end

    def explore(self, depth: int, may_stall: bool) -> Coverage:
        start = Moment(tuple(map(FrozenHost.empty, IDS)), self.checker.record())
        for event in self.scope.prelude:
            start = self.without_faults(start, event)
        level = self.visit([replace(start, may_stall=may_stall, trail=None)])
        for _ in range(depth):
            level = self.visit(end for moment in level for end in self.steps(moment))
        members = {member for state in self.seen for member in state.members}
        return Coverage(len(self.seen), [member.host for member in members], self.happened)

    def visit(self, moments: Iterable[Moment]) -> list[Moment]:
        """Return the moments whose states are new, after checking that each can recover."""
        new = []
        for moment in moments:
            state = moment.state
            if state not in self.seen:
                self.seen.add(state)
                self.check_recovery(moment)
                new.append(moment)
        return new

    # ---- one step ---------------------------------------------------------------------------

    def steps(self, moment: Moment) -> Iterator[Moment]:
        """Yield the end of every step that can follow ``moment``."""
        for event in self.scope.events:
            groups = [{event.member, other} for other in IDS if other != event.member]
            for begun in self.begin(moment, event):
                self.happened.add(event.text)
                yield from self.end(begun)
                for group in (*groups, set(IDS)):
                    for later in self.rounds(begun, group):
                        yield from self.end(later)

    def begin(self, moment: Moment, event: Event) -> Iterator[Moment]:
        """Yield each outcome of ``event``: none if it is impossible."""
        return self.run(replace(moment, in_flight=()).noting(event), event.calls)

    def rounds(self, moment: Moment, group: set[NodeId], count: int = 0) -> Iterator[Moment]:
        """Yield each outcome of each further round of messages within ``group``."""
        inboxes: dict[NodeId, list[Message]] = {}
        for message in moment.in_flight:
            if message.sender in group and message.receiver in group:
                inboxes.setdefault(message.receiver, []).append(message)
        if not inboxes:
            return
        if count == ROUNDS_MAX:
            raise ViolationError("the messages never end", moment)
        calls = [Call(member, events.receive, tuple(inbox)) for member, inbox in inboxes.items()]
        for later in self.run(replace(moment, in_flight=()), calls):
            yield later
            yield from self.rounds(later, group, count + 1)

    def run(self, moment: Moment, calls: Sequence[Call]) -> Iterator[Moment]:
        """Yield each outcome of ``calls``: first without a stall, then with one in each write."""
        stalls = []
        for position, call in enumerate(calls):
            member = call.member
            moment = self.call(moment, call)
            if moment is None:
                return
            while (write := moment.member(member).host.write) and moment.stalled != member:
                if moment.may_stall:
                    stalled = replace(moment, may_stall=False, stalled=member)
                    stalled = stalled.noting(f"n{member} stalls in {describe_write(write)}")
                    stalls.append((stalled, calls[position + 1 :]))
                moment = self.call(moment, Call(member, events.finish_write))
        yield moment
        for stalled, remaining in stalls:
            yield from self.run(stalled, remaining)

    def end(self, moment: Moment) -> Iterator[Moment]:
        """Yield each way to end the step here. A stalled member crashes."""
        member = moment.stalled
        if member is None:
            yield moment
            return
        count = len(moment.member(member).host.write.entries)
        torn = dict.fromkeys(range(1, count), WRITE_TORN)
        for kept, text in {None: WRITE_LOST, **torn, count: WRITE_KEPT}.items():
            self.happened.add(text)
            crashing = replace(moment, stalled=None).noting(f"n{member} {text}")
            yield from self.run(crashing, [Call(member, events.crash_in_write, (kept,))])

    # ---- safety -----------------------------------------------------------------------------

    def call(self, moment: Moment, call: Call) -> Moment | None:
        """Make one call on one member, and check the result. Return None if it is impossible."""
        members, record, trail = moment.members, moment.record, Trail(moment.trail, call)
        try:
            result = moment.member(call.member).after(call)
            if result is None:
                return None
            changed, sent = result
            members = (*members[: call.member - 1], changed, *members[call.member :])
            record = self.check(members, record, call)
        except Exception as error:
            reason = str(error) if type(error) is AssertionError and error.args else repr(error)
            failed = replace(moment, members=members, trail=trail)
            raise ViolationError(reason, failed) from error
        in_flight = moment.in_flight + sent
        return Moment(members, record, moment.may_stall, moment.stalled, in_flight, trail)

    def check(self, members: Members, record: Record, call: Call) -> Record:
        """Check all members after ``call``, and return the checker's new record."""
        crashed = call.member if call.function is events.crash_in_write else None
        key = (members, record, crashed)
        if (result := self.checked.get(key)) is None:
            hosts = self.checker.cluster.hosts = {each.host.id: each.host for each in members}
            self.checker.resume(record)
            if crashed is not None:
                self.checker.crashed(crashed)
            # The called member goes first, because what it commits also binds other leaders.
            self.checker.check(sorted(hosts.values(), key=lambda host: host.id != call.member))
            result = self.checker.record()
            result = self.checked[key] = self.records.setdefault(result, result)
        return result

    # ---- liveness ---------------------------------------------------------------------------

    def check_recovery(self, start: Moment) -> None:
        """Require that a leader commits a new entry once nothing fails any more."""
        if _has_lost_majority(start.members):
            return
        moment = replace(start, may_stall=False).noting(FAULTS_END)
        for event in self.scope.resumed:
            moment = self.without_faults(moment, event)
        passed = []
        for candidate in islice(cycle(IDS), HEALING_STEPS_MAX):
            if moment.state in self.recovering:
                break
            passed.append(moment.state)
            moment = self.let_time_pass(moment, candidate)
            if any(self.commits(moment, leader) for leader in moment.leaders()):
                break
        else:
            raise ViolationError("no leader commits after the faults end", start)
        self.recovering.update(passed)

    def let_time_pass(self, moment: Moment, candidate: NodeId) -> Moment:
        """Let every leader send heartbeats. If there is none, ``candidate`` times out."""
        heartbeats = [events.sends_heartbeats(leader) for leader in moment.leaders()]
        for event in heartbeats or [events.times_out(candidate)]:
            moment = self.without_faults(moment, event)
        return moment

    def commits(self, moment: Moment, leader: NodeId) -> bool:
        last_index = moment.member(leader).host.raft.last_index
        raft = self.without_faults(moment, events.proposes(leader)).member(leader).host.raft
        return raft.role.kind is Role.LEADER and raft.commit_index > last_index

    def without_faults(self, moment: Moment, event: Event) -> Moment:
        """Let ``event`` happen if it can, and deliver every message."""
        for begun in self.begin(moment, event):
            *_, moment = begun, *self.rounds(begun, set(IDS))
        return moment


def _has_lost_majority(members: Members) -> bool:
    """Return whether a wiped disk has left fewer than two nodes with a log. No others vote."""
    hosts = [member.host for member in members]
    return any(host.is_wiped for host in hosts) and sum(bool(h.disk.entries) for h in hosts) < 2


# ---- printing a history ---------------------------------------------------------------------


def _items(trail: Trail | None) -> list[Event | Call | str]:
    items = []
    while trail is not None:
        items.append(trail.last)
        trail = trail.earlier
    return items[::-1]


def _describe(moment: Moment) -> str:
    lines = ["The history, with every message that arrives:"]
    for item in _items(moment.trail):
        match item:
            case Event():
                lines.append(f"  {item.text}")
            case Call(function=events.receive):
                lines += [f"      {describe_message(message)}" for message in item.arguments]
            case str():
                lines.append(f"    {item}")
    lines.append("The members:")
    for member in moment.members:
        raft = member.host.raft
        log = describe_entry_ids(raft.log.entries(1, raft.last_index + 1))
        state, conf = describe_hard_state(raft.hard_state), describe_conf_state(raft.conf_state)
        lines.append(f"  n{raft.id} {raft.role.kind} {state} {log} {conf}")
    return "\n".join(lines)
