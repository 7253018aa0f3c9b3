"""How a node gives way to its watchers: it slows writers, and delays the sweep."""

import pytest

from raftkv.kv.commands import Compact, Put, Sweep, encode_command, join_batch
from raftkv.node.events import AwaitWatches, HistoryCompacted, PeerUp, Reply, Tick, WriteRequest
from raftkv.node.messages import ForwardWrites
from raftkv.raft import Append, Entry, EntryType
from tests.node.single_nodes import LEADER, Alone, watched, write


def test_slowed_leader_proposes_writes_ten_times_a_second():
    alone = Alone()
    replied_at = []
    for number in range(1, 41):
        alone.now += 0.026
        alone.handle(Tick(slows_writes=True), write(number))
        alone.settle()
        replied_at += [alone.now for effect in alone.effects if isinstance(effect, Reply)]
        alone.effects.clear()
    assert (len(replied_at), len(set(replied_at))) == (37, 10)
    alone.handle(Tick())
    alone.settle()
    assert sum(isinstance(effect, Reply) for effect in alone.effects) == 3


def test_slowed_follower_holds_its_writes():
    node = watched()
    node.reach_floor()
    node.handle(PeerUp(LEADER), Tick(slows_writes=True))
    for number in (1, 2):
        node.handle(write(number))
    assert not any(isinstance(message, ForwardWrites) for message in node.sent)
    node.handle(Tick())
    (forwarded,) = [message for message in node.sent if isinstance(message, ForwardWrites)]
    assert len(forwarded.writes) == 2


def test_sweep_waits_until_watches_have_read_the_compacted_changes():
    node = watched()
    node.handle(AwaitWatches(1.0))
    commands = Put(b"k", b"1"), Put(b"k", b"2"), Compact(2), Sweep(100)
    entries = tuple(
        Entry(1, index, EntryType.NORMAL, join_batch([encode_command(command)]))
        for index, command in enumerate(commands, 2)
    )
    node.hear(Append(LEADER, node.id, 1, 1, 1, 1, 5, entries))
    node.settle()
    for _ in range(3):
        node.handle(Tick(is_watched=True))
    assert node.raft.applied_index == 4
    node.handle(AwaitWatches(0.0))
    assert node.raft.applied_index == 5


@pytest.mark.parametrize(("seconds", "revision"), [(4.9, 1), (5.1, 2)])
def test_entries_wait_for_watches_only_for_a_limited_time(seconds, revision):
    alone = Alone()
    for request in write(1), WriteRequest(2, encode_command(Compact(1)), 100.0):
        alone.handle(request)
        alone.settle()
    assert alone.effects.count(HistoryCompacted(1)) == 1
    alone.handle(AwaitWatches(5.0), write(3))
    alone.settle()
    alone.now += seconds
    alone.handle(Tick())
    assert alone.node.core.store.revision == revision
