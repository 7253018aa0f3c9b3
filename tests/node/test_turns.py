"""The order of work within a turn, and which work is deferred or skipped."""

import pytest

from raftkv.kv.commands import Delete, Put, encode_command
from raftkv.node.cluster.outbox import CommitNotices
from raftkv.node.events import (
    Consistency,
    DiskDone,
    Effect,
    FrameReceived,
    Get,
    PeerUp,
    ReadRequest,
    Reply,
    Send,
    SetCommitTimer,
    SubmitDisk,
    Tick,
    WriteRequest,
)
from raftkv.node.messages import ForwardReplies
from raftkv.node.status import status_of
from raftkv.raft import (
    Append,
    Entry,
    EntryType,
    Heartbeat,
    ReadIndex,
    ReadIndexResp,
)
from tests.node.single_nodes import LEADER, Alone, Follower, watched, write
from tests.simulation.cluster import Machine
from tests.simulation.scenarios import Script


def test_disk_write_starts_before_committed_entries_are_applied() -> None:
    alone = Alone()
    alone.handle(write(1))
    alone.handle(write(2))
    done = DiskDone(alone.waiting[0].submission, alone.disk.perform(alone.waiting.pop(0).ops))
    # Each effect with the store's revision when it came.
    seen = [
        (type(effect), status_of(alone.node, alone.now).revision)
        for effect in alone.node.handle([done], alone.now)
    ]
    assert [item for item in seen if item[0] in (SubmitDisk, Reply)] == [
        (SubmitDisk, 0),
        (Reply, 1),
    ]


# ---- a follower -----------------------------------------------------------------------------


def test_idle_follower_sleeps_until_just_before_its_election_timeout() -> None:
    node = Follower()
    node.entry(2, commit=2)
    node.settle()
    assert node.raft.idle_ticks() == 0  # the entry is applied at the next tick
    node.handle(Tick())
    node.go_on()
    assert node.node.idle_ticks() == 0  # it has not caught up, so it repeats its read index
    node.raft.role.reads.clear()
    while count := node.raft.idle_ticks():
        node.handle(Tick(count=count))
        assert node.raft.leader_id == LEADER
    assert node.raft.election_elapsed_ticks == node.raft.config.election_ticks - 1


def test_follower_repeats_its_read_index_when_the_link_to_the_leader_comes_up() -> None:
    node = Follower()  # its first request is lost
    node.handle(PeerUp(LEADER + 1))
    assert not node.sent
    node.handle(PeerUp(LEADER))
    (request,) = [message for message in node.sent if isinstance(message, ReadIndex)]
    node.hear(ReadIndexResp(LEADER, node.id, 1, request.context, 1))
    assert node.node.parts.reads.barrier_index == 1


def test_missed_ticks_do_not_bring_a_follower_closer_to_an_election() -> None:
    node = Follower()
    node.entry(2, commit=2)
    node.settle()
    node.handle(Tick(missed=100))
    assert (node.raft.leader_id, node.raft.election_elapsed_ticks) == (LEADER, 1)


def test_a_busy_leader_sends_heartbeats_with_each_late_tick() -> None:
    script = Script(seed=3, size=3)
    leader = script.elected(script.voters)
    script.world.run_until(script.world.now + 1)
    node, raft = leader.process.node, script.raft(leader)
    followers = [each for peer, each in raft.progress.items() if peer != raft.id]
    script.until(lambda: not any(each.silent_ticks for each in followers), "their responses")

    def heartbeats(tick):
        frames = (each.frame for each in node.handle([tick], node.turn.now) if type(each) is Send)
        return sum(type(message) is Heartbeat for frame in frames for message in frame.messages)

    assert sum(heartbeats(Tick()) for _ in range(raft.config.heartbeat_ticks)) == 2
    assert [heartbeats(Tick(missed=100)) for _ in range(2)] == [2, 2]
    assert raft.leader_id == leader.member_id, "its followers had no chance to respond"


