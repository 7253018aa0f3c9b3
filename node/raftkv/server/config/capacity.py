"""The limits that follow from the process's limits on descriptors and memory.

Clients may use most file descriptors but never all. Without a spare one, the node could not start a
log segment, write a snapshot, connect to a peer or serve a health check. Connections also cost
memory, and a container that exceeds its limit is killed.
"""

import logging
import os
import resource
import sys
import threading
import time
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Final

from raftkv.node.settings import LOG_BYTES_MAX
from raftkv.storage.disk import DiskError

_LOG: Final = logging.getLogger(__name__)

CONNECTIONS_MAX: Final = 16384  # per listener, regardless of system limits
# Reserved for the node's files, its peer connections, and the admin and metrics listeners.
RESERVED_FILES: Final = 256
# The admin and metrics listeners each get 1/32 of the descriptors.
_OTHER_PART: Final = 32
_OTHER_MIN: Final = 8
# Clients may use half of the memory. An idle connection was measured at 3 to 15 KiB, plus 48 KiB
# with TLS.
_MEMORY_PART: Final = 2
_PLAIN_BYTES: Final = 16 << 10
_ENCRYPTED_BYTES: Final = 64 << 10
# The log gets 1/16 of the remaining memory, because it can grow fourfold for a slow follower.
_PROCESS_BYTES: Final = 64 << 20
_LOG_PART: Final = 16
_LOG_BYTES_MIN: Final = 4 << 20  # the most that can be in flight to a follower
# Watches may use the memory beyond that of the smallest supported node. An idle etcd watch of a
# 40-byte key was measured at 1,212 bytes.
_SMALLEST_NODE_BYTES: Final = 128 << 20
_WATCH_BYTES: Final = 1280
_WATCHERS_MIN: Final = 10_000
WATCHERS_MAX_MAX: Final = 1_000_000
# Expensive work gets a quarter of the remaining memory (`raftkv.server.admission`). There is a
# ceiling, because a pod without a limit sees the whole machine's memory.
_ADMISSION_PART: Final = 4
_ADMISSION_BYTES_MIN: Final = 24 << 20
ADMISSION_BYTES_MAX: Final = 128 << 20
_WAIT_SECONDS: Final = 0.05
_LOG_INTERVAL_SECONDS: Final = 30.0
_MACOS_OPEN_MAX: Final = 10_240  # the default limit there is only 256


def raise_open_files() -> int:
    """Raise the open file limit to its hard limit, and return the resulting limit.

    The usual soft limit of 1024 exists for programs that call select(), which RaftKV does not use.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
        except OSError, ValueError:  # macOS reports "unlimited" but rejects it
            if soft < _MACOS_OPEN_MAX:
                with suppress(OSError, ValueError):
                    resource.setrlimit(resource.RLIMIT_NOFILE, (_MACOS_OPEN_MAX, hard))
                    return _MACOS_OPEN_MAX
            return soft
    return sys.maxsize if hard == resource.RLIM_INFINITY else hard


def memory_bytes(root: Path = Path("/")) -> int:
    """Return the machine's memory or the cgroup's lowest limit, whichever is smaller."""
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    with suppress(OSError):  # not Linux
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers:
                top, names = root / "sys/fs/cgroup", ["memory.max", "memory.high"]
            elif "memory" in controllers.split(","):
                top, names = root / "sys/fs/cgroup/memory", ["memory.limit_in_bytes"]
            else:
                continue
            # A parent's limit applies to its children. A container may not see its own path.
            group = top / path.lstrip("/")
            for each, name in product((group, *group.parents), names):
                if each.is_relative_to(top):
                    with suppress(OSError, ValueError):  # no such file, or "max"
                        limits.append(int((each / name).read_text()))
    return min(limits)


def client_connections_max(open_files: int, memory: int, *, is_encrypted: bool) -> int:
    """Return the connection limit of the client listener."""
    by_files = max(open_files - RESERVED_FILES, open_files // 2)
    connection_bytes = _ENCRYPTED_BYTES if is_encrypted else _PLAIN_BYTES
    return min(CONNECTIONS_MAX, by_files, memory // _MEMORY_PART // connection_bytes)


def other_connections_max(open_files: int) -> int:
    """Return the connection limit of the admin listener, and of the metrics listener."""
    return min(CONNECTIONS_MAX, max(open_files // _OTHER_PART, _OTHER_MIN))


def watchers_max(memory: int) -> int:
    """Return the default limit on watches and long polls."""
    fitting = (memory - _SMALLEST_NODE_BYTES) // _WATCH_BYTES
    return min(WATCHERS_MAX_MAX, max(_WATCHERS_MIN, fitting))


def log_bytes_max(memory: int) -> int:
    """Return how many bytes of applied log entries to keep in memory for lagging followers."""
    return min(LOG_BYTES_MAX, max(_LOG_BYTES_MIN, (memory - _PROCESS_BYTES) // _LOG_PART))


def admission_bytes(memory: int) -> int:
    """Return the budget for large reads and large writes."""
    fitting = (memory - _PROCESS_BYTES) // _ADMISSION_PART
    return min(ADMISSION_BYTES_MAX, max(_ADMISSION_BYTES_MIN, fitting))


def unsent_bytes_max(memory: int) -> int:
    """Return how much memory the large responses that clients have not read may take."""
    return max(_ADMISSION_BYTES_MIN, (memory - _PROCESS_BYTES) // _MEMORY_PART)


def cache_bytes(memory: int) -> int:
    """Return the memory that remains for the store's pages."""
    return max(memory - _PROCESS_BYTES - log_bytes_max(memory), 0)


class DescriptorWait:
    """A callback that blocks an `OsDisk` thread while no file descriptor is available."""

    def __init__(self) -> None:
        self._logged_at = float("-inf")
        self._time = threading.Event()  # never set

    def __call__(self, failure: DiskError) -> None:
        """Sleep briefly, and log the reason at a limited rate."""
        now = time.monotonic()
        if now - self._logged_at >= _LOG_INTERVAL_SECONDS:
            self._logged_at = now
            _LOG.warning("disk I/O is waiting for a free file descriptor: %s", failure)
        self._time.wait(_WAIT_SECONDS)
