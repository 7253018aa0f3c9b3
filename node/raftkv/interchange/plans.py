"""`apply`: compares an input with the cluster, and writes the differences."""

from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Final, Literal, NamedTuple

from raftkv.client import (
    NO_LEASE,
    AccessError,
    Client,
    Fence,
    Item,
    LockHeldError,
    RequestFailedError,
    compare,
    op,
)
from raftkv.client.txn import Op
from raftkv.interchange.inputs import Input
from raftkv.interchange.records import KEY_BYTES_MAX, Format, FormatError, Record, quoted
from raftkv.interchange.transfer import ProgressCallback, batches, put_operation

_APPLY_BYTES_MAX: Final = 256 << 20
_LOCK_SUFFIX: Final = ".raftkv-apply"
_LOCK_TTL_SECONDS: Final = 15.0
# By how many levels a wrong prefix is assumed to differ from the right one, at most.
_LEVELS_MAX: Final = 8


class ConcurrentChangeError(Exception):
    """Another client is changing the same keys."""


class KeyChange(NamedTuple):
    action: Literal["create", "update", "delete"]
    record: Record  # the desired state; for a delete, only the key and whether it is leased
    old_value: bytes = b""  # only for an update
    mod_revision: int = 0  # when planned; 0 if the key did not exist


@dataclass
class Plan:
    """The changes that make a prefix match an input."""

    changes: list[KeyChange] = field(default_factory=list)
    transactions: list[list[Op]] = field(default_factory=list)
    unchanged_keys: int = 0
    extra_keys: int = 0  # not in the input, and kept because the plan does not prune
    doubt: str | None = None  # why the deletes look like the result of a wrong prefix

    @property
    def deletes(self) -> list[Record]:
        return [change.record for change in self.changes if change.action == "delete"]

    @property
    def largest(self) -> Record:
        """The record with the longest value to write."""
        records = (change.record for change in self.changes)
        return max(records, key=lambda record: len(record.value), default=Record(b"", b""))


async def plan_apply(client: Client, records: Input, *, prune: bool) -> Plan:
    """Compare the input with the cluster. Deletes go last, in case the apply fails midway."""
    if records.size_bytes > _APPLY_BYTES_MAX:
        raise FormatError("cannot compare more than 256 MiB of data; use `raftkv import`")
    desired = {record.key: record for record in records}
    missing = dict(desired)
    plan = Plan()
    async for item in client.range(records.prefix):
        record = missing.pop(item.key, None)
        if record is not None and _is_unchanged(item, record, records.source.format):
            plan.unchanged_keys += 1
        elif record is not None:
            plan.changes.append(KeyChange("update", record, item.value, item.mod_revision))
        elif records.protects(Record(item.key, item.value)):
            continue
        elif prune:
            deleted = Record(item.key, b"", is_leased=item.lease != NO_LEASE)
            plan.changes.append(KeyChange("delete", deleted, b"", item.mod_revision))
        else:
            plan.extra_keys += 1
    plan.changes += (KeyChange("create", record) for record in missing.values())
    plan.changes.sort(key=lambda change: (change.action == "delete", change.record.key))
    plan.transactions += batches(
        op.delete(change.record.key) if change.action == "delete" else put_operation(change.record)
        for change in plan.changes
    )
    deletes = plan.deletes
    if len(deletes) > len(desired) - len(missing):  # more than half of the stored keys
        plan.doubt = _doubt(records.prefix, desired, [record.key for record in deletes])
    return plan


async def check_missing_values(client: Client, records: Input) -> None:
    """Raise `FormatError` if what may be a listing of keys alone would erase a stored value."""
    if not records.may_lack_values:
        return
    for record in records:
        if (item := await client.get(record.key)) is not None and item.value:
            raise FormatError(
                "the input has no values, like the output of `etcdctl get --keys-only`, and would"
                f" erase that of {quoted(record.key)}; nothing was changed.\nExport without"
                " --keys-only, or add --allow-empty if the values are meant to be empty."
            )


async def check_ignored_files(client: Client, records: Input, *, prune: bool) -> None:
    """Raise `FormatError` if skipping an ignored file would leave its stored key out of date.

    An ignored file is only read if the store has a key for it.
    """
    stored: dict[bytes, bytes] = {}  # a digest of each value
    paths = set()
    for file in records.source.skipped_files:
        if file.is_ignored:
            async for item in _stored_items(client, records.prefix + file.key):
                if not records.is_excluded(item.key):
                    stored[item.key] = sha256(item.value).digest()
                    paths.add(file.path)
    if not stored or records.source.including is None:
        return
    for record in records:  # `prod/web.yaml` shares its prefix with an ignored `prod.yaml`
        stored.pop(record.key, None)
    outdated = []
    for record in records.source.including(tuple(paths)).read():
        key = records.prefix + record.key
        if key in stored and stored.pop(key) != sha256(record.value).digest():
            outdated.append(key)
    if prune:  # a folder's own key, such as Consul's `app/db/`, never has a file
        outdated += [key for key in stored if not key.endswith(b"/")]
    if outdated:
        more = f" and {len(outdated) - 1:,} more" if len(outdated) > 1 else ""
        raise FormatError(
            f"skipping ignored files would leave the stored key {quoted(min(outdated))}{more} out"
            " of date; nothing was changed.\nAdd --no-ignore to store the ignored files, or"
            " --exclude PATTERN to leave their keys alone."
        )


