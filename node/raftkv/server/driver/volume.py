"""The data volume: measuring it, keeping a reserve on it, and detecting unsafe file systems.

`raftkv.node.space.housekeeping` keeps the node's own files within the volume, but other files can
still fill it. For that case the node keeps a file that only occupies space, and removes it when
nothing else is left. The node can then start, serve reads and deletes, and report the problem.
"""

import contextlib
import logging
import os
import shutil
import threading
from collections.abc import Callable, Iterator
from math import inf
from pathlib import Path
from time import monotonic, sleep  # noqa: TID251 - only a thread sleeps
from typing import Final

from msgspec.structs import replace

from raftkv.node.events import DirectoryDeleted, VolumeMeasured
from raftkv.node.space import budget
from raftkv.server.driver.log_watch import LogWatch
from raftkv.storage.layout import IDENTITY, SNAPSHOTS, TEMPORARY_SUFFIX, WAL

_LOG: Final = logging.getLogger(__name__)

_MEASURE_SECONDS: Final = 0.2
# A busy node writes megabytes between two measurements. For a while after its files have changed in
# size, it therefore reads the free space more often, which is cheap.
_BUSY_CHECK_SECONDS: Final = 0.025
_BUSY_SECONDS: Final = 10.0
_RESERVE: Final = "reserve"
_BLOCK_BYTES: Final = 512  # the unit of `st_blocks`


def volume_bytes(data: Path) -> int:
    """Return the size of the volume for ``data``, which need not exist yet. Raises OSError."""
    existing = next(path for path in (data.absolute(), *data.absolute().parents) if path.exists())
    volume = os.statvfs(existing)
    return volume.f_blocks * volume.f_frsize


def make_room_to_start(data: Path) -> None:
    """If the volume is full, remove what is not needed until recovery can copy a log segment."""
    if not (data / IDENTITY).exists():
        return
    with contextlib.suppress(OSError):  # recovery reports a disk that does not work
        segments = sorted((data / WAL).glob("[0-9]*"))[-2:]  # the last may be temporary
        needed_bytes = (
            max((path.stat().st_size for path in segments), default=0) + budget.COMMIT_BYTES
        )
        unfinished = [*data.glob(f"{SNAPSHOTS}/*{TEMPORARY_SUFFIX}"), data / "store" / "env.new"]
        # The store goes last, because it takes time to rebuild from the snapshot and the log.
        for path in (*unfinished, data / _RESERVE, data / "store"):
            if path.exists() and shutil.disk_usage(data).free < needed_bytes:
                _LOG.warning("the volume is full: removing %s, which is not needed to start", path)
                if path.is_dir():
                    (path / "env.state").unlink(missing_ok=True)
                    shutil.rmtree(path)
                else:
                    path.unlink()


