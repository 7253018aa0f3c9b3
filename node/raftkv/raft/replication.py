"""Log replication, heartbeats and snapshots, the leader's and the follower's end (paper 5.3).

Free functions called by `raftkv.raft.rawnode.RawNode`, which they change through its methods only.

The leader does not send when something is appended but when the host takes its `Ready`
(`flush`): all that one loop turn brought travels in one Append per peer, and in parallel with
the leader's own disk write (thesis 10.2.1). How far ahead it sends is `Progress`'s business.

A peer that needs entries which the log dropped gets a snapshot (paper 7). That is a file which the
hosts transfer; the core says who needs one, and takes note when one has arrived:

    leader    SnapshotWanted ─ host sends a file ─ snapshot_sent ── AppendResp ─ Appends go on
    follower  host verifies the file, syncs it ── InstallSnapshot ─ Write.snapshot ─┘

What is committed is never taken back: a snapshot at or below the commit index changes nothing, also
when it comes late, twice or from a leader whose snapshot is older.
"""

from raftkv.raft import membership, reading
from raftkv.raft.messages import (
    Append,
    AppendResp,
    Entry,
    Heartbeat,
    HeartbeatResp,
    Index,
    InstallSnapshot,
    NodeId,
    SnapshotBase,
    TimeoutNow,
)
from raftkv.raft.progress import Progress, ProgressState, SnapshotWanted
from raftkv.raft.roles import Leader
from raftkv.raft.state import RaftState

# ---- the leader's end -----------------------------------------------------------------------


def flush(raft: RaftState, leader: Leader) -> None:
    """Send what the calls since the last flush made due: heartbeats, then Appends."""
    asked = reading.begin_round(raft, leader) if leader.reads.waiting else ()
    if leader.is_heartbeat_due:
        leader.is_heartbeat_due = False
        asked = leader.peers
    for peer in asked:
        _send_heartbeat(raft, leader, peer)
    if leader.has_news:
        leader.has_news = False
        for peer in leader.peers:
            _replicate(raft, peer, leader.progress[peer])
        if not raft.is_voter:
            membership.step_down(raft, leader)


def _send_heartbeat(raft: RaftState, leader: Leader, peer: NodeId) -> None:
    progress = leader.progress[peer]
    # Not beyond what the peer is known to hold: beyond, its log may still be another one.
    commit = min(progress.match, raft.log.commit)
    raft.send(Heartbeat(raft.id, peer, raft.term, progress.session, commit, leader.reads.number))


def _replicate(raft: RaftState, peer: NodeId, progress: Progress) -> None:
    log = raft.log
    if progress.state is ProgressState.SNAPSHOT:
        return
    if log.term_of(progress.next - 1) is None:
        _replicate_what_is_gone(raft, peer, progress)
        return
    last_index = log.last_index
    if progress.leaves_at is not None and progress.leaves_at > log.commit:
        # A member gets the entry that removes it only after the commit. Else it might be the only
        # one alive that holds it: the others could not win against its log, and it could not win.
        last_index = progress.leaves_at - 1
    while (
        progress.next <= last_index or progress.state is ProgressState.PROBE
    ) and progress.may_send_entries:
        entries = log.entries_within(progress.next, last_index, raft.config.append_bytes_max)
        _send_append(raft, peer, progress, entries)
    # A commit index is news too: a reader on that peer may wait for it.
    is_commit_due = (
        progress.commit_sent < log.commit
        and progress.commit_sent < progress.next - 1
        and progress.state is ProgressState.REPLICATE
        and not progress.inflights.is_full
    )
    if progress.is_nudge_due or is_commit_due:
        _send_append(raft, peer, progress, ())


def _replicate_what_is_gone(raft: RaftState, peer: NodeId, progress: Progress) -> None:
    """The entries that the peer needs are compacted: no Append can help it."""
    if progress.leaves_at is not None:
        return
    if not progress.may_send_entries and not progress.is_nudge_due:
        return
    if progress.is_heard(raft.config.election_ticks):
        _want_snapshot(raft, peer, progress)
        return
    # Silent, perhaps as it has nothing yet: such a node takes no notice of heartbeats, but of an
    # Append. Where the log begins is as good as anywhere.
    progress.become_probe(raft.log.first_index)
    _send_append(raft, peer, progress, ())


def _send_append(
    raft: RaftState, peer: NodeId, progress: Progress, entries: tuple[Entry, ...]
) -> None:
    log = raft.log
    prev_index = progress.next - 1
    prev_term = log.term_of(prev_index)
    assert prev_term is not None
    raft.send(
        Append(
            raft.id, peer, raft.term, progress.session, prev_term, prev_index, log.commit, entries
        )
    )
    progress.sent(prev_index + len(entries), log.commit)


def _sender_progress(
    raft: RaftState, leader: Leader, answer: AppendResp | HeartbeatResp
) -> Progress | None:
    """The sender's progress, if it is a member and speaks of its present membership."""
    progress = leader.progress.get(answer.sender)
    if progress is None or progress.session != answer.session:
        raft.dropped_messages += 1
        return None
    if not progress.is_heard(raft.config.election_ticks):
        leader.has_news = True  # a silent peer is not sent a snapshot: it may need one
    progress.heard()
    return progress