def test_follower_without_readers_applies_at_a_tick() -> None:
    node = Follower()
    for index in range(2, 12):
        node.entry(index, commit=index - 1)
        node.settle()
    assert (node.raft.commit_index, node.raft.applied_index) == (10, 0)
    node.handle(Tick())
    node.go_on()
    assert node.raft.applied_index == 10


def test_follower_without_readers_applies_when_entries_accumulate() -> None:
    node = Follower()
    for index in range(2, 18):
        node.entry(index, commit=index - 1)
        node.settle()
        node.go_on()
    assert node.raft.applied_index == 16


def test_a_read_finds_all_that_the_follower_knows_to_be_committed() -> None:
    node = Follower()
    node.entry(2, commit=1)
    node.entry(3, commit=3)
    node.settle()
    assert node.raft.applied_index == 0
    node.handle(ReadRequest(1, Get(b"k"), Consistency.LOCAL, 0, 100.0))
    node.go_on()
    assert node.raft.applied_index == 3


def test_client_that_was_just_served_can_share_the_next_round() -> None:
    node = Follower()

    def asked() -> list[int]:
        found = [message.context for message in node.sent if isinstance(message, ReadIndex)]
        node.sent.clear()
        return found

    def confirm(context: int) -> None:
        node.hear(ReadIndexResp(LEADER, node.id, 1, context, 1))

    def read(number: int) -> ReadRequest:
        return ReadRequest(number, Get(b"k"), Consistency.LINEARIZABLE, 0, 100.0)

    while not (first := asked()):  # its own startup barrier comes first
        node.hear(Heartbeat(LEADER, node.id, 1, 1, 1, 0))
        node.handle(Tick())
    confirm(*first)
    node.go_on()
    node.handle(read(1))
    (context,) = asked()
    node.handle(read(2))
    confirm(context)
    assert [reply.id for reply in node.replies] == [1]
    assert not asked()
    assert node.must_continue
    node.handle(read(3))  # the next turn, with what its client asks now
    (context,) = asked()
    confirm(context)
    assert [reply.id for reply in node.replies] == [1, 2, 3]


def test_watchers_do_not_wait_for_the_write_of_the_next_entry() -> None:
    node = watched()
    node.entry(2, commit=1)
    node.settle()
    node.entry(3, commit=2)
    assert node.raft.applied_index == 2
    assert node.waiting
    assert node.acknowledged() == [2]


def test_a_follower_acknowledges_before_it_applies_a_large_entry() -> None:
    node = watched()
    node.entry(2, commit=1, value=bytes(4096))
    node.settle()
    node.entry(3, commit=2)
    assert (node.raft.commit_index, node.raft.applied_index) == (2, 1)
    node.settle()
    assert node.raft.applied_index == 2
    assert node.acknowledged() == [2, 3]


def test_apply_is_deferred_only_once_however_slow_the_disk_is() -> None:
    node = watched()
    node.entry(2, commit=1, value=bytes(4096))
    node.settle()
    node.entry(3, commit=2)
    assert node.raft.applied_index == 1
    node.handle(Tick())
    assert node.raft.applied_index == 2
    assert node.waiting
    assert node.acknowledged() == [2]


def test_backlog_is_deferred_once_and_then_applied_slice_by_slice() -> None:
    node = Follower()
    for index in range(2, 302):
        node.entry(index, commit=1)
    node.settle()
    node.entry(302, commit=301)
    assert node.raft.applied_index == 0
    turns = 0
    node.handle(Tick())
    while node.must_continue:
        node.handle()
        turns += 1
    assert turns >= 2
    assert node.raft.applied_index == 301
    assert node.waiting  # the write has still not completed


# ---- a leader -------------------------------------------------------------------------------


def test_commit_notice_travels_with_the_next_message() -> None:
    effects: list[Effect] = []
    notices = CommitNotices(0.5, effects.append)
    first, second = (Append(1, peer, 1, 1, 1, 5, 5, ()) for peer in (2, 3))
    newer = Append(1, 2, 1, 1, 1, 6, 6, ())
    for message in (first, second, newer):
        assert notices.hold(message, 0.0)
    assert effects == [SetCommitTimer(0.5)]
    assert notices.take(3) == second
    assert notices.take(3) is None
    assert notices.take_all() == [newer]
    assert notices.take_all() == []
    assert notices.hold(first, 0.0)
    assert effects == [SetCommitTimer(0.5)] * 2


