"""The snapshot files that clients download as backups."""

from collections.abc import Callable
from functools import partial
from typing import Final

from raftkv.kv.engine import CopyReads
from raftkv.kv.store import Store
from raftkv.node.events import (
    BackupChunk,
    BackupEndRequest,
    BackupOpened,
    BackupReadRequest,
    BackupRequest,
    Result,
    SnapshotRequest,
    SnapshotTaken,
)
from raftkv.node.messages import Failure, FailureCode, RequestId
from raftkv.node.replica.disk_tasks import DiskTasks, Refusal
from raftkv.node.snapshots.transfer import WINDOW_BYTES
from raftkv.storage.disk import Handle
from raftkv.storage.snapshots import (
    SnapshotInfo,
    SnapshotMeta,
    close_snapshot,
    open_snapshot,
    read_chunk,
    write_unnamed,
)

BACKUPS_MAX: Final = 4  # open, or about to be
IDLE_SECONDS: Final = 60.0


def describe(info: SnapshotInfo) -> SnapshotTaken:
    return SnapshotTaken(info.name, info.meta.last.index, info.meta.revision, info.size_bytes)


class Backups:
    """The snapshot files that are open for clients downloading a backup.

    Their number is limited, and idle ones are closed. Unlike file descriptors, backup numbers are
    never reused, so a client that returns late cannot read another's backup.
    """

    def __init__(
        self,
        disk: DiskTasks,
        clock: Callable[[], float],
        respond: Callable[[RequestId, Result], None],
    ) -> None:
        self._disk = disk
        self._clock = clock
        self._respond = respond
        # The requests that have a slot, and their backup numbers: 0 until the file is open.
        self._admitted: dict[RequestId, int] = {}
        # Backup number -> (file, time of the last read, snapshot).
        self._open: dict[int, tuple[Handle, float, SnapshotTaken]] = {}
        self._last_number = 0

    def admit(self, request: BackupRequest) -> bool:
        """Reserve a slot for a backup, or refuse the request and return False."""
        if len(self._admitted) >= BACKUPS_MAX:
            detail = f"{BACKUPS_MAX} backups of this node are already being read"
            self._respond(request.id, Failure(FailureCode.OVERLOADED, detail))
            return False
        self._admitted[request.id] = 0
        return True

    def refuse(self, request: SnapshotRequest | BackupRequest, refusal: Refusal) -> None:
        """Fail a request whose snapshot could not be made or opened, and free any slot."""
        self._admitted.pop(request.id, None)
        self._respond(request.id, Failure(FailureCode.REFUSED, str(refusal), "no_snapshot"))

    def cancel(self, request_id: RequestId) -> None:
        """Free the slot of a request, and close its file if that is open."""
        if number := self._admitted.pop(request_id, 0):
            self.on_end(BackupEndRequest(number))

    def open(self, request: BackupRequest, info: SnapshotInfo) -> None:
        """Open the snapshot file for an admitted request."""
        if request.id in self._admitted:
            self._disk.start(
                open_snapshot(info.name),
                lambda handle: self._opened(request, handle, info),
                refused=partial(self.refuse, request),
            )

    def copy_store(self, request: BackupRequest, store: Store, meta: SnapshotMeta) -> None:
        """Serve an admitted request without the data directory, from the store's open file."""
        copy = store.engine.start_copy()

        def copied(size_bytes: int) -> CopyReads:
            copy.close()
            return copy.verify(size_bytes)

        def refused(refusal: Refusal) -> None:
            copy.close()
            self.refuse(request, refusal)

        task = write_unnamed(meta, copy, copied)
        self._disk.start(task, lambda file: self._opened(request, *file), refused=refused)

    def _opened(self, request: BackupRequest, handle: Handle, info: SnapshotInfo) -> None:
        if request.id not in self._admitted:
            self._disk.start(close_snapshot(handle))
            return
        self._last_number += 1
        self._admitted[request.id] = self._last_number
        self._open[self._last_number] = (handle, self._clock(), describe(info))
        self._respond(request.id, BackupOpened(describe(info), self._last_number))

    def on_read(self, request: BackupReadRequest) -> None:
        if request.handle not in self._open:
            detail = f"the backup was not read for {IDLE_SECONDS:.0f} s"
            self._respond(request.id, Failure(FailureCode.DEADLINE, detail))
            return
        handle, _, taken = self._open[request.handle]
        self._open[request.handle] = (handle, self._clock(), taken)
        self._disk.start(
            read_chunk(handle, request.offset, min(request.size, WINDOW_BYTES)),
            lambda data: self._respond(request.id, BackupChunk(data)),
        )

    def on_end(self, request: BackupEndRequest) -> None:
        if request.handle in self._open:
            handle, _, _ = self._open.pop(request.handle)
            self._admitted = {id_: n for id_, n in self._admitted.items() if n != request.handle}
            self._disk.start(close_snapshot(handle))

    def bytes_besides(self, newest: SnapshotInfo | None) -> int:
        """Return the size of the snapshots that only a download keeps on the volume."""
        sizes = {taken.name: taken.size_bytes for _, _, taken in self._open.values()}
        return sum(size for name, size in sizes.items() if newest is None or name != newest.name)

    def close_idle(self) -> None:
        now = self._clock()
        for number, (_, read_at, _) in list(self._open.items()):
            if now - read_at > IDLE_SECONDS:
                self.on_end(BackupEndRequest(number))
