"""Log replication, heartbeats and snapshots, on both leader and follower (paper 5.3).

The leader sends when the host takes a `Ready` (`flush`), not when an entry is appended. Everything
from one loop iteration therefore travels in one Append per peer, in parallel with the leader's own
disk write (thesis 10.2.1). `Progress` decides how far ahead to send.

A peer that needs compacted entries gets a snapshot (paper 7). The hosts transfer the file; the core
only requests the transfer and tracks its result:

    leader    SnapshotNeeded ─ host sends a file ─ snapshot_sent ── AppendResp ─ Appends resume
    follower  host verifies the file, syncs it ─── InstallSnapshot ─ Write.snapshot ─┘

A host that still has the compacted entries on its disk may send them instead (`send_compacted`).

Committed entries are never rolled back. A snapshot at or below the commit index changes nothing, so
it is harmless if it arrives late, twice, or from a leader whose snapshot is older.

A follower compares each entry that a leader's message names with what it knows for certain. If they
disagree, some disk has lost acknowledged entries, and the follower enters quarantine.
"""

from raftkv.raft import membership, reading
from raftkv.raft.messages import (
    Append,
    AppendResp,
    Entry,
    EntryId,
    Heartbeat,
    HeartbeatResp,
    Index,
    InstallSnapshot,
    NodeId,
    SnapshotBase,
    TimeoutNow,
)
from raftkv.raft.progress import Progress, ProgressState, SnapshotNeeded
from raftkv.raft.roles import Leader, Quarantine
from raftkv.raft.state import RaftState

# ---- leader ---------------------------------------------------------------------------------


def flush(raft: RaftState, leader: Leader) -> None:
    """Send the heartbeats and Appends that have become due since the last flush."""
    targets = reading.start_round(raft, leader) if leader.reads.waiting else ()
    if leader.is_heartbeat_due:
        leader.is_heartbeat_due = False
        leader.reads.number += 1  # even without reads, so that an echo identifies its heartbeat
        targets = leader.peers
    for peer in targets:
        _send_heartbeat(raft, leader, peer)
    if leader.needs_flush:
        leader.needs_flush = False
        for peer in leader.peers:
            _replicate(raft, peer, leader.progress[peer])
        if not raft.is_voter:
            membership.step_down(raft, leader)


def _send_heartbeat(raft: RaftState, leader: Leader, peer: NodeId) -> None:
    progress = leader.progress[peer]
    # Cap the commit index at ``match``: beyond it, the peer's log may still differ from this one.
    commit = min(progress.match, raft.log.commit)
    commit_term = raft.log.term_of(commit) or 0
    number, applied = leader.reads.number, raft.log.applied
    raft.send(
        Heartbeat(raft.id, peer, raft.term, progress.session, commit, number, applied, commit_term)
    )


def _replicate(raft: RaftState, peer: NodeId, progress: Progress) -> None:
    log = raft.log
    if progress.state is ProgressState.SNAPSHOT:
        return
    if log.term_of(progress.next - 1) is None:
        _replicate_compacted(raft, peer, progress)
        return
    if progress.leaves_at is None:
        last_index = log.last_index
    elif progress.leaves_at <= log.commit:
        # A removed member may run an earlier release, which could not apply later entries.
        last_index = progress.leaves_at
    else:
        # Withhold the entry that removes a member until it is committed. Otherwise that member
        # might become the only live node that has it: the others could not win an election against
        # its log, and it could not win either.
        last_index = progress.leaves_at - 1
    while (
        progress.next <= last_index or progress.state is ProgressState.PROBE
    ) and progress.may_send_entries:
        entries = log.entries_within(progress.next, last_index, raft.config.append_bytes_max)
        _send_append(raft, peer, progress, entries)
    # Send a new commit index even without entries: a read on that peer may be waiting for it.
    is_commit_due = (
        progress.commit_sent < log.commit
        and progress.commit_sent < progress.next - 1
        and progress.state is ProgressState.REPLICATE
        and not progress.inflights.is_full
    )
    if progress.is_nudge_due or is_commit_due:
        _send_append(raft, peer, progress, ())


def _replicate_compacted(raft: RaftState, peer: NodeId, progress: Progress) -> None:
    """Handle a peer whose next entry has been compacted."""
    if progress.leaves_at is not None:
        return
    if not progress.may_send_entries and not progress.is_nudge_due:
        return
    if progress.is_heard(raft.config.election_ticks):
        _request_snapshot(raft, peer, progress)
        return
    # The peer may be silent because it is empty. An empty node ignores heartbeats but responds to
    # an Append, so probe at the start of the log.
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
    raft: RaftState, leader: Leader, response: AppendResp | HeartbeatResp
) -> Progress | None:
    """Return the sender's progress, or None if it is not a member in this session."""
    progress = leader.progress.get(response.sender)
    if progress is None or progress.session != response.session:
        raft.dropped_messages += 1
        return None
    if not progress.is_heard(raft.config.election_ticks):
        leader.needs_flush = True  # snapshots are not sent to silent peers, so it may need one now
    progress.heard()
    return progress


