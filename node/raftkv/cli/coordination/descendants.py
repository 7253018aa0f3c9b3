"""Finds all processes that a job has started, including those that have left its process group.

`timeout` moves its command to a group of its own, and a daemon to a session of its own. Only Linux
lets us follow them: /proc names each one's parent, and a *subreaper* inherits the orphans.

Run as a script, this kills the group in its argument with all descendants. It therefore imports
only the standard library.
"""

import ctypes
import os
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

_PR_SET_CHILD_SUBREAPER: Final = 36
_STAT_BYTES_MAX: Final = 4096


class Process(NamedTuple):
    pid: int
    name: str
    is_zombie: bool
    parent: int
    group: int
    session: int


def list_processes() -> list[Process]:
    """Return all processes, or none if this platform does not list them in /proc."""
    found = []
    for stat in _read_stats():
        with suppress(ValueError):
            # Such as "4711 (sleep) S 4710 4709 4700 ...". The name may contain anything.
            start, _, fields = stat.rpartition(b")")
            pid, _, name = os.fsdecode(start).partition(" (")
            state, parent, group, session, _ = fields.split(maxsplit=4)
            ids = int(parent), int(group), int(session)
            found.append(Process(int(pid), name, state == b"Z", *ids))
    return found


def _read_stats() -> Iterator[bytes]:
    # Without `pathlib` and file objects, which cost more than the reads, for every process.
    with suppress(OSError):
        for name in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208
            with suppress(OSError):  # it has ended, or is hidden
                descriptor = os.open(f"/proc/{name}/stat", os.O_RDONLY)
                try:
                    stat = os.read(descriptor, _STAT_BYTES_MAX)
                finally:
                    os.close(descriptor)
                yield stat


def has_children() -> bool:
    """Return whether this process has a child, which is much quicker than listing all."""
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True


def with_descendants(
    processes: Sequence[Process], is_root: Callable[[Process], bool]
) -> list[Process]:
    """Return the processes for which ``is_root`` holds, and their descendants."""
    children: dict[int, list[Process]] = {}
    for process in processes:
        children.setdefault(process.parent, []).append(process)
    found: dict[int, Process] = {}
    pending = list(filter(is_root, processes))
    while pending:
        process = pending.pop()
        found[process.pid] = process
        pending += children.pop(process.pid, ())
    return sorted(found.values())


@contextmanager
def adopting_orphans() -> Iterator[bool]:
    """Become the parent of orphaned descendants, and yield whether the platform allows that."""
    prctl = getattr(ctypes.CDLL(None), "prctl", None) if sys.platform == "linux" else None
    if prctl is None or prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0))):
        yield False
        return
    try:
        yield Path("/proc/self/stat").exists()
    finally:
        prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (0, 0, 0, 0)))


def send_signal(pid: int, number: int) -> None:
    """Signal a process, or the group ``-pid``, unless it has ended or belongs to another user."""
    with suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)


def _kill_tree(group: int) -> None:
    # Stop them first: killing a parent would hide its children, and a running one may start more.
    stopped: set[int] = set()
    while new := {
        each.pid for each in with_descendants(list_processes(), lambda each: each.group == group)
    }.difference(stopped):
        for pid in new:
            send_signal(pid, signal.SIGSTOP)
        stopped |= new
    for pid in stopped:
        send_signal(pid, signal.SIGKILL)


if __name__ == "__main__":
    _kill_tree(int(sys.argv[1]))
