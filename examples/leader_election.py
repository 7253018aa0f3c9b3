"""Leader election: only one of the processes that run this works at a time.

The leader holds a lock and the others queue for it. The next one takes over immediately when the
leader exits, or after `ttl_seconds` if it crashes.

A paused leader may briefly continue after its successor has started, so pass the fence with every
write. Other systems can use `lock.token`, which increases with each leader, to reject stale writes.
"""

from collections.abc import Callable

from raftkv.client import LockLostError, SyncClient
from raftkv.client.sync import SyncLock


def lead(client: SyncClient, name: str, work: Callable[[SyncLock], None]) -> None:
    """Call ``work`` each time this process is elected, until it finishes without losing the lock.

    ``work`` should return promptly once ``lock.is_lost`` is true.
    """
    while True:
        try:
            with client.lock(f"leader/{name}", ttl_seconds=10) as lock:
                work(lock)
        except LockLostError:
            continue  # queue again
        return
