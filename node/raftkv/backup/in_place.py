"""Lets a node replace its own data directory with that of a new cluster.

`schedule` records the request, and `finish_pending` carries it out at the next start. It builds the
new directory in a subdirectory and then moves it up, so a crash leaves either the old member with a
pending request or the new member.
"""

import logging
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftkv.backup.backup_file import TRIAL
from raftkv.backup.data_directory import restore_member
from raftkv.backup.restore import STORE, restore_file
from raftkv.files.fsync import sync_directory, sync_file
from raftkv.node.settings import NodeSettings
from raftkv.storage.identity import Identity, decode_identity
from raftkv.storage.layout import IDENTITY, SNAPSHOTS, WAL

_LOG: Final = logging.getLogger(__name__)

# Names in the data directory.
_REQUEST: Final = "new-cluster"  # holds the id of the cluster to create
_BACKUP: Final = "restore.backup"  # if absent, the member's own data is restored
_NEXT: Final = "next"  # staging area for the new data directory


def schedule(data: Path, cluster_id: str, backup: Path | None = None) -> None:
    """Make the node's next start create a new cluster, from ``backup`` or from its own data."""
    if backup is not None:
        backup.rename(data / _BACKUP)
        sync_directory(data)
    temporary = data / f"{_REQUEST}.tmp"
    with temporary.open("w") as file:
        file.write(cluster_id)
        file.flush()
        sync_file(file.fileno())
    temporary.rename(data / _REQUEST)
    sync_directory(data)


def cancel(data: Path) -> None:
    """Withdraw the request of `schedule`, if there is one."""
    with suppress(FileNotFoundError):
        (data / _REQUEST).unlink()
        sync_directory(data)
        _LOG.warning("the request for a new cluster is canceled: the old one has a leader again")


def finish_pending(data: Path, settings: NodeSettings) -> None:
    """Carry out or complete a scheduled restore, before anything else uses the directory.

    Raises one of `RESTORE_ERRORS`, in which case the next start tries again.
    """
    if not data.is_dir():
        return
    request, new, backup = data / _REQUEST, data / _NEXT, data / _BACKUP
    if request.exists():
        if new.exists():
            shutil.rmtree(new)
        identity = decode_identity((data / IDENTITY).read_bytes())
        # A node that joined a cluster just after it received a backup keeps that cluster's data.
        if not backup.exists() or identity.cluster_id is None:
            _build_next(data, request.read_text(), settings, identity)
        request.unlink()
        sync_directory(data)
    if (new / IDENTITY).exists():
        for name in (STORE, WAL, SNAPSHOTS, IDENTITY):
            _move(new / name, data / name)
    if new.exists():
        shutil.rmtree(new)
    backup.unlink(missing_ok=True)
    shutil.rmtree(data / TRIAL, ignore_errors=True)


def _build_next(data: Path, cluster_id: str, settings: NodeSettings, identity: Identity) -> None:
    if (data / _BACKUP).exists():
        _LOG.info("creating cluster %s from a backup", cluster_id)
        with (data / _BACKUP).open("rb") as source:
            # The operator already knows the node by its member ID.
            restored = restore_file(
                source, data / _NEXT, settings, cluster_id, member_id=identity.member_id
            )
    else:
        _LOG.info("creating cluster %s from this member's data", cluster_id)
        restored = restore_member(data, data / _NEXT, settings, cluster_id)
    _LOG.info("%d keys at revision %d", restored.keys, restored.revision)


def _move(new: Path, old: Path) -> None:
    if new.exists():  # otherwise it was moved before a crash
        if old.is_dir():
            shutil.rmtree(old)
        new.rename(old)
        sync_directory(old.parent)
