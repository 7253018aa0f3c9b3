"""The leader's side of membership changes (paper 6, thesis 4).

`raftkv.raft.configuration` defines what a change does. This module decides when it may start:

- The leader must have committed an entry of its own term. Otherwise it could build on a
  configuration that another leader's uncommitted one is about to replace, which yields two disjoint
  majorities (the single-server change bug of 2015).
- The current configuration must be committed and not joint, so that consecutive ones overlap.

A configuration takes effect on every node as soon as it is appended (`raftkv.raft.log`).

Once a removal is committed, the leader sends the entry to that member and replicates to it for one
more election timeout. It therefore usually learns that it was removed and stays quiet. If it does
not, pre-vote and leader stickiness keep it from disrupting the cluster (thesis 4.2.3).
"""

from raftkv.raft.configuration import (
    ConfigChange,
    LeaveJoint,
    MemberHealth,
    PromoteLearner,
    check_change,
    next_conf_state,
)
from raftkv.raft.errors import ConfigChangeRefused, RefusalReason
from raftkv.raft.messages import (
    EntryId,
    EntryType,
    NodeId,
    TimeoutNow,
    encode_conf_state,
)
from raftkv.raft.progress import ProgressState
from raftkv.raft.roles import Leader
from raftkv.raft.state import RaftState

# ---- changes --------------------------------------------------------------------------------


def propose(raft: RaftState, change: ConfigChange) -> EntryId:
    """Append the configuration that results from ``change``, or raise `ConfigChangeRefused`."""
    leader = raft.role
    if not isinstance(leader, Leader):
        raise ConfigChangeRefused(RefusalReason.NOT_LEADER, "this node is not the leader")
    _check_ready(raft, leader, change)
    check_change(raft.log.conf_state, change, member_health(raft, leader))
    return _append(raft, leader, change)


def _check_ready(raft: RaftState, leader: Leader, change: ConfigChange) -> None:
    if leader.transfer is not None or not raft.is_voter:
        raise ConfigChangeRefused(RefusalReason.NOT_READY, "leadership is being transferred")
    if leader.is_bootstrapping or not raft.has_committed_in_term:
        detail = "the leader has not committed anything in its term yet"
        raise ConfigChangeRefused(RefusalReason.NOT_READY, detail)
    if raft.log.config_index > raft.log.commit:
        detail = f"the configuration of index {raft.log.config_index} is not committed yet"
        raise ConfigChangeRefused(RefusalReason.CHANGE_IN_PROGRESS, detail)
    if raft.log.conf_state.is_joint and not isinstance(change, LeaveJoint):
        detail = "a replacement is in progress"
        raise ConfigChangeRefused(RefusalReason.CHANGE_IN_PROGRESS, detail)


def _append(raft: RaftState, leader: Leader, change: ConfigChange) -> EntryId:
    conf = next_conf_state(raft.log.conf_state, change, raft.log.last_index + 1)
    return raft.append_own(leader, EntryType.CONFIG, encode_conf_state(conf))


def leave_joint(raft: RaftState, leader: Leader) -> None:
    """Leave a joint configuration once it is committed, whichever leader proposed it."""
    log = raft.log
    if (
        log.conf_state.is_joint
        and log.conf_state.auto_leave
        and log.config_index <= log.commit
        and raft.has_committed_in_term
        and leader.transfer is None
        and not leader.is_bootstrapping
    ):
        _append(raft, leader, LeaveJoint())


def member_health(raft: RaftState, leader: Leader) -> MemberHealth:
    """Classify the peers as healthy, silent and caught up."""
    ticks_max = raft.config.election_ticks
    match_min = raft.log.last_index - raft.config.promote_lag_entries_max
    members = [(peer, leader.progress[peer]) for peer in leader.peers]
    # A peer that responds but has no known entries may be an initial member that never received the
    # first entry. It does not vote yet, so no quorum may depend on it.
    healthy = frozenset(
        peer for peer, progress in members if progress.is_heard(ticks_max) and progress.match
    )
    silent = frozenset(peer for peer, progress in members if progress.silent_ticks >= ticks_max)
    caught_up = frozenset(
        peer
        for peer, progress in members
        if peer in healthy
        and progress.state is ProgressState.REPLICATE
        and progress.match >= match_min
    )
    return MemberHealth(raft.id, healthy | {raft.id}, silent, caught_up)


def learners_to_promote(raft: RaftState) -> list[NodeId]:
    """Return the auto-promote learners that can be promoted now, in ascending order."""
    promotable = []
    leader, conf = raft.role, raft.log.conf_state
    if not isinstance(leader, Leader) or not conf.auto_promote:
        return []
    for learner in conf.auto_promote:
        change = PromoteLearner(learner)
        try:
            _check_ready(raft, leader, change)
            check_change(conf, change, member_health(raft, leader))
        except ConfigChangeRefused:
            continue
        promotable.append(learner)
    return promotable


# ---- departing members ----------------------------------------------------------------------


def tick_leaving(raft: RaftState, leader: Leader) -> None:
    """Stop replicating to members whose removal has been committed for an election timeout."""
    gone = []
    for peer in leader.peers:
        progress = leader.progress[peer]
        if progress.leaves_at is not None and progress.leaves_at <= raft.log.commit:
            progress.leaving_ticks += 1
            if progress.leaving_ticks >= raft.config.election_ticks:
                gone.append(peer)
    for peer in gone:
        del leader.progress[peer]
    if gone:
        raft.list_peers(leader)


def step_down(raft: RaftState, leader: Leader) -> None:
    """Hand over leadership if the committed configuration excludes this voter (thesis 4.2.2).

    This happens to a departing voter that was elected during the change, and to a learner that was
    elected because no other node could be (`RaftState.may_campaign`). Their job is done once an
    entry of their term is committed. Call this just after sending the commit index to all peers.
    """
    if raft.log.config_index > raft.log.commit or not raft.has_committed_in_term:
        return
    ticks_max, last_index = raft.config.election_ticks, raft.log.last_index
    for voter in raft.quorum.voters:
        progress = leader.progress[voter]
        if progress.match == last_index and progress.is_heard(ticks_max):
            raft.send(TimeoutNow(raft.id, voter, raft.term))
            break
    raft.become_follower(raft.term, None)


def is_removed(raft: RaftState) -> bool:
    """Return whether a committed configuration has removed this node."""
    confs = raft.log.configurations_to(raft.log.commit)
    if not confs or raft.id in confs[-1].ids:
        return False
    return raft.id in confs[-1].removed or any(raft.id in conf.ids for conf in confs)