def on_append_resp(raft: RaftState, response: AppendResp) -> None:
    """Advance the peer's progress and the commit index, or back up after a rejection."""
    leader, log = raft.role, raft.log
    if not isinstance(leader, Leader):
        return
    progress = _sender_progress(raft, leader, response)
    if progress is None:
        return
    if response.rejected_index is not None:
        hint = log.highest_match(response.hint_index, response.hint_term)
        if progress.rejected(response.rejected_index, hint.index):
            leader.needs_flush = True
    elif response.match > log.last_index:
        raft.dropped_messages += 1  # the response acknowledges entries that were never sent
    elif progress.accepted(response.match, log.base.index):
        leader.needs_flush = True
        if response.match > log.commit:
            raft.advance_commit(leader)
        if raft.role is leader and leader.transfer is not None:
            continue_transfer(raft, leader)


def on_heartbeat_resp(raft: RaftState, response: HeartbeatResp) -> None:
    """Record that the peer still recognized this leader in the given round."""
    leader = raft.role
    if not isinstance(leader, Leader):
        return
    progress = _sender_progress(raft, leader, response)
    if progress is not None and progress.confirmed_round < response.round <= leader.reads.number:
        progress.confirmed_round = response.round
        reading.release_confirmed(raft, leader)


def continue_transfer(raft: RaftState, leader: Leader) -> None:
    """Send TimeoutNow to the target of a leadership transfer once it has the whole log."""
    if leader.transfer is None:
        return
    target = leader.transfer.target
    if leader.progress[target].match == raft.log.last_index:
        raft.send(TimeoutNow(raft.id, target, raft.term))


def _request_snapshot(raft: RaftState, peer: NodeId, progress: Progress) -> None:
    if progress.state is ProgressState.REPLICATE:
        progress.become_probe(progress.next)
    progress.become_snapshot()
    raft.snapshots_needed.append(SnapshotNeeded(peer, progress.session, raft.log.base.index))


def send_compacted(
    raft: RaftState, peer: NodeId, prev: EntryId, entries: tuple[Entry, ...]
) -> None:
    assert isinstance(raft.role, Leader)
    progress = raft.role.progress[peer]
    assert progress.state is ProgressState.SNAPSHOT, "the core is replicating to this peer itself"
    # These may reach beyond the commit index, but must not include the entry that removes the peer.
    if progress.leaves_at is None:
        session, commit = progress.session, raft.log.commit
        raft.send(Append(raft.id, peer, raft.term, session, prev.term, prev.index, commit, entries))


def snapshot_sent(raft: RaftState, peer: NodeId, index: Index) -> None:
    assert index <= raft.log.applied, "the snapshot includes unapplied entries"
    if isinstance(raft.role, Leader) and peer in raft.role.progress:
        raft.role.progress[peer].snapshot_sent(index)


def snapshot_failed(raft: RaftState, peer: NodeId) -> None:
    if isinstance(raft.role, Leader) and peer in raft.role.progress:
        raft.role.progress[peer].snapshot_failed()


# ---- follower -------------------------------------------------------------------------------


def on_append(raft: RaftState, message: Append) -> None:
    """Implement the AppendEntries receiver of paper fig. 2. Acceptance waits for the disk."""
    if not raft.follow(message.sender):
        return
    log = raft.log
    raft.leader_commit = max(raft.leader_commit, message.commit)
    if message.prev_index < log.commit:
        # The message is delayed, or the leader missed our responses. Leave the log untouched, and
        # acknowledge the committed entries that it covers. By log matching, the last one decides.
        committed = message.entries[: log.commit - message.prev_index]
        last = committed[-1].id if committed else EntryId(message.prev_term, message.prev_index)
        if log.contradicts(last):
            raft.enter_quarantine(Quarantine.CONFLICT)
        else:
            raft.accept(message, last.index)
        return
    if log.term_of(message.prev_index) != message.prev_term:
        if message.prev_index == log.commit:
            raft.enter_quarantine(Quarantine.CONFLICT)
        else:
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
    # Entries after ``match`` may be left over from another leader, so ``commit`` excludes them.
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
    """Recognize the leader and echo the round, without waiting for the log to be durable."""
    if not raft.follow(message.sender):
        return
    log, commit, commit_term = raft.log, message.commit, message.commit_term
    # The leader caps ``commit`` at what this node has acknowledged, so this log must have it.
    if commit > log.last_index or (commit_term and log.contradicts(EntryId(commit_term, commit))):
        raft.enter_quarantine(Quarantine.REVERTED if commit > log.commit else Quarantine.CONFLICT)
        return
    # Without a term to compare, only an entry of the leader's own term is certainly the leader's.
    if commit_term or log.term_of(commit) == raft.term:
        raft.commit_to(commit)
    raft.leader_applied = message.applied
    raft.send(HeartbeatResp(raft.id, message.sender, raft.term, message.session, message.round))


def on_install_snapshot(raft: RaftState, message: InstallSnapshot) -> None:
    """Install a snapshot that the host has received. Acceptance waits for the disk."""
    if not raft.follow(message.sender):
        return
    log, last = raft.log, message.last
    if last.index <= log.commit:
        if log.contradicts(last):
            raft.enter_quarantine(Quarantine.CONFLICT)
        else:
            raft.accept(message, log.commit)
    elif log.term_of(last.index) == last.term:
        # By log matching, this log already has everything in the snapshot: just commit it.
        raft.commit_to(last.index)
        raft.accept(message, last.index)
    else:
        log.install(SnapshotBase(last, message.config_index, message.conf))
        raft.configuration_may_have_changed()
        raft.accept(message, last.index)
