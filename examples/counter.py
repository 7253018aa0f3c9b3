"""A shared counter that counts each order once, however often it is reported.

Nodes remember an idempotency key for ten minutes. To deduplicate for longer, store a marker key per
order, as `count_durably` does; the markers use space until they expire.

Increments of one key are serialized. `client.writer` can batch thousands per second.
"""

from raftkv.client import SyncClient, compare, op


def count(client: SyncClient, order: str) -> int:
    """Count ``order`` and return the total. Safe to retry after any error."""
    return client.increment("orders/count", idempotency_key=f"order-{order}")


def count_durably(client: SyncClient, order: str, *, remember_seconds: float = 30 * 86400) -> bool:
    """Count ``order`` and return True, unless it was already counted in the last month."""
    seen = f"orders/seen/{order}"
    done = (
        client.txn()
        .when(compare.absent(seen))
        .then(op.put(seen, "", ttl_seconds=remember_seconds), op.increment("orders/count"))
        .commit()
    )
    return done.succeeded
