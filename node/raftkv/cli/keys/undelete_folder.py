"""`raftkv undelete FOLDER/`: recreates the keys that one delete removed.

The web console's equivalent is `server/console/page/undelete.js`.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

from raftkv.cli.data.interchange_input import WriteProgress, keys_text
from raftkv.cli.support.errors import AbsentError, ConditionError
from raftkv.cli.support.options import bytes_of
from raftkv.cli.support.printing import print_note, print_outcome, text_fields
from raftkv.cli.support.session import Session
from raftkv.client import NO_LEASE, Client, ClientError, CompactedError, Fence, Item, compare
from raftkv.client.txn import Op
from raftkv.interchange.plans import ConcurrentChangeError
from raftkv.interchange.records import Record
from raftkv.interchange.transfer import batches, put_operation


@dataclass
class _Delete:
    """What one revision removed from the folder."""

    revision: int = 0
    items: list[Item] = field(default_factory=list)

    @property
    def may_be_expiry(self) -> bool:
        return all(item.lease != NO_LEASE for item in self.items)


def undelete_folder(
    session: Session, folder: str, *, revision: int | None, ttl: float | None, fence: Fence | None
) -> None:
    prefix, written = bytes_of(folder), WriteProgress()

    async def call(client: Client) -> tuple[_Delete, int, int]:
        delete = await _find_delete(client, prefix, revision)
        if not delete.items:
            when = "" if revision is None else f" at revision {revision}"
            raise AbsentError(
                f"nothing was deleted under {folder!r}{when}, or the history has been compacted"
            )
        existing = {item.key async for item in client.range(prefix, keys_only=True)}
        missing = [item for item in delete.items if item.key not in existing]
        if not missing:
            raise ConditionError(f"the keys that revision {delete.revision} deleted exist again")
        if kept := len(delete.items) - len(missing):
            print_note(f"Note: keeping the current value of {keys_text(kept)}.")
        puts = await _puts(client, missing, ttl)
        keys, last_revision = iter(puts), 0
        records = (Record(item.key, item.value) for item in missing if item.key in puts)
        with written.bar(len(puts), max(records, key=lambda record: len(record.value))) as progress:
            for batch in batches(puts.values()):
                guards = [compare.mod_revision(next(keys), "=", 0) for _ in batch]
                result = await client.txn().when(*guards).then(*batch).commit(fence=fence)
                if not result.succeeded:
                    raise ConcurrentChangeError("another client created one of the keys")
                last_revision = result.revision
                progress(len(batch))
        return delete, len(puts), last_revision

    with written.reporting_failure():
        delete, count, last_revision = session.run(call)
    fields = {**text_fields("prefix", prefix), "keys": count, "revision": last_revision}
    fields["restored_revision"] = delete.revision - 1
    message = (
        f"restored {keys_text(count)} under {folder!r} that revision {delete.revision} deleted"
    )
    print_outcome(session.form, fields, message, pipe=last_revision)


async def _puts(client: Client, items: list[Item], ttl: float | None) -> dict[bytes, Op]:
    """Return the write for each key. A registration must not return as a permanent key."""
    leases = {item.lease for item in items if ttl is None} - {NO_LEASE}
    ended = {lease for lease in leases if await client.get_lease(lease) is None}
    puts = {}
    for item in items:
        if item.lease not in ended:
            put = put_operation(Record(item.key, item.value, ttl_seconds=ttl))
            puts[item.key] = (
                Op({**put.fields, "lease": item.lease}) if item.lease in leases else put
            )
    if skipped := len(items) - len(puts):
        text = f"{keys_text(skipped)} whose lease has ended; --ttl restores such keys"
        if not puts:
            raise AbsentError(f"nothing to restore but {text}")
        print_note(f"Note: skipping {text}.")
    return puts


async def _find_delete(client: Client, prefix: bytes, revision: int | None) -> _Delete:
    now = (await client.list(prefix, limit=1, keys_only=True)).revision
    if revision is not None and revision > now:
        return _Delete()
    after, until = (0, now) if revision is None else (revision - 1, revision)
    while after < until:
        try:
            return await _latest_delete(client, prefix, after, until)
        except CompactedError as error:
            after = max(after + 1, error.oldest_revision)
    return _Delete()


async def _latest_delete(client: Client, prefix: bytes, after: int, until: int) -> _Delete:
    """Replay the folder's history. An expiry does not hide an earlier delete of permanent keys."""
    latest, largest = _Delete(), (0, 0)  # the number of keys, and the revision
    failure: ClientError | None = None

    def on_status(status: int | ClientError) -> None:
        # If the folder did not change at `until`, only a progress event says that it was reached.
        nonlocal failure
        if isinstance(status, ClientError):
            failure = status
        elif status < until:
            return
        if not end.expired():
            end.reschedule(0)

    watch = client.watch(prefix=prefix, from_revision=after, prev=True)
    watch.on_status = on_status
    with suppress(TimeoutError):
        async with asyncio.timeout(None) as end, watch:
            async for group in watch.groups():
                if group[0].revision > until:
                    break
                items = [event.prev for event in group if event.item is None and event.prev]
                delete = _Delete(group[0].revision, items)
                if items and (latest.may_be_expiry or not delete.may_be_expiry):
                    latest, largest = delete, max(largest, (len(items), delete.revision))
    if failure is not None:
        raise failure
    if largest[1] != latest.revision:
        print_note(
            f"Note: an earlier delete removed {keys_text(largest[0])};"
            f" --revision {largest[1]} undoes that one."
        )
    return latest