def test_commit_notices_wait_only_while_entries_follow_in_time() -> None:
    notices = CommitNotices(0.5, lambda _: None)
    commit = Append(1, 2, 1, 1, 1, 5, 5, ())
    entry = Append(1, 2, 1, 1, 1, 5, 5, (Entry(1, 6, EntryType.NORMAL, b""),))
    assert notices.hold(commit, 0.0)
    assert notices.take_all() == [commit]
    assert not notices.hold(entry, 0.6)
    assert not notices.hold(commit, 1.0), "the last ones waited in vain"
    assert notices.take_all() == []
    assert not notices.hold(entry, 1.4)
    assert not notices.hold(entry, 3.0)  # only the first one could have carried them
    assert notices.hold(commit, 4.0), "however long a commit takes"


@pytest.mark.parametrize(
    ("commit_seconds", "wait_seconds"), [(0.125, 0.5), (0.5, 1.0), (60.0, 1.5)]
)
def test_commit_notice_waits_longer_after_a_slow_commit(commit_seconds, wait_seconds):
    effects = []
    notices = CommitNotices(0.5, effects.append)
    commit = Append(1, 2, 1, 1, 1, 5, 5, ())
    entry = Append(1, 2, 1, 1, 1, 5, 5, (Entry(1, 6, EntryType.NORMAL, b""),))
    notices.hold(entry, 0.0)
    assert notices.hold(commit, commit_seconds)
    assert effects == [SetCommitTimer(wait_seconds)]
    notices.hold(entry, commit_seconds + wait_seconds)
    assert notices.hold(commit, 100.0), "the entry came in time"


def test_response_to_a_forwarded_write_does_not_carry_the_commit_notice():
    script = Script(seed=3, size=3)
    leader = script.elected(script.voters)
    follower = next(machine for machine in script.voters if machine is not leader)
    deliver, frames = script.cluster.deliver, []

    def watch(machine, process, event):
        if machine is follower and isinstance(event, FrameReceived):
            kinds = [type(message) for message in event.frame.messages]
            if ForwardReplies in kinds:
                frames.append(kinds)
        deliver(machine, process, event)

    script.cluster.deliver = watch
    notices = leader.process.node.turn.commit_notices
    notices._is_worth_waiting, notices._due_at = True, None  # as after a series of writes
    script.write(follower)
    index = script.raft(leader).last_index + 1
    script.until(lambda: applied(script, follower) == index, "the follower to apply")
    assert frames == [[ForwardReplies]]


@pytest.mark.parametrize(("ttl_ms", "is_held"), [(0, True), (60_000, False)])
def test_commit_notice_does_not_wait_after_a_leased_key_is_deleted(ttl_ms, is_held):
    script = Script(seed=3, size=3)
    machine = script.elected(script.voters)
    node = machine.process.node
    notices, store = node.turn.commit_notices, node.core.store
    for command, key_count in (Put(b"lock", b"", None, 0, ttl_ms), 1), (Delete(b"lock"), 0):
        notices._is_worth_waiting, notices._due_at = True, None  # as after a series of writes
        request = WriteRequest(1000 + key_count, encode_command(command), 1e9)
        machine.process.requests[request.id] = lambda _: None
        script.cluster.deliver(machine, machine.process, request)
        script.until(lambda count=key_count: store.key_count == count, "the leader to apply")
    assert bool(notices.take_all()) == is_held


def applied(script: Script, machine: Machine) -> int:
    return script.raft(machine).applied_index


def test_followers_apply_a_lone_write_by_the_next_tick() -> None:
    script = Script(seed=3, size=3)
    leader = script.elected(script.voters)
    script.write(leader)
    index = script.raft(leader).commit_index
    began = script.world.now
    script.until(lambda: all(applied(script, m) == index for m in script.voters), "all to apply")
    assert script.world.now - began < 0.04
