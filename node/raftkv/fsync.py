"""Directory fsync, shared by the log, the store and backups."""

import os
from pathlib import Path


def sync_directory(path: Path) -> None:
    """Flush the directory ``path`` so that file creations, renames and removals are durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
