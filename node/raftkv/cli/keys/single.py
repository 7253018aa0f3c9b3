"""Single-key commands: `raftkv put`, `get`, `del`, `append` and `incr`."""

import os
import re
import shlex
import sys
from contextlib import suppress
from typing import Final, Literal

import click

from raftkv.cli.keys.options import (
    READ_OPTIONS,
    WRITE_OPTIONS,
    key_or_prefix,
    prefix_option,
)
from raftkv.cli.support.errors import AbsentError, CommandError
from raftkv.cli.support.guesses import ValueCommand, wildcard_hint
from raftkv.cli.support.options import (
    bytes_of,
    client_options,
    with_options,
)
from raftkv.cli.support.printing import (
    item_fields,
    print_fields,
    print_json,
    print_note,
    print_outcome,
    print_raw,
    print_value,
    printable,
    text_fields,
)
from raftkv.cli.support.quantity_types import duration
from raftkv.cli.support.session import Session
from raftkv.cli.support.streams import OutputFormat, read_input
from raftkv.client import NO_LEASE, Consistency, Deleted, Fence, Item, Written
from raftkv.client.keys import KeyCalls
from raftkv.client.ranges import RangeCalls

IfMatch = int | Literal["*"]


def _if_match(value: str | None) -> IfMatch | None:
    if value is None or value == "*":
        return value  # type: ignore[return-value]
    if not (value.isascii() and value.isdigit() and int(value) > 0):
        raise click.BadParameter(f"{value!r} is neither a revision nor *")
    return int(value)


_FILE_NAME: Final = re.compile(r"^@(-|\S*/\S*|\S*\.\w+)$")

_key = click.argument("key")
_value = click.argument("value", required=False)
_prev = click.option(
    "--prev",
    "--prev-kv",
    "prev",
    is_flag=True,
    help="Also print the previous value; with -o raw, print only that.",
)

_if_match_option = click.option(
    "--if-match",
    metavar="REVISION",
    callback=lambda _context, _option, value: _if_match(value),
    help="Write only if the key was last modified at this revision (see `raftkv get -o json`),"
    " or with *, if it exists; otherwise exit with 4.",
)


@click.command("put", cls=ValueCommand)
@_key
@_value
@click.option("--ttl", type=duration(), help="Expire the key after this time, such as 30s.")
@click.option("--lease", metavar="ID", help="Attach the key to this lease.")
@_if_match_option
@click.option(
    "--create-only",
    "--if-none-match",
    is_flag=True,
    help="Write only if the key does not exist; otherwise exit with 4.",
)
@_prev
@with_options(WRITE_OPTIONS)
@client_options
def put_command(
    session: Session,
    *,
    key: str,
    value: str | None,
    ttl: float | None,
    lease: str | None,
    if_match: IfMatch | None,
    create_only: bool,
    prev: bool,
    fence: Fence | None,
    idempotency_key: str | None,
) -> None:
    """Store VALUE under KEY.

    If VALUE is omitted or "-", the value is read from standard input, byte for byte.
    """
    if create_only and if_match is not None:
        raise click.UsageError("--create-only and --if-match are mutually exclusive")
    if ttl is not None and lease is not None:
        raise click.UsageError("--ttl and --lease are mutually exclusive")
    if value is None and "=" in key and not sys.stdin.isatty():
        print_note(f"Note: reading the value from standard input.{_equals_hint(key)}")
    data = _value_bytes(key, value)

    async def call(client: KeyCalls) -> Written:
        return await client.put(
            bytes_of(key),
            data,
            if_match=if_match,
            create_only=create_only,
            prev=prev,
            ttl_seconds=ttl,
            lease=lease,
            fence=fence,
            idempotency_key=idempotency_key,
        )

    _print_written(key, session.call(KeyCalls, call), session.form, with_prev=prev)


