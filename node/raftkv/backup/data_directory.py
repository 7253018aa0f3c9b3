"""Reads the data directory of a stopped member, or restores a new cluster from it."""

import fcntl
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from random import SystemRandom

from raftkv.backup.restore import SOURCE_COPY, STORE, Restored, locked, restore_into
from raftkv.kv.engine import Engine, StoreError
from raftkv.kv.environment import EngineFactory
from raftkv.kv.ranges import Range, read_range
from raftkv.kv.store import Store
from raftkv.lmdb_store.environment import LmdbEngineFactory
from raftkv.node.replica.opening import open_store
from raftkv.node.settings import NodeSettings
from raftkv.storage.disk import (
    Disk,
    run_task,
)
from raftkv.storage.errors import DirectoryLockedError, StorageError
from raftkv.storage.layout import IDENTITY, LOCK, SNAPSHOTS, WAL
from raftkv.storage.os_disk import OsDisk
from raftkv.storage.recovery import open_storage


def restore_member(
    directory: Path, data: Path, settings: NodeSettings, cluster_id: str
) -> Restored:
    """Restore from the data directory of a stopped member, without modifying it.

    The whole log is applied, because its tail may have been committed without this member knowing.
    """
    with ExitStack() as stack:
        with suppress(FileNotFoundError):  # a copy may lack the lock file
            lock = stack.enter_context((directory / LOCK).open("rb"))
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                raise DirectoryLockedError(str(directory)) from None
        loader = partial(_load_member, directory, data / SOURCE_COPY)
        return restore_into(data, loader, settings, cluster_id)


def _load_member(
    directory: Path, copy: Path, _disk: Disk, engines: EngineFactory
) -> tuple[Engine, str]:
    # Recovery rewrites the identity and the log, so they are copied. Snapshots are only read or
    # unlinked, so links suffice. The store is rebuilt from the snapshots and the log.
    for name in (".", WAL, SNAPSHOTS):
        (copy / name).mkdir(mode=0o700)
    for file in (directory / IDENTITY, *(directory / WAL).iterdir()):
        shutil.copyfile(file, copy / file.relative_to(directory))
    for file in (directory / SNAPSHOTS).glob("*"):
        (copy / SNAPSHOTS / file.name).symlink_to(file.resolve())
    store, cluster_id = _open_store(OsDisk(str(copy)), engines)
    shutil.rmtree(copy)
    return store.engine, cluster_id


@contextmanager
def opened_store(data: Path) -> Iterator[Store]:
    """Open a data directory as a node would, and yield its store."""
    with locked(data) as disk:
        engines = LmdbEngineFactory(str(data / STORE))
        store, _ = _open_store(disk, engines)
        yield store
        engines.close_clean(store.engine)


def count_keys(data: Path) -> int:
    """Read every key of a data directory, and return their number."""
    with opened_store(data) as store:
        query: Range | None = Range()
        count = 0
        while query is not None:
            page = read_range(store.engine, store.revision, query)
            count += page.count
            query = None if page.resume is None else Range(start=page.resume)
        if count != store.key_count:
            raise StoreError(f"only {count} of {store.key_count} keys can be read")
    return count


def _open_store(disk: Disk, engines: EngineFactory) -> tuple[Store, str]:
    """Recover a data directory and apply its whole log. Return the store and the cluster ID."""
    # Small limits suffice, because nothing is written to this log.
    recovery = open_storage(SystemRandom(), segment_bytes=1 << 16, log_bytes_max=1 << 20)
    recovered = run_task(disk, recovery)
    try:
        if recovered.identity.cluster_id is None:
            raise StorageError("the data directory belongs to an uninitialized node")
        store = run_task(disk, open_store(recovered, engines, recovered.last_index))
    finally:
        run_task(disk, recovered.wal.close())
    return store, recovered.identity.cluster_id
