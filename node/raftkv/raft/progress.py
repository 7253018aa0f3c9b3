"""The leader's view of each peer's log, and flow control for replication.

A `raftkv.raft.roles.Leader` has one `Progress` per member, including itself (where only ``match``
is used). All state transitions are methods of `Progress`.

    PROBE      the point where the logs diverge is unknown: send one Append, await the response
    REPLICATE  the logs match up to ``match``: keep a window of Appends in flight
    SNAPSHOT   the peer needs compacted entries: the hosts transfer a file, and no Appends are sent

In the first two states, a peer that has not responded for a heartbeat interval is nudged with an
empty Append. Its response reveals whether anything was lost: it accepts only if it received
everything that was sent.

Invariants: 0 <= match < next, and the window is empty except in REPLICATE.
Source: thesis 10.2.2 (pipelining). The names are etcd's.
"""

from collections import deque
from dataclasses import dataclass, field
from enum import StrEnum

from raftkv.raft.messages import Index, NodeId


@dataclass(frozen=True, slots=True)
class SnapshotNeeded:
    """A request that the host send ``peer`` a snapshot that reaches at least ``min_index``.

    It is issued once. The host must eventually call `RawNode.snapshot_sent` or
    `RawNode.snapshot_failed`.
    """

    peer: NodeId
    session: Index
    min_index: Index


