"""Resumable, flow-controlled transfer of a snapshot file from leader to follower.

`raftkv.node.snapshots.lifecycle` decides which snapshot to send, and what to do once it has
arrived.

    leader                              follower
      SnapshotOffer(transfer, info) ->    allocates the file, or finds a partial copy of it
      <- SnapshotAck(transfer, n)         has n bytes: continue from there
      SnapshotChunk(n, ...)         ->    writes the chunks in order
      <- SnapshotAck(transfer, m)         advances the window
      <- SnapshotAck(transfer, size)      complete, verified and durable

The window bounds queues and memory on both sides, so the follower's disk sets the pace. If the
acknowledgments stop, the leader repeats its offer under the next id. The offer queues behind the
chunks, so its response shows where to resume, and only lost chunks are sent again. Source: Raft
paper 7, thesis 5.1.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec.structs import replace

from raftkv.node.messages import SnapshotAck, SnapshotChunk, SnapshotOffer
from raftkv.node.replica.disk_tasks import DiskTasks, Refusal
from raftkv.raft.messages import NodeId
from raftkv.storage.disk import DiskTask, Handle
from raftkv.storage.snapshots import (
    SnapshotInfo,
    SnapshotReceiver,
    close_snapshot,
    open_snapshot,
    read_chunk,
)

CHUNK_BYTES: Final = 256 << 10
WINDOW_BYTES: Final = 8 * CHUNK_BYTES
REPEAT_SECONDS: Final = 2.0


class OutgoingSnapshot:
    """A snapshot being sent to ``peer``."""

    def __init__(
        self,
        disk: DiskTasks,
        send: Callable[[SnapshotChunk | SnapshotOffer], None],
        *,
        peer: NodeId,
        offer: SnapshotOffer,
        now: float,
    ) -> None:
        self.peer = peer
        self.offer = offer
        self.acked_bytes = 0
        self.is_ended = False
        self._disk = disk
        self._send = send
        self._sent_bytes = 0
        self._handle: Handle | None = None
        self._is_reading = False
        self._first_id = offer.transfer
        self._is_accepted = False  # the follower has responded to the latest offer
        self._repeat_at = now + REPEAT_SECONDS

    @property
    def is_complete(self) -> bool:
        """Whether the follower has received and verified the whole file."""
        return self.acked_bytes == self.offer.info.size_bytes

    def start(self, refused: Callable[[Refusal], None]) -> None:
        """Open the file and offer it."""

        def opened(handle: Handle) -> None:
            self._handle = handle
            if self.is_ended:
                self._close()
            else:
                self._send(self.offer)

        self._disk.start(open_snapshot(self.offer.info.name), opened, refused=refused)

    def has_offered(self, transfer: int) -> bool:
        return self._first_id <= transfer <= self.offer.transfer

    def acknowledged(self, transfer: int, received_bytes: int, now: float) -> None:
        """Advance the window. The response to the latest offer sets the offset to continue at."""
        self._repeat_at = now + REPEAT_SECONDS
        self.acked_bytes = max(self.acked_bytes, min(received_bytes, self.offer.info.size_bytes))
        if transfer == self.offer.transfer and not self._is_accepted:
            self._is_accepted = True
            self._sent_bytes = self.acked_bytes = min(received_bytes, self.offer.info.size_bytes)
        self._sent_bytes = max(self._sent_bytes, self.acked_bytes)
        self._pump()

    def tick(self, now: float) -> None:
        """Ask where to continue, if the follower has acknowledged nothing for a while."""
        if self._handle is not None and now > self._repeat_at:
            if self._is_accepted:
                self.offer = replace(self.offer, transfer=self.offer.transfer + 1)
            self._is_accepted, self._repeat_at = False, now + REPEAT_SECONDS
            self._send(self.offer)

    def end(self) -> None:
        """Stop sending and close the file."""
        self.is_ended = True
        if not self._is_reading:
            self._close()

    def _pump(self) -> None:
        """Read and send the next chunk, unless the window is full."""
        if self.is_ended or self._is_reading or self._handle is None or not self._is_accepted:
            return
        offset = self._sent_bytes
        if offset == self.offer.info.size_bytes or offset - self.acked_bytes >= WINDOW_BYTES:
            return
        self._is_reading = True

        def read(data: bytes) -> None:
            self._is_reading = False
            if self.is_ended:
                self._close()
                return
            if offset == self._sent_bytes and self._is_accepted:
                self._sent_bytes += len(data)
                self._send(SnapshotChunk(self.offer.transfer, offset, data))
            self._pump()

        self._disk.start(read_chunk(self._handle, offset, CHUNK_BYTES), read)

    def _close(self) -> None:
        if self._handle is not None:
            handle, self._handle = self._handle, None
            self._disk.start(close_snapshot(handle))


class IncomingSnapshot:
    """A snapshot being received from ``leader``, with one disk task at a time."""

    def __init__(
        self,
        disk: DiskTasks,
        acknowledge: Callable[[NodeId, SnapshotAck], None],
        complete: Callable[[IncomingSnapshot, SnapshotInfo], None],
        ended: Callable[[], None],
        *,
        leader: NodeId,
        offer: SnapshotOffer,
        keep_free_bytes: int,
    ) -> None:
        """Prepare to receive the offered snapshot.

        ``complete`` is called once the file is verified and durable, even if the transfer was
        aborted during verification. ``ended`` is always called, once no task of this transfer is
        running.
        """
        self.leader = leader
        self.offer = offer
        self._disk = disk
        self._acknowledge = acknowledge
        self._complete = complete
        self._ended = ended
        self._receiver = SnapshotReceiver(offer.info, keep_free_bytes=keep_free_bytes)
        self._chunks: deque[SnapshotChunk] = deque()  # received but not yet written, in order
        self._is_busy = False
        self.is_aborted = False

    def start(self) -> None:
        """Allocate the file and acknowledge offset 0."""
        self._run(self._receiver.start(), lambda _: self._written(self.offer.transfer, 0))

    def renewed(self, leader: NodeId, offer: SnapshotOffer) -> bool:
        """Resume under a new offer of the same file. Return False if it is a different file."""
        if self.is_aborted or not self._receiver.accepts(offer.info):
            return False
        self.leader, self.offer = leader, offer
        self.take(SnapshotChunk(offer.transfer, 0, b""))  # responds after the queued chunks
        return True

    def take(self, chunk: SnapshotChunk) -> None:
        """Queue a chunk for writing."""
        if not self.is_aborted and chunk.transfer == self.offer.transfer:
            self._chunks.append(chunk)
            self._next()

    def abort(self) -> None:
        """Discard the partial file, and then call ``ended``."""
        self.is_aborted = True
        self._chunks.clear()
        self._next()

    def _next(self) -> None:
        """Start the next disk task, if any."""
        if self._is_busy:
            return
        receiver = self._receiver
        if self.is_aborted:
            self._run(receiver.abandon(), lambda _: self._ended())
        elif receiver.received_bytes == self.offer.info.size_bytes:
            self._run(receiver.finish(), self._finished)
        while self._chunks and not self._is_busy:
            chunk = self._chunks.popleft()
            if not chunk.data:
                self._acknowledge(self.leader, SnapshotAck(chunk.transfer, receiver.received_bytes))
            elif chunk.offset <= receiver.received_bytes:  # otherwise an earlier one was lost
                written = partial(self._written, chunk.transfer)
                self._run(receiver.write(chunk.offset, chunk.data), written)

    def _run[T](self, task: DiskTask[T], done: Callable[[T], None]) -> None:
        self._is_busy = True

        def ended(result: T) -> None:
            self._is_busy = False
            done(result)

        self._disk.start(task, ended, refused=self._refused)

    def _written(self, transfer: int, received_bytes: int) -> None:
        if received_bytes < self.offer.info.size_bytes and not self.is_aborted:
            self._acknowledge(self.leader, SnapshotAck(transfer, received_bytes))
        self._next()

    def _finished(self, info: SnapshotInfo) -> None:
        if not self.is_aborted:
            self._acknowledge(self.leader, SnapshotAck(self.offer.transfer, info.size_bytes))
        self._complete(self, info)
        self._ended()

    def _refused(self, _refusal: Refusal) -> None:
        self._is_busy = False
        self._acknowledge(self.leader, SnapshotAck(self.offer.transfer, None))
        self._ended()
