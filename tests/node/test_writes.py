"""Forwarded writes: what a leader refuses, and how a follower handles its responses."""

import itertools
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.kv.commands import (
    Command,
    Compact,
    Delete,
    KeepLeaseAlive,
    Once,
    Put,
    Stamp,
    decode_batch,
    encode_command,
    join_batch,
)
from raftkv.kv.outcomes import Replayed, Written, encode_outcome
from raftkv.node.events import (
    Result,
    Tick,
    WriteRequest,
)
from raftkv.node.messages import (
    Failure,
    FailureCode,
    ForwardReplies,
    ForwardWrites,
    PeerMessage,
    RequestId,
)
from raftkv.node.requests.writes import Writes
from raftkv.node.settings import NodeSettings
from raftkv.raft import ConfState, Entry, EntryType, NodeId, Role
from raftkv.raft.messages import EntryId
from tests.kv.support import store_at_floor

LEADER, FOLLOWER = 7, 8
COMMAND = encode_command(Put(b"k", b"v"))


class FakeRaft:
    """A fake core that either follows, or leads and drops every proposal."""

    role = SimpleNamespace(kind=Role.FOLLOWER)
    leader_id: NodeId | None = LEADER
    term = 1


class Harness:
    """Writes of a node that knows a leader and is connected to it. It stands in for the core."""

    def __init__(self, **changes: Any) -> None:
        settings = NodeSettings("n1", "n1:1", "http://n1", "test", **changes)
        self.results: dict[RequestId, Result] = {}
        self.sent: list[tuple[NodeId, PeerMessage]] = []
        self.raft: Any = FakeRaft()
        self.store = store_at_floor()
        self.now = 0.0
        self.writes = Writes(
            settings,
            incarnation=99,
            respond=self._respond,
            read=lambda request: self._respond(request.id, request),
            send=lambda peer, message: self.sent.append((peer, message)),
        )
        self.writes.pending.peer_up(LEADER)

    def _respond(self, request: RequestId, result: Result) -> None:
        assert request not in self.results, "a second response"
        self.results[request] = result

    def write(self, number: RequestId, command: bytes = COMMAND) -> None:
        """A client's write, given to the leader."""
        self.writes.on_write(WriteRequest(number, command, deadline=5.0))
        self.offer()

    def offer(self) -> None:
        """The part of a turn that gives writes to the leader."""
        self.writes.offer(self.raft, self.store, "c0ffee", self.now)

    def forwarded(self) -> list[list[RequestId]]:
        """The ids of every message with writes that was sent."""
        messages = [message for _, message in self.sent if isinstance(message, ForwardWrites)]
        return [[number for number, _ in message.writes] for message in messages]

    def reply(self, number: RequestId, reply: bytes | int | None, sender: NodeId = LEADER) -> None:
        """Deliver a response from a node that believes it is the leader."""
        self.writes.on_forward_replies(self, sender, ForwardReplies(99, ((number, reply),)), 0.0)

    def code(self, number: RequestId) -> FailureCode:
        """Why a request was refused."""
        result = self.results[number]
        assert isinstance(result, Failure)
        return result.code


def _replies(harness: Harness) -> list[bytes | int | None]:
    harness.writes.replies.flush(harness.writes._send)
    messages = [message for _, message in harness.sent if isinstance(message, ForwardReplies)]
    return [reply for message in messages for _, reply in message.replies]


def test_full_leader_refuses_forwarded_writes_with_a_final_error() -> None:
    """If returned instead, they would be resent immediately and keep both nodes busy."""
    leader = Harness(pending_requests_max=1)
    leader.raft = Taking()
    large = encode_command(Put(b"k", bytes(10_000)))
    frame = ForwardWrites(5, ((1, large), (2, large)), 1)
    leader.writes.on_forward(leader, FOLLOWER, frame, 0.0)
    assert _replies(leader) == [FailureCode.OVERLOADED]


@pytest.mark.parametrize(
    "limit",
    [{"pending_bytes_max": 100_000, "pending_requests_max": 100}, {"pending_requests_max": 8}],
)
def test_large_writes_leave_capacity_for_small_ones_and_both_for_renewals(limit):
    node = Harness(**limit)
    node.raft.leader_id = None
    numbers = itertools.count(1)

    def fill(command):
        """Return how many of these writes are accepted."""
        first = number = next(numbers)
        node.write(number, encode_command(command))
        while number not in node.results:
            node.write(number := next(numbers), encode_command(command))
        assert node.code(number) is FailureCode.OVERLOADED
        return number - first

    assert fill(Put(b"k", bytes(10_000))) >= 8
    assert fill(Put(b"k", bytes(1000))) >= 2
    assert fill(KeepLeaseAlive(1)) >= 6


def test_invalid_command_never_reaches_the_log() -> None:
    leader = Harness()
    leader.raft = Taking()
    frame = ForwardWrites(5, ((1, b"\xc1"), (2, b""), (3, encode_command(Stamp(1000)))), 1)
    leader.writes.on_forward(leader, FOLLOWER, frame, 0.0)
    assert _replies(leader) == [FailureCode.INVALID] * 3
    assert len(leader.writes) == 0


