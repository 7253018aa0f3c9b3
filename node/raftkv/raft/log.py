"""One node's copy of the replicated log, from the compacted prefix to the latest entry.

Callers decide when to change the log, and the log asserts that each change is legal. It does no
I/O: `start_write` returns what the host must write, and `write_done` records that it is durable.

      base        applied  applying     commit     last
    ───┼─────────────┼────────┼───────────┼──────────┼
    compacted        │  handed to the host │ may still be truncated
                                 durable: anywhere from applying to last

Invariants:
  1. base.index <= applied <= applying <= min(commit, durable) and max(commit, durable) <= last,
     except that ``durable`` is 0 until an installed snapshot is on disk (`is_installing`).
  2. Entry ``i`` is ``_entries[i - base.index - 1]``, and terms never decrease.
  3. An entry at or below ``commit`` is removed only by `compact`, or by `install`, whose
     snapshot includes its effect.
  4. ``durable`` covers only entries that are on disk exactly as they are here. A write in flight
     stops counting for any entry that is truncated, even if an equal one is appended again.
  5. ``conf_state`` is the latest CONFIG entry in the log, or else the configuration at its base.
"""

from collections.abc import Iterable, Sequence

from raftkv.raft.messages import (
    ENTRY_MEMORY_BYTES,
    ConfState,
    Entry,
    EntryId,
    EntryType,
    Index,
    SnapshotBase,
    Term,
    decode_conf_state,
)

# Upper bound on an entry's encoding overhead in a message, for size limits.
ENTRY_OVERHEAD_BYTES = 24


def _data_bytes(entries: Sequence[Entry]) -> int:
    return sum(len(entry.data) for entry in entries)


class Configurations:
    """The configurations in one log, for quick access to the latest.

    A configuration takes effect when it is appended, committed or not, and is rolled back when its
    entry is truncated (paper 6: "a server always uses the latest configuration in its log").

    Invariant: ``_history`` is non-empty and sorted by index. Its first element is the configuration
    in effect at the log's base.
    """

    __slots__ = ("_history", "latest")

    def __init__(self, index: Index, conf: ConfState) -> None:
        """Start with ``conf``, which came from entry ``index`` and is in effect at the base."""
        self._history: list[tuple[Index, ConfState]] = [(index, conf)]
        self.latest = conf

    @property
    def latest_index(self) -> Index:
        """The index of the entry that holds `latest`, which may have been compacted."""
        return self._history[-1][0]

    def at(self, index: Index) -> tuple[Index, ConfState]:
        """Return (entry index, configuration) in effect at ``index``, at or above the base."""
        return next(
            (known for known in reversed(self._history) if known[0] <= index), self._history[0]
        )

    def up_to(self, index: Index) -> list[ConfState]:
        """Return the known configurations at or before ``index``, oldest first."""
        return [conf for known, conf in self._history if known <= index]

    def since(self, index: Index) -> list[ConfState]:
        """Return the configuration in effect at ``index`` and all later ones, oldest first."""
        first, _ = self.at(index)
        return [conf for known, conf in self._history if known >= first]

    def append(self, entries: Iterable[Entry]) -> None:
        """Record the configurations among newly appended entries."""
        for entry in entries:
            if entry.type is EntryType.CONFIG:
                self.latest = decode_conf_state(entry.data)
                self._history.append((entry.index, self.latest))

    def truncate(self, first: Index) -> None:
        """Drop the configurations from index ``first`` on, but never the one at the base."""
        while len(self._history) > 1 and self._history[-1][0] >= first:
            self._history.pop()
        self.latest = self._history[-1][1]

    def compact(self, base: Index) -> None:
        """Drop the configurations that precede the one in effect at ``base``."""
        kept = sum(index <= base for index, _ in self._history)
        self._history = self._history[kept - 1 :]


