"""Leader election with pre-vote (paper 5.2, 5.4.1; thesis 9.6).

A campaign has two rounds. The pre-vote asks "would you vote for me?" without changing any term, so
that a node that cannot win (because it is partitioned or behind) does not disrupt the cluster. The
real vote starts a new term. Safety depends only on the second round: each node casts one durable
vote per term, and only for a candidate whose log is at least as up to date as its own.
"""

from raftkv.raft.configuration import VoteResult
from raftkv.raft.messages import (
    EntryId,
    PreVote,
    PreVoteResp,
    TimeoutNow,
    Vote,
    VoteResp,
)
from raftkv.raft.roles import Candidate, PreCandidate
from raftkv.raft.state import RaftState


def campaign(raft: RaftState, *, transfer: bool = False) -> None:
    """Start a campaign. A ``transfer`` was requested by the leader, so it skips the pre-vote."""
    if transfer:
        _request_votes(raft, transfer=True)
        return
    raft.become_pre_candidate()
    last_term, last_index = raft.log.last_term, raft.log.last_index
    for voter in raft.quorum.voters:
        if voter != raft.id:
            raft.send(PreVote(raft.id, voter, raft.term + 1, last_term, last_index))
    _count_votes(raft)


def _request_votes(raft: RaftState, *, transfer: bool = False) -> None:
    # Like all messages of a term that is not yet durable, these requests wait for the disk: they
    # imply this node's vote for itself, which must survive a restart.
    raft.become_candidate()
    last_term, last_index = raft.log.last_term, raft.log.last_index
    for voter in raft.quorum.voters:
        if voter != raft.id:
            raft.send(Vote(raft.id, voter, raft.term, last_term, last_index, transfer))
    _count_votes(raft)


def _count_votes(raft: RaftState) -> None:
    role = raft.role
    assert isinstance(role, PreCandidate | Candidate)
    match raft.quorum.vote_result(role.votes):
        case VoteResult.PENDING:
            pass
        case VoteResult.LOST:
            raft.become_follower(raft.term, None)
        case VoteResult.WON if isinstance(role, PreCandidate):
            _request_votes(raft)
        case VoteResult.WON:
            raft.become_leader()


def _may_vote_for(raft: RaftState, request: Vote | PreVote) -> bool:
    # A vote may be granted if it repeats the one already cast, if this term has neither a vote nor
    # a leader, or if it is for a later term. The local configuration is not consulted, because it
    # may be older than the candidate's.
    is_free = raft.vote is None and raft.leader_id is None
    may_vote = raft.vote == request.sender or is_free or request.term > raft.term
    return may_vote and _is_log_up_to_date(raft, request)


def _is_log_up_to_date(raft: RaftState, request: Vote | PreVote) -> bool:
    return raft.log.is_up_to_date(EntryId(request.last_term, request.last_index))


def on_pre_vote(raft: RaftState, request: PreVote) -> None:
    """Respond without changing term or vote. Ignore the request while a leader is active."""
    if raft.hears_leader:
        return
    granted = _may_vote_for(raft, request)
    if not _is_log_up_to_date(raft, request):
        raft.note_outdated_candidate()
    # A grant echoes the requested term, because the local term may be far behind it.
    term = request.term if granted else raft.term
    raft.send(PreVoteResp(raft.id, request.sender, term, granted))


def on_pre_vote_resp(raft: RaftState, response: PreVoteResp) -> None:
    """Count a pre-vote if it belongs to the current campaign."""
    role = raft.role
    expected_term = raft.term + 1 if response.granted else raft.term
    if isinstance(role, PreCandidate) and response.term == expected_term:
        role.votes.setdefault(response.sender, response.granted)
        _count_votes(raft)


def on_vote(raft: RaftState, request: Vote) -> None:
    """Vote at most once per term. The response waits until the vote is on disk."""
    granted = _may_vote_for(raft, request)
    if granted:
        raft.cast_vote(request.sender)
    raft.send(VoteResp(raft.id, request.sender, raft.term, granted))


def on_vote_resp(raft: RaftState, response: VoteResp) -> None:
    """Count a vote. `RawNode.step` has already dropped responses from earlier terms."""
    role = raft.role
    if isinstance(role, Candidate):
        role.votes.setdefault(response.sender, response.granted)
        _count_votes(raft)


def on_timeout_now(raft: RaftState, message: TimeoutNow) -> None:
    """Campaign immediately, without pre-vote, to complete a leadership transfer (thesis 3.10)."""
    if raft.may_campaign and raft.leader_id == message.sender:
        campaign(raft, transfer=True)
