"""The invariants of a run, checked here after every turn unless another module is named.

A failure names the invariant that it broke. The first five are those of the paper's figure 3.

- election safety: a term has at most one leader; a node votes once per term, even across restarts.
- leader append-only: a leader never drops an entry.
- log matching: an index and term identify the same entry and predecessor on every node.
- leader completeness: a new leader has every entry that was committed in an earlier term.
- state machine safety: nodes apply only what is committed, and agree after the same index.
- linearizability: what clients saw is linearizable, and responses match the model (`oracle`).
- durability: what a node reported as durable is there after a restart.
- at most once: a request takes effect at most once, and never if it was refused (`oracle`).
- membership: a log holds at most one configuration that is not known to be committed, a joint
  one needs both majorities, and the members match the responses (`administrator`).
- rising terms: a node's term never decreases.
- watch order: watchers see each change of their range once and in order, on any node (`followers`).
- equal stores: the hashes of all replicas agree, and each store matches the model (`oracle`).
- liveness: after the faults, a leader emerges, every request ends and replicas agree (`run`).
- progress: leases, watchers and members keep up under load and at the quota (`progress`).
- damage: a damaged disk is refused with the location of the damage, and never served (`damage`).
- quarantine: a member that runs on an older copy takes no part, and all others do (`reverts`).
- bounds: requests and files stay bounded.

The checkers inspect the nodes but never modify them. They record, outside of any node, what must
stay true for the whole run: each term's leader, and what was committed and acknowledged. They also
count the rare paths in the consensus core, so that a campaign can prove that it took them all.
"""

from collections import Counter

from raftkv.node.core import Core
from raftkv.node.events import Effect, Send
from raftkv.raft.messages import (
    AppendResp,
    ConfState,
    Entry,
    EntryType,
    Index,
    Message,
    NodeId,
    Term,
    VoteResp,
)
from raftkv.raft.rawnode import RawNode
from raftkv.raft.roles import Leader, Role
from raftkv.storage.disk import run_task
from raftkv.storage.recovery import read_entries
from tests.linearizability.checker import find_violation
from tests.linearizability.history import Operation
from tests.linearizability.witness import find_revision_violation
from tests.simulation.cluster import Cluster, Machine, Process
from tests.simulation.oracle import Oracle

# Limits on the files on one disk. Snapshots: the latest, the previous, one being created and one
# being received. Segments: those since the snapshot, plus those written while creating one.
SNAPSHOT_FILES_MAX = 4
SEGMENT_FILES_MAX = 64
PENDING_MAX = 2000


class InvariantError(AssertionError):
    """An invariant was violated. The seed reproduces it."""