class RaftLog:
    """The in-memory log. The module docstring has a diagram and the invariants."""

    __slots__ = (
        "_configurations",
        "_entries",
        "_uninstalled",
        "_writing",
        "applied",
        "applying",
        "base",
        "commit",
        "data_bytes",
        "durable",
        "last_index",
    )

    def __init__(  # noqa: PLR0917 - all of these come from recovery
        self,
        base: EntryId,
        base_conf: ConfState,
        entries: Sequence[Entry],
        commit: Index,
        applied: Index,
        base_config_index: Index | None = None,
    ) -> None:
        """Build the log from recovered ``entries``, which are durable and follow ``base``."""
        config_index = base.index if base_config_index is None else base_config_index
        assert 0 <= config_index <= base.index, "the base configuration is newer than the base"
        self.base = base
        self._entries: list[Entry] = list(entries)
        # Equals the base's index if there are no entries. Stored because it is read constantly.
        self.last_index: Index = base.index + len(entries)
        self.data_bytes = _data_bytes(entries)  # total for all entries in memory
        self._configurations = Configurations(config_index, base_conf)
        self._configurations.append(entries)
        self.durable: Index = self.last_index  # on disk up to here
        self.commit: Index = max(commit, applied, base.index)  # highest index known committed
        self.applied: Index = applied  # applied to the host's state machine
        self.applying: Index = applied  # handed to the host, perhaps not yet applied
        # The last index that the write in flight makes durable, or None without such a write.
        self._writing: Index | None = None
        # A snapshot that replaced the log but is not part of any write yet.
        self._uninstalled: SnapshotBase | None = None
        assert all(
            entry.index == index for index, entry in enumerate(self._entries, base.index + 1)
        ), "the recovered entries have a gap"
        assert base.index <= applied, "the state machine lacks entries that the log dropped"
        assert self.commit <= self.last_index, "the recovered log lacks committed entries"

    # ---- reading ----------------------------------------------------------------------------

    @property
    def first_index(self) -> Index:
        """The index of the oldest entry, or ``last_index + 1`` if there are none."""
        return self.base.index + 1

    @property
    def entry_count(self) -> int:
        return len(self._entries)

    @property
    def last_term(self) -> Term:
        """The term of the last entry, or of the base if there are none."""
        return self._entries[-1].term if self._entries else self.base.term

    @property
    def last_id(self) -> EntryId:
        """The id that elections compare (paper 5.4.1)."""
        return EntryId(self.last_term, self.last_index)

    @property
    def conf_state(self) -> ConfState:
        """The configuration in effect."""
        return self._configurations.latest

    @property
    def config_index(self) -> Index:
        """The index of the entry that holds `conf_state`."""
        return self._configurations.latest_index

    def conf_at(self, index: Index) -> tuple[Index, ConfState]:
        """Return (entry index, configuration) in effect at ``index``."""
        assert self.base.index <= index <= self.last_index
        return self._configurations.at(index)

    def configurations_to(self, index: Index) -> list[ConfState]:
        """Return the known configurations at or before ``index``, oldest first."""
        return self._configurations.up_to(index)

    def configurations_from(self, index: Index) -> list[ConfState]:
        """Return the configuration in effect at ``index`` and all later ones, oldest first."""
        return self._configurations.since(index)

    @property
    def is_installing(self) -> bool:
        """Whether a snapshot that replaced the log is not on disk yet."""
        return self.durable < self.base.index

    @property
    def is_empty(self) -> bool:
        """Whether nothing was ever appended, meaning that the node belongs to no cluster yet."""
        return self.last_index == 0

    def term_of(self, index: Index) -> Term | None:
        """Return the term of the entry at ``index``, or None if it is compacted or missing."""
        offset = index - self.base.index - 1
        if 0 <= offset < len(self._entries):
            return self._entries[offset].term
        return self.base.term if index == self.base.index else None

    def entries(self, first: Index, end: Index) -> tuple[Entry, ...]:
        """Return the entries in the half-open range [``first``, ``end``)."""
        offset = self.base.index + 1
        assert offset <= first <= end <= self.last_index + 1
        return tuple(self._entries[first - offset : end - offset])

    def entries_within(self, first: Index, last: Index, bytes_max: int) -> tuple[Entry, ...]:
        """Return as many entries from ``first`` to ``last`` as fit, but always at least one."""
        offset = self.base.index + 1
        end = first
        size = 0
        while end <= last:
            size += len(self._entries[end - offset].data) + ENTRY_OVERHEAD_BYTES
            if size > bytes_max and end > first:
                break
            end += 1
        return tuple(self._entries[first - offset : end - offset])

    def is_up_to_date(self, candidate_last: EntryId) -> bool:
        """Return whether a candidate's log is at least as up to date as this one (paper 5.4.1)."""
        return candidate_last >= self.last_id

    def highest_match(self, index: Index, term: Term) -> EntryId:
        """Return the highest entry that may match a log that has ``term`` at ``index``.

        This is the highest entry at or below ``index`` whose term is at most ``term``: terms never
        decrease, so no entry in between can match. Both sides use it to skip a whole term per round
        trip instead of one entry (end of paper 5.3). The result is never below the base.
        """
        index = min(index, self.last_index)
        own_term = self.term_of(index)
        while own_term is not None and own_term > term and index > self.base.index:
            index -= 1
            own_term = self.term_of(index)
        return EntryId(0, 0) if own_term is None else EntryId(own_term, index)

    def contradicts(self, entry: EntryId) -> bool:
        """Return whether this log has, or has compacted, another entry at the same index."""
        if entry.index < self.base.index:
            return entry.term > self.base.term  # terms never decrease along a log
        return self.term_of(entry.index) not in (entry.term, None)

    def count_present(self, entries: Sequence[Entry]) -> int:
        """Count the leading ``entries`` already in the log. Their predecessor must match."""
        if entries and entries[0].index > self.last_index:
            return 0
        for position, entry in enumerate(entries):
            if self.term_of(entry.index) != entry.term:
                return position
        return len(entries)

    # ---- growing and shrinking --------------------------------------------------------------

    def append(self, entries: Sequence[Entry]) -> None:
        assert not entries or entries[0].index == self.last_index + 1
        self._entries.extend(entries)
        self.last_index += len(entries)
        self.data_bytes += _data_bytes(entries)
        self._configurations.append(entries)

    def truncate(self, first: Index) -> None:
        """Remove the entries from ``first`` on, which conflict with the leader's (paper 5.3)."""
        assert first > self.commit, "a committed entry would be truncated"
        offset = first - self.base.index - 1
        self.data_bytes -= _data_bytes(self._entries[offset:])
        del self._entries[offset:]
        self.last_index = first - 1
        self._configurations.truncate(first)
        self.durable = min(self.durable, first - 1)
        if self._writing is not None:
            self._writing = min(self._writing, first - 1)

    def compact(self, index: Index) -> None:
        """Discard the entries up to ``index``, which the host has applied."""
        assert self.base.index <= index <= min(self.applied, self.durable)
        term = self.term_of(index)
        assert term is not None
        offset = index - self.base.index
        self.data_bytes -= _data_bytes(self._entries[:offset])
        del self._entries[:offset]
        self.base = EntryId(term, index)
        self._configurations.compact(index)

    @property
    def memory_bytes(self) -> int:
        return self.data_bytes + len(self._entries) * ENTRY_MEMORY_BYTES

    def trim(self, bytes_max: int) -> Index:
        """Return the index to `compact` to so that the log fits in ``bytes_max``, if possible.

        Return the base's index if little would be freed, because compacting copies the remainder.
        """
        excess = self.memory_bytes - bytes_max
        index = self.base.index
        if excess > bytes_max // 8:
            last = min(self.applied, self.durable)
            for entry in self._entries:
                if excess <= 0 or entry.index > last:
                    break
                excess -= len(entry.data) + ENTRY_MEMORY_BYTES
                index = entry.index
        return index

    def install(self, snapshot: SnapshotBase) -> None:
        """Replace the log with ``snapshot``, which is ahead of the commit index (paper 7).

        Nothing in the new log is durable until the next write completes. The write currently in
        flight belongs to the old log and does not count.
        """
        last = snapshot.last
        assert last.index > self.commit, "a snapshot must not roll back committed entries"
        assert self.term_of(last.index) != last.term, "a prefix of the log needs no install"
        self.base = last
        self.last_index = last.index
        self._entries.clear()
        self.data_bytes = 0
        self._configurations = Configurations(snapshot.config_index, snapshot.conf)
        self.commit = self.applied = self.applying = last.index
        self.durable = 0
        if self._writing is not None:
            self._writing = 0
        self._uninstalled = snapshot

    # ---- durability -------------------------------------------------------------------------

    @property
    def handed_out(self) -> Index:
        """The index up to which the log is durable, or will be after the write in flight."""
        return self.durable if self._writing is None else max(self.durable, self._writing)

    @property
    def has_unwritten(self) -> bool:
        """Whether some entries are not durable yet."""
        return self.last_index > self.durable

    def start_write(self) -> tuple[SnapshotBase | None, tuple[Entry, ...]]:
        """Return the unpersisted entries, and the snapshot that replaces the log, if any."""
        assert self._writing is None
        self._writing = self.last_index
        snapshot, self._uninstalled = self._uninstalled, None
        first = max(self.durable + 1, self.first_index)
        return snapshot, self.entries(first, self.last_index + 1)

    def write_done(self) -> None:
        """Mark the written entries as durable, except those that have since been truncated."""
        assert self._writing is not None
        self.durable = max(self.durable, self._writing)
        self._writing = None

    # ---- commit and apply -------------------------------------------------------------------

    def commit_to(self, index: Index) -> None:
        """Advance the commit index. It never decreases."""
        assert index <= self.last_index, "the commit index is beyond the log"
        self.commit = max(self.commit, index)

    @property
    def has_applicable(self) -> bool:
        return self.applying < self.commit and self.applying < self.durable

    def take_applicable(self, bytes_max: int) -> tuple[Entry, ...]:
        """Return the next entries that are both committed and durable."""
        if not self.has_applicable:
            return ()
        last = min(self.commit, self.durable)
        entries = self.entries_within(self.applying + 1, last, bytes_max)
        self.applying = entries[-1].index
        return entries

    def applied_to(self, index: Index) -> None:
        """Record that the host has applied the entries up to ``index``."""
        if index < self.base.index:
            return  # it was handed out before a snapshot replaced the log
        assert self.applied <= index <= self.applying, "the entry was never handed out"
        self.applied = index
