"""Sends a follower the entries that have left the leader's memory, from the log on disk.

Creating, sending and installing a large snapshot takes long enough for a busy leader to write more
than its memory holds. Without the log on disk, the follower would need one snapshot after another.

The core treats both ways alike: it reports that a follower needs compacted entries, sends it
nothing more, and takes over again once the follower has reached the entries in memory. In between,
a `LogStream` sends ordinary Appends. The follower acknowledges them when they are on its disk,
which is faster than applying them. So the stream asks for its applied index and stays within a
window of that, or the backlog would only move to the follower's memory.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from raftkv.node.core import Core
from raftkv.node.messages import PeerMessage, Report, ReportRequest
from raftkv.node.replica.disk_tasks import DiskTasks, Refusal
from raftkv.raft import AppendResp, Entry, EntryId, NodeId, RawNode, Role, SnapshotNeeded
from raftkv.raft.messages import ENTRY_MEMORY_BYTES, Index, Term
from raftkv.raft.progress import ProgressState
from raftkv.storage.log_reader import LogReader

#: A follower no longer holds back the log after this many election timeouts of silence.
SILENT_TIMEOUTS: Final = 10
# The limit on entries that are sent but not applied, in terms of the follower's memory.
_WINDOW_BYTES: Final = 4 << 20
# Reads that need no disk follow each other by recursion, so tiny Appends are limited in number.
_WINDOW_APPENDS: Final = 64


class CatchUp:
    """Decides which followers continue from the log on disk, and how much of it they need."""

    def __init__(
        self, disk: DiskTasks, send: Callable[[NodeId, PeerMessage], None], quota_bytes: int
    ) -> None:
        self._bytes_max = quota_bytes  # a longer log is larger than any snapshot
        self.streams: dict[NodeId, LogStream] = {}
        self.sent_count = 0  # entries sent from the disk since the process started
        self._disk = disk
        self._send = send
        self._term: Term = 0  # in which the following were recorded
        self._delivered: dict[NodeId, EntryId] = {}  # the last snapshot that each one received
        self._unreadable: set[NodeId] = set()  # the log failed them, so they need a snapshot

    def snapshot_delivered(self, raft: RawNode, peer: NodeId, last: EntryId) -> None:
        self._forget_earlier_terms(raft)
        self._delivered[peer] = last
        self._unreadable.discard(peer)

    def start(self, core: Core, need: SnapshotNeeded) -> bool:
        """Serve a follower from the log. Return False if it needs a snapshot instead."""
        raft, peer = core.raft, need.peer
        self._forget_earlier_terms(raft)
        self._close(peer)
        if not _awaits_host(raft, peer) or peer in self._unreadable:
            return False
        position, delivered = self._position(raft, peer), self._delivered.get(peer)
        if not (position and core.wal.continues_from(position)):
            return False
        if delivered is None and core.wal.bytes_from(position) > core.store.engine.used_bytes():
            return False  # a snapshot is smaller
        known = delivered if delivered is not None and delivered.index == position else None
        self.streams[peer] = LogStream(core, position, known)
        self._continue(raft, peer)
        return True

    def needed_after(self, core: Core, sending: dict[NodeId, Index]) -> Index | None:
        """Return the index after which followers need the log on disk, or None if none does.

        ``sending`` has the last index of each snapshot that is being sent.
        """
        raft, wal = core.raft, core.wal
        if raft.role.kind is not Role.LEADER:
            return None
        self._forget_earlier_terms(raft)
        positions = (
            sending.get(peer) or self._position(raft, peer)
            for peer in raft.progress
            if peer != raft.id and _is_heard(raft, peer)
        )
        usable = (at for at in positions if at and wal.continues_from(at))
        return min((at for at in usable if wal.bytes_from(at) <= self._bytes_max), default=None)

    # ---- events -----------------------------------------------------------------------------

    def tick(self, raft: RawNode) -> None:
        for peer, stream in list(self.streams.items()):
            if not self._is_current(raft, peer):
                self._close(peer)
            elif not _is_heard(raft, peer):
                self.abort(raft, peer)
            else:
                self._send(peer, ReportRequest())
                stream.idle_ticks += 1
                if stream.last is not None and stream.idle_ticks % raft.config.heartbeat_ticks == 0:
                    raft.send_compacted(peer, stream.last, ())  # a rejection reveals any loss
                self._continue(raft, peer)

    def on_report(self, raft: RawNode, sender: NodeId, report: Report) -> None:
        stream = self.streams.get(sender)
        if stream is not None and stream.applied(report.applied_index):
            self._continue(raft, sender)

    def on_response(self, raft: RawNode, response: AppendResp) -> None:
        """Start over if the follower has rejected an Append of its stream."""
        peer = response.sender
        stream = self.streams.get(peer)
        if stream is None or (response.rejected_index or 0) < stream.start:
            return
        if peer in self._delivered and response.hint_index < self._delivered[peer].index:
            del self._delivered[peer]  # it crashed before it had installed the snapshot
        self.abort(raft, peer)

    def abort(self, raft: RawNode, peer: NodeId) -> None:
        """End a follower's stream, if it has one. The core will report its need again."""
        if peer in self.streams:
            if self._is_current(raft, peer):
                raft.snapshot_failed(peer)
            self._close(peer)

    # ---- streaming --------------------------------------------------------------------------

    def _continue(self, raft: RawNode, peer: NodeId) -> None:
        stream = self.streams[peer]
        if stream.is_reading or stream.is_window_full:
            return

        def is_wanted() -> bool:
            stream.is_reading = False
            if self.streams.get(peer) is not stream:
                self._release(stream)
            return self.streams.get(peer) is stream and self._is_current(raft, peer)

        def send(entries: list[Entry]) -> None:
            if not is_wanted() or not entries:
                return
            if stream.last is None:
                stream.last = entries.pop(0).id  # it was read only for its term
            if entries:
                raft.send_compacted(peer, stream.last, tuple(entries))
                stream.sent(entries)
                self.sent_count += len(entries)
            self._continue(raft, peer)

        def refused(_: Refusal) -> None:
            if is_wanted():
                self._unreadable.add(peer)
                self.abort(raft, peer)

        stream.is_reading = True
        reading = stream.reader.read(min(raft.config.append_bytes_max, _WINDOW_BYTES // 4))
        self._disk.start(reading, send, refused=refused)

    def _close(self, peer: NodeId) -> None:
        stream = self.streams.pop(peer, None)
        if stream is not None and not stream.is_reading:
            self._release(stream)

    def _release(self, stream: LogStream) -> None:
        self._disk.start(stream.reader.close())

    def _is_current(self, raft: RawNode, peer: NodeId) -> bool:
        return self.streams[peer].term == raft.term and _awaits_host(raft, peer)

    def _position(self, raft: RawNode, peer: NodeId) -> Index:
        """Return the last index that a follower has, or will have after installing a snapshot."""
        delivered = self._delivered.get(peer)
        return max(raft.progress[peer].match, 0 if delivered is None else delivered.index)

    def _forget_earlier_terms(self, raft: RawNode) -> None:
        if raft.term != self._term:
            self._term, self._delivered, self._unreadable = raft.term, {}, set()


class LogStream:
    """The entries after index ``start``, on their way to one follower."""

    def __init__(self, core: Core, start: Index, known: EntryId | None) -> None:
        """``known`` is the entry at ``start``, if it is known without reading the log."""
        self.start = start
        self.term = core.raft.term
        self.last = known  # the entry that the next Append follows
        self.reader = LogReader(core.wal, start if known is None else start + 1, self.term)
        self.is_reading = False
        self.idle_ticks = 0  # since the last Append with entries
        self.unapplied_bytes = 0
        self._unapplied: deque[tuple[Index, int]] = deque()  # each Append's last index and size

    @property
    def is_window_full(self) -> bool:
        return self.unapplied_bytes >= _WINDOW_BYTES or len(self._unapplied) >= _WINDOW_APPENDS

    def sent(self, entries: list[Entry]) -> None:
        size_bytes = sum(len(entry.data) + ENTRY_MEMORY_BYTES for entry in entries)
        self.last, self.idle_ticks = entries[-1].id, 0
        self._unapplied.append((self.last.index, size_bytes))
        self.unapplied_bytes += size_bytes

    def applied(self, index: Index) -> bool:
        """Record the follower's applied index, and return whether that opened the window."""
        before = self.unapplied_bytes
        while self._unapplied and self._unapplied[0][0] <= index:
            self.unapplied_bytes -= self._unapplied.popleft()[1]
        return self.unapplied_bytes < before


def is_waiting(raft: RawNode, peer: NodeId, index: Index) -> bool:
    """Return whether a live follower of this leader still needs the snapshot up to ``index``."""
    return _awaits_host(raft, peer) and _is_heard(raft, peer) and raft.progress[peer].match < index


def _awaits_host(raft: RawNode, peer: NodeId) -> bool:
    progress = raft.progress.get(peer) if raft.role.kind is Role.LEADER else None
    return progress is not None and progress.state is ProgressState.SNAPSHOT


def _is_heard(raft: RawNode, peer: NodeId) -> bool:
    return raft.progress[peer].is_heard(SILENT_TIMEOUTS * raft.config.election_ticks)
