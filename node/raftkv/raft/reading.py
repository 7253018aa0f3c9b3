"""Linearizable reads with ReadIndex, on both leader and follower (thesis 6.4).

A leader may serve a read at its commit index if it was still the leader at some point after the
read arrived. It proves this with a round: numbered heartbeats that a quorum echoes. All reads that
arrived before a round started share that round, so under load a read costs a fraction of a
heartbeat. A round never confirms a read that arrived after it started.

A round contacts only the peers that formed the last quorum. If it is still incomplete at the next
tick, all peers are contacted, so the set keeps adapting to the fastest ones.

A follower's ReadIndex request also counts as an echo: it was sent after the read arrived, to the
node that the follower considers leader. If those two form a quorum, as in a cluster of three, no
round is needed.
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
    """Request a read index for the host. On a leader the round starts with the next `Ready`.

    Raise `ReadDropped` if no leader is known.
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
    """Repeat the requests that have had no response for an election timeout.

    They keep their context, so the response to any copy counts, however far away the leader is.
    """
    waited = follower.reads
    for context in waited:
        waited[context] += 1
        if waited[context] >= raft.config.election_ticks:
            read_index(raft, context)


def on_read_index(raft: RaftState, request: ReadIndex) -> None:
    """Respond to a follower's request, or queue it for the next round."""
    leader, requester = raft.role, request.sender
    if isinstance(leader, Leader) and not _are_quorum(raft, requester):
        leader.reads.waiting.append(WaitingRead(request.context, requester))
        return
    index = raft.log.commit if isinstance(leader, Leader) else None
    raft.send(ReadIndexResp(raft.id, requester, raft.term, request.context, index))


def _are_quorum(raft: RaftState, requester: NodeId) -> bool:
    """Return whether this leader and the requester alone can confirm a read."""
    pair = {raft.id, requester}
    return raft.has_committed_in_term and raft.quorum.is_reached(pair.__contains__)


def on_read_index_resp(raft: RaftState, response: ReadIndexResp) -> None:
    follower = raft.role
    if not isinstance(follower, Follower) or follower.leader_id != response.sender:
        return
    if follower.reads.pop(response.context, None) is None:
        return  # a duplicate, or requested from an earlier leader
    if response.index is None:
        raft.reads_dropped.append(response.context)
    else:
        raft.read_states.append(ReadState(response.context, response.index))


def start_round(raft: RaftState, leader: Leader) -> tuple[NodeId, ...]:
    """Start one round for all waiting reads, and return the peers that need a heartbeat.

    Do nothing until the leader has committed in its own term, because its commit index may still be
    behind what earlier leaders acknowledged.
    """
    if not raft.has_committed_in_term:
        return ()
    reads = leader.reads
    reads.number += 1
    reads.in_flight.append(ReadRound(reads.number, raft.log.commit, tuple(reads.waiting)))
    reads.waiting.clear()
    release_confirmed(raft, leader)  # a single voter is its own quorum
    return (reads.quick or leader.peers) if reads.in_flight else ()


def release_confirmed(raft: RaftState, leader: Leader) -> None:
    """Release the reads of every round that a quorum has echoed."""
    reads, progress = leader.reads, leader.progress
    if not reads.in_flight:
        return
    confirmed = raft.quorum.agreed_value(
        lambda voter: reads.number if voter == raft.id else progress[voter].confirmed_round
    )
    if reads.in_flight[0].number > confirmed:
        return
    reads.quick = tuple(
        peer
        for peer in leader.peers
        if progress[peer].confirmed_round >= confirmed and not progress[peer].is_learner
    )
    while reads.in_flight and reads.in_flight[0].number <= confirmed:
        read_round = reads.in_flight.popleft()
        for read in read_round.requests:
            if read.requester is None:
                raft.read_states.append(ReadState(read.context, read_round.index))
            else:
                raft.send(
                    ReadIndexResp(
                        raft.id, read.requester, raft.term, read.context, read_round.index
                    )
                )