class VolumeMonitor:
    """A thread that measures the volume, keeps the reserve, and watches the log."""

    def __init__(
        self,
        data: Path,
        segment_bytes: int,
        report: Callable[[VolumeMeasured | DirectoryDeleted], object],
    ) -> None:
        self._report = report  # called in any thread
        self._data = data
        self._reserve = data / _RESERVE
        self._segment_bytes = segment_bytes
        self._last: VolumeMeasured | None = None
        self._measured_at = self._changed_at = -inf
        self._is_install_waiting = False
        self._closed = threading.Event()
        self._removing = threading.Lock()  # the reserve's name disappears before its space is free

    def start(self) -> None:
        threading.Thread(None, self._run, "volume", daemon=True).start()

    def close(self) -> None:
        self._closed.set()

    def check(self, now: float) -> None:
        """Adjust the reserve, and report a measurement if one is due."""
        self._check_free_space()
        if now - self._measured_at < _MEASURE_SECONDS:
            return
        last, measured = self._last, self._measure()
        self._measured_at, self._last = now, measured
        if not measured.total_bytes:  # some file systems report no size
            return
        if last and last.own_bytes != measured.own_bytes:
            self._changed_at = now
        self._report(measured)
        self._create_reserve_if_it_fits(measured.total_bytes, measured.free_bytes)

    @contextlib.contextmanager
    def guard(self, write_bytes: int) -> Iterator[None]:
        """Check the free space before and after a write, in the thread that writes.

        The store cannot repeat a failed commit, and makes several before the next check. Only the
        removal of the reserve may wait for the disk, and without that the node would stop.
        """
        self._check_free_space(write_bytes)
        yield
        self._check_free_space()

    def wait_for_space(self, size_bytes: int) -> None:
        """Block the calling thread until the rest of a snapshot's install fits.

        The space was checked beforehand, but another program may have taken it. The log already
        refers to the snapshot, so the install cannot be abandoned.
        """
        if self._last is None or not self._last.total_bytes:
            return  # recovery reports a full volume by failing
        needed_bytes = size_bytes + min(size_bytes, budget.LARGE_COMMAND_BYTES)

        def fits() -> bool:
            self._check_free_space(needed_bytes)
            return shutil.disk_usage(self._data).free >= needed_bytes

        if not fits():
            _LOG.warning("installing a snapshot waits for %d free bytes", needed_bytes)
            self._is_install_waiting = True
            while not fits():
                sleep(_MEASURE_SECONDS)
            self._is_install_waiting = False

    def _check_free_space(self, write_bytes: int = 0) -> None:
        """Report a sudden loss of space, and remove the reserve if the next write may need it."""
        with contextlib.suppress(OSError):  # the reserve is gone, or a write will fail too
            (total_bytes, _, free_bytes), last = shutil.disk_usage(self._data), self._last
            if not total_bytes:
                return
            sudden_bytes = min(budget.reserve_bytes(self._segment_bytes), free_bytes // 2)
            if last and last.free_bytes - free_bytes > sudden_bytes:
                # This cannot wait until the node's own files have been added up.
                self._report(replace(last, total_bytes=total_bytes, free_bytes=free_bytes))
                self._measured_at = -inf
            needed_bytes = max(self._segment_bytes, write_bytes) + budget.COMMIT_BYTES
            if free_bytes < max(needed_bytes, budget.LARGE_COMMAND_BYTES):
                with self._removing:
                    self._reserve.unlink()
                _LOG.warning("the volume is full: removing %s to keep running", self._reserve)

    def _measure(self) -> VolumeMeasured:
        volume, last = shutil.disk_usage(self._data), self._last
        if last is not None and (last.total_bytes, last.free_bytes) == (volume.total, volume.free):
            return last  # no file has grown or shrunk
        own_bytes = sum(_tree_bytes(self._data / name) for name in (WAL, SNAPSHOTS, "store"))
        reserve_bytes = 0
        with contextlib.suppress(FileNotFoundError):
            reserve_bytes = self._reserve.stat().st_blocks * _BLOCK_BYTES
        # A busy event loop slows this thread down, and may have written megabytes by now.
        free_bytes = min(volume.free, shutil.disk_usage(self._data).free)
        return VolumeMeasured(volume.total, free_bytes, own_bytes + reserve_bytes, reserve_bytes)

    def _create_reserve_if_it_fits(self, total_bytes: int, free_bytes: int) -> None:
        reserve_bytes = budget.reserve_bytes(self._segment_bytes)
        fits = free_bytes > 2 * reserve_bytes + budget.margin_bytes(total_bytes)
        if fits and not (self._is_install_waiting or self._reserve.exists()):
            descriptor = os.open(self._reserve, os.O_WRONLY | os.O_CREAT, 0o600)
            with os.fdopen(descriptor, "wb"):
                if hasattr(os, "posix_fallocate"):  # not on macOS
                    os.posix_fallocate(descriptor, 0, reserve_bytes)

    def _run(self) -> None:
        log = LogWatch(self._data)
        while True:
            # The log reports a disk that fails. RuntimeError means that the event loop has closed.
            with contextlib.suppress(OSError, RuntimeError):
                is_due = monotonic() - self._measured_at >= _MEASURE_SECONDS
                if is_due and not log.is_in_place():
                    self._report(DirectoryDeleted())
                    return  # a new reserve would keep the next start from using the directory
                self.check(monotonic())
            is_busy = monotonic() - self._changed_at < _BUSY_SECONDS
            if self._closed.wait(_BUSY_CHECK_SECONDS if is_busy else _MEASURE_SECONDS):
                return


def _tree_bytes(directory: Path | str) -> int:
    """Return the space that the files below ``directory`` occupy. Deleted files are skipped."""
    size_bytes = 0
    with contextlib.suppress(FileNotFoundError), os.scandir(directory) as entries:
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                size_bytes += _tree_bytes(entry.path)
            else:
                with contextlib.suppress(FileNotFoundError):
                    size_bytes += entry.stat().st_blocks * _BLOCK_BYTES
    return size_bytes


# These lack the locking, shared memory maps or sync semantics that LMDB and the log rely on.
_UNSAFE: Final = ("nfs", "cifs", "smb", "9p", "afs", "ceph", "gluster", "fuse.", "virtiofs")


def unsafe_file_system(data: Path, mounts: str) -> str | None:
    """Return the type of the file system under ``data`` if it is unsafe, otherwise None.

    ``mounts`` is the content of /proc/self/mounts.
    """
    deepest = (Path("/"), "")
    for line in mounts.splitlines():
        _, escaped, kind, *_ = line.split(" ")
        # Spaces and similar characters are escaped in octal.
        mount_point = Path(escaped.encode().decode("unicode_escape"))
        if data.is_relative_to(mount_point) and len(mount_point.parts) >= len(deepest[0].parts):
            deepest = (mount_point, kind)
    return deepest[1] if deepest[1].startswith(_UNSAFE) else None