def on_append_resp(raft: RaftState, answer: AppendResp) -> None:
    """The peer's log agrees up to some index, or parts from this one before another."""
    leader, log = raft.role, raft.log
    if not isinstance(leader, Leader):
        return
    progress = _sender_progress(raft, leader, answer)
    if progress is None:
        return
    if answer.rejected_index is not None:
        hint = log.highest_match(answer.hint_index, answer.hint_term)
        if progress.rejected(answer.rejected_index, hint.index):
            leader.has_news = True
    elif answer.match > log.last_index:
        raft.dropped_messages += 1  # acknowledges what was never sent
    elif progress.accepted(answer.match, log.base.index):
        leader.has_news = True
        if answer.match > log.commit:
            raft.advance_commit(leader)
        if raft.role is leader:
            continue_transfer(raft, leader)


def on_heartbeat_resp(raft: RaftState, answer: HeartbeatResp) -> None:
    """The peer still takes this node for the leader of the term, as of a round."""
    leader = raft.role
    if not isinstance(leader, Leader):
        return
    progress = _sender_progress(raft, leader, answer)
    if progress is not None and progress.confirmed_round < answer.round <= leader.reads.number:
        progress.confirmed_round = answer.round
        reading.answer_confirmed(raft, leader)


def continue_transfer(raft: RaftState, leader: Leader) -> None:
    """Tell the target of a transfer to campaign, once it holds the whole log."""
    if leader.transfer is None:
        return
    target = leader.transfer.target
    if leader.progress[target].match == raft.log.last_index:
        raft.send(TimeoutNow(raft.id, target, raft.term))


def _want_snapshot(raft: RaftState, peer: NodeId, progress: Progress) -> None:
    """The entry before the next one for ``peer``, which speaks, is compacted: have one sent."""
    if progress.state is ProgressState.REPLICATE:
        progress.become_probe(progress.next)
    progress.become_snapshot()
    raft.snapshots_wanted.append(SnapshotWanted(peer, progress.session, raft.log.base.index))


def snapshot_sent(raft: RaftState, peer: NodeId, index: Index) -> None:
    """The peer's host took over a snapshot up to ``index``."""
    assert index <= raft.log.applied, "a snapshot of what is not applied"
    if isinstance(raft.role, Leader) and peer in raft.role.progress:
        raft.role.progress[peer].snapshot_sent(index)


def snapshot_failed(raft: RaftState, peer: NodeId) -> None:
    """The peer's host took over nothing."""
    if isinstance(raft.role, Leader) and peer in raft.role.progress:
        raft.role.progress[peer].snapshot_failed()


# ---- the follower's end ---------------------------------------------------------------------


def on_append(raft: RaftState, message: Append) -> None:
    """What a receiver does by paper fig. 2. The accepting answer waits for the disk."""
    if not raft.follow(message.sender):
        return
    log = raft.log
    raft.told_commit = max(raft.told_commit, message.commit)
    if message.prev_index < log.commit:
        # Late or from a leader that lost the answers: what is committed agrees with every
        # leader's log, so say where to go on, and let nothing old touch the log.
        raft.accept(message, log.commit)
        return
    if log.term_of(message.prev_index) != message.prev_term:
        _reject(raft, message)
        return
    missing = message.entries[log.count_present(message.entries) :]
    if missing:
        first = missing[0].index
        if first <= log.last_index:
            log.truncate(first)
        log.append(missing)
        raft.configuration_may_have_changed()
    match = message.prev_index + len(message.entries)
    # What follows ``match`` here may be another leader's leftover: not covered by ``commit``.
    raft.commit_to(min(message.commit, match))
    raft.accept(message, match)


def _reject(raft: RaftState, message: Append) -> None:
    hint = raft.log.highest_match(message.prev_index, message.prev_term)
    raft.send(
        AppendResp(
            raft.id,
            message.sender,
            raft.term,
            message.session,
            match=0,
            rejected_index=message.prev_index,
            hint_term=hint.term,
            hint_index=hint.index,
        )
    )


def on_heartbeat(raft: RaftState, message: Heartbeat) -> None:
    """Recognise the leader and echo the round; says nothing of the log, so waits for nothing."""
    if not raft.follow(message.sender):
        return
    # The leader's ``commit`` is bounded by what this node acknowledged as durable. A shorter log
    # means that the disk lost acknowledged entries: such a node may not vote nor count.
    assert message.commit <= raft.log.last_index, (
        f"this node acknowledged its log up to {message.commit} and holds {raft.log.last_index}"
    )
    raft.commit_to(message.commit)
    raft.send(HeartbeatResp(raft.id, message.sender, raft.term, message.session, message.round))


def on_install_snapshot(raft: RaftState, message: InstallSnapshot) -> None:
    """The host has the file of a leader's snapshot. The accepting answer waits for the disk."""
    if not raft.follow(message.sender):
        return
    log, last = raft.log, message.last
    if last.index <= log.commit:
        raft.accept(message, log.commit)
    elif log.term_of(last.index) == last.term:
        # The own log is equal up to there (log matching): nothing is missing but the news.
        raft.commit_to(last.index)
        raft.accept(message, last.index)
    else:
        log.install(SnapshotBase(last, message.config_index, message.conf))
        raft.configuration_may_have_changed()
        raft.accept(message, last.index)
