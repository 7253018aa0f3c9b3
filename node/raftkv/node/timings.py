"""Since when a node has known its cluster and a leader, and how long its writes have waited."""

from collections import defaultdict
from typing import override

from raftkv.node.applying import Applying
from raftkv.node.core import Core
from raftkv.node.events import Tick
from raftkv.node.part import Part
from raftkv.node.requests.writes import Writes


class Timings(Part):
    def __init__(self, tick_seconds: float, writes: Writes, applying: Applying) -> None:
        self.in_cluster_since: float | None = None  # when this process first knew its cluster
        self.leader_seen_at: float | None = None
        #: For how long writes have waited, by stage and reason: ("propose", "space").
        self.waited_seconds: defaultdict[tuple[str, str], float] = defaultdict(float)
        self._tick_seconds = tick_seconds
        self._writes = writes
        self._applying = applying
        self._waiting_at: float | None = None  # the last tick, if it found a wait

    def note_leader(self, core: Core, now: float) -> None:
        if core.raft.leader_id is not None:
            self.leader_seen_at = now

    @override
    def on_tick(self, core: Core, tick: Tick, now: float) -> None:
        self.note_leader(core, now)
        if self.in_cluster_since is None and core.identity.cluster_id is not None:
            self.in_cluster_since = now
        # Count real time, because ticks can be late. A new wait counts as one tick, because the
        # node may have been idle before it.
        seconds = now - (self._waiting_at or now - self._tick_seconds)
        self._waiting_at = None
        applying = self._applying.waits_for(core.store, now)
        for stage, wait in (("propose", self._writes.waits_for), ("apply", applying)):
            if wait:
                self.waited_seconds[stage, wait] += seconds
                self._waiting_at = now
