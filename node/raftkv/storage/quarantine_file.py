"""The file that keeps a member in quarantine (`raftkv.raft.Quarantine`) across restarts.

    wal/quarantine-reverted.do-not-remove

It is empty, so that it also fits on a full volume. It is in the log's directory because it concerns
only that log: a new cluster from this member's data has another one.
"""

from collections.abc import Iterable
from typing import Final

from raftkv.raft.roles import Quarantine
from raftkv.storage.disk import DiskTask
from raftkv.storage.durable_file import replace_unless_full
from raftkv.storage.layout import WAL

#: A member whose directory was deleted has nowhere to record that.
NAMES: Final = {
    reason: f"quarantine-{reason}.do-not-remove"
    for reason in (Quarantine.REVERTED, Quarantine.CONFLICT)
}


def find_reason(names: Iterable[str]) -> Quarantine | None:
    """Return the reason that the files in `WAL` record, if any."""
    found = set(names)
    return next((reason for reason, name in NAMES.items() if name in found), None)


def record_reason(reason: Quarantine) -> DiskTask[bool]:
    """Durably create the file. Return False if the disk has no space even for that."""
    return replace_unless_full(WAL, NAMES[reason], b"")