@click.command("append", cls=ValueCommand)
@_key
@_value
@_if_match_option
@_prev
@with_options(WRITE_OPTIONS)
@client_options
def append_command(
    session: Session,
    *,
    key: str,
    value: str | None,
    if_match: IfMatch | None,
    prev: bool,
    fence: Fence | None,
    idempotency_key: str | None,
) -> None:
    """Append VALUE to the value of KEY, creating the key if necessary.

    If VALUE is omitted or "-", it is read from standard input, byte for byte.
    """
    data = _value_bytes(key, value)

    async def call(client: KeyCalls) -> Written:
        return await client.append(
            bytes_of(key),
            data,
            if_match=if_match,
            prev=prev,
            fence=fence,
            idempotency_key=idempotency_key,
        )

    _print_written(key, session.call(KeyCalls, call), session.form, with_prev=prev)


@click.command("get")
@_key
@click.option("--details", is_flag=True, help="Also print revisions, lease and remaining TTL.")
@with_options(READ_OPTIONS)
@client_options
def get_command(
    session: Session,
    *,
    key: str,
    details: bool,
    consistency: Consistency,
    max_stale: float | None,
    min_revision: int | None,
    revision: int | None,
) -> None:
    """Print the value of KEY; exit with 3 if it does not exist.

    A pipe or file receives exactly the bytes of the value. On a terminal, control characters are
    escaped.
    """

    async def call(client: KeyCalls) -> Item | None:
        return await client.get(
            bytes_of(key),
            consistency=consistency,
            max_stale_seconds=max_stale,
            min_revision=min_revision or 0,
            revision=revision or 0,
        )

    item = session.call(KeyCalls, call)
    if item is None:
        raise AbsentError(f"key {key!r} not found{wildcard_hint(key)}")
    seconds_left = _seconds_left(session, item) if details else None
    if session.form is OutputFormat.JSON:
        fields = item_fields(item) | {"revision": item.revision}
        if details:
            fields["expires_in_seconds"] = seconds_left
        print_json(fields)
    elif details:
        _print_details(item, seconds_left)
    elif session.form is OutputFormat.RAW:
        print_raw(item.value)
    else:
        print_value(item.value)


def _seconds_left(session: Session, item: Item) -> float | None:
    """Return the remaining TTL of the key's lease, or None if it has none or it is unknown."""
    if item.lease == NO_LEASE:
        return None
    with suppress(CommandError):  # the token may grant access to the key but not to its lease
        lease = session.run(lambda client: client.get_lease(item.lease))
        return None if lease is None else lease.remaining_seconds
    return None


def _print_details(item: Item, seconds_left: float | None) -> None:
    fields: dict[str, object] = {
        "key": item.key,
        "revision": item.mod_revision,
        "created at": item.create_revision,
        "version": item.version,
    }
    if item.lease != NO_LEASE:
        fields["lease"] = item.lease
        fields["expires in"] = None if seconds_left is None else f"{seconds_left:g} s"
    print_fields(tuple(fields), tuple(fields.values()))
    click.echo()
    print_value(item.value)


@click.command("incr")
@_key
@click.option("--by", type=int, default=1, show_default=True, metavar="N", help="Amount to add.")
@click.option(
    "--ttl",
    type=duration(),
    help="If this creates the key, expire it after this time, such as 60s. Later increments do not"
    " extend it.",
)
@_if_match_option
@with_options(WRITE_OPTIONS)
@client_options
def incr_command(
    session: Session,
    *,
    key: str,
    by: int,
    ttl: float | None,
    if_match: IfMatch | None,
    fence: Fence | None,
    idempotency_key: str | None,
) -> None:
    """Increment the integer stored at KEY (0 if absent) and print the result."""

    async def call(client: KeyCalls) -> int:
        return await client.increment(
            bytes_of(key),
            by,
            if_match=if_match,
            ttl_seconds=ttl,
            fence=fence,
            idempotency_key=idempotency_key,
        )

    total = session.call(KeyCalls, call)
    fields = {**text_fields("key", bytes_of(key)), "value": total}
    print_outcome(session.form, fields, str(total), pipe=total)


class _DeleteCalls(KeyCalls, RangeCalls):
    """The calls that delete a key or a prefix."""


