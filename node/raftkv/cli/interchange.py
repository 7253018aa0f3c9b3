"""`raftkv export`, `import` and `apply`. The formats are in `raftkv.interchange`."""

import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from difflib import unified_diff
from itertools import islice
from pathlib import Path
from typing import Final

import click

from raftkv.cli.common import (
    CommandError,
    ConditionError,
    OutputFormat,
    Session,
    bytes_of,
    client_options,
    is_terminal,
    note_unused,
)
from raftkv.cli.keys import fence_option
from raftkv.cli.printing import (
    one_line,
    print_json,
    print_note,
    print_outcome,
    printable,
    text_fields,
)
from raftkv.cli.progress import key_counter
from raftkv.client import Client, ClientError, Fence
from raftkv.interchange import transfer
from raftkv.interchange.files import format_of_name, open_source, open_target, stream_target
from raftkv.interchange.records import Format, FormatError, quoted

# difflib takes quadratic time or worse, so larger values are summarized.
_DIFF_LINES_MAX: Final = 2000
_SIGNS: Final = {"create": "+", "update": "~", "delete": "-"}

_format_option = click.option(
    "--format",
    "file_format",
    type=click.Choice([each.value for each in Format]),
    callback=lambda _context, _option, value: value and Format(value),
    help="File format.  [default: detected]",
)
_source_argument = click.argument(
    "path", type=click.Path(exists=True, allow_dash=True, path_type=Path)
)
_prefix_option = click.option(
    "--prefix",
    default="",
    help="Prepend this to every key. A / is added if it ends in a letter or digit.",
)


@click.command("export")
@click.argument("prefix", default="")
@click.option(
    "--to",
    "--file",
    "-f",
    "target",
    metavar="PATH",
    default="-",
    help="File or empty folder to write.  [default: standard output]",
)
@_format_option
@click.option("--strip-prefix", is_flag=True, help="Remove PREFIX from the keys in any format.")
@click.option("--revision", "--rev", type=click.IntRange(min=1), help="Export at this revision.")
@click.option("--force", is_flag=True, help="Replace an existing file.")
@client_options
def export_command(
    session: Session,
    *,
    prefix: str,
    target: str,
    file_format: Format | None,
    strip_prefix: bool,
    revision: int | None,
    force: bool,
) -> None:
    """Write the keys that start with PREFIX (default: all) to a file or folder.

    The name selects the format: .json, .yaml, .env, or a trailing / for a folder. These store
    names relative to PREFIX. The default format, raftkv, stores full keys, binary data and TTLs.

    \b
        raftkv export --to store.jsonl
        raftkv export config/ --to config.yaml
    """  # noqa: D301 click needs a literal \b
    target = "-" if target == "/dev/stdout" else target
    path = Path(target)
    is_folder = target.endswith("/") or (target != "-" and path.is_dir())
    chosen = file_format or (Format.DIR if is_folder else format_of_name(path)) or Format.RAFTKV
    if target == "-":
        note_unused("when exporting to standard output; see --format", "form")
        if chosen is Format.DIR:
            raise click.UsageError("--format dir requires --to FOLDER")
    elif path.is_file() and not force:
        raise click.UsageError(f"{path} exists; use --force to replace it")
    strip_prefix = strip_prefix or not chosen.is_dump
    start = transfer.as_folder(bytes_of(prefix)) if strip_prefix else bytes_of(prefix)
    with (
        _file_errors("cannot export" if target == "-" else f"cannot export to {target}"),
        ExitStack() as stack,
    ):
        if target != "-":
            create_writer = stack.enter_context(open_target(path, chosen))
        elif is_terminal():
            create_writer = stream_target(
                lambda data: click.echo(printable(data), nl=False), chosen
            )
        else:
            create_writer = stream_target(sys.stdout.buffer.write, chosen)
        is_silent = target == "-" and is_terminal()
        progress = stack.enter_context(key_counter("export", None, is_silent=is_silent))
        result = session.run(
            lambda client: transfer.export_keys(
                client,
                start,
                create_writer,
                progress,
                strip_prefix=strip_prefix,
                revision=revision or 0,
            )
        )
        sys.stdout.flush()
    if not result.keys:
        print_note(f"Note: no key starts with {quoted(start)}. To write a file, use --to PATH.")
    if result.leased_keys and chosen is not Format.RAFTKV:
        print_note(
            f"Note: the {chosen} format has no TTLs; {_keys(result.leased_keys)} with a lease"
            " will not expire if imported."
        )
    if target != "-":
        fields = {"keys": result.keys, "revision": result.revision, "format": chosen.value}
        message = f"exported {_keys(result.keys)} at revision {result.revision} to {target}"
        print_outcome(session.form, fields, message, pipe=result.keys)


