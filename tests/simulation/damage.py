"""Damage to a disk while its machine is down.

Each kind changes durable bytes, and reports what it did. The node must then either refuse to start
and name the location, or start normally because the bytes did not matter. Damage to the last frame
of the log is excluded, because it is indistinguishable from a torn write
(docs/internals/file-formats.md).
"""

from collections.abc import Callable
from random import Random
from typing import NamedTuple

from raftkv.storage.wal import HEADER_BYTES, SECTOR_BYTES, Frame, decode_frame
from tests.simulation.disk import SimDisk

REVERTED = "older copy"  # the kind of harm that `reverts` does


class Harm(NamedTuple):
    """One instance of damage to a file."""

    what: str  # the path and, if fatal, the location that the node must report
    kind: str
    repair: Callable[[], None]  # undoes it, while the node is down
    is_fatal: bool = False  # no node may start with it


def harm(disk: SimDisk, rng: Random) -> Harm | None:
    """Damage one file, or return None if there is none."""
    kinds: tuple[tuple[str, Callable[[SimDisk, Random], str | None]], ...] = (
        ("flip in the log", _flip_in_the_log),
        ("flip in the log", _flip_in_the_log),
        ("lost write", _lose_a_write),
        ("misdirected write", _misdirect_a_write),
        ("cut file", _truncate),
        ("missing segment", _remove_a_segment),
        ("flip elsewhere", _flip_elsewhere),
        ("flip elsewhere", _flip_elsewhere),
    )
    disk.settle_names()
    before = {path: disk.read(path) for path in disk.paths()}
    kind, do = rng.choice(kinds)
    what = do(disk, rng)
    after = {path: disk.read(path) for path in disk.paths()}
    changed = [path for path in before if before[path] != after.get(path)]
    if what is None or not changed:
        return None
    (path,) = changed
    if kind == "flip elsewhere":
        kind = "flip in an identity" if path == "identity" else "flip in a snapshot"
    return Harm(what, kind, lambda: disk.write(path, before[path]))


def _segments(disk: SimDisk) -> list[str]:
    return [path for path in disk.paths() if path.endswith((".active", ".sealed"))]


def _flip(disk: SimDisk, path: str, offset: int, rng: Random) -> str:
    disk.flip_bit(path, offset, rng.randrange(8))
    return f"bit flip in {path} at {offset}"


def rot(disk: SimDisk, rng: Random) -> Harm | None:
    """Flip a bit in a frame that is certainly durable, because others follow it.

    A node that truncated its log there would silently lose acknowledged entries. Return None if
    there is no such frame. The disk must be idle, as after a power loss.
    """
    active = [path for path in _segments(disk) if path.endswith(".active")]
    frames = _frames(disk.read(active[-1])) if active else []
    if len(frames) < 3:  # the first is the start record, and the last is excluded
        return None
    path, content = active[-1], disk.read(active[-1])
    frame = rng.choice(frames[1:-1])
    size = HEADER_BYTES + len(frame.payload)  # what follows is padding
    disk.flip_bit(path, frame.offset + rng.randrange(size), rng.randrange(8))
    damaged = disk.read(path)

    def repair() -> None:
        assert disk.read(path) == damaged, "damage: a node that refuses its disk changes nothing"
        disk.write(path, content)

    return Harm(
        f"{path} at offset {frame.offset}", "flip in what is durable", repair, is_fatal=True
    )


def _frames(content: bytes) -> list[Frame]:
    """Parse a segment's frames, up to the first offset without a valid one."""
    frames = []
    frame = decode_frame(content, 0)
    while frame is not None:
        frames.append(frame)
        frame = decode_frame(content, frame.end)
    return frames


def _vulnerable(disk: SimDisk, rng: Random) -> tuple[str, int] | None:
    """Pick a segment, and the offset up to which damage cannot pass for a torn write."""
    paths = _segments(disk)
    if not paths:
        return None
    path = rng.choice(paths)
    frames = _frames(disk.read(path))
    # Only the last frame of the whole log is excluded. A sealed segment's last frame is followed by
    # another segment.
    end = frames[-1].offset if frames and path.endswith(".active") else 0
    if frames and path.endswith(".sealed"):
        end = frames[-1].end
    return (path, end) if end else None


def _flip_in_the_log(disk: SimDisk, rng: Random) -> str | None:
    found = _vulnerable(disk, rng)
    return found and _flip(disk, found[0], rng.randrange(found[1]), rng)


def _overwrite(disk: SimDisk, path: str, sector: int, data: bytes) -> None:
    content = bytearray(disk.read(path))
    start = sector * SECTOR_BYTES
    content[start : start + len(data)] = data
    disk.write(path, bytes(content))


def _lose_a_write(disk: SimDisk, rng: Random) -> str | None:
    """A lost write: some sectors were acknowledged but never written."""
    found = _vulnerable(disk, rng)
    if found is None:
        return None
    path, end = found
    sector = rng.randrange(end // SECTOR_BYTES)
    count = min(rng.randint(1, 4), end // SECTOR_BYTES - sector)
    _overwrite(disk, path, sector, bytes(count * SECTOR_BYTES))
    return f"lost write of {count} sectors in {path} at {sector * SECTOR_BYTES}"


def _misdirect_a_write(disk: SimDisk, rng: Random) -> str | None:
    """A misdirected write: data ends up at the wrong offset."""
    found = _vulnerable(disk, rng)
    if found is None:
        return None
    path, end = found
    source, target = (rng.randrange(end // SECTOR_BYTES) for _ in range(2))
    start = source * SECTOR_BYTES
    _overwrite(disk, path, target, disk.read(path)[start : start + SECTOR_BYTES])
    return f"sector {source} of {path} lies at {target} too"


def _truncate(disk: SimDisk, rng: Random) -> str | None:
    paths = [path for path in disk.paths() if not path.endswith(".tmp") and path != "lock"]
    if not paths:
        return None
    path = rng.choice(paths)
    size = rng.randrange(max(1, len(disk.read(path))))
    disk.truncate(path, size)
    return f"{path} cut to {size} bytes"


def _remove_a_segment(disk: SimDisk, rng: Random) -> str | None:
    paths = _segments(disk)
    if not paths:
        return None
    path = rng.choice(paths)
    disk.remove(path)
    return f"{path} is gone"


def _flip_elsewhere(disk: SimDisk, rng: Random) -> str | None:
    """Flip a bit in an identity or a snapshot."""
    paths = [p for p in disk.paths() if p == "identity" or p.endswith(".snapshot")]
    paths = [path for path in paths if disk.read(path)]
    if not paths:
        return None
    path = rng.choice(paths)
    return _flip(disk, path, rng.randrange(len(disk.read(path))), rng)
