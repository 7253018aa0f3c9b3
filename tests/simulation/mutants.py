"""Deliberate bugs that the simulation must find, to prove that its checkers can fail.

Each mutant is the real code with one rule broken, as a hasty change might break it.
`test_simulation.py` names the scenario, or the options of random seeds, that must kill each one.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest.mock import patch

from msgspec import msgpack
from msgspec.structs import replace

from raftkv.client.protocol.retries import Call
from raftkv.kv import changes, etcd, idempotency, leases, locks, ranges, slots
from raftkv.kv.changes import Changes, ChangesAfter, read_changes
from raftkv.kv.commands import ChangeUsers
from raftkv.kv.engine import Engine, EngineReader, Table
from raftkv.kv.outcomes import Applied, EtcdRefused, LockGrant, Replayed, StaleWrite
from raftkv.kv.records import META_KEY, PAUSED_KEY, current_rev_key, decode_meta, encode_meta
from raftkv.kv.slice import Slice, WriteBuffer
from raftkv.kv.store import _IN_ONE_STEP, AppliedEntry, Store
from raftkv.node.cluster.versions import Versions
from raftkv.node.core import Core
from raftkv.node.events import DiskDone
from raftkv.node.messages import ConfigChanged
from raftkv.node.node import Node
from raftkv.node.replica.disk_tasks import DiskTasks
from raftkv.node.requests import reads
from raftkv.node.requests.admin import AdminRequests, _AdminRequest
from raftkv.node.requests.authorization import UserTracker
from raftkv.node.requests.log_time import LogClock
from raftkv.node.requests.pending import Origin
from raftkv.node.requests.reads import Reads
from raftkv.node.requests.writes import Writes
from raftkv.node.snapshots import lifecycle as snapshots
from raftkv.raft import reading, replication
from raftkv.raft.configuration import Quorum
from raftkv.raft.durability import Write
from raftkv.raft.log import RaftLog
from raftkv.raft.messages import Append, ConfState, Entry, HardState, Index, NodeId
from raftkv.raft.rawnode import RawNode
from raftkv.raft.roles import Leader, ReadState
from raftkv.raft.state import RaftState
from raftkv.server.peers.address_book import AddressBook, PeerKind
from raftkv.storage import quarantine_file
from raftkv.storage.disk import DiskError, DiskTask, Fdatasync
from raftkv.storage.frame_reader import FrameReader
from raftkv.storage.snapshots import SnapshotMeta
from raftkv.storage.wal import Wal
from tests.kv.memory_engine import Tables
from tests.simulation import sessions
from tests.simulation.checkers import InvariantError
from tests.simulation.engines import MemoryEngines
from tests.simulation.run import STANDARD, Length, run

SEEDS_MAX = 200

Mutant = Callable[[], AbstractContextManager[None]]


@contextmanager
def vote_not_persisted() -> Iterator[None]:
    """The term is persisted but the vote is not, so a restarted node votes again."""
    original = Wal.append

    def append(self: Wal, hard_state: HardState | None, entries: Sequence[Entry]) -> DiskTask[None]:
        if hard_state is not None and hard_state.term > 1:  # bootstrap needs its own vote
            hard_state = HardState(hard_state.term, None, hard_state.commit)
        return original(self, hard_state, entries)

    with patch.object(Wal, "append", append):
        yield


@contextmanager
def acknowledged_before_fsync() -> Iterator[None]:
    """Votes and acknowledgements are sent when the write starts, before it is durable."""
    original = Node._start_write

    def start_write(self: Node, core: Core, write: Write) -> None:
        for message in write.messages:
            self.turn.send(message.receiver, message)
        original(self, core, Write(write.number, write.hard_state, write.entries, []))

    with patch.object(Node, "_start_write", start_write):
        yield


@contextmanager
def quarantine_not_recorded() -> Iterator[None]:
    """A member that has lost entries falls silent, but only until its next start."""

    def record_reason(_: object) -> DiskTask[bool]:
        yield from ()
        return True

    with patch.object(quarantine_file, "record_reason", record_reason):
        yield


@contextmanager
def commit_of_old_term() -> Iterator[None]:
    """A leader commits whatever a majority holds (paper fig. 8)."""

    def advance_commit(self: RaftState, leader: Leader) -> None:
        index = self.quorum.agreed_value(lambda voter: leader.progress[voter].match)
        if leader.is_bootstrapping or index <= self.log.commit:
            return original(self, leader)
        committed = self.log.entries(self.log.commit + 1, index + 1)
        leader.uncommitted_bytes -= sum(len(entry.data) for entry in committed)
        leader.needs_flush = True
        self.log.commit_to(index)
        return None

    original = RaftState.advance_commit
    with patch.object(RaftState, "advance_commit", advance_commit):
        yield


@contextmanager
def applied_before_it_is_committed() -> Iterator[None]:
    """A node applies its durable entries even if no quorum has them."""

    def take_applicable(self: RaftLog, bytes_max: int) -> tuple[Entry, ...]:
        if self.applying >= self.durable:
            return ()
        entries = self.entries_within(self.applying + 1, self.durable, bytes_max)
        self.applying = entries[-1].index
        return entries

    with patch.object(RaftLog, "take_applicable", take_applicable):
        yield


@contextmanager
def late_append_truncates() -> Iterator[None]:
    """A follower truncates its log for every Append, even below the commit index."""

    def on_append(raft: RaftState, message: Append) -> None:
        log = raft.log
        if not raft.follow(message.sender):
            return
        if log.term_of(message.prev_index) != message.prev_term:
            replication._reject(raft, message)
            return
        if message.entries and message.prev_index >= log.applied:
            log.commit = min(log.commit, message.prev_index)
            if message.entries[0].index <= log.last_index:
                log.truncate(message.entries[0].index)
            log.append(message.entries)
            raft.configuration_may_have_changed()
        match = message.prev_index + len(message.entries)
        raft.commit_to(min(message.commit, match))
        raft.accept(message, match)

    with patch.object(replication, "on_append", on_append):
        yield


def _quorum_of(halves: Callable[[ConfState], tuple[tuple[NodeId, ...], ...]]) -> Mutant:
    """Return a mutant that counts the quorum differently."""

    @contextmanager
    def mutant() -> Iterator[None]:
        def of(conf: ConfState) -> Quorum:
            return Quorum(tuple(half for half in halves(conf) if half))

        with patch.object(Quorum, "of", of):
            yield

    return mutant


@contextmanager
def configuration_applied_twice() -> Iterator[None]:
    """A configuration is in force when it is appended, and again when it is applied."""
    original = RaftLog.applied_to

    def applied_to(self: RaftLog, index: Index) -> None:
        if self.base.index <= self.applied < index:
            self._configurations.append(self.entries(self.applied + 1, index + 1))
        original(self, index)

    with patch.object(RaftLog, "applied_to", applied_to):
        yield


@contextmanager
def snapshot_without_the_configuration() -> Iterator[None]:
    """A snapshot includes the state but not the members."""

    def make(**values: Any) -> SnapshotMeta:
        return SnapshotMeta(**values | {"config_index": 0, "conf": ConfState()})

    with patch.object(snapshots, "SnapshotMeta", make):
        yield


@contextmanager
def snapshot_without_idempotency_records() -> Iterator[None]:
    """A snapshot includes every table except the idempotency records."""
    original = Tables.encode

    def encode(self: Tables) -> bytes:
        without = Tables()
        for table in Table:
            if table not in (Table.ONCE, Table.ONCE_END):
                without.tables[table].update(self.tables[table])
        return original(without)

    with patch.object(Tables, "encode", encode):
        yield


@contextmanager
def tokens_repeat_after_a_snapshot() -> Iterator[None]:
    """Installing a snapshot makes a node reuse revisions, and therefore fencing tokens."""
    original = Tables.decode

    def decode(data: bytes) -> Tables:
        tables = original(data)
        meta = decode_meta(tables.tables[Table.META][META_KEY])
        meta = replace(meta, revision=max(0, meta.revision - 3))
        tables.tables[Table.META][META_KEY] = encode_meta(meta)
        return tables

    with (
        patch.object(Tables, "decode", decode),
        patch.object(snapshots, "_check_installed", lambda _store, _info: None),
    ):
        yield


@contextmanager
def forwarded_write_sent_again() -> Iterator[None]:
    """Writes that were forwarded on a broken connection are resent to the next leader."""

    def on_peer_down(self: Writes, _core, peer: NodeId) -> None:
        for write in self.pending.lose_peer(peer):
            self._hold_again(write)

    with patch.object(Writes, "on_peer_down", on_peer_down):
        yield


@contextmanager
def read_before_it_is_applied() -> Iterator[None]:
    """A confirmed read is served immediately, whatever this node has applied."""
    original = Reads._release_rounds
    with patch.object(Reads, "_release_rounds", lambda self, _: original(self, 1 << 62)):
        yield


@contextmanager
def watch_resumes_one_late() -> Iterator[None]:
    """A watcher that resumes at a revision misses the first change."""

    def read(engine: Engine, store_revision: int, query: ChangesAfter) -> Changes:
        after = min(query.revision + 1, store_revision)
        return read_changes(engine, store_revision, replace(query, revision=after))

    with patch.object(reads, "read_changes", read):
        yield


@contextmanager
def watch_skips_overwritten_versions() -> Iterator[None]:
    """A watch on a few keys looks for its next change only among their latest versions."""

    def first_change(reader: EngineReader, ranges, at: bytes, _limit: int) -> bytes:
        versions = (value for bounds in ranges for _, value in reader.scan(Table.CUR, *bounds))
        return min((each for each in map(current_rev_key, versions) if each >= at), default=b"\xff")

    with patch.object(changes, "first_change", first_change):
        yield


@contextmanager
def lease_ends_early_after_an_election() -> Iterator[None]:
    """A new leader stamps all the time since it last led, or since its machine booted."""
    original = LogClock.lead

    def lead(self: LogClock, term: int, now: float) -> bool:
        seen_at = self._seen_at
        is_new = original(self, term, now)
        if is_new:
            self.unstamped_seconds = now - seen_at
        return is_new

    with patch.object(LogClock, "lead", lead):
        yield


@contextmanager
def failed_sync_taken_for_done() -> Iterator[None]:
    """An fsync that fails with EIO is treated as successful."""
    original = DiskTasks.complete

    def complete(self: DiskTasks, event: DiskDone) -> None:
        results = event.results
        if isinstance(results, DiskError) and isinstance(results.op, Fdatasync):
            event = DiskDone(event.submission, [None] * 8)
        original(self, event)

    with patch.object(DiskTasks, "complete", complete):
        yield


@contextmanager
def store_trusted_after_a_failed_sync() -> Iterator[None]:
    """A node that stops after a disk failure does not invalidate its store."""
    with patch.object(MemoryEngines, "distrust", lambda _: None):
        yield


@contextmanager
def damage_cut_as_a_torn_tail() -> Iterator[None]:
    """Recovery ends the log at the first bad frame, without checking for later ones."""

    def skip(*_: object, **__: object) -> DiskTask[tuple[None, int]]:
        yield ()
        return None, 0

    with patch.object(FrameReader, "skip", skip):
        yield


@contextmanager
def stale_read() -> Iterator[None]:
    """A leader serves reads without confirming its leadership with a quorum."""

    def confirm_immediately(raft: RaftState, leader: Leader) -> tuple[NodeId, ...]:
        raft.read_states += [
            ReadState(read.context, raft.log.commit)
            for read in leader.reads.waiting
            if read.requester is None
        ]
        leader.reads.waiting.clear()
        return ()

    with patch.object(reading, "start_round", confirm_immediately):
        yield


@contextmanager
def applied_index_outside_the_transaction() -> Iterator[None]:
    """The applied index reaches the engine one slice after its effects (etcd's 3.5 bug)."""
    original = Store.apply

    def apply(self: Store, entries: Sequence[Entry], **options) -> list[AppliedEntry]:
        before = self._meta
        applied = original(self, entries, **options)
        with self.engine.write() as writer:
            writer.put(Table.META, META_KEY, encode_meta(before))
        return applied

    with patch.object(Store, "apply", apply):
        yield


@contextmanager
def retry_done_again() -> Iterator[None]:
    """Idempotency keys are stored but never checked."""
    with patch.object(idempotency, "recall", lambda _slice, _once: None):
        yield


def _slot_recall(mistake):
    """Patch `slots.recall`, so that the result of ``mistake`` replaces each `StaleWrite`."""
    original = slots.recall

    def recall(slice_, once):
        outcome = original(slice_, once)
        if not isinstance(outcome, StaleWrite):
            return outcome
        data = slice_.buffer.get(Table.ONCE, slots.record_key(once))
        return mistake(slice_, once, data and slots._decode(data), outcome)

    return patch.object(slots, "recall", recall)


@contextmanager
def clone_taken_for_a_duplicate() -> Iterator[None]:
    """As in the thesis, a sequence number that is not new is acknowledged without the nonce."""

    def mistake(slice_, _once, record, stale):
        return Replayed(slice_.revision, record.outcome) if record else stale

    with _slot_recall(mistake):
        yield


@contextmanager
def session_outlives_its_records() -> Iterator[None]:
    """A write whose slot has no record is applied, even if its session has ended."""

    def mistake(slice_, once, record, stale):
        has_ended = int(once.key[slots._END], 16) <= slice_.log_time_ms
        return None if has_ended and not record else stale

    with _slot_recall(mistake):
        yield


@contextmanager
def session_outlives_a_restore() -> Iterator[None]:
    """A restored cluster accepts the sessions of its parent."""
    with patch.object(slots, "_cluster_tag", lambda _cluster_id: "c0ffee00"):
        yield


@contextmanager
def stale_retry_sent_as_a_new_write() -> Iterator[None]:
    """The client starts over in a new session, although an attempt may have been applied."""
    original = Call._changes_session

    def changes_session(self, response, now):
        self._unknown, self._attempts = None, []
        return original(self, response, now)

    with patch.object(Call, "_changes_session", changes_session):
        yield


@contextmanager
def fence_without_a_lock() -> Iterator[None]:
    """A fenced write succeeds with any token."""
    with patch.object(locks, "is_held", lambda _slice, _name, _token: True):
        yield


@contextmanager
def lock_outlives_its_lease() -> Iterator[None]:
    """When a lease ends, its lock is granted to the next waiter but the old holder keeps it."""

    def pass_on(slice_: Slice, name: bytes) -> None:
        slice_.grants.append(LockGrant(name, 0, slice_.revision, 1))

    with patch.object(leases, "pass_on", pass_on):
        yield


@contextmanager
def log_time_runs_ahead() -> Iterator[None]:
    """Every stamp counts twice, so leases expire before their TTL."""
    original = Slice.after

    def after(self: Slice, duration_ms: int) -> int:
        is_stamp = duration_ms < sessions.TTL_MS // 2
        return original(self, 2 * duration_ms if is_stamp else duration_ms)

    with patch.object(Slice, "after", after):
        yield


@contextmanager
def change_confirmed_when_appended() -> Iterator[None]:
    """A membership change is confirmed before it is committed."""

    def follow(self: AdminRequests, change: _AdminRequest, _raft: RawNode) -> None:
        self._end(change, ConfigChanged(change.index))

    with patch.object(AdminRequests, "_follow_change", follow):
        yield


@contextmanager
def follower_read_skips_the_round() -> Iterator[None]:
    """A leader confirms a follower's read without a round, even if the two are not a quorum."""
    with patch.object(reading, "_are_quorum", lambda raft, _: raft.has_committed_in_term):
        yield


@contextmanager
def copy_is_heard() -> Iterator[None]:
    """Any caller with a member's ids is accepted, whatever its address."""
    with patch.object(AddressBook, "classify", lambda *_: PeerKind.MEMBER):
        yield


@contextmanager
def last_change_of_users_wins() -> Iterator[None]:
    """A change of users is applied even if it is based on a stale revision."""
    original = etcd.change_users

    def change_users(slice_: Slice, command: ChangeUsers) -> Applied | EtcdRefused:
        return original(slice_, replace(command, revision=slice_.users.revision))

    with patch.dict(_IN_ONE_STEP, {ChangeUsers: change_users}):
        yield


@contextmanager
def follower_authorizes_by_its_own_users() -> Iterator[None]:
    """The leader accepts a forwarded write that was authorized against outdated users."""
    with patch.object(Origin, "is_outdated", lambda *_: False):
        yield


@contextmanager
def write_overtakes_a_change_of_users() -> Iterator[None]:
    """The leader authorizes writes while a change of the users waits in its log."""
    with patch.object(UserTracker, "has_pending", lambda *_, **__: False):
        yield


@contextmanager
def read_authorized_on_arrival() -> Iterator[None]:
    """A read is not authorized again at its read index."""
    with patch.object(reads, "refusal_of", lambda *_: None):
        yield


@contextmanager
def range_sees_an_incomplete_revision() -> Iterator[None]:
    """A range read does not notice that the store is paused."""
    with patch.object(ranges, "PAUSED_KEY", b"another key"):
        yield


@contextmanager
def lease_read_while_paused() -> Iterator[None]:
    """Reads of leases do not wait for a paused entry."""
    with patch.object(reads, "VersionedQuery", object):
        yield


@contextmanager
def paused_store_reused() -> Iterator[None]:
    """A restarted node reuses a store that holds part of an entry."""
    original = Store.__init__

    def init(self: Store, engine: Engine, *arguments: int) -> None:
        with engine.write() as writer:
            writer.delete(Table.META, (PAUSED_KEY,))
        original(self, engine, *arguments)

    with patch.object(Store, "__init__", init):
        yield


@contextmanager
def snapshot_while_paused() -> Iterator[None]:
    """A snapshot is started in the middle of an entry."""
    original = snapshots.Snapshots.create

    def create(self: snapshots.Snapshots, core: Core) -> None:
        with patch.object(Store, "is_paused", new=False):
            original(self, core)

    with patch.object(snapshots.Snapshots, "create", create):
        yield


@contextmanager
def level_before_all_support_it() -> Iterator[None]:
    """A leader raises the command level as soon as any member has reported."""

    def can_finalize(self: Versions, _raft: RawNode, _now: float) -> bool:
        return any(report.upgrade for _, report in self._reports._received.values())

    with patch.object(Versions, "_can_finalize", can_finalize):
        yield


@contextmanager
def rollback_keeps_flushed_changes() -> Iterator[None]:
    """A failed transaction discards only the changes that are still buffered."""
    with patch.object(WriteBuffer, "_undo_record", lambda _: msgpack.encode({})):
        yield


MUTANTS: dict[str, Mutant] = {
    mutant.__name__: mutant
    for mutant in (
        vote_not_persisted,
        acknowledged_before_fsync,
        quarantine_not_recorded,
        commit_of_old_term,
        applied_before_it_is_committed,
        late_append_truncates,
        configuration_applied_twice,
        copy_is_heard,
        last_change_of_users_wins,
        follower_authorizes_by_its_own_users,
        write_overtakes_a_change_of_users,
        read_authorized_on_arrival,
        snapshot_without_the_configuration,
        snapshot_without_idempotency_records,
        tokens_repeat_after_a_snapshot,
        forwarded_write_sent_again,
        stale_read,
        read_before_it_is_applied,
        watch_resumes_one_late,
        watch_skips_overwritten_versions,
        lease_ends_early_after_an_election,
        failed_sync_taken_for_done,
        store_trusted_after_a_failed_sync,
        damage_cut_as_a_torn_tail,
        applied_index_outside_the_transaction,
        retry_done_again,
        clone_taken_for_a_duplicate,
        session_outlives_its_records,
        session_outlives_a_restore,
        stale_retry_sent_as_a_new_write,
        fence_without_a_lock,
        lock_outlives_its_lease,
        log_time_runs_ahead,
        change_confirmed_when_appended,
        follower_read_skips_the_round,
        range_sees_an_incomplete_revision,
        lease_read_while_paused,
        paused_store_reused,
        snapshot_while_paused,
        level_before_all_support_it,
        rollback_keeps_flushed_changes,
    )
} | {
    "learner_counts_in_the_quorum": _quorum_of(
        lambda conf: ((*conf.voters, *conf.learners), conf.voters_outgoing)
    ),
    "joint_quorum_is_ignored": _quorum_of(lambda conf: (conf.voters,)),
}


def hunt(
    mutant: Mutant,
    seeds_max: int = SEEDS_MAX,
    first_seed: int = 1,
    length: Length = STANDARD,
    **chosen: object,
) -> str | None:
    """Return the failure of the first seed that finds the bug, or None if it survives."""
    for seed in range(first_seed, first_seed + seeds_max):
        try:
            with mutant():
                run(seed, length, **chosen)
        except InvariantError as error:
            # Not found by a checker: the mutant refers to code that no longer exists.
            if isinstance(error.__cause__, AttributeError | TypeError):
                raise
            run(seed, length, **chosen)  # the failure must be the mutant's
            return str(error).splitlines()[0]
    return None


def assert_broken(check: Callable[[int], object], violation: str = "", seeds_max: int = 20) -> None:
    """Assert that ``check`` fails for some seed, with a message that matches ``violation``."""
    others = []
    for seed in range(1, seeds_max + 1):
        try:
            check(seed)
        except InvariantError as error:
            if re.search(violation, str(error)):
                return
            others.append(str(error))
    raise AssertionError(f"{seeds_max} seeds found no {violation!r}, only {others}")
