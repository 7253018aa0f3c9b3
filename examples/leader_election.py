"""Leader election: only one of the processes that run this works at a time.

The leader holds a lock and the others queue for it. The next one takes over immediately when the
leader exits, or after `TTL_SECONDS` if it crashes. During an outage all of them keep waiting.

A paused leader may briefly continue after its successor has started, so pass the fence with every
write. Other systems can use `lock.token`, which increases with each leader, to reject stale writes.
"""

import logging
import time
from collections.abc import Callable

from raftkv.client import ClientError, SyncClient, SyncLock

TTL_SECONDS = 10.0


def lead(client: SyncClient, name: str, work: Callable[[SyncLock], None]) -> None:
    """Call ``work`` each time this process is elected, until it finishes without losing the lock.

    ``work`` should return promptly once ``lock.is_lost`` is true.
    """
    while True:
        try:
            with client.lock(f"leader/{name}", TTL_SECONDS) as lock:
                work(lock)
        except ClientError as error:
            # An outage or a fenced write ends this term, but not the process.
            if not error.is_transient and error.code != "lock_lost":
                raise
            logging.getLogger(__name__).warning("no longer the leader: %s", error)
            time.sleep(1)
        else:
            return
