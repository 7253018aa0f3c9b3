"""Nodes that a test drives event by event, without the simulation."""

from collections.abc import Iterable
from typing import override

from raftkv.kv.budget import Budget
from raftkv.kv.commands import Put, RaiseLevel, encode_command, join_batch
from raftkv.kv.environment import EngineFactory
from raftkv.levels import FLOOR_LEVEL
from raftkv.node.events import (
    BootstrapRequest,
    Continue,
    DiskDone,
    Effect,
    Event,
    FrameReceived,
    Reply,
    Send,
    Stop,
    SubmitDisk,
    Tick,
    WriteRequest,
)
from raftkv.node.messages import PeerFrame, PeerMessage
from raftkv.node.node import Node
from raftkv.node.settings import NodeSettings
from raftkv.raft import Append, AppendResp, Entry, EntryType
from raftkv.raft.configuration import initial_configuration
from raftkv.raft.messages import Member, encode_conf_state
from raftkv.raft.rawnode import RawNode
from raftkv.storage.disk import DiskError
from tests.kv.memory_engine import MemoryEngineFactory
from tests.simulation.disk import SimDisk
from tests.simulation.world import World

SETTINGS = NodeSettings(
    name="n1",
    peer_url="n1:1",
    client_url="http://n1",
    version="test",
    segment_bytes=1 << 20,
    slice_commands_max=100,
)


class Alone:
    """A single-node cluster whose disk operations complete only on demand."""

    def __init__(self, seed: int = 1, engines: EngineFactory | None = None) -> None:
        self.disk = SimDisk()
        self.now = 0.0
        self.waiting: list[SubmitDisk] = []
        self.effects: list[Effect] = []
        self.node = Node(SETTINGS, engines or MemoryEngineFactory(), World(seed).rng)
        self._take(self.node.start(self.now))
        self.settle()
        identity = self.node.identity
        assert identity is not None
        member = Member(identity.member_id, "n1", "n1:1", "http://n1")
        self.handle(BootstrapRequest(1, "c1", (member,)))
        self.settle()
        while self.node.core.store.command_level.is_below_floor:
            self.tick()
        self.effects.clear()

    def tick(self):
        self.now += SETTINGS.tick_seconds
        self.handle(Tick())
        self.settle()

    def handle(self, *events: Event) -> None:
        """One turn."""
        self._take(self.node.handle(events, self.now))

    def settle(self) -> None:
        """Complete all pending disk operations."""
        while self.waiting:
            self.complete()

    def complete(self) -> None:
        """Complete the oldest pending submission."""
        submission = self.waiting.pop(0)
        try:
            results = self.disk.perform(submission.ops)
        except DiskError as error:
            results = error
        self.handle(DiskDone(submission.submission, results))

    def _take(self, effects: Iterable[Effect]) -> None:
        effects = list(effects)
        self.effects += effects
        self.waiting += [effect for effect in effects if isinstance(effect, SubmitDisk)]

    def stops(self) -> list[str]:
        """Return why the node stopped, if it did."""
        return [effect.reason for effect in self.effects if isinstance(effect, Stop)]


LEADER, THIRD = 77, 78


class Empty:
    """A node without a cluster, whose disk operations complete only on demand."""

    def __init__(self) -> None:
        self.disk = SimDisk()
        self.waiting: list[SubmitDisk] = []
        self.replies: list[Reply] = []
        self.sent: list[PeerMessage] = []
        self.node = Node(SETTINGS, MemoryEngineFactory(), World(1).rng)
        self._take(self.node.start(0.0))
        self.settle()

    @property
    def id(self) -> int:
        assert self.node.identity is not None
        return self.node.identity.member_id

    @property
    def cluster_id(self) -> str | None:
        assert self.node.identity is not None
        return self.node.identity.cluster_id

    def handle(self, *events: Event) -> None:
        """One turn."""
        self._take(self.node.handle(events, 0.0))

    def settle(self) -> None:
        """Complete all pending disk operations."""
        while self.waiting:
            submission = self.waiting.pop(0)
            self.handle(DiskDone(submission.submission, self.disk.perform(submission.ops)))

    def hear(self, *messages: PeerMessage, cluster_id: str = "c1", receiver: int = 0) -> None:
        """Deliver a frame that claims to come from the leader."""
        frame = PeerFrame(cluster_id, LEADER, receiver or self.id, messages)
        self.handle(FrameReceived(frame))

    def append(self) -> Append:
        """Return the first entry of a cluster that lists this node."""
        members = (self.member(), *(Member(n, f"n{n}", f"n{n}:1", "") for n in (LEADER, THIRD)))
        data = encode_conf_state(initial_configuration(members))
        entry = Entry(1, 1, EntryType.CONFIG, data)
        return Append(LEADER, self.id, 1, 1, 0, 0, 0, (entry,))

    def member(self) -> Member:
        return Member(self.id, "n1", "n1:1", "http://n1")

    def _take(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, SubmitDisk):
                self.waiting.append(effect)
            elif isinstance(effect, Reply):
                self.replies.append(effect)
            elif isinstance(effect, Send):
                self.sent += effect.frame.messages


class Stepped(Alone):
    """A leader that pauses a command after every other key, and takes turns only on demand."""

    def __init__(self, engines=None):
        super().__init__(engines=engines)
        self.store = self.node.core.store
        self.store.chunk_keys, self.store.engine.budget = 1, Budget(1, overdraft=1)

    def write(self, number, command, seconds=100.0):
        self.handle(WriteRequest(number, encode_command(command), self.now + seconds))
        self.settle()

    def finish_entry(self):
        while self.store.is_paused:
            self.handle()

    @property
    def replies(self):
        return {effect.id: effect.result for effect in self.effects if isinstance(effect, Reply)}


def write(number: int) -> WriteRequest:
    return WriteRequest(number, encode_command(Put(b"k%d" % number, b"v")), 100.0)


class Follower(Empty):
    """One of three members, holding the first entry. The test plays the leader."""

    def __init__(self) -> None:
        super().__init__()
        self.hear(self.append())
        self.settle()
        self.sent.clear()

    @property
    def must_continue(self) -> bool:
        """Whether the last turn asked for another one."""
        return isinstance(self.last_effect, Continue)

    def go_on(self) -> None:
        """Give it all the turns that it asks for."""
        while self.must_continue:
            self.handle()

    @override
    def _take(self, effects: Iterable[Effect]) -> None:
        effects = list(effects)
        self.last_effect = next((e for e in effects if isinstance(e, Continue)), None)
        super()._take(effects)

    @property
    def raft(self) -> RawNode:
        assert self.node.core is not None
        return self.node.core.raft

    def entry(self, index: int, commit: int, value: bytes = b"v") -> None:
        """Send an entry and a commit index from the leader."""
        put = encode_command(Put(b"k", value))
        entry = Entry(1, index, EntryType.NORMAL, join_batch([put]))
        self.hear(Append(LEADER, self.id, 1, 1, 1, index - 1, commit, (entry,)))

    def reach_floor(self) -> None:
        """Apply a second entry, which raises the command level."""
        raising = join_batch([encode_command(RaiseLevel(FLOOR_LEVEL.number))])
        self.hear(Append(LEADER, self.id, 1, 1, 1, 1, 2, (Entry(1, 2, EntryType.NORMAL, raising),)))
        self.settle()
        self.handle(Tick())

    def acknowledged(self) -> list[int]:
        return [message.match for message in self.sent if isinstance(message, AppendResp)]


def watched() -> Follower:
    """Return a follower with watchers, which applies without delay."""
    node = Follower()
    node.handle(Tick(is_watched=True))
    return node