@click.command("import")
@_source_argument
@_prefix_option
@_format_option
@click.option("--dry-run", is_flag=True, help="Only validate the input and count its keys.")
@click.option(
    "--keep-leased",
    is_flag=True,
    help="Import keys that had a lease with an unknown TTL, as permanent keys.  [default: skip]",
)
@fence_option
@client_options
def import_command(
    session: Session,
    *,
    path: Path,
    prefix: str,
    file_format: Format | None,
    dry_run: bool,
    keep_leased: bool,
    fence: Fence | None,
) -> None:
    """Store the keys of a file or folder (- for standard input), overwriting existing values.

    The whole input is validated first, then written in transactions of up to 128 keys. No key is
    deleted. An interrupted import can be run again.

    \b
        raftkv import store.jsonl
        raftkv import config.yaml --prefix config/
        consul kv export | raftkv import -
        etcdctl get '' --prefix -w json | raftkv import -
    """  # noqa: D301 click needs a literal \b
    with _open_input(path, prefix, file_format, keep_leased=keep_leased) as records:
        if not dry_run:
            _write(
                session,
                records,
                records.keys,
                lambda client, progress: transfer.import_keys(client, records, progress, fence),
            )
    fields = {"keys": records.keys, "skipped": records.skipped_keys, "dry_run": dry_run}
    message = f"{'would import' if dry_run else 'imported'} {_keys(records.keys)}"
    print_outcome(session.form, fields, message, pipe=records.keys)


@click.command("apply")
@click.option("-f", is_flag=True, expose_value=False, help="Ignored; allows `apply -f PATH`.")
@_source_argument
@_prefix_option
@_format_option
@click.option("--prune", is_flag=True, help="Delete the keys under --prefix that are not in PATH.")
@click.option("--dry-run", is_flag=True, help="Show the differences and change nothing.")
@click.option("--atomic", is_flag=True, help="Fail if the changes do not fit one transaction.")
@fence_option
@client_options
def apply_command(
    session: Session,
    *,
    path: Path,
    prefix: str,
    file_format: Format | None,
    prune: bool,
    dry_run: bool,
    atomic: bool,
    fence: Fence | None,
) -> None:
    """Make a prefix match a file or folder, writing only the keys that differ.

    Up to 128 changes and 3 MiB are applied atomically. Larger updates print a note and use several
    transactions. Exits with 4 if another client modifies one of these keys in the meantime.

    \b
        raftkv apply config.yaml --prefix config/ --prune --dry-run
        raftkv apply config.yaml --prefix config/ --prune
    """  # noqa: D301 click needs a literal \b
    if prune and not prefix:
        raise click.UsageError("--prune requires a non-empty --prefix")
    with _open_input(path, prefix, file_format) as records:
        if prune and not records.keys:
            raise CommandError(f"{path} has no keys, so --prune would delete the whole prefix")
        plan = session.run(lambda client: transfer.plan_apply(client, records, prune=prune))
    if len(plan.transactions) > 1:
        reason = f"{len(plan.changes):,} changes need {len(plan.transactions):,} transactions"
        if atomic:
            raise CommandError(f"{reason}, but --atomic allows only one; nothing was changed")
        print_note(f"Note: not atomic: {reason}, and readers can see intermediate states.")
    if plan.changes and not dry_run:
        _write(
            session,
            records,
            len(plan.changes),
            lambda client, progress: transfer.apply_plan(client, plan, progress, fence),
        )
    _print_plan(plan, session.form, dry_run=dry_run)


@contextmanager
def _file_errors(context: str) -> Iterator[None]:
    try:
        yield
    except FormatError as error:
        raise CommandError(f"{context}: {error}") from None
    except OSError as error:
        path = f" ({error.filename})" if error.filename else ""
        raise CommandError(f"{context}: {error.strerror or error}{path}") from None


