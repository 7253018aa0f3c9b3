"""Locks and semaphores: the life of a lock, from the request to the closing of its client.

The cluster decides who holds a lock, and keeps its queue and its TTL (`raftkv.kv.locks`). The
client has two duties. It must consider a lock lost before the cluster lets it expire. And it must
not give up a lock whose work may still be running: when in doubt, it leaves the lock to expire.

Below, modules outside this package are named relative to `raftkv.client`.

ASKING

``client.lock("jobs")`` returns a `lock.Lock`, and sends nothing. Entering its block raises if the
caller is already inside a block of that lock, and would wait forever (`deadlocks`). Tasks that
share the object then take turns at a local mutex. Unless the program has named an owner, each
acquisition gets a unique one. The cluster recognizes a repeated request by its owner, so a retry is
safe. `requests` builds the requests, and `overrides` lets a subclass of the client see those that
acquire and release.

WAITING

A `waiter.Waiter` carries out one acquisition. It stays in the cluster's queue only while it has a
request open, so it sends the next one before the last has ended, and keeps trying through an
outage. Each open request occupies a connection. `places` therefore decides which of a client's
waiters may queue on a node, and the others wait in the client.

If a waiter is canceled, the lock may already have been granted to it. So it withdraws, in a task
that survives the cancellation: it leaves the queue, or releases the lock.

HOLDING

Like a lease, a lock is a `keepalive.KeptAlive`, which renews it in the background. The lock is lost
when a node says so, or one TTL after the last successful renewal was *sent*, which is before the
cluster began to count. By default, a loss cancels the ``async with`` block, which raises
`LockLostError`. A paused process notices too late, so only the fence protects its writes.

Leaving the block starts the release, again in a task that survives a cancellation. If the release
fails, the lock expires. The mutex passes to the next task once the release has ended.

CLOSING

`runtime.home.Home.finish` takes three steps, the first two with `runtime.closing`:

1. It cancels the blocks of other tasks that a loss would cancel, and gives them time to clean up.
   A canceled task may have left a thread running, so its lock is left to expire.
2. It ends the waits for locks, which raise `ClosedError`. This comes second, because a cleanup may
   need another lock.
3. It marks the remaining locks as lost, and releases those that the closing task took itself. This
   comes last, so that no lock passes to one of the client's own waiters.

THE BLOCKING CLIENT

A `blocking.coordination.SyncLock` runs the same code in the client's background thread, through
`managed.ManagedLock`. There, one task stands in for the calling thread: it enters the lock's block,
and stays inside until the thread leaves its own (`blocking.held_blocks.Hold`). A thread cannot
be canceled, so after a loss it keeps running, and gets the error only when it leaves the block.

Closing releases the locks that the closing thread took with `acquire`. The tasks of all others stay
and renew, because their threads are still running. After the last exit handler, only those of
daemon threads are left to expire (`blocking.closings`).

BUILT ON LOCKS

A permit of a semaphore is a lock that learns its name with the grant (`semaphores`). `open_permits`
remembers which block holds which permit. The leader of an election holds a lock too (`elections`),
which `managed` adapts to that use.
"""