@click.command("del")
@click.argument("key", required=False)
@prefix_option("Delete all keys with this prefix. Without a value, KEY is the prefix.")
@click.option("--all", "all_keys", is_flag=True, help="Delete every key in the store.")
@_if_match_option
@_prev
@with_options(WRITE_OPTIONS)
@client_options
def del_command(
    session: Session,
    *,
    key: str | None,
    prefix: str | None,
    all_keys: bool,
    if_match: IfMatch | None,
    prev: bool,
    fence: Fence | None,
    idempotency_key: str | None,
) -> None:
    """Delete KEY; exit with 3 if it does not exist.

    --prefix and --all delete atomically and do not ask for confirmation.
    """
    key, prefix = key_or_prefix(key, prefix)
    if (key is not None) + bool(prefix) + all_keys != 1:
        raise click.UsageError("specify exactly one of KEY, --prefix and --all")
    if key is None and (if_match is not None or prev):
        raise click.UsageError("--if-match and --prev require a single KEY")

    async def call(client: _DeleteCalls) -> Deleted:
        if key is None:
            return await client.delete_range(
                bytes_of(prefix or ""),
                all_keys=all_keys,
                fence=fence,
                idempotency_key=idempotency_key,
            )
        return await client.delete(
            bytes_of(key),
            if_match=if_match,
            prev=prev,
            fence=fence,
            idempotency_key=idempotency_key,
        )

    deleted = session.call(_DeleteCalls, call)
    _print_deleted(key, deleted, session.form, with_prev=prev)
    if prefix and not deleted.deleted and (hint := wildcard_hint(prefix)):
        print_note(f"Note: no key starts with {prefix!r}{hint}")
    if key is not None and not deleted.deleted:
        raise AbsentError(f"key {key!r} not found{wildcard_hint(key)}")


def _equals_hint(key: str) -> str:
    name, equals, value = key.partition("=")
    if not (name and equals):
        return ""
    return f" {key!r} is the key; did you mean `{shlex.join([name, value])}`?"


def _value_bytes(key: str, value: str | None) -> bytes:
    if value is not None and value != "-":
        # curl and consul treat @FILE as a file name. User names such as @ann get no hint.
        hint = f"To store the content of a file, use `< {shlex.quote(value[1:])}` instead."
        if value.startswith("@") and os.path.isfile(value[1:]):  # noqa: PTH113 - never raises
            raise click.UsageError(
                f"{value!r} would be stored as text, but names a file. {hint}"
                " To store the text, pass - as VALUE and write it to standard input."
            )
        if _FILE_NAME.search(value):
            print_note(f"Note: storing the text {value!r}. {hint}")
        return bytes_of(value)
    if value is None and sys.stdin.isatty():
        raise click.UsageError(
            f"Specify a VALUE, or - to read it from standard input.{_equals_hint(key)}"
        )
    return read_input(sys.stdin.buffer, "the value")


def _print_written(key: str, written: Written, form: OutputFormat, *, with_prev: bool) -> None:
    fields: dict[str, object] = {**text_fields("key", bytes_of(key))}
    fields |= {"revision": written.revision, "version": written.version}
    verb = "created" if written.version == 1 else "stored"
    message = f"{verb} {key!r} at revision {written.revision}"
    _print_change(form, fields, message, written.revision, written.prev, with_prev=with_prev)


def _print_deleted(
    key: str | None, deleted: Deleted, form: OutputFormat, *, with_prev: bool
) -> None:
    fields: dict[str, object] = {"deleted": deleted.deleted, "revision": deleted.revision}
    message = f"deleted {f'{deleted.deleted} keys' if key is None else repr(key)}"
    message += f" at revision {deleted.revision}"
    if key is not None and not deleted.deleted:
        message = ""
    _print_change(form, fields, message, deleted.deleted, deleted.prev, with_prev=with_prev)


def _print_change(
    form: OutputFormat,
    fields: dict[str, object],
    message: str,
    number: int,
    prev: Item | None,
    *,
    with_prev: bool,
) -> None:
    pipe: object = number
    if with_prev:
        fields["prev"] = None if prev is None else item_fields(prev)
        pipe = b"" if prev is None else prev.value
    if prev is not None:
        message += f"\nprevious value: {printable(prev.value)}"
    print_outcome(form, fields, message, pipe=pipe)
