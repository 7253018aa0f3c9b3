"""The RaftKV client library, with synchronous and asyncio clients.

    from raftkv.client import Client, SyncClient

    client = SyncClient("http://127.0.0.1:7400")
    client.put("greeting", "hello")

    async with Client("http://127.0.0.1:7400") as client:
        item = await client.get("greeting")

See docs/client.md for a guide, and docs/client-reference.md for every class and method.

THE PARTS

    keys.py, watch.py, ...   the operations, each written once, and the objects that users hold
    locks/                   the same for locks and semaphores; its essay follows a lock's life
    blocking/                those objects as a `SyncClient` returns them, and their thread
    binding/                 how keys and files become the fields of live settings
    protocol/                the core, without I/O: requests, responses, and when to retry where
    transport/               executes a call on sockets, for blocking programs and for asyncio
    runtime/                 event loops, closing, forks, gevent and signals

ONE CALL

``client.put("greeting", "hello")`` takes these steps:

1. `keys.KeyCalls.put` checks its arguments, and describes a `protocol.requests.Request`.
2. `transport.base.Transport.call` waits for a permit, if a hundred other calls are running. It then
   creates a `protocol.retries.Call`, which makes all further decisions. For a write, that takes a
   slot (`protocol.slots`), whose key lets the cluster recognize a retry.
3. The call names an endpoint. The transport takes an idle connection to it from `transport.pool`,
   sends the bytes, and waits until the response is complete or the call's next step is due.
4. The transport reports the response or the failure. The call accepts it, or asks for another
   attempt: after a pause if the node has failed, or alongside the first if the node is silent.
5. The connection returns to the pool only after a complete response. Whatever else ends the call,
   such as Ctrl-C or a cancellation, closes it, so that no call can read the response to another.
6. `put` turns the response into a `Written`, or raises (`protocol.wire`).

BLOCKING AND ASYNC

All of this is written as coroutines, and only the wait in step 3 differs. Under a `Client`, it
suspends the caller's task until a protocol has data (`transport.asynchronous`). Under a
`SyncClient`, it polls the sockets on the caller's thread (`transport.blocking`). The coroutine then
never suspends, so one ``send(None)`` runs it to its end, without an event loop.

Locks, leases, watches and caches keep working between calls, so they need tasks. For those, a
`SyncClient` starts a thread that runs an async `Client` (`blocking.loop_thread`). Both share what
they know about the cluster (`transport.context`).
"""

# A program does not wait for the parts that it leaves out.
__lazy_modules__ = [
    "raftkv.client.backup",
    "raftkv.client.batch",
    "raftkv.client.blocking.coordination",
    "raftkv.client.blocking.elections",
    "raftkv.client.blocking.semaphores",
    "raftkv.client.cache",
    "raftkv.client.client",
    "raftkv.client.elections",
    "raftkv.client.errors",
    "raftkv.client.leases",
    "raftkv.client.locks.lock",
    "raftkv.client.locks.semaphores",
    "raftkv.client.model",
    "raftkv.client.registrations",
    "raftkv.client.runtime.threads",
    "raftkv.client.settings",
    "raftkv.client.sync",
    "raftkv.client.tls",
    "raftkv.client.txn",
    "raftkv.client.watch",
]

from raftkv.client.backup import Backup
from raftkv.client.batch import Batch, Writer
from raftkv.client.blocking.coordination import SyncLease, SyncLock, SyncRegistration
from raftkv.client.blocking.elections import SyncCampaign, SyncElection, SyncObserver, SyncTerm
from raftkv.client.blocking.semaphores import SyncSemaphore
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
    ValuesUnavailableError,
)
from raftkv.client.leases import Lease
from raftkv.client.locks.lock import Lock
from raftkv.client.locks.semaphores import Semaphore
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
from raftkv.client.runtime.threads import ClosedError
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
    "ClosedError",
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
    "Semaphore",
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
    "SyncSemaphore",
    "SyncTerm",
    "SyncTxn",
    "SyncWatch",
    "SyncWriter",
    "Term",
    "Txn",
    "TxnResult",
    "UnreachableError",
    "ValuesUnavailableError",
    "Watch",
    "Writer",
    "Written",
    "compare",
    "op",
    "ssl_context",
]
