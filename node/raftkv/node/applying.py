"""When committed entries are applied, and how many of them in one turn."""

from math import inf
from typing import Final, override

from raftkv.kv.commands import count_commands
from raftkv.kv.prefetch import Urgency, fetch_entries
from raftkv.kv.store import Store
from raftkv.node.core import Core
from raftkv.node.events import AwaitWatches, Tick
from raftkv.node.part import Part
from raftkv.node.replica.prefetches import Prefetches
from raftkv.node.requests.reads import Reads
from raftkv.node.requests.writes import Writes
from raftkv.node.settings import NodeSettings
from raftkv.node.tuning import REQUEST_SECONDS
from raftkv.node.waits import Wait
from raftkv.raft import Entry, EntryType, RawNode, Role

# Applying this many together delays a follower's next acknowledgment by one or two milliseconds.
_GATHERED_ENTRIES_MAX: Final = 16
# Entries of this size are usually applied in about the time that the fastest disks need for a sync.
_OVERLAPPED_BYTES_MAX: Final = 2 << 10


class Applying(Part):
    """Applies committed entries to the state machine, one slice per turn.

    Slices are short because they run on the event loop. The remainder waits for the next turn.
    """

    def __init__(
        self, settings: NodeSettings, reads: Reads, writes: Writes, prefetches: Prefetches
    ) -> None:
        self._prefetches = prefetches
        self._is_prefetching = False
        self._prefetched_index = 0  # a cold store applies entries only up to here
        self._settings = settings
        self._reads = reads
        self._writes = writes
        self.waiting: list[Entry] = []  # handed out by the core
        self._goal = 0  # apply without deferring until this index is reached
        #: Whether the volume has no space for the store to grow (`raftkv.node.supervisor`).
        self.is_held = False
        #: Whether this node has watchers.
        self.is_watched = False
        self._compacted_at = -inf
        self._watch_wait_seconds = 0.0  # from then on

    @property
    def can_continue(self) -> bool:
        """Whether another turn would make progress without a further event."""
        if not self.waiting or self.is_held:
            return False
        return not self._is_prefetching or self.waiting[0].index <= self._prefetched_index

    @override
    def on_tick(self, core: Core, tick: Tick, now: float) -> None:
        self.is_watched = tick.is_watched
        if core.store.is_paused and not self.is_held:
            # A large write may be the cause, and the leader may need longer for it than this node.
            self._writes.pending.extend_large(now + REQUEST_SECONDS)

    @override
    def on_slow_tick(self, core: Core, now: float) -> None:
        core.store.pins.saved_bytes_max = self._settings.pinned_bytes_max
        core.store.pins.tick(now)

    def await_watches(self, event: AwaitWatches) -> None:
        self._watch_wait_seconds = event.seconds

    def should_defer(self, raft: RawNode, *, is_ticking: bool, is_writing: bool) -> bool:
        """Return whether to defer applying the committed entries to a later turn.

        A client waits for a follower to apply only if it reads, watches or awaits a lock there.
        Applying in bulk is cheaper, so entries accumulate until a tick or until there are many.
        Even then a running WAL write goes first, because the leader awaits its acknowledgment.
        But watchers need not wait for that write if there is only a little to apply.
        """
        if (
            raft.role.kind is Role.LEADER
            or self._reads.count
            or self._writes.locks
            or self._writes.permits
            or raft.applied_index < self._goal
        ):
            return False
        gathered = raft.commit_index - raft.applied_index
        if not (is_ticking or self.is_watched or gathered >= _GATHERED_ENTRIES_MAX):
            return True
        self._goal = raft.commit_index
        if self.is_watched and len(self.waiting) < _GATHERED_ENTRIES_MAX:
            size_bytes = sum(len(entry.data) for entry in self.waiting)
            return is_writing and size_bytes > _OVERLAPPED_BYTES_MAX
        return is_writing

    def waits_for(self, store: Store, now: float) -> Wait | None:
        """Return why committed entries are waiting, if any are."""
        if not self.waiting:
            return None
        if self.is_held:
            return Wait.SPACE
        if now < self._compacted_at + self._watch_wait_seconds:
            return Wait.WATCHERS
        if self._is_prefetching and self.waiting[0].index > self._prefetched_index:
            return Wait.COLD_STORE
        return Wait.LARGE_COMMAND if store.is_paused else None

    def slice(self, core: Core, now: float) -> bool:
        """Apply one slice of the waiting entries, and respond to the writes that they complete.

        Return whether the slice ended with a compaction.
        """
        store = core.store
        if self.waits_for(store, now) not in (None, Wait.LARGE_COMMAND):
            return False
        compacted_revision = store.compacted_revision
        entries = self._next_slice()
        is_cold = self._prefetches.is_cold or (
            store.is_paused and store.engine.budget.has_waited_for_disk()
        )
        if is_cold or self._is_prefetching:
            entries = self._prefetched(core, entries)
            if not entries:
                return False
        applied_entries = store.apply(entries, stops_at_compaction=True)
        if has_compacted := store.compacted_revision != compacted_revision:
            self._compacted_at = now
        for applied in applied_entries:
            self._writes.settle_entry(applied)
        del self.waiting[: len(applied_entries)]
        core.raft.applied(core.store.applied_index)
        self._writes.upkeep.applied(core.store, now)
        return has_compacted

    def _prefetched(self, core: Core, entries: list[Entry]) -> list[Entry]:
        """Return the ``entries`` whose pages are in memory, and start to prefetch the others."""
        count = max(self._prefetched_index + 1 - entries[0].index, 0)
        if count < len(entries) and not self._is_prefetching:

            def done() -> None:
                self._is_prefetching, self._prefetched_index = False, entries[-1].index

            self._is_prefetching = True
            fetch = fetch_entries(entries[count:], core.store.swept_position)
            self._prefetches.start(fetch, Urgency.APPLY, done)
        return entries[:count]

    def _next_slice(self) -> list[Entry]:
        commands, end = 0, 0
        while end < len(self.waiting) and commands < self._settings.slice_commands_max:
            entry = self.waiting[end]
            commands += count_commands(entry.data) if entry.type is EntryType.NORMAL else 1
            end += 1
        return self.waiting[:end]