@contextmanager
def _open_input(
    path: Path, prefix: str, file_format: Format | None, *, keep_leased: bool = False
) -> Iterator[transfer.Input]:
    is_stdin = str(path) == "-"
    if is_stdin and sys.stdin.isatty():
        print_note("Enter the data, then press Ctrl-D on an empty line.")
    with (
        _file_errors("standard input" if is_stdin else str(path)),
        open_source(sys.stdin.buffer if is_stdin else path, file_format) as source,
    ):
        start = transfer.as_folder(bytes_of(prefix))
        records = transfer.Input(source, start, keep_leased=keep_leased)
        if records.skipped_keys:
            print_note(
                f"Note: skipping {_keys(records.skipped_keys)} with a lease of unknown TTL;"
                " `raftkv import --keep-leased` stores such keys permanently."
            )
        if source.format is Format.ETCD and records.keys and not records.largest.value:
            print_note("Note: all values are empty, as in the output of `etcdctl get --keys-only`.")
        if records.flagged_keys:
            print_note(f"Note: dropping the Consul flags of {_keys(records.flagged_keys)}.")
        yield records


def _write(
    session: Session,
    records: transfer.Input,
    total: int,
    write: Callable[[Client, transfer.ProgressCallback], Awaitable[None]],
) -> None:
    """Run ``write`` with a progress bar. If it fails, report how much was written."""
    written = 0

    async def call(client: Client) -> None:
        def progress(count: int) -> None:
            nonlocal written
            written += count
            advance(count)

        try:
            await transfer.check_value_limit(client, records.largest)
        except ClientError as error:
            if error.status != 413:
                raise
            raise CommandError(f"key {quoted(records.largest.key)}: {error}") from None
        await write(client, progress)

    def status() -> str:
        return f"{written:,} of {_keys(total)} confirmed written; it is safe to run this again."

    try:
        with key_counter("write", total) as advance:
            session.run(call, prefer_leader=True)
    except transfer.ConcurrentChangeError as error:
        raise ConditionError(f"{error}\n{status()}") from None
    except CommandError as error:
        raise type(error)(f"{error.message}\n{status()}") from None
    except KeyboardInterrupt:
        print_note(f"Interrupted: {status()}")
        raise SystemExit(130) from None


def _print_plan(plan: transfer.Plan, form: OutputFormat, *, dry_run: bool) -> None:
    """List the changes. Only a dry run shows values, which keeps them out of deployment logs."""
    if form is OutputFormat.JSON:
        changes = [
            {"action": change.action, **text_fields("key", change.record.key)}
            for change in plan.changes
        ]
        print_json(
            {
                "changes": changes,
                "unchanged": plan.unchanged_keys,
                "not_pruned": plan.extra_keys,
                "transactions": len(plan.transactions),
                "dry_run": dry_run,
            }
        )
        return
    for change in plan.changes:
        click.echo(f"{_SIGNS[change.action]} {one_line(change.record.key)}")
        if dry_run:
            for line in _diff(change.old_value, change.record.value):
                click.echo(f"    {line}")
    counts = Counter(change.action for change in plan.changes)
    summary = ", ".join(
        f"{counts[action]:,} {f'to {action}' if dry_run else f'{action}d'}"
        for action in ("create", "update", "delete")
    )
    summary += f", {plan.unchanged_keys:,} unchanged"
    if plan.extra_keys:
        summary += f", {plan.extra_keys:,} not in the input (kept without --prune)"
    click.echo(f"{summary} (dry run)" if dry_run else summary)


def _diff(old: bytes, new: bytes) -> list[str]:
    summary = [f"({len(old):,} bytes -> {len(new):,} bytes)"]
    try:
        before, after = (data.decode().split("\n") if data else [] for data in (old, new))
    except UnicodeDecodeError:
        return summary
    if len(before) + len(after) > _DIFF_LINES_MAX:
        return summary
    lines = [one_line(line) for line in islice(unified_diff(before, after, lineterm=""), 3, None)]
    return ["..." if line.startswith("@@") else line for line in lines]


def _keys(count: int) -> str:
    return f"{count:,} key{'' if count == 1 else 's'}"
