"""Detects that a restart would not find the log that the node is writing.

A deleted file can still be written and synced, so the node itself notices nothing until it needs
another file.
"""

from pathlib import Path

from raftkv.storage.layout import IDENTITY, WAL, parse_segment_name


class LogWatch:
    """Follows the newest segment, which a running node neither removes nor replaces."""

    def __init__(self, data: Path) -> None:
        self._data = data
        self._number = self._inode = 0

    def is_in_place(self) -> bool:
        """Inspect the directory, blocking. Raise OSError if that fails for another reason."""
        # The node may rename the segment between the listing and the `stat`, when it is full.
        return self._follow() or self._follow()

    def _follow(self) -> bool:
        try:
            (self._data / IDENTITY).stat()
            segments = {
                parsed[0]: path
                for path in (self._data / WAL).iterdir()
                if (parsed := parse_segment_name(path.name))
            }
            if not segments:
                return False
            number = max(segments)
            inode = segments[number].stat().st_ino
        except FileNotFoundError, NotADirectoryError:
            return False
        if number > self._number:
            self._number, self._inode = number, inode
        return (number, inode) == (self._number, self._inode)