class ProgressState(StrEnum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Inflights:
    """The window of unacknowledged Appends, stored as the last index of each."""

    __slots__ = ("_lasts", "size_max")

    def __init__(self, size_max: int) -> None:
        self.size_max = size_max
        self._lasts: deque[Index] = deque()

    def __len__(self) -> int:
        return len(self._lasts)

    @property
    def is_full(self) -> bool:
        return len(self._lasts) >= self.size_max

    def add(self, last: Index) -> None:
        """Record a sent Append that ends at ``last``."""
        assert not self.is_full
        assert not self._lasts or self._lasts[-1] < last
        self._lasts.append(last)

    def free_to(self, match: Index) -> None:
        """Free the slots of all Appends acknowledged by ``match``."""
        lasts = self._lasts
        while lasts and lasts[0] <= match:
            lasts.popleft()

    def clear(self) -> None:
        self._lasts.clear()


@dataclass(slots=True)
class Progress:
    """The replication state of one peer."""

    next: Index  # the first index of the next Append
    inflights: Inflights
    session: Index  # responses from other sessions belong to an earlier membership
    is_learner: bool
    match: Index = 0  # the peer has the leader's log on disk up to here
    state: ProgressState = ProgressState.PROBE
    commit_sent: Index = 0  # the highest commit index sent to the peer in an Append
    confirmed_round: int = 0  # the highest heartbeat round the peer echoed
    silent_ticks: int = 0  # since the peer's last message of this term, or since the election
    has_responded: bool = False  # in this term and session
    # The index of the entry that removed the peer. Replication continues only to inform it.
    leaves_at: Index | None = None
    leaving_ticks: int = 0  # since that entry was committed
    # SNAPSHOT: the last index of the snapshot that was delivered, and the ticks since then.
    snapshot_index: Index | None = None
    snapshot_ticks: int = 0
    _is_probe_sent: bool = field(default=False, init=False)  # PROBE: an Append is in flight
    is_nudge_due: bool = field(default=False, init=False)  # send an Append, even an empty one
    _match_at_beat: Index = field(default=0, init=False)  # ``match`` at the last heartbeat

    @property
    def may_send_entries(self) -> bool:
        if self.state is ProgressState.REPLICATE:
            return not self.inflights.is_full
        return self.state is ProgressState.PROBE and not self._is_probe_sent

    def is_heard(self, ticks_max: int) -> bool:
        """Return whether the peer has responded within the last ``ticks_max`` ticks."""
        return self.has_responded and self.silent_ticks < ticks_max

    def heard(self) -> None:
        """Record a response from the peer."""
        self.has_responded = True
        self.silent_ticks = 0

    def sent(self, last: Index, commit: Index) -> None:
        """Record a sent Append that ends at ``last`` (``next - 1`` if empty) with ``commit``."""
        self.is_nudge_due = False
        self.commit_sent = max(self.commit_sent, min(commit, last))
        if self.state is ProgressState.PROBE:
            self._is_probe_sent = True
        elif last >= self.next:
            self.inflights.add(last)
            self.next = last + 1

    def accepted(self, match: Index, base: Index = 0) -> bool:
        """Record that the peer holds the log up to ``match``, and return whether that is progress.

        ``base`` is the leader's last compacted index. A delayed response is still valid, because
        within one term a follower's log only grows.
        """
        if self.state is ProgressState.SNAPSHOT:
            return self._accepted_in_snapshot(match, base)
        if match < self.match or (match == self.match and self.state is ProgressState.REPLICATE):
            return False
        self.match = match
        if self.state is ProgressState.PROBE:
            self.state = ProgressState.REPLICATE
            self.next = match + 1
            self.is_nudge_due = False
        else:
            self.next = max(self.next, match + 1)
            self.inflights.free_to(match)
        return True

    def _accepted_in_snapshot(self, match: Index, base: Index) -> bool:
        has_advanced = match > self.match
        self.match = max(self.match, match)
        self.next = max(self.next, match + 1)
        has_arrived = self.snapshot_index is not None and match >= self.snapshot_index
        if self.match >= base:
            self.become_probe(self.match + 1)
            self.state = ProgressState.REPLICATE
        elif has_arrived:
            # The log has since been compacted beyond the snapshot. PROBE will request another.
            self.become_probe(self.match + 1)
        else:
            return has_advanced
        return True

    def rejected(self, rejected: Index, hint: Index) -> bool:
        """Record that the peer lacks ``rejected`` but may match up to ``hint``.

        Return False, and change nothing, if the response is stale.
        """
        if self.state is ProgressState.SNAPSHOT:
            return False
        if self.state is ProgressState.REPLICATE:
            if rejected <= self.match:
                return False
            # A pipelined Append was lost. Everything up to ``match`` has arrived.
            self.become_probe(self.match + 1)
            return True
        if rejected != self.next - 1 or rejected <= self.match:
            return False
        self.become_probe(max(min(rejected, hint + 1), self.match + 1))
        return True

    def become_probe(self, next_index: Index) -> None:
        """Restart from ``next_index`` with a single Append."""
        self.state = ProgressState.PROBE
        self.next = next_index
        self.inflights.clear()
        self._is_probe_sent = False
        self.is_nudge_due = False
        self.snapshot_index = None

    def become_snapshot(self) -> None:
        """Pause replication until the hosts have transferred a snapshot."""
        assert self.state is ProgressState.PROBE
        self.state = ProgressState.SNAPSHOT
        self.inflights.clear()
        self._is_probe_sent = False
        self.is_nudge_due = False
        self.snapshot_index = None

    def snapshot_sent(self, index: Index) -> None:
        """Record that the peer's host has a snapshot up to ``index``, and await its response."""
        if self.state is ProgressState.SNAPSHOT:
            self.snapshot_index = index
            self.snapshot_ticks = 0

    def snapshot_failed(self) -> None:
        """Record a failed transfer. The next attempt starts after a heartbeat interval."""
        if self.state is ProgressState.SNAPSHOT:
            self.become_probe(self.match + 1)
            self._is_probe_sent = True

    def tick_snapshot(self, ticks_max: int) -> bool:
        """Advance the snapshot timer. Return whether the response is overdue and a probe is due."""
        if self.state is not ProgressState.SNAPSHOT or self.snapshot_index is None:
            return False
        self.snapshot_ticks += 1
        if self.snapshot_ticks < ticks_max:
            return False
        self.become_probe(max(self.snapshot_index, self.match) + 1)
        return True

    def heartbeat_interval_passed(self) -> bool:
        """Return whether the peer needs a nudge: it made no progress since the last call."""
        if self.state is ProgressState.PROBE:
            self.is_nudge_due = self._is_probe_sent
        else:  # in SNAPSHOT the window is empty
            self.is_nudge_due = len(self.inflights) > 0 and self.match == self._match_at_beat
        self._match_at_beat = self.match
        return self.is_nudge_due
