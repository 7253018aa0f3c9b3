"""A small ext4 file system per node, which tests can fill, freeze, fail and repair.

Tests are skipped without root, loop devices and e2fsprogs. `Volume.remove` always cleans up.
"""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, NodeProcess

_TOOLS = ("mkfs.ext4", "mount", "umount", "fsfreeze", "e2fsck")
_STEP_BYTES = 256 << 10


def _run(*command: str, may_fail: bool = False) -> str:
    ended = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)
    if ended.returncode and not may_fail:
        raise AssertionError(f"{' '.join(command)}: {ended.stderr.strip()}")
    return ended.stdout.strip()


def _make_ext4(image: Path, size_bytes: int, *options: str) -> None:
    with image.open("wb") as file:
        file.truncate(size_bytes)
    _run("mkfs.ext4", "-q", "-m", "0", *options, str(image))


@contextlib.contextmanager
def _first_mount() -> Iterator[None]:
    try:
        yield
    except AssertionError as error:
        pytest.skip(f"no loop device can be mounted here: {error}")


class Volume:
    """An ext4 image nested inside another ext4 image, mounted at ``place``.

    Freezing the outer one simulates a hung device. Freezing the inner one, as backup tools do,
    blocks every write, even to the page cache. On an error the file system becomes read-only.

    A volume that need not stall is closer to a real one. It has a single image and blocks of 4 KiB,
    so that the kernel takes less CPU time from the nodes.
    """

    def __init__(self, place: Path, size_bytes: int, *, can_stall: bool = True) -> None:
        if os.geteuid() != 0:
            pytest.skip("only the superuser may mount a file system")
        missing = [tool for tool in _TOOLS if shutil.which(tool) is None]
        if missing:
            pytest.skip(f"not installed: {', '.join(missing)}")
        self.place = place
        self._outer = place.with_suffix(".disk")
        self._outer_image = place.with_suffix(".disk.ext4")
        self._image = self._outer / "image.ext4"
        self._filler = place / ".snapshot"  # a name that nodes ignore
        self._outer.mkdir()
        place.mkdir()
        if can_stall:
            _make_ext4(self._outer_image, size_bytes + (64 << 20))
            with _first_mount():
                _run("mount", "-o", "loop", str(self._outer_image), str(self._outer))
            _make_ext4(self._image, size_bytes)
            self._mount()
        else:
            _make_ext4(self._image, size_bytes, "-b4096", "-Jsize=8")
            with _first_mount():
                self._mount()

    def _mount(self) -> None:
        # Disable periodic journal commits. They would hang with the disk and block any writer that
        # needs a block being committed.
        options = "loop,errors=remount-ro,commit=60"
        _run("mount", "-o", options, str(self._image), str(self.place))

    @property
    def free_bytes(self) -> int:
        return shutil.disk_usage(self.place).free

    def fill(self, leave_bytes: int) -> None:
        """Fill the volume with an unrelated file, leaving ``leave_bytes`` free."""
        assert self.free_bytes > leave_bytes + _STEP_BYTES, f"only {self.free_bytes} bytes are free"
        # A node may remove its reserve at once, so the free space does not show what was taken.
        size_bytes = self.free_bytes - leave_bytes
        taken_bytes = self.take(size_bytes)
        assert min(self.free_bytes - leave_bytes, size_bytes - taken_bytes) <= 4 * _STEP_BYTES

    def take(self, size_bytes: int) -> int:
        """Enlarge the unrelated file by ``size_bytes`` or as much as fits, and return how much."""
        with self._filler.open("ab") as filler:
            while size_bytes > 0:
                # The file's extent map needs blocks too.
                with contextlib.suppress(OSError):
                    os.posix_fallocate(filler.fileno(), filler.tell(), size_bytes)
                    break
                size_bytes -= _STEP_BYTES
        return max(0, size_bytes)

    def free(self) -> None:
        """Delete the filler file."""
        self._filler.unlink(missing_ok=True)

    def stall(self) -> None:
        """Make the disk hang until `resume`."""
        assert self._outer.is_mount(), "this would freeze the host's file system"
        _run("fsfreeze", "-f", str(self._outer))

    def freeze(self) -> None:
        """Every write hangs until `resume`."""
        _run("fsfreeze", "-f", str(self.place))

    def resume(self) -> None:
        """Undo `stall` and `freeze`."""
        for place in (self._outer, self.place):
            if place.is_mount():
                _run("fsfreeze", "-u", str(place), may_fail=True)

    def fail(self) -> None:
        """Trigger a file system error: reads still work, and writes fail with EROFS or EIO."""
        device = Path(_run("findmnt", "-n", "-o", "SOURCE", str(self.place))).name
        trigger = Path(f"/sys/fs/ext4/{device}/trigger_fs_error")
        if not trigger.exists():
            pytest.skip(f"this kernel has no {trigger}")
        trigger.write_text("raftkv test")

    def repair(self) -> None:
        """Unmount, check and remount the volume, which must not be in use."""
        _run("umount", str(self.place))
        _run("e2fsck", "-f", "-y", str(self._image), may_fail=True)
        self._mount()

    def remove(self) -> None:
        """Remove the volume. Processes that use it must already be dead."""
        self.resume()
        for place in (self.place, self._outer):
            if place.is_mount():
                _run("umount", "-l", str(place))
        self._outer_image.unlink(missing_ok=True)
        self._image.unlink(missing_ok=True)


class Volumes:
    """One `Volume` for each node of a cluster, by the node's name."""

    def __init__(self, directory: Path, count: int, size_bytes: int) -> None:
        self._by_name: dict[str, Volume] = {}
        with ExitStack() as undo:
            for number in range(1, count + 1):
                name = f"n{number}"
                self._by_name[name] = Volume(directory / name, size_bytes)
                undo.callback(self._by_name[name].remove)
            undo.pop_all()

    def of(self, node: NodeProcess) -> Volume:
        return self._by_name[node.name]

    def remove(self) -> None:
        for volume in self._by_name.values():
            volume.remove()


@contextlib.contextmanager
def volumes(directory: Path, count: int, size_bytes: int) -> Iterator[Volumes]:
    """Create the volumes and remove them on exit. Enter this outside the cluster's context."""
    made = Volumes(directory, count, size_bytes)
    try:
        yield made
    finally:
        made.remove()


def resume(cluster: Cluster, made: Volumes) -> None:
    """Resume all volumes. A process that is blocked in the kernel cannot be killed."""
    for node in cluster.nodes:
        made.of(node).resume()
