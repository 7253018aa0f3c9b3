"""How many connections a node takes and how much log it keeps, by what its process may have.

Each connection is an open file. Clients may take most of those that the process may open, never
all: without one to spare, the node could begin no segment of its log, make no snapshot and reach no
other node, and nobody could ask how it is. Each connection takes memory, too, and a container that
takes more than it may have is killed.
"""

import logging
import os
import resource
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftkv.node.settings import LOG_BYTES_MAX
from raftkv.storage.disk import DiskError

_LOG: Final = logging.getLogger(__name__)

CONNECTIONS_MAX: Final = 16384  # of one listener, whatever the system allows
# Kept for the node's own files, its links to others, and the listeners beside that for clients.
KEPT_FILES: Final = 256
# What one of those listeners may take of them.
_BESIDE_PART: Final = 32
_BESIDE_MIN: Final = 8
# Clients may take half of the memory. Measured: an idle connection takes 3 to 15 KiB, and 48 KiB
# more when it is encrypted.
_MEMORY_PART: Final = 2
_PLAIN_BYTES: Final = 16 << 10
_ENCRYPTED_BYTES: Final = 64 << 10
# The log takes a sixteenth of what a busy process leaves: it grows fourfold for a slow follower.
_PROCESS_BYTES: Final = 64 << 20
_LOG_PART: Final = 16
_LOG_BYTES_MIN: Final = 4 << 20  # what can be on its way to a follower
_WAIT_SECONDS: Final = 0.05
_TELL_AGAIN_SECONDS: Final = 30.0


def raise_open_files() -> int:
    """Let this process open as many files as it is ever allowed to; how many that is.

    The usual limit of 1024 is for programs that still call select(), as none here does.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        except (OSError, ValueError):  # macOS: unlimited, but less than that
            return soft
    return sys.maxsize if hard == resource.RLIM_INFINITY else hard


def memory_bytes(root: Path = Path("/")) -> int:
    """How much memory this process may use: the machine's, or less if its control group says so."""
    found = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    with suppress(OSError):  # not Linux
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers:
                top, name = root / "sys/fs/cgroup", "memory.max"
            elif "memory" in controllers.split(","):
                top, name = root / "sys/fs/cgroup/memory", "memory.limit_in_bytes"
            else:
                continue
            # What holds for a group holds for those within it. Containers may not see their path.
            group = top / path.lstrip("/")
            for each in (group, *group.parents):
                if each.is_relative_to(top):
                    with suppress(OSError, ValueError):  # no such file, or "max"
                        found.append(int((each / name).read_text()))
    return min(found)


def client_connections_max(open_files: int, memory: int, *, is_encrypted: bool) -> int:
    """How many connections the listener for clients takes."""
    by_files = max(open_files - KEPT_FILES, open_files // 2)
    each_bytes = _ENCRYPTED_BYTES if is_encrypted else _PLAIN_BYTES
    return min(CONNECTIONS_MAX, by_files, memory // _MEMORY_PART // each_bytes)


def other_connections_max(open_files: int) -> int:
    """How many connections each other HTTP listener takes."""
    return min(CONNECTIONS_MAX, max(open_files // _BESIDE_PART, _BESIDE_MIN))


def log_bytes_max(memory: int) -> int:
    """How much of the applied log stays in memory, for followers that are behind."""
    return min(LOG_BYTES_MAX, max(_LOG_BYTES_MIN, (memory - _PROCESS_BYTES) // _LOG_PART))


class DescriptorWait:
    """How a disk thread waits for a file descriptor; see `raftkv.storage.os_disk.OsDisk`."""

    def __init__(self) -> None:
        self._told_at = float("-inf")
        self._time = threading.Event()  # never set

    def __call__(self, failure: DiskError) -> None:
        """Let some time pass, and say not too often what for."""
        now = time.monotonic()
        if now - self._told_at >= _TELL_AGAIN_SECONDS:
            self._told_at = now
            _LOG.warning("the log and other files wait for a file descriptor: %s", failure)
        self._time.wait(_WAIT_SECONDS)
