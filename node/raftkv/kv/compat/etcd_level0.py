"""etcd's transactions below command level 2. A first reader can skip this module.

Release 0.1 refuses a transaction that exceeds the limits in its command, where later releases defer
the large results. Whenever its log is replayed, exactly the same transactions must be refused, or
replicas would diverge.
"""

import heapq
from itertools import groupby, islice
from typing import override

from raftkv.kv.commands import SINGLE_KEY, EtcdCompare, EtcdDelete, EtcdOp, EtcdRange, EtcdTxn
from raftkv.kv.engine import Table
from raftkv.kv.etcd import TooLargeError, Transaction, TxnAbortedError, items_needed
from raftkv.kv.history import deleted_keys, item_before
from raftkv.kv.outcomes import Deferred, EtcdReason, Item, Removed, Written
from raftkv.kv.records import Current, rev_key
from raftkv.kv.slice import Slice, Steps


class LimitedTransaction(Transaction):
    def __init__(self, slice_: Slice, txn: EtcdTxn) -> None:
        super().__init__(slice_, txn)
        self._store = self._store_within_limit
        self._keys_max = txn.keys_max
        # For each read of an earlier revision, the keys that it scans, including deleted ones.
        self._past_keys: list[list[bytes]] = []

    def _store_within_limit(
        self, key: bytes, value: bytes, current: Current | None, lease: int
    ) -> Written:
        if self._slice.sub_revision >= self._keys_max:
            raise TxnAbortedError(EtcdReason.TOO_MANY_KEYS)
        return self._slice.store(key, value, current, lease)

    @override
    def _is_harmless(self, op: EtcdOp) -> bool:
        return False  # even a read can exceed the limits

    @override
    def _holds_in_range(self, compare: EtcdCompare) -> Steps[bool]:
        self._count(compare.start, compare.end)
        return super()._holds_in_range(compare)

    @override
    def _delete(self, op: EtcdDelete) -> Steps[Removed | Deferred]:
        if not op.with_previous:
            yield from self._gather_previous(op)  # only for its limits
        return (yield from super()._delete(op))

    @override
    def _unless_too_large[T](self, gathering: Steps[T]) -> Steps[T]:
        return gathering

    @override
    def _gather_previous(self, op: EtcdDelete) -> Steps[list[Item]]:
        self._count(op.start, op.end, self._keys_max - self._slice.sub_revision)
        return (yield from self._gather(op.start, op.end)) if op.with_previous else []

    @override
    def _prepare_past(self, op: EtcdRange) -> None:
        reader = self._slice.write()
        end = op.start + b"\0" if op.end == SINGLE_KEY else op.end
        keys = (key for key, _ in reader.scan(Table.CUR, op.start, end))
        deleted = deleted_keys(reader, op.start, end) if op.revision < self._revision else ()
        distinct = (key for key, _ in groupby(heapq.merge(keys, deleted)))
        self._past_keys.append(list(islice(distinct, min(self._scans_left, 1 << 62) + 2)))

    @override
    def _gather_past(self, op: EtcdRange) -> tuple[list[Item], int]:
        reader, before = self._slice.write(), rev_key(op.revision + 1, 0)
        items: list[Item] = []
        for scanned, key in enumerate(self._past_keys.pop(0)):
            if scanned > self._scans_left:
                raise TooLargeError(EtcdReason.TOO_MANY_KEYS)
            if (item := item_before(reader, key, before)) is not None:
                if items and len(key) + len(item.value) > self._bytes_left + 1:
                    raise TooLargeError(EtcdReason.TOO_MANY_KEYS)
                items.append(self._charge(item))
        if len(items) > self._scans_left:
            raise TooLargeError(EtcdReason.TOO_MANY_KEYS)
        self._scans_left -= len(items)
        return items[: items_needed(op)], len(items)
