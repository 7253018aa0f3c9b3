"""What a node has once its recovery has finished."""

from dataclasses import dataclass

from raftkv.kv.store import Store
from raftkv.raft import RawNode
from raftkv.storage.identity import Identity
from raftkv.storage.wal import Wal


@dataclass(slots=True)
class Core:
    """The identity, the log, the consensus core and the state machine."""

    identity: Identity
    wal: Wal
    raft: RawNode
    store: Store
