"""`raftkv export` and `import`. The formats are in `raftkv.interchange`."""

import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import click

from raftkv.cli.data.interchange_input import (
    WriteProgress,
    file_errors,
    format_option,
    input_options,
    keys_text,
    open_input,
)
from raftkv.cli.data.output_names import is_stdout, is_stream, open_stream
from raftkv.cli.support.options import bytes_of, client_options, fence_option, note_unused
from raftkv.cli.support.printing import print_note, print_outcome, printable
from raftkv.cli.support.progress import key_counter
from raftkv.cli.support.session import Session
from raftkv.cli.support.streams import is_terminal
from raftkv.client import AccessError, Client, Fence, UnreachableError
from raftkv.interchange import plans, transfer
from raftkv.interchange.files import open_target, stream_target
from raftkv.interchange.inputs import KeyForm, as_folder
from raftkv.interchange.records import Format, format_of_name, quoted

# Endings of file names that promise no particular format.
_NEUTRAL_SUFFIXES: Final = (".bak", ".dump", ".export", ".out", ".raftkv", ".tmp")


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
@format_option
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

    The name selects the format: .json, .yaml, .toml, .env, .properties, or a trailing / for a
    folder. These store names relative to PREFIX. The default format, raftkv, stores full keys,
    binary data and TTLs.

    Values are text, so YAML, JSON and TOML files have "false" and "80" in quotes.

    \b
        raftkv export --to store.jsonl
        raftkv export config/ --to config.yaml
    """  # noqa: D301 click needs a literal \b
    path, chosen = Path(target), _choose_format(target, file_format)
    target = "-" if is_stdout(target) else target
    if target == "-":
        note_unused("when exporting to standard output; see --format", "form")
        if chosen is Format.DIR:
            raise click.UsageError("--format dir requires --to FOLDER")
    elif not (force or is_stream(target)) and path.is_file():
        raise click.UsageError(f"{path} exists; use --force to replace it")
    strip_prefix = strip_prefix or not chosen.is_dump
    start = as_folder(bytes_of(prefix)) if strip_prefix else bytes_of(prefix)
    with (
        file_errors("cannot export" if target == "-" else f"cannot export to {target}"),
        ExitStack() as stack,
    ):
        if chosen is Format.DIR or not is_stream(target):
            create_writer = stack.enter_context(open_target(path, chosen))
        elif target == "-" and is_terminal():
            create_writer = stream_target(
                lambda data: click.echo(printable(data), nl=False), chosen
            )
        else:
            create_writer = stream_target(stack.enter_context(open_stream(target)).write, chosen)
        is_silent = target == "-" and is_terminal()
        progress = stack.enter_context(key_counter("export", None, is_silent=is_silent))
        result = session.run(
            lambda client: transfer.export_keys(
                client,
                start,
                create_writer,
                progress,
                strip_prefix=strip_prefix,
                has_ttls=chosen is Format.RAFTKV,
                revision=revision or 0,
            )
        )
        sys.stdout.flush()
    if result.leader_keys:
        print_note(f"Note: left out {keys_text(result.leader_keys)} with an election's leader.")
    elif not result.keys:
        print_note(f"Note: no key starts with {quoted(start)}. To write a file, use --to PATH.")
    if result.leased_keys and chosen is not Format.RAFTKV:
        print_note(
            f"Note: the {chosen} format has no TTLs; {keys_text(result.leased_keys)} with a lease"
            " will not expire if imported."
        )
    if target != "-":
        fields = {"keys": result.keys, "revision": result.revision, "format": chosen.value}
        message = f"exported {keys_text(result.keys)} at revision {result.revision} to {target}"
        print_outcome(session.form, fields, message, pipe=result.keys)


def _choose_format(target: str, given: Format | None) -> Format:
    path = Path(target)
    if target.endswith("/") or (target != "-" and path.is_dir()):
        if given not in (None, Format.DIR):
            raise click.UsageError(f"{target} names a folder, but --format {given} needs a file")
        return Format.DIR
    if chosen := given or format_of_name(path):
        return chosen
    if path.suffix[1:2].isalpha() and path.suffix.lower() not in _NEUTRAL_SUFFIXES:
        print_note(
            f"Warning: {path.suffix} is not a known format, so {target} gets the raftkv format:"
            " uncompressed JSON lines. Choose one with --format."
        )
    return Format.RAFTKV


@click.command("import")
@input_options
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
    encoding: str | None,
    key_form: KeyForm | None,
    exclude: tuple[str, ...],
    no_ignore: bool,
    allow_empty: bool,
    dry_run: bool,
    keep_leased: bool,
    fence: Fence | None,
) -> None:
    """Store the keys of a file or folder (- for standard input), overwriting existing values.

    The whole input is validated first, then written in transactions of up to 128 keys. No key is
    deleted. An interrupted import can be run again.

    Dumps of RaftKV, etcd and Consul are detected by their content. Otherwise the name selects the
    format: .json, .yaml, .toml, .env or .properties. On standard input, TOML and .properties need
    --format, as does input that two formats read differently.

    \b
        raftkv import store.jsonl
        raftkv import config.yaml --prefix config/
        consul kv export | raftkv import -
        etcdctl get '' --prefix -w json | raftkv import -
    """  # noqa: D301 click needs a literal \b
    written = WriteProgress()

    async def call(client: Client) -> None:
        try:
            await transfer.check_value_limit(client, records.largest)
            await plans.check_missing_values(client, records)
            await plans.check_ignored_files(client, records, prune=False)
        except (UnreachableError, AccessError) as error:
            if not dry_run:
                raise
            print_note(f"Note: the input was not checked against the cluster: {error}")
        if not dry_run:
            with written.bar(records.keys, records.largest) as progress:
                await transfer.import_keys(client, records, progress, fence)

    with (
        open_input(
            session,
            path,
            prefix=prefix,
            file_format=file_format,
            encoding=encoding,
            key_form=key_form,
            exclude=exclude,
            no_ignore=no_ignore,
            allow_empty=allow_empty,
            keep_leased=keep_leased,
            allow_offline=dry_run,
        ) as records,
        written.reporting_failure(),
    ):
        session.run(call, prefer_leader=not dry_run)
    fields = {"keys": records.keys, "skipped": len(records.leased_keys), "dry_run": dry_run}
    message = f"{'would import' if dry_run else 'imported'} {keys_text(records.keys)}"
    print_outcome(session.form, fields, message, pipe=records.keys)
