"""`raftkv history` and `undelete`: the earlier versions of a key or folder."""

from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Final, NamedTuple

import click

from raftkv.cli.keys.undelete_folder import undelete_folder
from raftkv.cli.support.errors import AbsentError, ConditionError
from raftkv.cli.support.options import bytes_of, client_options, fence_option
from raftkv.cli.support.printing import (
    item_fields,
    print_listing,
    print_note,
    print_outcome,
    text_fields,
)
from raftkv.cli.support.quantity_types import duration
from raftkv.cli.support.session import Session
from raftkv.client import NO_LEASE, Client, CompactedError, Fence, Item, Written

# The values that one command holds in memory.
_BYTES_MAX: Final = 64 << 20


class _Version(NamedTuple):
    revision: int
    item: Item | None  # None for a deletion


@click.command("history")
@click.argument("key")
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    default=20,
    show_default=True,
    help="Maximum number of versions.",
)
@client_options
def history_command(session: Session, *, key: str, limit: int) -> None:
    """List the versions and deletions of KEY that the history holds, newest first.

    Exits with 3 if there are none. `raftkv get KEY --revision N` prints one of the values.
    """

    async def call(client: Client) -> list[_Version]:
        found: list[_Version] = []
        size_bytes = 0
        try:
            async with aclosing(_versions(client, bytes_of(key))) as versions:
                async for version in versions:
                    if len(found) == limit or size_bytes > _BYTES_MAX:
                        why = "--limit" if len(found) == limit else "64 MiB"
                        print_note(f"Note: stopped at {why}; there are earlier versions.")
                        break
                    found.append(version)
                    size_bytes += len(version.item.value) if version.item else 0
        except CompactedError as error:
            print_note(f"Note: the history before revision {error.oldest_revision} is compacted.")
        return found

    found = session.run(call)
    if not found:
        raise AbsentError(f"key {key!r} not found in the history")
    fields = [
        {"deleted": item is None, "mod_revision": revision}
        | (item_fields(item) if item else text_fields("key", bytes_of(key)))
        for revision, item in found
    ]
    rows = [
        (revision, item.version, item.value) if item else (revision, "deleted", "")
        for revision, item in found
    ]
    print_listing(session.form, {"versions": fields}, ("revision", "version", "value"), rows)


@click.command("undelete")
@click.argument("key")
@click.option("--ttl", type=duration(), help="Expire the key after this time, such as 30s.")
@click.option(
    "--revision",
    type=click.IntRange(min=1),
    help="For a folder, undo the delete at this revision.  [default: the latest delete]",
)
@fence_option
@client_options
def undelete_command(
    session: Session, *, key: str, ttl: float | None, revision: int | None, fence: Fence | None
) -> None:
    """Recreate a deleted or expired KEY with its last value, without its former lease.

    If KEY ends in a slash, recreate the keys that the latest delete removed from that folder. Keys
    that exist again keep their new values. A leased key returns only if its lease still exists, or
    with --ttl. Searching the history can take 10 s.

    Exits with 3 if the history does not hold the values, and with 4 if the keys exist.
    """
    name = bytes_of(key)

    async def is_lone_key(client: Client) -> bool:
        """Return whether a name such as `a/` was a key that was deleted by itself."""
        with suppress(CompactedError):
            latest = await _latest(client, name)
            if latest is not None and latest.item is None:
                before = await client.count(name, revision=latest.revision - 1)
                return before - await client.count(name, revision=latest.revision) <= 1
        return False

    if key.endswith("/") and (revision is not None or not session.run(is_lone_key)):
        undelete_folder(session, key, revision=revision, ttl=ttl, fence=fence)
        return
    if revision is not None:
        raise click.UsageError("--revision requires a folder: a KEY that ends in a slash")

    async def call(client: Client) -> tuple[Item, Written]:
        last = None
        with suppress(CompactedError):
            latest = await _latest(client, name)
            if latest is not None and latest.item is not None:
                raise ConditionError(f"key {key!r} exists; `raftkv history` lists its values")
            last = None if latest is None else await _before(client, name, latest.revision)
        if last is None:
            raise AbsentError(
                f"key {key!r} never existed, or its history has been compacted;"
                " to restore a folder, end its name with a slash"
            )
        return last, await client.put(
            name, last.value, create_only=True, ttl_seconds=ttl, fence=fence
        )

    last, written = session.run(call)
    if last.lease != NO_LEASE and ttl is None:
        print_note("Note: the key had a lease, and is now permanent; see --ttl.")
    fields = {**text_fields("key", name), "revision": written.revision}
    fields["restored_revision"] = last.mod_revision
    message = f"restored {key!r} from revision {last.mod_revision} at revision {written.revision}"
    print_outcome(session.form, fields, message, pipe=written.revision)


async def _versions(client: Client, key: bytes) -> AsyncGenerator[_Version]:
    """Yield versions, newest first. Raise `CompactedError` if earlier ones are lost."""
    version = await _latest(client, key)
    while version is not None:
        yield version
        if version.item is not None and version.item.version == 1:
            version = await _deletion_before(client, key, version.revision)
        elif item := await _before(client, key, version.revision):
            version = _Version(item.mod_revision, item)
        else:  # created and deleted in one transaction
            return


async def _latest(client: Client, key: bytes) -> _Version | None:
    """Return the key's last change, which a long poll from the beginning reports immediately."""
    change = await client.wait_for_change(key, after=0, wait_seconds=0.001)
    if change is None:
        return None
    # If the deletion is compacted or never happened, the change has the store's revision instead.
    if change.item is None and await _before(client, key, change.revision) is None:
        return None
    return _Version(change.revision, change.item)


async def _before(client: Client, key: bytes, revision: int) -> Item | None:
    return await client.get(key, revision=revision - 1) if revision > 1 else None


async def _deletion_before(client: Client, key: bytes, created_at: int) -> _Version | None:
    """Find the deletion that preceded a key's creation. Only a watch can look for it."""
    start = 0
    while True:
        deletion = None
        try:
            async with client.watch(key=key, from_revision=start) as watch:
                async for event in watch:
                    if event.revision >= created_at:
                        break
                    deletion = _Version(event.revision, None) if event.item is None else None
        except CompactedError as error:
            if not start < error.oldest_revision < created_at:
                raise
            start = error.oldest_revision
        else:
            return deletion
