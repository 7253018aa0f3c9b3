"""Opens the state machine of a node that starts, so that it is what the log says.

Snapshot and log are the truth. The engine that the last process left holds what came of them, which
saves the work of doing all again; it is used if its last entry is one of this log. One that shows
damage is thrown away. If it does so only later, the node ends, and has the next start throw it away
(`EngineFactory.distrust`). Used by the node class, and without one by `raftkv.backup.restore`.
"""

from dataclasses import dataclass

from raftkv.kv.environment import EngineFactory
from raftkv.kv.store import Store
from raftkv.raft import RawNode
from raftkv.raft.messages import Entry, Index
from raftkv.storage.disk import DiskError, DiskTask
from raftkv.storage.errors import StorageError
from raftkv.storage.identity import Identity
from raftkv.storage.recovery import Recovered, read_entries
from raftkv.storage.snapshots import load
from raftkv.storage.wal import Wal


@dataclass(slots=True)
class Core:
    """What exists once recovery is done; the node is not started before."""

    identity: Identity
    wal: Wal
    raft: RawNode
    store: Store


def open_store(recovered: Recovered, engines: EngineFactory, last: Index) -> DiskTask[Store]:
    """The state machine with the log's entries up to ``last`` applied, or more of them.

    ``last`` is not before the first entry that is in memory. Raises a `StoreError` if the engine
    fails again after it was built anew.
    """
    try:
        store = Store(engines.open())
        # One before the snapshot lacks entries that are gone; one beyond the log has applied what
        # this node may yet see overwritten.
        if recovered.snapshot_index <= store.applied_index <= recovered.last_index:
            yield from _catch_up(store, recovered, last)
            return store
        reason = "it contradicts the log"
    except (DiskError, StorageError):
        raise  # of the log
    except Exception as error:  # noqa: BLE001 - a damaged engine may say anything
        store, reason = None, f"{type(error).__name__}: {error}"
    if store is None or store.applied_index > 0:
        store = Store(engines.rebuild(reason))
    if recovered.snapshot is not None:
        building = engines.start_install()
        yield from load(recovered.snapshot.name, building)
        store = Store(building.finish())
    yield from _catch_up(store, recovered, last)
    return store


def _catch_up(store: Store, recovered: Recovered, last: Index) -> DiskTask[None]:
    def apply(entries: list[Entry]) -> None:
        while entries:
            del entries[: len(store.apply(entries))]

    base_index = recovered.base.index
    if store.applied_index < base_index:
        yield from read_entries(recovered.identity, store.applied_index, base_index, apply)
    if store.applied_index < last:
        apply(recovered.entries[store.applied_index - base_index : last - base_index])
