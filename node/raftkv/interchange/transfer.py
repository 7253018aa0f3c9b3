"""Export, import and apply: moving records between files and a cluster."""

from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

import msgspec

from raftkv.client import NO_LEASE, Client, Fence, compare, op
from raftkv.client.txn import OPS_MAX, Op
from raftkv.interchange.files import Source, WriterFactory
from raftkv.interchange.records import (
    KEY_BYTES_MAX,
    VALUE_BYTES_MAX,
    FormatError,
    Record,
    quoted,
)

#: Receives the number of keys that were just processed.
ProgressCallback = Callable[[int], None]

# Maximum encoded size of a transaction's operations; leaves room for comparisons within 4 MiB.
_TXN_BYTES_MAX: Final = 3 << 20
# JSON escapes can make text six times as long, so larger values are sent as base64.
_BASE64_BYTES_MIN: Final = _TXN_BYTES_MAX // 8
_APPLY_BYTES_MAX: Final = 256 << 20


class ConcurrentChangeError(Exception):
    """A key was modified between planning and applying."""


class Exported(NamedTuple):
    keys: int
    leased_keys: int
    revision: int


def as_folder(prefix: bytes) -> bytes:
    """Append a slash unless the prefix ends in a separator, so that `app` excludes `apple`."""
    return prefix + b"/" if prefix.decode(errors="replace")[-1:].isalnum() else prefix


async def export_keys(
    client: Client,
    prefix: bytes,
    create_writer: WriterFactory,
    progress: ProgressCallback,
    *,
    strip_prefix: bool,
    revision: int = 0,
) -> Exported:
    """Write all keys with ``prefix``, as of one revision."""
    page = await client.list(prefix, revision=revision)
    writer = create_writer(page.revision)
    ttls: dict[str, float] | None = None
    keys = leased_keys = 0
    while True:
        for item in page.items:
            record = Record(item.key.removeprefix(prefix) if strip_prefix else item.key, item.value)
            if item.lease != NO_LEASE:
                if ttls is None:
                    ttls = {lease.id: lease.ttl_seconds for lease in await client.list_leases()}
                record = record._replace(is_leased=True, ttl_seconds=ttls.get(item.lease))
                leased_keys += 1
            writer.add(record)
        keys += len(page.items)
        progress(len(page.items))
        if page.next_cursor is None:
            break
        page = await client.list(prefix, cursor=page.next_cursor)
    writer.finish()
    return Exported(keys, leased_keys, page.revision)


class Input:
    """The records of a source under a prefix, validated in full before anything is written."""

    def __init__(self, source: Source, prefix: bytes, *, keep_leased: bool = False) -> None:
        self._source = source
        self._keep_leased = keep_leased
        self.prefix = prefix
        self.keys = self.size_bytes = self.skipped_keys = self.flagged_keys = 0
        self.largest = Record(b"", b"")
        is_prefixed = bool(prefix) and source.format.is_dump
        for record in source.read():
            if self._is_skipped(record):
                self.skipped_keys += 1
                continue
            key = prefix + record.key
            if not 1 <= len(key) <= KEY_BYTES_MAX:
                raise FormatError(f"key {quoted(key)} must have 1 to {KEY_BYTES_MAX} bytes")
            if len(record.value) > VALUE_BYTES_MAX:
                raise FormatError(f"the value of {quoted(key)} is larger than 16 MiB")
            if len(record.value) > len(self.largest.value):
                self.largest = record._replace(key=key)
            self.keys += 1
            self.size_bytes += len(key) + len(record.value)
            self.flagged_keys += record.flags != 0
            is_prefixed = is_prefixed and record.key.startswith(prefix)
        if is_prefixed and self.keys:
            raise FormatError(
                f"all keys already start with {quoted(prefix)}, which would be added again;"
                " omit --prefix, or export with --strip-prefix"
            )

    def __iter__(self) -> Iterator[Record]:
        for record in self._source.read():
            if not self._is_skipped(record):
                yield record._replace(key=self.prefix + record.key) if self.prefix else record

    def _is_skipped(self, record: Record) -> bool:
        # Without its TTL, the key of a lock or a registration would never expire.
        return record.is_leased and record.ttl_seconds is None and not self._keep_leased


