"""Opens the state machine at startup, brings it in line with the log, and starts consensus.

The snapshot and the log are the source of truth. The engine left by the previous process only saves
replaying them, and is reused if its applied index lies within the log. An engine that is corrupt,
or that holds part of a paused entry, is rebuilt. If corruption is detected only later, the node
exits and forces a rebuild at the next start (`EngineFactory.distrust`).
"""

from raftkv.kv.environment import EngineFactory
from raftkv.kv.store import Store
from raftkv.node.core import Core
from raftkv.node.settings import NodeSettings
from raftkv.raft import RawNode, Rng
from raftkv.raft.messages import Entry, Index
from raftkv.storage.disk import DiskError, DiskTask
from raftkv.storage.errors import StorageError
from raftkv.storage.recovery import Recovered, read_entries
from raftkv.storage.snapshots import load


def start_core(recovered: Recovered, store: Store, settings: NodeSettings, rng: Rng) -> Core:
    """Start the consensus core, once the log and the state machine are consistent."""
    raft = RawNode(
        settings.raft_config(recovered.identity.member_id),
        hard_state=recovered.hard_state,
        base=recovered.base,
        base_conf=recovered.base_conf,
        base_config_index=recovered.base_config_index,
        entries=recovered.entries,
        applied=store.applied_index,
        rng=rng,
    )
    founding = recovered.identity.founding
    if founding is not None and raft.last_index == 0:
        # The node crashed after writing its identity but before the first entry. Resume the
        # bootstrap with the same members.
        raft.bootstrap(founding)
    store.chunk_keys = settings.chunk_keys
    return Core(recovered.identity, recovered.wal, raft, store)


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
    except DiskError, StorageError:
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
