"""A job that is completed once per period, however many replicas run this.

The store records which period is next. The leader runs its job, and then saves the result and
advances that record in one fenced transaction. So each period since the first start is completed
exactly once, in order. Periods that were missed, as in an outage, are made up afterward.

The job itself can run more than once. If the leader crashes, pauses or is cut off, another replica
repeats the job after the TTL, possibly while the first still runs it. Effects outside the final
transaction must therefore be idempotent. A job that raises is retried, and delays all later ones.

The leader's clock decides when a period starts, so a wrong clock makes a job early or late, but
never skips or repeats it. Restoring a backup repeats the periods since that backup.
"""

import time

from raftkv.client import SyncClient, SyncTerm, compare, op

PERIOD_SECONDS = 60
TTL_SECONDS = 10
NEXT = "reports/next"  # the start of the first unfinished period, in Unix time

client = SyncClient()


def job(start: int) -> str:
    """Do the work of the period that begins at ``start``, and return the result."""
    return f"the report of {start}"


def lead(term: SyncTerm) -> None:
    # Record the first period before its job runs, so that a crash cannot skip it.
    current = int(time.time()) // PERIOD_SECONDS * PERIOD_SECONDS
    first = client.txn().when(compare.absent(NEXT)).then(op.put(NEXT, str(current)))
    first.commit(fence=term.fence)
    item = client.get(NEXT)
    assert item is not None
    start = int(item.text)
    while not term.is_over:
        if time.time() < start:
            term.wait(1)
            continue
        result = job(start)
        start += PERIOD_SECONDS
        # Do not catch errors here: the write may have succeeded. The next term reads NEXT again.
        done = client.txn().then(op.put("reports/latest", result), op.put(NEXT, str(start)))
        done.commit(fence=term.fence)


def main() -> None:
    with client.election("reports/leader").campaign(lead, ttl_seconds=TTL_SECONDS):
        while True:
            time.sleep(1)  # or serve requests


if __name__ == "__main__":
    main()