async def _stored_items(client: Client, key: bytes) -> AsyncIterator[Item]:
    """Yield the item of a file, or those of a folder, as far as the token may read them."""
    with suppress(AccessError):
        if len(key) > KEY_BYTES_MAX:
            return
        if key.endswith(b"/"):
            async for item in client.range(key):
                yield item
        elif found := await client.get(key):
            yield found


def _is_unchanged(item: Item, record: Record, file_format: Format) -> bool:
    # The other formats cannot say whether a key should have a lease.
    has_same_lease = (item.lease == NO_LEASE) == (record.ttl_seconds is None)
    return item.value == record.value and (has_same_lease or file_format is not Format.RAFTKV)


def _doubt(prefix: bytes, desired: Iterable[bytes], deleted: Iterable[bytes]) -> str | None:
    """Look for the signs of a prefix at the wrong level, such as `config/$ENV` without ENV."""
    names = {key.removeprefix(prefix) for key in desired}
    old_names = [key.removeprefix(prefix) for key in deleted]
    deeper_names = {tail: name for name in names for tail in _tails(name)}
    for old in old_names:
        new = deeper_names.get(old) or next((tail for tail in _tails(old) if tail in names), None)
        if new is not None:
            return f"{quoted(prefix + old)} would be replaced by {quoted(prefix + new)}"
    folders = sorted(_top_folders(old_names) - _top_folders(names))
    if len(folders) > 1:
        first, second = (quoted(prefix + folder + b"/") for folder in folders[:2])
        return f"whole folders would be deleted, such as {first} and {second}"
    return None


def _tails(name: bytes) -> Iterator[bytes]:
    """Yield `b/c` and `c` for `a/b/c`."""
    for _ in range(_LEVELS_MAX):
        name = name.partition(b"/")[2]
        if not name:
            return
        yield name


def _top_folders(names: Iterable[bytes]) -> set[bytes]:
    return {name.partition(b"/")[0] for name in names if b"/" in name}


@asynccontextmanager
async def planned(
    client: Client, records: Input, *, prune: bool, is_exclusive: bool
) -> AsyncIterator[tuple[Plan, Fence | None]]:
    """Yield a plan to execute in the block, and the fence of the prefix's lock if it is held."""
    plan = await plan_apply(client, records, prune=prune)
    # Locking increments the revision, so a run that has nothing to do takes no lock.
    if not (is_exclusive and plan.changes):
        yield plan, None
        return
    async with _locked(client, records.prefix) as fence:
        yield await plan_apply(client, records, prune=prune), fence


@asynccontextmanager
async def _locked(client: Client, prefix: bytes) -> AsyncIterator[Fence | None]:
    """Keep other runs off the prefix. Yield the lock's fence, or None if locking is not allowed.

    Comparisons alone cannot do this: a transaction cannot name the keys that another run creates.
    """
    own = prefix.decode(errors="replace")
    lock = client.lock(own + _LOCK_SUFFIX, _LOCK_TTL_SECONDS, wait_seconds=0)
    async with AsyncExitStack() as stack:
        fence = None
        try:
            fence = (await stack.enter_async_context(lock)).fence
        except LockHeldError:
            raise _conflict(own) from None
        except RequestFailedError as error:
            # The token may cover only part of the prefix, and a full store must still be pruned.
            if error.status not in (403, 507):
                raise
        with suppress(AccessError):
            for held in await client.list_locks():
                other = held.name.removesuffix(_LOCK_SUFFIX)
                is_nested = own.startswith(other) or other.startswith(own)
                if other not in (held.name, own) and is_nested:
                    raise _conflict(other)
        yield fence


def _conflict(prefix: str) -> ConcurrentChangeError:
    return ConcurrentChangeError(
        f"another apply is changing {prefix!r}, or was killed in the last {_LOCK_TTL_SECONDS:g} s"
    )


async def apply_plan(
    client: Client, plan: Plan, progress: ProgressCallback, fence: Fence | None
) -> None:
    """Run the transactions. Each one fails if its keys have changed since planning."""
    done = 0
    for batch in plan.transactions:
        changes = plan.changes[done : done + len(batch)]
        guards = (compare.mod_revision(each.record.key, "=", each.mod_revision) for each in changes)
        result = await client.txn().when(*guards).then(*batch).commit(fence=fence)
        if not result.succeeded:
            raise ConcurrentChangeError("a key was modified by another client during the apply")
        done += len(batch)
        progress(len(batch))