def test_returned_write_goes_to_the_same_leader_only_after_a_tick() -> None:
    node = Harness()
    node.write(1)
    node.reply(1, None)
    node.offer()
    assert node.forwarded() == [[1]]
    node.writes.on_tick(node, Tick(), node.now)
    node.offer()
    assert node.forwarded() == [[1], [1]]
    assert node.results == {}


def test_returned_write_goes_to_another_leader_immediately() -> None:
    node = Harness()
    node.write(1)
    node.reply(1, None)
    node.raft.leader_id = FOLLOWER
    node.writes.pending.peer_up(FOLLOWER)
    node.offer()
    assert [peer for peer, _ in node.sent] == [LEADER, FOLLOWER]


def test_undecodable_response_leaves_the_outcome_unknown() -> None:
    node = Harness()
    for number, reply in ((1, 999), (2, b"\xc1"), (3, FailureCode.QUOTA)):
        node.write(number)
        node.reply(number, reply)
    assert node.code(1) is FailureCode.UNKNOWN
    assert node.code(2) is FailureCode.UNKNOWN
    assert node.code(3) is FailureCode.QUOTA


def test_only_the_node_that_was_asked_can_respond() -> None:
    node = Harness()
    node.write(1)
    node.reply(1, encode_outcome(Written(1, 1)), sender=FOLLOWER)
    assert node.results == {}
    node.reply(1, encode_outcome(Written(1, 1)))
    assert node.results == {1: Written(1, 1)}


def test_writes_beyond_the_bound_stay_held_and_are_not_committed() -> None:
    big = encode_command(Put(b"k", bytes(600)))
    node = Harness(forwarded_bytes_max=1000, batch_commands_max=1)
    for number in (1, 2, 3):
        node.write(number, big)
    assert node.forwarded() == [[1], [2]]
    assert [write.id for write in node.writes.pending.held] == [3]
    node.reply(1, encode_outcome(Written(1, 1)))
    node.offer()
    assert node.forwarded() == [[1], [2], [3]]


class Taking(FakeRaft):
    """A leader whose log takes everything, and applies nothing."""

    role = SimpleNamespace(kind=Role.LEADER)
    log = SimpleNamespace(first_index=1, last_index=0, term_of=lambda _: 1)

    def __init__(self) -> None:
        self.proposed: list[bytes] = []

    def propose(self, data: bytes) -> EntryId:
        """Append an entry."""
        self.proposed.append(data)
        return EntryId(1, len(self.proposed))

    def commands(self) -> list[Command]:
        """All that was proposed, in order."""
        return [command for data in self.proposed for command in decode_batch(data)]


def test_a_full_store_refuses_writes_here_and_for_peers_and_takes_deletes() -> None:
    leader = Harness(quota_bytes=0)
    leader.raft = Taking()
    delete = encode_command(Delete(b"k"))
    leader.writes.on_write(WriteRequest(1, COMMAND, deadline=5.0))
    frame = ForwardWrites(5, ((2, COMMAND), (3, delete)), 1)
    leader.writes.on_forward(leader, FOLLOWER, frame, 0.0)
    leader.offer()
    assert leader.code(1) is FailureCode.QUOTA
    assert _replies(leader) == [FailureCode.QUOTA]
    assert leader.raft.commands() == [Delete(b"k")]


def test_write_waits_while_proposals_may_still_free_space() -> None:
    """They may overwrite values, which then become history and can be compacted."""
    leader = Harness(quota_bytes=3 * len(COMMAND) - 1)
    leader.raft = Taking()
    for number in (1, 2, 3):
        leader.write(number)
    assert not leader.results
    assert len(leader.raft.proposed) == 2, "the third one finds no space beside them"
    entry = Entry(1, 1, EntryType.NORMAL, leader.raft.proposed[0])
    (applied,) = leader.store.apply([entry])
    leader.writes.settle_entry(applied)
    assert leader.writes.pending.proposed_bytes == len(COMMAND)


def _full_leader(**changes):
    """A leader whose quota is filled with history."""
    leader = Harness(quota_bytes=200, **changes)
    leader.raft = Taking()
    leader.store.apply([Entry(1, 1, EntryType.NORMAL, join_batch([COMMAND] * 5))])
    return leader


def test_writes_that_wait_for_space_delay_no_other_command_and_end_with_the_quota():
    leader = _full_leader(pending_requests_max=8, batch_commands_max=2)
    for number in range(1, 21):
        leader.write(number)
    assert len(leader.results) == 16, "the others wait"
    others = [KeepLeaseAlive(1), Delete(b"k"), Compact(5)]
    for number, command in enumerate(others, 21):
        leader.write(number, encode_command(command))
    assert leader.raft.commands() == others
    leader.writes.retry_parked(4.9, leader.store)
    assert {leader.code(number) for number in range(1, 21)} == {FailureCode.QUOTA}


