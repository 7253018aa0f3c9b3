"""Opens the state machine at startup, and brings it in line with the log.

The snapshot and the log are the source of truth. The engine left by the previous process only saves
replaying them, and is reused if its applied index lies within the log. An engine that is corrupt,
or that holds part of a paused entry, is rebuilt. If corruption is detected only later, the node
exits and forces a rebuild at the next start (`EngineFactory.distrust`).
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
    """The parts of a node that exist only once recovery has finished."""

    identity: Identity
    wal: Wal
    raft: RawNode
    store: Store


def open_store(recovered: Recovered, engines: EngineFactory, last: Index) -> DiskTask[Store]:
    """Return the state machine with at least the entries up to ``last`` applied.

    ``last`` must not precede the first entry in memory. Raise `StoreError` if the engine fails even
    after a rebuild.
    """
    try:
        store = Store(engines.open())
        # A store that is behind the snapshot needs compacted entries. A store that is ahead of the
        # log has applied entries that could still be overwritten on this node.
        if recovered.snapshot_index <= store.applied_index <= recovered.last_index:
            yield from _catch_up(store, recovered, last)
            return store
        reason = "it contradicts the log"
    except (DiskError, StorageError):
        raise  # the log failed, not the engine
    except Exception as error:  # noqa: BLE001 - a damaged engine may raise anything
        # This includes the `StoreError` for an entry that was paused when the process ended.
        store, reason = None, f"{type(error).__name__}: {error}"
    if store is None or store.applied_index > 0:
        store = Store(engines.rebuild(reason))
    if recovered.snapshot is not None:
        install = engines.start_install()
        yield from load(recovered.snapshot.name, install)
        store = Store(install.finish())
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
