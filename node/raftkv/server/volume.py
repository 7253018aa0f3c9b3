"""Derives the default quota from the size of the data volume, and detects unsafe file systems.

The log, the history and two snapshots need space too: at worst four times the state plus 200 MiB
(docs/operations.md). All replicas fill up together, so a quota that exceeds the volume would stop
the whole cluster.
"""

import os
from pathlib import Path
from typing import Final

#: Chosen for the memory and restart time of a typical node. Smaller volumes get a lower quota.
QUOTA_BYTES_DEFAULT: Final = 2 << 30
_DEFAULT_BYTES_MIN: Final = 1 << 20
_TIMES_STATE: Final = 4
_SPARE_BYTES: Final = 200 << 20


def default_quota_bytes(data: Path) -> int:
    """Return the default quota for ``data``, which need not exist yet. Raises OSError."""
    existing = next(path for path in (data.absolute(), *data.absolute().parents) if path.exists())
    volume = os.statvfs(existing)
    return fitting_quota_bytes(volume.f_blocks * volume.f_frsize)


def fitting_quota_bytes(volume_bytes: int) -> int:
    """Return the largest quota that fits on a volume, up to the default."""
    fitting = (volume_bytes - _SPARE_BYTES) // _TIMES_STATE
    return max(_DEFAULT_BYTES_MIN, min(QUOTA_BYTES_DEFAULT, fitting))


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
