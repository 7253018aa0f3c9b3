"""Export and import: moving records between files and a cluster."""

from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

import msgspec

from raftkv.client import (
    NO_LEASE,
    Client,
    Fence,
    OutcomeUnknownError,
    RequestFailedError,
    UnreachableError,
    op,
)
from raftkv.client.txn import OPS_MAX, Op
from raftkv.interchange.files import WriterFactory
from raftkv.interchange.records import (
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


class ValueTooLargeError(Exception):
    """A node has refused a value, so repeating the write cannot succeed."""


class Exported(NamedTuple):
    keys: int
    leased_keys: int
    leader_keys: int  # left out
    revision: int


async def export_keys(
    client: Client,
    prefix: bytes,
    create_writer: WriterFactory,
    progress: ProgressCallback,
    *,
    strip_prefix: bool,
    has_ttls: bool,
    revision: int = 0,
) -> Exported:
    """Write all keys with ``prefix``, as of one revision.

    Unless the format ``has_ttls``, leave out the keys that name the leaders of elections. They
    would be imported without a lease, and an election never replaces such a key.
    """
    page = await client.list(prefix, revision=revision)
    writer = create_writer(page.revision)
    ttls: dict[str, float] | None = None
    leaders: set[tuple[bytes, str]] = set()
    keys = leased_keys = leader_keys = 0
    while True:
        for item in page.items:
            record = Record(item.key.removeprefix(prefix) if strip_prefix else item.key, item.value)
            if item.lease != NO_LEASE:
                if ttls is None:
                    ttls = {lease.id: lease.ttl_seconds for lease in await client.list_leases()}
                    leaders = set() if has_ttls else await _leaders(client)
                if (item.key, item.lease) in leaders:
                    leader_keys += 1
                    continue
                record = record._replace(is_leased=True, ttl_seconds=ttls.get(item.lease))
                leased_keys += 1
            writer.add(record)
        keys += len(page.items)
        progress(len(page.items))
        if page.next_cursor is None:
            break
        page = await client.list(prefix, cursor=page.next_cursor)
    writer.finish()
    return Exported(keys - leader_keys, leased_keys, leader_keys, page.revision)


async def _leaders(client: Client) -> set[tuple[bytes, str]]:
    """Return the key and lease that each lock's holder would publish if it led an election."""
    locks = await client.list_locks()
    return {(lock.name.encode(errors="surrogateescape"), lock.lease) for lock in locks}


@contextmanager
def naming_large_value(largest: Record) -> Iterator[None]:
    """Raise `ValueTooLargeError` if a node finds a transaction from `batches` too large.

    A batch fits in a request unless one of its values is above the node's limit, and then so is
    ``largest``, the longest of all values to write. Its size is the limit that the user needs.
    """
    try:
        yield
    except RequestFailedError as error:
        if error.code != "too_large":
            raise
        raise ValueTooLargeError(
            f"the value of key {quoted(largest.key)} has {len(largest.value):,} bytes, which is"
            " more than the node's --max-value-bytes allows"
        ) from None


async def check_value_limit(client: Client, largest: Record) -> None:
    """Raise `ValueTooLargeError` if the cluster would reject the value.

    A node checks a transaction's operations in order, before it checks permissions. The second
    operation here is invalid, so the node logs nothing, and a read-only token is enough.
    """
    if not largest.value:
        return
    probe = client.txn().otherwise(put_operation(largest), Op({"op": "get", "key": ""}))
    try:
        with naming_large_value(largest):
            await probe.commit()
    except OutcomeUnknownError as error:  # the outcome is known: this request never has an effect
        raise UnreachableError(f"the cluster did not respond: {error.detail}") from None
    except RequestFailedError as error:
        if error.status == 413:  # from a proxy, which has its own limit
            raise FormatError(f"key {quoted(largest.key)}: {error}") from None
        if error.code != "bad_body":
            raise


async def import_keys(
    client: Client, records: Iterable[Record], progress: ProgressCallback, fence: Fence | None
) -> None:
    """Store the records in order, in as few transactions as possible."""
    for batch in batches(map(put_operation, records)):
        await client.txn().then(*batch).commit(fence=fence)
        progress(len(batch))


def put_operation(record: Record) -> Op:
    if len(record.value) < _BASE64_BYTES_MIN:
        return op.put(record.key, record.value, ttl_seconds=record.ttl_seconds)
    fields = op.put(record.key, b"", ttl_seconds=record.ttl_seconds).fields
    return Op({**fields, "value": b64encode(record.value).decode(), "value_encoding": "base64"})


def batches(operations: Iterable[Op]) -> Iterator[list[Op]]:
    """Split operations into the largest transactions that a node accepts."""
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
