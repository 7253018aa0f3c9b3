"""An in-process cluster of `RawNode`s with in-memory disks, state machines and network.

`Host` runs the host loop of `raftkv.raft.rawnode` for one node, one step per call, so that a test
controls all ordering and loss. `DemoCluster` adds the messages in flight. An AssertionError means
that the caller requested an impossible step.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from raftkv.demo.describe import (
    describe_conf_state,
    describe_entry,
    describe_id,
    describe_message,
    describe_soft_state,
    describe_write,
)
from raftkv.raft import (
    Config,
    ConfState,
    Entry,
    EntryId,
    EntryType,
    HardState,
    Index,
    Input,
    InstallSnapshot,
    Member,
    Message,
    NodeId,
    Quarantine,
    RawNode,
    ReadState,
    Rng,
    SnapshotBase,
    SnapshotNeeded,
    Write,
    encode_conf_state,
)

ELECTION_TICKS = 10
HEARTBEAT_TICKS = 3
BOOTSTRAP_TERM = 1


class ShortestTimeouts:
    """An `Rng` that always returns the lowest value, so election timeouts are ELECTION_TICKS."""

    def getrandbits(self, _: int, /) -> int:
        return 0

    def randrange(self, start: int, stop: int, /) -> int:
        assert start < stop
        return start


def make_conf(
    voters: Sequence[NodeId],
    learners: Sequence[NodeId] = (),
    outgoing: Sequence[NodeId] = (),
) -> ConfState:
    """Return a configuration in which every member has the bootstrap session."""
    members = sorted({*voters, *learners, *outgoing})
    return ConfState(
        voters=tuple(sorted(voters)),
        learners=tuple(sorted(learners)),
        voters_outgoing=tuple(sorted(outgoing)),
        members=tuple(map(make_member, members)),
        sessions=tuple((member, 1) for member in members),
    )


def make_member(node_id: NodeId, name: str = "") -> Member:
    """Return a member whose addresses derive from its name, by default ``n1`` for node 1."""
    name = name or f"n{node_id:x}"
    return Member(node_id, name, f"{name}:7401", f"http://{name}:7400")


def make_entry(index: int, term: int, data: bytes | None = None) -> Entry:
    """Return a normal entry. The default data at index 7 is ``e7``."""
    return Entry(term, index, EntryType.NORMAL, f"e{index}".encode() if data is None else data)


def make_config_entry(index: int, term: int, conf: ConfState) -> Entry:
    return Entry(term, index, EntryType.CONFIG, encode_conf_state(conf))


@dataclass
class DemoDisk:
    """The state that survives a crash."""

    hard_state: HardState = field(default_factory=HardState)
    base: EntryId = field(default_factory=lambda: EntryId(0, 0))
    base_conf: ConfState = field(default_factory=ConfState)
    base_config_index: Index = 0
    entries: list[Entry] = field(default_factory=list)
    # The snapshot's state machine: all entries applied up to ``base``.
    state: tuple[Entry, ...] = ()
    quarantine: Quarantine | None = None

    def snapshot(self, base: SnapshotBase, state: tuple[Entry, ...]) -> None:
        """Restart the log after ``base``, keeping later entries only if the log contains it."""
        index = base.last.index
        is_part = any(
            entry_id == base.last for entry_id in (self.base, *(e.id for e in self.entries))
        )
        self.entries = [entry for entry in self.entries if is_part and entry.index > index]
        self.base, self.base_conf = base.last, base.conf
        self.base_config_index = base.config_index
        self.state = state

    def apply(self, write: Write) -> None:
        """Store the hard state and entries of ``write``, but not its snapshot."""
        if write.hard_state is not None:
            self.hard_state = write.hard_state
        if write.entries:
            del self.entries[write.entries[0].index - self.base.index - 1 :]
            self.entries += write.entries
        indexes = [entry.index for entry in self.entries]
        assert indexes == list(range(self.base.index + 1, self.base.index + 1 + len(indexes)))


class Host:
    """One node: a RawNode, its disk, and a list of applied entries as its state machine."""

    def __init__(
        self,
        node_id: NodeId,
        disk: DemoDisk,
        rng: Rng,
        trace: Callable[[str], None],
        settings: dict[str, int],
    ) -> None:
        self.id = node_id
        self.disk = disk
        self.rng = rng
        self.settings = settings
        self.write: Write | None = None  # started, not durable yet
        self.applied: list[Entry] = []  # since the last restart, which reapplies the log
        self.to_apply: list[Entry] = []  # handed out, not applied yet
        self.state: list[Entry] = []  # the state machine: every entry ever applied
        # Received snapshots, keyed by their last entry.
        self.files: dict[EntryId, tuple[Entry, ...]] = {}
        self.snapshots_needed: list[SnapshotNeeded] = []
        self.read_states: list[ReadState] = []
        self.reads_dropped: list[int] = []
        self._trace = trace
        self._raft: RawNode | None = None
        self.start()

    @property
    def is_up(self) -> bool:
        return self._raft is not None

    @property
    def raft(self) -> RawNode:
        assert self._raft is not None, "the node is down"
        return self._raft

    def start(self, applied: int | None = None) -> None:
        """Start from the disk. Pass ``applied`` if the state machine survived up to that index."""
        config = Config(
            id=self.id,
            election_ticks=ELECTION_TICKS,
            election_jitter_ticks=ELECTION_TICKS,
            heartbeat_ticks=HEARTBEAT_TICKS,
            check_invariants=True,
            **self.settings,
        )
        self._raft = RawNode(
            config,
            hard_state=self.disk.hard_state,
            base=self.disk.base,
            base_conf=self.disk.base_conf,
            base_config_index=self.disk.base_config_index,
            entries=tuple(self.disk.entries),
            applied=self.disk.base.index if applied is None else applied,
            rng=self.rng,
        )
        if self.disk.quarantine is not None:
            self.raft.enter_quarantine(self.disk.quarantine)
        known = self.disk.entries[: self.raft.applied_index - self.disk.base.index]
        self.state = [*self.disk.state, *known]

    def crash(self) -> None:
        """Discard all volatile state, including the entire write in flight."""
        self._raft = None
        self.write = None
        self.applied = []
        self.to_apply = []
        self.read_states = []
        self.reads_dropped = []
        self.state = []
        self.files = {}
        self.snapshots_needed = []

    def take_ready(self) -> list[Message]:
        """Process one Ready, without completing its write or applying its entries."""
        ready = self.raft.ready()
        name = describe_id(self.id)
        if ready.soft_state is not None:
            self._trace(f"{name} {describe_soft_state(ready.soft_state)}")
        if ready.quarantine is not None:
            self.disk.quarantine = ready.quarantine
            self._trace(f"{name} in quarantine: {ready.quarantine}")
        if ready.conf_state is not None:
            self._trace(f"{name} configuration {describe_conf_state(ready.conf_state)}")
        if ready.write is not None:
            assert self.write is None, "a second write in flight"
            self.write = ready.write
            self._trace(f"{name} {describe_write(ready.write)}")
            if ready.write.snapshot is not None:
                self.to_apply = []
        for request in ready.snapshots_needed:
            peer = describe_id(request.peer)
            self._trace(f"{name} requests a snapshot of {request.min_index} or later for {peer}")
        self.snapshots_needed += ready.snapshots_needed
        self.to_apply += ready.committed_entries
        for read in ready.read_states:
            self._trace(f"{name} read {read.context} at index {read.index}")
        for context in ready.reads_dropped:
            self._trace(f"{name} read {context} dropped")
        self.read_states += ready.read_states
        self.reads_dropped += ready.reads_dropped
        return ready.messages

    def finish_write(self) -> list[Message]:
        """Complete the write in flight, and return the messages that waited for it."""
        write = self.write
        assert write is not None, "no write in flight"
        self.write = None
        self.write_to_disk(write)
        if write.snapshot is not None:
            self.state = list(self.disk.state)
        self.raft.persisted(write.number)
        return write.messages

    def write_to_disk(self, write: Write) -> None:
        """Make ``write`` durable without notifying the core."""
        if write.snapshot is not None:
            self.disk.snapshot(write.snapshot, self.files[write.snapshot.last])
        self.disk.apply(write)

    def take_snapshot(self) -> SnapshotBase:
        """Snapshot the applied state and compact the disk's log, but not the core's."""
        index = len(self.state)
        config_index, conf = self.raft.log.conf_at(index)
        term = self.raft.term_of(index)
        assert term is not None
        base = SnapshotBase(EntryId(term, index), config_index, conf)
        self.disk.snapshot(base, tuple(self.state))
        return base

    def newest_snapshot(self) -> SnapshotBase:
        """Return the base of the disk's log, which is EntryId(0, 0) without a snapshot."""
        return SnapshotBase(self.disk.base, self.disk.base_config_index, self.disk.base_conf)

    def apply(self) -> None:
        """Apply the entries that the core has handed out."""
        for entry in self.to_apply:
            self._trace(f"{describe_id(self.id)} applies {describe_entry(entry)}")
        if self.to_apply:
            assert self.to_apply[0].index == len(self.state) + 1, "applied out of order"
            self.applied += self.to_apply
            self.state += self.to_apply
            self.raft.applied(self.to_apply[-1].index)
            self.to_apply = []


