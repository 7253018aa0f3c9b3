"""A memory cgroup for one node, so that the kernel OOM-kills it at a limit.

Tests are skipped unless this process can create a v1 or v2 memory cgroup. Where possible it is
nested in the tests' own cgroup, so their limits still apply. `MemoryGroup.remove` always cleans up.
"""

import contextlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from time import monotonic

import pytest

_REMOVE_SECONDS_MAX = 5.0


class _Version1:
    """File names in cgroup v1."""

    limit = "memory.limit_in_bytes"
    limit_with_swap = "memory.memsw.limit_in_bytes"
    no_limit = "-1"
    private = "rss"  # anonymous memory, in memory.stat
    kills = "memory.oom_control"


class _Version2:
    """File names in cgroup v2."""

    limit = "memory.max"
    limit_of_swap = "memory.swap.max"
    no_limit = "max"
    private = "anon"
    kills = "memory.events"


class MemoryGroup:
    """A cgroup. A process started through `command` is in it from the start."""

    def __init__(self, name: str) -> None:
        self.place, self._files = _make(f"raftkv-{os.getpid()}-{name}")

    def command(self, *command: str) -> tuple[str, ...]:
        """Wrap a command so that it runs in the group, keeping its PID."""
        enter = f'echo $$ > "{self.place}/cgroup.procs" && exec "$@"'
        return ("/bin/sh", "-c", enter, "sh", *command)

    @property
    def pids(self) -> list[int]:
        """The PIDs in the group."""
        return [int(pid) for pid in (self.place / "cgroup.procs").read_text().split()]

    @property
    def private_bytes(self) -> int:
        """Anonymous memory, which the kernel cannot reclaim without swap."""
        return self._number("memory.stat", self._files.private)

    @property
    def kills(self) -> int:
        """The number of processes killed by the OOM killer."""
        return self._number(self._files.kills, "oom_kill")

    def _number(self, file: str, name: str) -> int:
        lines = (line.split() for line in (self.place / file).read_text().splitlines())
        return next(int(words[1]) for words in lines if words[0] == name)

    def limit(self, size_bytes: int) -> None:
        """Set the memory limit and disable swap."""
        files = self._files
        if isinstance(files, _Version2):
            self._write(files.limit_of_swap, "0", may_lack=True)
            self._write(files.limit, str(size_bytes))
            return
        # The memory+swap limit must never be below the memory limit.
        self._write(files.limit_with_swap, files.no_limit, may_lack=True)
        self._write(files.limit, str(size_bytes))
        self._write(files.limit_with_swap, str(size_bytes), may_lack=True)

    def _write(self, name: str, value: str, *, may_lack: bool = False) -> None:
        file = self.place / name
        if file.exists() or not may_lack:
            file.write_text(value)

    def remove(self) -> None:
        """Remove the group, retrying until the kernel notices that its processes are dead."""
        deadline = monotonic() + _REMOVE_SECONDS_MAX
        while True:
            try:
                self.place.rmdir()
            except OSError:
                if monotonic() > deadline:
                    raise
                os.sched_yield()
            else:
                return


def _make(name: str) -> tuple[Path, _Version1 | _Version2]:
    """Create a group with a memory limit, or skip the test if that is impossible."""
    if sys.platform != "linux":
        pytest.skip("memory cgroups are Linux's")
    why = "no memory controller is mounted here"
    for parent, files in _parents():
        place = parent / name
        try:
            place.mkdir()
        except OSError as error:
            why = f"no memory cgroup can be made here: {error}"
            continue
        if (place / files.limit).exists():
            return place, files
        place.rmdir()  # the memory controller is not enabled here
    pytest.skip(why)


def _parents() -> Iterator[tuple[Path, _Version1 | _Version2]]:
    """List candidate parent cgroups, starting with this process's own.

    In v2, a cgroup that contains processes cannot have limited children, so its ancestors come
    next. The root comes last, because a container may not see the full path.
    """
    own = {}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        own[controllers] = path.lstrip("/")
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, mount, kind, options, *_ = line.split()
        top = Path(mount)
        if kind == "cgroup" and "memory" in options.split(","):
            path = next((p for c, p in own.items() if "memory" in c.split(",")), "")
            yield top / path, _Version1()
            yield top, _Version1()
        elif kind == "cgroup2":
            group = top / own.get("", "")
            for parent in (group, *group.parents):
                if parent.is_relative_to(top):
                    yield parent, _Version2()


@contextlib.contextmanager
def memory_group(name: str) -> Iterator[MemoryGroup]:
    """Create the group and remove it on exit. Enter this outside the cluster's context."""
    made = MemoryGroup(name)
    try:
        yield made
    finally:
        made.remove()
