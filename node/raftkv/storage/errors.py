"""Errors that make a data directory unusable, with messages for the administrator.

    StorageError
    ├── CorruptionError          the data read differs from the data written
    │   ├── CommittedEntriesLostError
    │   └── SnapshotMissingError
    ├── DataTooNewError          only a later release can use the data; nothing was changed
    ├── ForeignDirectoryError    the directory has files but no identity; nothing was changed
    ├── UnexpectedFileError      wal/ or snapshots/ has an unknown file; nothing was changed
    ├── DirectoryLockedError     another process is using the directory
    └── DirectoryUnusableError   not a directory, or not readable or writable

Each makes the process exit with an error before it serves anything. Failed system calls raise
`raftkv.storage.disk.DiskError` instead. `SnapshotRefusedError` is not fatal.
"""

from raftkv.raft.messages import Index

# A member that has lost part of its log must not vote (Raft thesis 3.8), and cannot know whether
# another has its data. The operator shows 500 characters, including the place and the reason.
DAMAGE_ADVICE = (
    "Keep the data directory: it may be the last copy. If the other members have a leader, replace "
    "this one. Otherwise run `raftkv restore` on an intact member's directory, a backup, or the "
    "file in snapshots/, which lacks later writes. See docs/backups.md#the-last-copy-is-damaged"
)


class StorageError(Exception):
    """The data directory cannot be used."""


class CorruptionError(StorageError):
    """A file is damaged, missing or misplaced.

    ``path`` is relative to the data directory. ``offset`` and ``sequence`` locate damage within a
    WAL segment.
    """

    def __init__(
        self, path: str, reason: str, *, offset: int | None = None, sequence: int | None = None
    ) -> None:
        place = path
        if offset is not None:
            place += f" at offset {offset}"
        if sequence is not None:
            place += f" (frame {sequence})"
        super().__init__(f"{place}: {reason}. {DAMAGE_ADVICE}")
        self.path = path
        self.reason = reason
        self.offset = offset
        self.sequence = sequence


class CommittedEntriesLostError(CorruptionError):
    """The remaining log ends before an index that this member knew to be committed."""

    def __init__(self, path: str, *, last_index: Index, commit_index: Index) -> None:
        super().__init__(
            path, f"the log ends at index {last_index}, before the committed index {commit_index}"
        )


class SnapshotMissingError(CorruptionError):
    def __init__(self, path: str) -> None:
        super().__init__(path, "the snapshot is missing")


class DataTooNewError(StorageError):
    def __init__(self, release: str) -> None:
        super().__init__(
            f"the data needs raftkv {release} or later, because the upgrade to that release was "
            "finalized. Nothing was changed; start that release again"
        )


class ForeignDirectoryError(StorageError):
    """The directory has files but no identity, so it is not a RaftKV data directory."""

    def __init__(self, names: list[str]) -> None:
        shown = ", ".join(repr(name) for name in names[:3])
        more = f" and {len(names) - 3} more" if len(names) > 3 else ""
        super().__init__(
            f"the data directory has no identity file but holds {shown}{more}: it was not created "
            "by raftkv, or lost its identity. Nothing in it was changed; use an empty directory"
        )


class UnexpectedFileError(StorageError):
    """The log or snapshot directory contains a file that RaftKV did not create."""

    def __init__(self, path: str) -> None:
        super().__init__(
            f"{path} in the data directory was not created by raftkv. "
            "Nothing was changed; move it away and start again"
        )


class DirectoryLockedError(StorageError):
    def __init__(self, root: str) -> None:
        super().__init__(
            f"the data directory {root} is in use by another process: "
            "two nodes must never share one"
        )


class DirectoryUnusableError(StorageError):
    """The path is not a directory, or cannot be created, read or written."""

    def __init__(self, root: str, reason: str) -> None:
        super().__init__(f"the data directory {root} cannot be used: {reason}")


class SnapshotRefusedError(Exception):
    """A snapshot was not created or received: the disk is full, or the file is invalid.

    Nothing has changed and no files are left behind, so the node continues.
    """