async def check_value_limit(client: Client, largest: Record) -> None:
    """Raise the cluster's error if it would reject the value, without storing it.

    A transaction without comparisons never runs its failure branch, but the node validates it.
    """
    if largest.value:
        await client.txn().otherwise(_put(largest)).commit()


async def import_keys(
    client: Client, records: Iterable[Record], progress: ProgressCallback, fence: Fence | None
) -> None:
    """Store the records in order, in as few transactions as possible."""
    for batch in _batches(map(_put, records)):
        await client.txn().then(*batch).commit(fence=fence)
        progress(len(batch))


class KeyChange(NamedTuple):
    action: Literal["create", "update", "delete"]
    record: Record  # the desired state; only the key for a delete
    old_value: bytes = b""  # only for an update
    mod_revision: int = 0  # when planned; 0 if the key did not exist


@dataclass
class Plan:
    """The changes that make a prefix match an input."""

    changes: list[KeyChange] = field(default_factory=list)
    transactions: list[list[Op]] = field(default_factory=list)
    unchanged_keys: int = 0
    extra_keys: int = 0  # not in the input, and not pruned


async def plan_apply(client: Client, records: Input, *, prune: bool) -> Plan:
    """Compare the input with the cluster. Deletes go last, in case the apply fails midway."""
    if records.size_bytes > _APPLY_BYTES_MAX:
        raise FormatError("cannot compare more than 256 MiB of data; use `raftkv import`")
    desired = {record.key: record for record in records}
    plan = Plan()
    async for item in client.range(records.prefix):
        record = desired.pop(item.key, None)
        if record is None and prune:
            plan.changes.append(KeyChange("delete", Record(item.key, b""), b"", item.mod_revision))
        elif record is None:
            plan.extra_keys += 1
        elif (item.value, item.lease == NO_LEASE) == (record.value, record.ttl_seconds is None):
            plan.unchanged_keys += 1
        else:
            plan.changes.append(KeyChange("update", record, item.value, item.mod_revision))
    plan.changes += (KeyChange("create", record) for record in desired.values())
    plan.changes.sort(key=lambda change: (change.action == "delete", change.record.key))
    plan.transactions += _batches(
        op.delete(change.record.key) if change.action == "delete" else _put(change.record)
        for change in plan.changes
    )
    return plan


async def apply_plan(
    client: Client, plan: Plan, progress: ProgressCallback, fence: Fence | None
) -> None:
    """Run the transactions. Each one fails if its keys have changed since planning."""
    done = 0
    for batch in plan.transactions:
        changes: Sequence[KeyChange] = plan.changes[done : done + len(batch)]
        guards = (compare.mod_revision(each.record.key, "=", each.mod_revision) for each in changes)
        result = await client.txn().when(*guards).then(*batch).commit(fence=fence)
        if not result.succeeded:
            raise ConcurrentChangeError("a key was modified by another client during the apply")
        done += len(batch)
        progress(len(batch))


def _put(record: Record) -> Op:
    if len(record.value) < _BASE64_BYTES_MIN:
        return op.put(record.key, record.value, ttl_seconds=record.ttl_seconds)
    fields = op.put(record.key, b"", ttl_seconds=record.ttl_seconds).fields
    return Op({**fields, "value": b64encode(record.value).decode(), "value_encoding": "base64"})


def _batches(operations: Iterable[Op]) -> Iterator[list[Op]]:
    batch: list[Op] = []
    batch_bytes = 0
    for operation in operations:
        # A comparison may repeat the key.
        size_bytes = len(msgspec.json.encode((operation.fields, operation.fields["key"])))
        if batch and (len(batch) == OPS_MAX or batch_bytes + size_bytes > _TXN_BYTES_MAX):
            yield batch
            batch, batch_bytes = [], 0
        batch.append(operation)
        batch_bytes += size_bytes
    if batch:
        yield batch