class Invariants:
    """All invariants of one run."""

    def __init__(self, cluster: Cluster) -> None:
        self.oracle = Oracle()
        self.reached: Counter[str] = Counter()
        # For each member, the committed configuration and the later ones in its log when it was
        # last seen, with their indexes.
        self.configurations: dict[NodeId, list[tuple[Index, ConfState]]] = {}
        self.committed_config_index: Index = 0
        self._payloads: dict[tuple[Index, Term], Entry] = {}
        self._payload_last: dict[NodeId, tuple[Index, Term]] = {}
        self._led: dict[NodeId, tuple[Term, Index]] = {}  # a leader's term and last index
        self._config_seen: dict[NodeId, tuple[Process, Index]] = {}
        self._config_holders: dict[Index, set[NodeId]] = {}
        self._last_ids: dict[NodeId, tuple[Term, Index]] = {}
        self._leaders: dict[Term, NodeId] = {}  # for election safety
        self._votes: dict[tuple[NodeId, Term], NodeId] = {}  # one vote per term
        # For log matching.
        self._entries: dict[tuple[Index, Term], tuple[Term | None, EntryType, bytes]] = {}
        self._committed: dict[Index, Term] = {}  # for leader completeness
        self._committed_by: dict[Term, Index] = {}  # the highest commit index seen in each term
        self._applied: dict[Index, bytes] = {}  # chain hash after each index
        self._seen_last: dict[NodeId, tuple[Index, Term]] = {}  # how far its log is checked
        self._acknowledged: dict[NodeId, tuple[Index, Term]] = {}  # reported as durable
        self._terms: dict[NodeId, Term] = {}  # the highest term in each node's messages
        self._looked_at: dict[Machine, tuple[object, ...]] = {}
        self._leaver_seen: tuple[NodeId, Term] | None = None
        self.elections = 0
        cluster.on_turn = self.after_turn
        cluster.on_recovered = self.after_recovery
        cluster.on_committed = self._note_committed

    # ---- hooks ------------------------------------------------------------------------------

    def after_turn(self, machine: Machine, effects: list[Effect]) -> None:
        """Check everything that this turn could have violated."""
        process = machine.process
        assert process is not None
        for effect in effects:
            if isinstance(effect, Send):
                for message in effect.frame.messages:
                    if machine.is_reverted and isinstance(message, Message):
                        raise InvariantError(f"quarantine: {machine.name} sent {message}")
                    self._check_promise(message)
        core = process.node.core
        if core is None:
            return
        if machine.is_reverted:
            self.reached["member in quarantine"] += core.raft.quarantine is not None
            return  # what it has promised is on its newer disk, which may come back
        if core.raft.quarantine is not None:
            raise InvariantError(f"quarantine: {machine.name} is in it with an intact disk")
        if not self._is_as_it_was(machine, process, core):
            self.inspect(process, core)
        self.note_truncation(core.raft)

    def note_truncation(self, raft: RawNode) -> None:
        """A leader may have made a running node drop a suffix that was never committed."""
        spoken_for = self._acknowledged.get(raft.id)
        if spoken_for is not None and raft.last_index < spoken_for[0]:
            self._acknowledged[raft.id] = (raft.last_index, raft.last_term)

    def inspect(self, process: Process, core: Core) -> None:
        """Check a node's state, whether or not it has changed."""
        raft, store = core.raft, core.store
        self._last_ids[raft.id] = (raft.last_term, raft.last_index)
        self._note_payloads(raft)
        self._check_log_matching(raft)
        self._check_leader(raft)
        self._check_indexes(raft, store.applied_index)
        self._check_committed(raft)
        self._check_configurations(raft, process)
        self._check_applied(store.applied_index, store.chain_hash)

    def after_recovery(self, machine: Machine) -> None:
        """Check that a restarted node still has everything it reported as durable."""
        process = machine.process
        assert process is not None
        core = process.node.core
        assert core is not None
        raft = core.raft
        for book in (self._seen_last, self._payload_last, self._led):
            book.pop(raft.id, None)
        if machine.is_reverted:
            self.reached["restart in quarantine"] += raft.quarantine is not None
            return
        self._note_what_memory_lacks(machine, process)
        index, term = self._acknowledged.get(raft.id, (0, 0))
        if raft.last_index < index:
            raise InvariantError(
                f"durability: {machine.name} said that {index}@{term} is durable, "
                f"but came back with a log that ends at {raft.last_index}"
            )
        if machine.harm is not None and machine.harm.is_fatal:
            raise InvariantError(f"damage: {machine.name} started with damage: {machine.harm.what}")
        if self._votes.get((raft.id, raft.term), raft.vote) != raft.vote:
            raise InvariantError(f"election safety: {machine.name} forgot its vote in a restart")
        if raft.term < self._terms.get(raft.id, 0):
            raise InvariantError(
                f"rising terms: {machine.name} came back in term {raft.term} "
                f"after it spoke in term {self._terms[raft.id]}"
            )

    def check_bounds(self, machine: Machine) -> None:
        """Check, at checkpoints, that queues and files stay bounded."""
        process = machine.process
        if process is None or process.node.core is None:
            return
        paths = machine.disk.paths()
        snapshots = [path for path in paths if path.startswith("snapshots/")]
        segments = [path for path in paths if path.startswith("wal/")]
        pending = process.node.parts.reads.count + len(process.node.parts.writes)
        if len(snapshots) > SNAPSHOT_FILES_MAX or len(segments) > SEGMENT_FILES_MAX:
            raise InvariantError(f"bounds: {machine.name} holds {snapshots} and {segments}")
        if pending > PENDING_MAX:
            raise InvariantError(f"bounds: {pending} requests are pending on {machine.name}")

    def _is_as_it_was(self, machine: Machine, process: Process, core: Core) -> bool:
        """Return whether nothing that `inspect` reads has changed, so that it can be skipped."""
        # `inspect` compares a node with the checker's records. Everything it reads from the node is
        # in ``now``, and was the same after this process's last turn, which passed. The records
        # only grow, and what is known about an index or term is never replaced, so a contradiction
        # added by another node is found in that node's turn. Other nodes can change only which of
        # this node's configurations are known to be committed, so a node with an uncommitted one is
        # inspected again after each commit. Turns with waiting reads are counted.
        raft = core.raft
        log, role, store = raft.log, raft.role, core.store
        is_leader = isinstance(role, Leader)
        now = (
            process,
            raft.term,
            is_leader,
            log.base,
            log.last_index,
            log.last_term,
            log.term_of(log.commit),
            log.commit,
            log.applied,
            log.durable,
            log.config_index,
            log.conf_state,
            store.applied_index,
            store.chain_hash,
            0 if len(self.configurations.get(raft.id, ())) == 1 else len(self._committed),
        )
        before, self._looked_at[machine] = self._looked_at.get(machine), now
        return now == before and not (isinstance(role, Leader) and role.reads.waiting)

    # ---- invariants -------------------------------------------------------------------------

    def _check_promise(self, message: object) -> None:
        match message:
            case VoteResp(sender=voter, receiver=candidate, term=term, granted=True):
                if self._votes.setdefault((voter, term), candidate) != candidate:
                    raise InvariantError(f"election safety: {voter:x} voted twice in term {term}")
                self._terms[voter] = max(term, self._terms.get(voter, 0))
            case VoteResp(sender=voter, receiver=candidate, granted=False):
                if self._last_ids.get(voter, (0, 0)) > self._last_ids.get(candidate, (0, 0)):
                    self.reached["vote refused for an old log"] += 1
            case AppendResp(sender=sender, term=term, match=match, rejected_index=None):
                known, _ = self._acknowledged.get(sender, (0, 0))
                if match > known:
                    self._acknowledged[sender] = (match, term)
                self._terms[sender] = max(term, self._terms.get(sender, 0))
            case _:
                pass

    def _note_payloads(self, raft: RawNode) -> None:
        """Record every log entry, durable or not, for the oracle to apply once committed."""
        seen_index, seen_term = self._payload_last.get(raft.id, (0, 0))
        last_index, last_term = raft.last_index, raft.last_term
        if (seen_index, seen_term) == (last_index, last_term):
            return
        start = max(seen_index + 1, raft.first_index)
        if seen_index > last_index or (
            seen_index >= raft.first_index and raft.term_of(seen_index) != seen_term
        ):
            self.reached["log truncated"] += 1
            start = raft.first_index
        for entry in raft.log.entries(start, last_index + 1):
            self._payloads[entry.index, entry.term] = entry
        self._payload_last[raft.id] = (last_index, last_term)

    def _note_what_memory_lacks(self, machine: Machine, process: Process) -> None:
        """Handle a log that starts after entries that were never seen to be committed."""
        recovered = process.node.recovered
        assert recovered is not None
        found: list[Entry] = []
        base_index = recovered.base.index
        if base_index > recovered.snapshot_index:
            task = read_entries(
                recovered.identity, recovered.snapshot_index, base_index, found.extend
            )
            run_task(machine.disk.onlooker(), task)
        self._note_committed(found)

    def _note_committed(self, entries: list[Entry]) -> None:
        for entry in entries:
            self._payloads[entry.index, entry.term] = entry
            if self._committed.setdefault(entry.index, entry.term) != entry.term:
                raise InvariantError(
                    f"leader completeness: two different entries are committed at {entry.index}"
                )

    def _check_leader(self, raft: RawNode) -> None:
        if raft.role.kind is not Role.LEADER:
            self._led.pop(raft.id, None)
            return
        term, last_index = self._led.get(raft.id, (raft.term, 0))
        if term == raft.term and raft.last_index < last_index:
            raise InvariantError(
                f"leader append-only: the leader of term {term} dropped its entry {last_index}"
            )
        self._led[raft.id] = (raft.term, raft.last_index)
        # A leader counts its own log toward the majority without sending a message.
        if raft.durable_index > self._acknowledged.get(raft.id, (0, 0))[0]:
            self._acknowledged[raft.id] = (raft.durable_index, raft.term)
        if raft.id not in raft.conf_state.ids and self._leaver_seen != (raft.id, raft.term):
            self._leaver_seen = (raft.id, raft.term)
            self.reached["leader that leaves"] += 1
        leader = raft.role
        if isinstance(leader, Leader) and leader.reads.waiting:
            self.reached["read waited for a commit of the own term"] += 1
        known = self._leaders.get(raft.term)
        if known is None:
            self._leaders[raft.term] = raft.id
            self.elections += 1
            self._check_completeness(raft)
        elif known != raft.id:
            raise InvariantError(
                f"election safety: {known:x} and {raft.id:x} both lead term {raft.term}"
            )

    def _check_completeness(self, raft: RawNode) -> None:
        # A paused candidate may count its votes after a later term has committed more.
        known = max((i for term, i in self._committed_by.items() if term <= raft.term), default=0)
        for index, term in self._committed.items():
            if raft.first_index <= index <= known and (
                index > raft.last_index or raft.term_of(index) != term
            ):
                raise InvariantError(
                    f"leader completeness: the leader of term {raft.term} "
                    f"lacks the committed entry {index}@{term}"
                )

    def _check_log_matching(self, raft: RawNode) -> None:
        """Check that an (index, term) has the same entry and predecessor everywhere.

        A leader's own entries count only once they are durable: until then no other node may have
        them.
        """
        last_index = raft.durable_index if raft.role.kind is Role.LEADER else raft.last_index
        seen_index, seen_term = self._seen_last.get(raft.id, (0, 0))
        start = seen_index + 1
        if seen_index > last_index or (
            seen_index >= raft.first_index and raft.term_of(seen_index) != seen_term
        ):
            start = raft.first_index  # the log was truncated: check all of it again
        for entry in raft.log.entries(max(start, raft.first_index), last_index + 1):
            previous = raft.term_of(entry.index - 1)
            found = (previous, entry.type, entry.data)
            if self._entries.setdefault((entry.index, entry.term), found) != found:
                raise InvariantError(
                    f"log matching: two different entries are {entry.index}@{entry.term}"
                )
        self._seen_last[raft.id] = (last_index, raft.term_of(last_index) or 0)

    def _check_indexes(self, raft: RawNode, applied_index: Index) -> None:
        if not raft.applied_index <= raft.commit_index <= raft.last_index:
            raise InvariantError(
                f"applied {raft.applied_index} <= commit {raft.commit_index} "
                f"<= last {raft.last_index} does not hold"
            )
        # A log that is being replaced by a snapshot is not durable until the snapshot is.
        is_replaced = raft.first_index - 1 > applied_index
        if applied_index > raft.durable_index and not is_replaced:
            raise InvariantError(f"applied {applied_index}, but durable only {raft.durable_index}")

    def _check_committed(self, raft: RawNode) -> None:
        index = raft.commit_index
        self._committed_by[raft.term] = max(index, self._committed_by.get(raft.term, 0))
        while index >= raft.first_index and index not in self._committed:
            term = raft.term_of(index)
            assert term is not None
            self._committed[index] = term
            index -= 1
        if index >= raft.first_index and self._committed[index] != raft.term_of(index):
            raise InvariantError(
                f"leader completeness: two different entries are committed at {index}"
            )
        following = self.oracle.applied_index + 1
        while following in self._committed:
            self.oracle.feed(self._payloads[following, self._committed[following]])
            following += 1

    def _check_configurations(self, raft: RawNode, process: Process) -> None:
        """Check that a log has at most one configuration that is not known to be committed."""
        index, conf = raft.log.conf_at(raft.last_index)
        of_process, before = self._config_seen.get(raft.id, (process, index))
        if of_process is process and index < before:
            self.reached["configuration rolled back"] += 1
        self._config_seen[raft.id] = (process, index)
        self._config_holders.setdefault(index, set()).add(raft.id)
        held = [(index, conf)]
        # Compare by id: another entry may be committed at this index, and overwrite this one.
        while index >= raft.first_index and self._committed.get(index) != raft.term_of(index):
            index, conf = raft.log.conf_at(index - 1)
            held.append((index, conf))
        self.configurations[raft.id] = held
        if conf.is_joint and index > self.committed_config_index:
            self._check_both_majorities(index, conf)
        self.committed_config_index = max(self.committed_config_index, index)
        if len(held) > 2:
            raise InvariantError(f"membership: {raft.id:x} holds {len(held) - 1} uncommitted ones")

    def _check_both_majorities(self, index: Index, conf: ConfState) -> None:
        """Check that a committed joint configuration was held by both majorities."""
        holders = self._config_holders[index]
        for voters in (conf.voters, conf.voters_outgoing):
            if 2 * len(holders.intersection(voters)) <= len(voters):
                raise InvariantError(f"membership: entry {index} is committed without a majority")

    def _check_applied(self, index: Index, chain_hash: bytes) -> None:
        if self._applied.setdefault(index, chain_hash) != chain_hash:
            raise InvariantError(f"state machine safety: replicas differ after applying {index}")


def check_history(history: list[Operation]) -> None:
    """Check that the clients' history is linearizable, by search and by its revisions."""
    for find in (find_revision_violation, find_violation):
        violation = find(history)
        if violation is not None:
            raise InvariantError(f"linearizability: {violation.explain()}")
