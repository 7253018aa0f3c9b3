"""The directory sync that the log, the store and backups share."""

import os
from pathlib import Path


def sync_directory(path: Path) -> None:
    """Make the creations, renames and removals in ``path`` durable."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
