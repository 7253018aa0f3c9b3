"""Which reads a round confirms, and when ReadIndex requests are repeated."""

from raftkv.demo.cluster import ELECTION_TICKS, bootstrapped_cluster
from raftkv.raft import Heartbeat, HeartbeatResp, RawNode, ReadIndex, ReadIndexResp


def _leader() -> RawNode:
    cluster = bootstrapped_cluster(1, 2, 3)
    cluster.elect(1)
    return cluster.raft(1)


def _follower() -> RawNode:
    cluster = bootstrapped_cluster(1, 2, 3)
    cluster.elect(1)
    return cluster.raft(2)


def _echo(leader: RawNode, number: int) -> list[tuple[int, int]]:
    """Let voter 2 echo a round, and return the confirmed contexts with their indexes."""
    leader.step(HeartbeatResp(2, 1, leader.term, 1, number))
    return [(read.context, read.index) for read in leader.ready().read_states]


def test_round_covers_the_waiting_reads_but_no_later_ones() -> None:
    leader = _leader()
    leader.read_index(1)
    leader.read_index(2)
    leader.ready()
    leader.read_index(3)
    assert _echo(leader, 1) == [(1, leader.commit_index), (2, leader.commit_index)]
    assert _echo(leader, 2) == [(3, leader.commit_index)]


def test_a_later_round_confirms_the_earlier_ones() -> None:
    leader = _leader()
    for context in (1, 2):
        leader.read_index(context)
        leader.ready()
    assert [context for context, _ in _echo(leader, 2)] == [1, 2]
    assert _echo(leader, 2) == []


def test_leader_that_steps_down_drops_each_read_once() -> None:
    leader = _leader()
    leader.read_index(1)
    leader.ready()
    leader.read_index(2)
    leader.step(HeartbeatResp(2, 1, leader.term + 1, 1, 0))
    assert leader.ready().reads_dropped == [1, 2]
    assert leader.ready().reads_dropped == []


def test_read_index_request_is_confirmed_once() -> None:
    follower = _follower()
    follower.read_index(4)
    for context in (4, 4, 5):
        follower.step(ReadIndexResp(1, 2, follower.term, context, 2))
    assert [read.context for read in follower.ready().read_states] == [4]


def test_each_read_index_request_is_repeated_separately() -> None:
    follower = _follower()
    sent = []
    for tick in range(ELECTION_TICKS + 3):
        if tick in (0, 2):
            follower.read_index(tick)
        follower.tick()
        follower.step(Heartbeat(1, 2, follower.term, 1, 0, 0))
        ready = follower.ready()
        assert ready.reads_dropped == []
        sent += [(tick + 1, each.context) for each in ready.messages if type(each) is ReadIndex]
    assert sent == [(1, 0), (3, 2), (ELECTION_TICKS, 0), (ELECTION_TICKS + 2, 2)]


def test_read_index_requests_are_dropped_when_the_leader_changes() -> None:
    follower = _follower()
    follower.read_index(1)
    follower.read_index(2)
    follower.step(Heartbeat(3, 2, follower.term + 1, 1, 0, 0))
    assert follower.ready().reads_dropped == [1, 2]
