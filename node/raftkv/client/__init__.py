"""The RaftKV client library, with synchronous and asyncio clients.

    from raftkv.client import Client, SyncClient

    client = SyncClient("http://127.0.0.1:7400")
    client.put("greeting", "hello")

    async with Client("http://127.0.0.1:7400") as client:
        item = await client.get("greeting")

Both cover the whole HTTP API. `raftkv.client.errors` lists the exceptions; see docs/client.md.
"""

from raftkv.client.backup import Backup
from raftkv.client.batch import Batch, Writer
from raftkv.client.cache import Cache, CacheState
from raftkv.client.client import Client
from raftkv.client.elections import Campaign, Election, Observer, Term
from raftkv.client.errors import (
    AccessError,
    ClientError,
    CompactedError,
    ConditionFailedError,
    DamagedBackupError,
    EpochChangedError,
    HistoryLostError,
    InvalidSettingsError,
    LeaseLostError,
    LockHeldError,
    LockLostError,
    NotFoundError,
    OutcomeUnknownError,
    RequestFailedError,
    StaleCacheError,
    UnreachableError,
)
from raftkv.client.leases import Lease
from raftkv.client.locks import Lock
from raftkv.client.model import (
    NO_LEASE,
    Change,
    Consistency,
    Deleted,
    Event,
    Fence,
    Item,
    Leader,
    LeaseInfo,
    LockInfo,
    Member,
    Page,
    Written,
)
from raftkv.client.registrations import Registration
from raftkv.client.settings import LiveSettings
from raftkv.client.sync import (
    SyncBackup,
    SyncBatch,
    SyncCache,
    SyncClient,
    SyncLiveSettings,
    SyncTxn,
    SyncWatch,
    SyncWriter,
)
from raftkv.client.sync_coordination import (
    SyncCampaign,
    SyncElection,
    SyncLease,
    SyncLock,
    SyncObserver,
    SyncRegistration,
    SyncTerm,
)
from raftkv.client.tls import ssl_context
from raftkv.client.txn import (
    CounterResult,
    DeleteResult,
    GetResult,
    PutResult,
    Txn,
    TxnResult,
    compare,
    op,
)
from raftkv.client.watch import Watch

__all__ = [
    "NO_LEASE",
    "AccessError",
    "Backup",
    "Batch",
    "Cache",
    "CacheState",
    "Campaign",
    "Change",
    "Client",
    "ClientError",
    "CompactedError",
    "ConditionFailedError",
    "Consistency",
    "CounterResult",
    "DamagedBackupError",
    "DeleteResult",
    "Deleted",
    "Election",
    "EpochChangedError",
    "Event",
    "Fence",
    "GetResult",
    "HistoryLostError",
    "InvalidSettingsError",
    "Item",
    "Leader",
    "Lease",
    "LeaseInfo",
    "LeaseLostError",
    "LiveSettings",
    "Lock",
    "LockHeldError",
    "LockInfo",
    "LockLostError",
    "Member",
    "NotFoundError",
    "Observer",
    "OutcomeUnknownError",
    "Page",
    "PutResult",
    "Registration",
    "RequestFailedError",
    "StaleCacheError",
    "SyncBackup",
    "SyncBatch",
    "SyncCache",
    "SyncCampaign",
    "SyncClient",
    "SyncElection",
    "SyncLease",
    "SyncLiveSettings",
    "SyncLock",
    "SyncObserver",
    "SyncRegistration",
    "SyncTerm",
    "SyncTxn",
    "SyncWatch",
    "SyncWriter",
    "Term",
    "Txn",
    "TxnResult",
    "UnreachableError",
    "Watch",
    "Writer",
    "Written",
    "compare",
    "op",
    "ssl_context",
]
