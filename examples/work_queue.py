"""A work queue: one worker runs each task at a time, and another retries it after a crash.

Delivery is at least once: a worker can crash or lose the lock between finishing a task and deleting
it. Make tasks idempotent, or write the result in the fenced transaction that deletes the task. A
task that always fails is retried indefinitely.

Workers scan for a free task, which suits about a hundred tasks per second. For more, use a broker.
"""

import logging
import secrets
import time
from collections.abc import Callable

from raftkv.client import (
    ClientError,
    ConditionFailedError,
    HistoryLostError,
    LockHeldError,
    LockLostError,
    SyncClient,
    op,
)

TTL_SECONDS = 30.0


def add(client: SyncClient, queue: str, task: str) -> None:
    """Enqueue a task. Tasks are ordered by their producers' clocks."""
    key = f"{queue}/tasks/{time.time_ns():020}-{secrets.token_hex(4)}"
    client.txn().then(op.put(key, task), op.increment(f"{queue}/added")).commit()


def work_one(client: SyncClient, queue: str, do: Callable[[str], None]) -> bool:
    """Run the first unclaimed task; return False if there is none."""
    for item in client.range(f"{queue}/tasks/"):
        try:
            with client.lock(item.key.decode(), TTL_SECONDS, wait_seconds=0) as lock:
                if client.get(item.key) is None:  # finished since the scan
                    continue
                do(item.text)
                client.delete(item.key, fence=lock.fence)
                return True
        except LockHeldError, LockLostError, ConditionFailedError:
            continue  # another worker has it
    return False


def work(client: SyncClient, queue: str, do: Callable[[str], None]) -> None:
    """Run tasks indefinitely, waiting through outages."""
    while True:
        seen = client.revision
        try:
            if not work_one(client, queue, do):
                # No event announces that a crashed worker's task is free, so also poll.
                client.wait_for_change(f"{queue}/added", after=seen, wait_seconds=TTL_SECONDS)
        except ClientError as error:
            # After a long outage or a restore, `seen` may no longer be in the history.
            if not (error.is_transient or isinstance(error, HistoryLostError)):
                raise
            logging.getLogger(__name__).warning("retrying: %s", error)
            time.sleep(1)