def test_write_waits_for_space_only_while_its_client_waits():
    leader = _full_leader()
    leader.writes.on_write(WriteRequest(1, COMMAND, deadline=5.0, client_deadline=2.0))
    leader.write(2)
    leader.writes.retry_parked(1.0, leader.store)
    leader.offer()
    assert not leader.results
    leader.writes.retry_parked(1.9, leader.store)
    assert leader.code(1) is FailureCode.QUOTA
    assert 2 not in leader.results


def test_write_is_refused_at_once_if_no_compaction_can_make_room():
    leader = Harness(quota_bytes=200)
    leader.raft = Taking()
    puts = [encode_command(Put(b"%d" % number, b"v")) for number in range(5)]
    leader.store.apply([Entry(1, 1, EntryType.NORMAL, join_batch(puts))])
    leader.write(1)
    assert leader.code(1) is FailureCode.QUOTA


def test_forwarded_write_waits_for_space_on_the_follower_and_frees_the_connection():
    leader, follower = _full_leader(), Harness(forwarded_bytes_max=1)

    def exchange():
        follower.offer()
        _, message = follower.sent.pop()
        leader.writes.on_forward(leader, FOLLOWER, message, 0.0)
        leader.offer()
        leader.writes.replies.flush(
            lambda _, m: follower.writes.on_forward_replies(follower, LEADER, m, 0.0)
        )

    follower.write(1)
    follower.write(2)
    follower.write(3, encode_command(KeepLeaseAlive(1)))
    for _ in range(2):
        exchange()
    assert leader.raft.commands() == [KeepLeaseAlive(1)]
    assert not follower.results
    follower.reply(3, encode_outcome(Written(1, 1)))
    leader.writes.quota.quota_bytes = 1000
    leader.writes.quota.update(leader.store, ConfState(), LEADER, {}, 1.0)
    follower.writes.retry_parked(1.0, follower.store)
    exchange()
    assert leader.raft.commands()[-1] == Put(b"k", b"v")


@pytest.mark.parametrize("has_leader", [True, False])
def test_write_that_waits_for_space_keeps_its_reason_if_its_retry_is_held(has_leader):
    node, large = Harness(), encode_command(Put(b"k", bytes(1 << 20)))
    node.write(1, large)
    refusal = ForwardReplies(99, ((1, FailureCode.QUOTA),), may_fit_later=True)
    node.writes.on_forward_replies(node, LEADER, refusal, 0.0)
    for number in (2, 3, 4):
        node.write(number, large)
    node.writes.retry_parked(1.0, node.store)
    node.raft.leader_id = LEADER if has_leader else None
    node.offer()
    assert node.forwarded() == [[1], [2], [3]]
    node.writes.expire(5.0, Failure(FailureCode.NO_LEADER, ""))
    if has_leader:
        assert (node.code(1), node.code(4)) == (FailureCode.QUOTA, FailureCode.OVERLOADED)
    else:
        assert node.code(1) is node.code(4) is FailureCode.NO_LEADER


def test_a_followers_client_gets_the_leaders_reason():
    leader, follower = Harness(quota_bytes=0), Harness()
    leader.raft = Taking()
    follower.write(1)
    leader.writes.on_forward(leader, FOLLOWER, follower.sent.pop()[1], 0.0)
    leader.offer()
    leader.writes.replies.flush(
        lambda _, m: follower.writes.on_forward_replies(follower, LEADER, m, 0.0)
    )
    assert follower.results[1].detail.startswith("the store has reached its quota of 0 bytes")


def test_a_held_write_has_a_reason():
    node = Harness(forwarded_bytes_max=1)
    node.raft.leader_id = None
    node.write(1)
    assert node.writes.waits_for == "leader"
    node.raft.leader_id = LEADER
    node.offer()
    assert node.writes.waits_for is None
    node.write(2)
    assert node.writes.waits_for == "replication"
    leader = _full_leader()
    leader.write(1)
    assert leader.writes.waits_for == "space"


def test_outcomes_are_matched_to_writes_after_leader_commands() -> None:
    leader = Harness()
    leader.raft = Taking()
    leader.offer()
    leader.now = 0.03
    for number, key in ((1, b"a"), (2, b"b")):
        command = encode_command(Put(key, b"v"))
        leader.writes.on_write(WriteRequest(number, command, deadline=5.0))
    leader.offer()
    assert leader.raft.commands() == [Stamp(30), Put(b"a", b"v"), Put(b"b", b"v")]
    (applied,) = leader.store.apply([Entry(1, 1, EntryType.NORMAL, leader.raft.proposed[0])])
    leader.writes.settle_entry(applied)
    assert leader.results == {1: Written(1, 1), 2: Written(2, 1)}
    assert leader.store.log_time_ms == 30


def test_replayed_outcome_is_counted() -> None:
    leader = Harness()
    leader.raft = Taking()
    once = encode_command(Once(b"id", bytes(16), 1000, Put(b"a", b"v")))
    for number in (1, 2):
        leader.write(number, once)
        entry = Entry(1, number, EntryType.NORMAL, leader.raft.proposed[-1])
        leader.writes.settle_entry(leader.store.apply([entry])[0])
    assert leader.results == {1: Written(1, 1), 2: Replayed(1, Written(1, 1))}
    assert leader.writes.replayed_count == 1
