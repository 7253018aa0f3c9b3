"""Linearizable reads by ReadIndex, the leader's and the follower's end (thesis 6.4).

A leader may answer a read at its commit index if it was still the leader at some moment after the
read arrived. It proves that by a round: heartbeats that carry a round number, echoed by a quorum.
All reads that arrived before a round began share it, so the cost of a read under load is a fraction
of a heartbeat. No read is confirmed by a round that began before the read arrived.

A round asks no more peers than it takes: those that completed the last quorum. The others are asked
with the next tick, if it is not over by then, so the quickest are found anew all the time.

A follower's question is an echo, too: it was sent after the read arrived, to whom the follower
takes for the leader. Where both are a quorum, as in a cluster of three, no round is needed.

Free functions called by `raftkv.raft.rawnode.RawNode` and `raftkv.raft.replication`. What waits is
kept in the roles.
"""

from typing import assert_never

from raftkv.raft.errors import ReadDropped
from raftkv.raft.messages import NodeId, ReadIndex, ReadIndexResp
from raftkv.raft.roles import (
    Candidate,
    Follower,
    Leader,
    PreCandidate,
    ReadRound,
    ReadState,
    WaitingRead,
)
from raftkv.raft.state import RaftState


def read_index(raft: RaftState, context: int) -> None:
    """The host asks. On a leader the round begins with the next `Ready` (`replication.flush`).

    Raises `ReadDropped` when no leader is known.
    """
    match raft.role:
        case Leader():
            raft.role.reads.waiting.append(WaitingRead(context, None))
        case Follower(leader_id=int(leader_id)):
            raft.role.reads[context] = 0
            raft.send(ReadIndex(raft.id, leader_id, raft.term, context))
        case Follower() | PreCandidate() | Candidate():
            raise ReadDropped("no leader is known")
        case _:
            assert_never(raft.role)


def tick(raft: RaftState, follower: Follower) -> None:
    """A tick passed: give up on questions that the leader has not answered in time."""
    waited = follower.reads
    for context in list(waited):
        waited[context] += 1
        if waited[context] >= raft.config.election_ticks:
            del waited[context]
            raft.reads_dropped.append(context)


def on_read_index(raft: RaftState, question: ReadIndex) -> None:
    """A follower asks."""
    leader, requester = raft.role, question.sender
    if isinstance(leader, Leader) and not _are_quorum(raft, requester):
        leader.reads.waiting.append(WaitingRead(question.context, requester))
        return
    index = raft.log.commit if isinstance(leader, Leader) else None
    raft.send(ReadIndexResp(raft.id, requester, raft.term, question.context, index))


def _are_quorum(raft: RaftState, requester: NodeId) -> bool:
    """Whether this leader and who asks it suffice to answer."""
    pair = {raft.id, requester}
    return raft.has_committed_in_term and raft.quorum.is_reached(pair.__contains__)


def on_read_index_resp(raft: RaftState, answer: ReadIndexResp) -> None:
    """The leader answered, or could not."""
    follower = raft.role
    if not isinstance(follower, Follower) or follower.leader_id != answer.sender:
        return
    if follower.reads.pop(answer.context, None) is None:
        return  # given up
    if answer.index is None:
        raft.reads_dropped.append(answer.context)
    else:
        raft.read_states.append(ReadState(answer.context, answer.index))


def begin_round(raft: RaftState, leader: Leader) -> tuple[NodeId, ...]:
    """Begin one round for all reads that wait; returns the peers that need a heartbeat.

    Only once the leader has committed in its own term: its commit index may be behind what earlier
    leaders acknowledged.
    """
    if not raft.has_committed_in_term:
        return ()
    reads = leader.reads
    reads.number += 1
    reads.under_way.append(ReadRound(reads.number, raft.log.commit, tuple(reads.waiting)))
    reads.waiting.clear()
    answer_confirmed(raft, leader)  # a single voter is its own quorum
    return (reads.quick or leader.peers) if reads.under_way else ()


def answer_confirmed(raft: RaftState, leader: Leader) -> None:
    """Answer the reads of every round that a quorum echoed."""
    reads, progress = leader.reads, leader.progress
    if not reads.under_way:
        return
    confirmed = raft.quorum.agreed_value(
        lambda voter: reads.number if voter == raft.id else progress[voter].confirmed_round
    )
    if reads.under_way[0].number > confirmed:
        return
    reads.quick = tuple(
        peer
        for peer in leader.peers
        if progress[peer].confirmed_round >= confirmed and not progress[peer].is_learner
    )
    while reads.under_way and reads.under_way[0].number <= confirmed:
        read_round = reads.under_way.popleft()
        for read in read_round.requests:
            if read.requester is None:
                raft.read_states.append(ReadState(read.context, read_round.index))
            else:
                raft.send(
                    ReadIndexResp(
                        raft.id, read.requester, raft.term, read.context, read_round.index
                    )
                )