class DemoCluster:
    """The hosts and the messages between them. ``lines`` records events for traces."""

    def __init__(self, rng: Rng | None = None, settings: dict[str, int] | None = None) -> None:
        self.hosts: dict[NodeId, Host] = {}
        self.in_flight: list[Input] = []  # in the order they were sent
        self.files: dict[EntryId, tuple[Entry, ...]] = {}  # every snapshot ever sent
        self.lines: list[str] = []
        self.cut: set[tuple[NodeId, NodeId]] = set()  # one-way links that drop every message
        self._rng = rng or ShortestTimeouts()
        self._settings = {} if settings is None else settings  # the caller may change it

    # ---- building ---------------------------------------------------------------------------

    def add_empty(self, ids: Iterable[NodeId]) -> None:
        """Add uninitialized nodes."""
        for node_id in ids:
            self._add(node_id, DemoDisk())

    def add_bootstrapped(self, conf: ConfState, ids: Iterable[NodeId]) -> None:
        """Add nodes whose log holds only the first entry, committed but not yet applied."""
        for node_id in ids:
            self.add_with_log(node_id, [make_config_entry(1, BOOTSTRAP_TERM, conf)], commit=1)

    def add_with_log(
        self,
        node_id: NodeId,
        entries: list[Entry],
        *,
        term: int | None = None,
        vote: NodeId | None = None,
        commit: int = 0,
    ) -> None:
        """Add a node that restarts with this durable log."""
        last_term = entries[-1].term if entries else 0
        hard_state = HardState(last_term if term is None else term, vote, commit)
        self._add(node_id, DemoDisk(hard_state, entries=entries))

    def _add(self, node_id: NodeId, disk: DemoDisk) -> None:
        self.hosts[node_id] = Host(node_id, disk, self._rng, self.lines.append, self._settings)
        self.hosts = dict(sorted(self.hosts.items()))

    # ---- single steps -----------------------------------------------------------------------

    def raft(self, node_id: NodeId) -> RawNode:
        return self.hosts[node_id].raft

    def up(self) -> list[Host]:
        """Return the nodes that are running."""
        return [host for host in self.hosts.values() if host.is_up]

    def send(self, messages: Iterable[Input]) -> None:
        """Put ``messages`` in flight, dropping those on a cut link."""
        for message in messages:
            if (message.sender, message.receiver) in self.cut:
                self.lines.append(f"{describe_message(message)} (lost)")
                self.lost(message)
            else:
                self.in_flight.append(message)
                self.lines.append(describe_message(message))

    def take_ready(self, node_id: NodeId) -> None:
        self.send(self.hosts[node_id].take_ready())

    def finish_write(self, node_id: NodeId) -> None:
        self.send(self.hosts[node_id].finish_write())

    def deliver(self, message: Input) -> None:
        """Deliver a message in flight. It is lost if the receiver is down or unknown."""
        self.in_flight.remove(message)
        self.hand_over(message)

    def hand_over(self, message: Input) -> None:
        """Pass ``message`` to its receiver's `step`, even if it was never sent."""
        host = self.hosts.get(message.receiver)
        if host is None or not host.is_up:
            self.lost(message)
        elif isinstance(message, InstallSnapshot):
            host.files[message.last] = self.files[message.last]
            host.raft.step(message)
            self._confirm_snapshot(message)
        else:
            host.raft.step(message)

    def _confirm_snapshot(self, message: InstallSnapshot) -> None:
        """Report a completed snapshot transfer to its sender."""
        sender = self.hosts.get(message.sender)
        if (message.receiver, message.sender) in self.cut:
            self.lost(message)
        elif sender is not None and sender.is_up:
            sender.raft.snapshot_sent(message.receiver, message.last.index)

    def lost(self, message: Input) -> None:
        """Handle a lost message: if it was a snapshot, report the failure to its sender."""
        sender = self.hosts.get(message.sender)
        if isinstance(message, InstallSnapshot) and sender is not None and sender.is_up:
            sender.raft.snapshot_failed(message.receiver)

    def send_snapshot(self, node_id: NodeId, peer: NodeId) -> None:
        """Send the latest snapshot of ``node_id`` to ``peer``, as file and message together."""
        host = self.hosts[node_id]
        snapshot = host.newest_snapshot()
        message = host.raft.install_message(peer, snapshot)
        if message is not None:
            self.files[snapshot.last] = host.disk.state
            self.send([message])

    def send_needed_snapshots(self, host: Host) -> bool:
        """Send the snapshots that ``host``'s core requested. Return whether there were any."""
        requests, host.snapshots_needed = host.snapshots_needed, []
        for request in requests:
            if host.raft.log.is_installing:
                host.raft.snapshot_failed(request.peer)  # it has no state to send
                continue
            if host.disk.base.index < request.min_index:
                host.take_snapshot()
            self.send_snapshot(host.id, request.peer)
        return bool(requests)

    def isolate(self, *sides: Iterable[NodeId]) -> None:
        """Cut all links between the given sides, in both directions."""
        groups = [set(side) for side in sides]
        for group in groups:
            for other in groups:
                if group is not other:
                    self.cut |= {(a, b) for a in group for b in other}

    # ---- many steps -------------------------------------------------------------------------

    def settle(self, ids: Iterable[NodeId] | None = None) -> None:
        """Run the nodes ``ids`` (default: all) until they are idle.

        Writes complete and entries are applied immediately. Messages to other nodes stay in flight.
        """
        among = [host for host in self.up() if ids is None or host.id in set(ids)]
        members = {host.id for host in among}
        while True:
            is_idle = True
            for host in among:
                is_idle = not self._run(host) and is_idle
                is_idle = not self.send_needed_snapshots(host) and is_idle
            arriving = [m for m in self.in_flight if m.receiver in members or ids is None]
            for message in arriving:
                self.deliver(message)
                is_idle = False
            if is_idle:
                return

    def _run(self, host: Host) -> bool:
        """Process Readys and writes until the host is idle. Return whether it did anything."""
        has_run = False
        while host.raft.has_ready() or host.write is not None or host.to_apply:
            has_run = True
            if host.raft.has_ready():
                self.take_ready(host.id)
            if host.write is not None:
                self.finish_write(host.id)
            host.apply()
        return has_run

    def tick(self, node_id: NodeId, count: int = 1) -> None:
        for _ in range(count):
            self.raft(node_id).tick()

    def leader(self) -> NodeId | None:
        """Return the leader with the highest term, if any."""
        leaders = [host for host in self.up() if host.raft.role.kind == "leader"]
        return max(leaders, key=lambda host: host.raft.term).id if leaders else None

    def elect(self, node_id: NodeId) -> None:
        """Make ``node_id`` win an election, and run until the cluster is idle."""
        self.raft(node_id).campaign()
        self.settle()
        assert self.leader() == node_id


def bootstrapped_cluster(*voters: NodeId, rng: Rng | None = None, **settings: int) -> DemoCluster:
    """Return a freshly bootstrapped cluster of ``voters``, without a leader."""
    cluster = DemoCluster(rng, settings)
    cluster.add_bootstrapped(make_conf(voters), voters)
    return cluster
