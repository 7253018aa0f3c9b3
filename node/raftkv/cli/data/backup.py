"""`raftkv backup`."""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

import click

from raftkv.backup.download import Downloaded, download
from raftkv.backup.encryption import Keys, has_age_header
from raftkv.backup.folder import make_folder, publish, temporary_file
from raftkv.backup.repository import Repository, plain_refused, standalone_backup_name
from raftkv.cli.data.encryption import allow_plain_option, keys_option
from raftkv.cli.data.output_names import (
    URL_START,
    is_stdout,
    is_stream,
    open_stream,
    refuse_terminal,
)
from raftkv.cli.data.report import reporting_errors
from raftkv.cli.support.errors import CommandError
from raftkv.cli.support.new_names import check_new_name
from raftkv.cli.support.options import client_options, note_unused
from raftkv.cli.support.printing import print_note, print_outcome
from raftkv.cli.support.progress import bar
from raftkv.cli.support.session import Session
from raftkv.cli.support.streams import OutputFormat
from raftkv.client.backup import BackupCalls
from raftkv.interchange.records import format_of_name
from raftkv.times import now_ms

_Save = Callable[[BinaryIO], Downloaded]

_ARCHIVE_SUFFIXES: Final = (".bz2", ".gz", ".tar", ".tgz", ".xz", ".zip", ".zst")


@click.command("backup")
@click.argument("name", metavar="FILE", type=click.Path(readable=False), callback=check_new_name)
@click.option("--force", is_flag=True, help="Replace FILE once the new backup is complete.")
@click.option(
    "--keep",
    type=click.IntRange(min=1),
    metavar="N",
    help="In a directory, delete all but the newest N backups of this cluster.",
)
@click.option(
    "--local",
    is_flag=True,
    help="Save what one member has, even without a leader. It may lack acknowledged writes.",
)
@keys_option
@allow_plain_option
@client_options
def backup_command(
    session: Session,
    *,
    name: str,
    force: bool,
    keep: int | None,
    local: bool,
    encryption_keys: str | None,
    allow_unencrypted: bool,
) -> None:
    """Save a backup of the whole store, at one revision, to FILE (- for standard output).

    FILE appears only once it is on disk and its checksum is verified. A named pipe or a device is
    written through. If FILE is a directory or ends in a slash, each backup gets a new name there,
    so this schedule keeps two weeks:

    \b
        17 3 * * *  raftkv backup /var/backups/raftkv --keep 14

    `raftkv backup run --to URL` also writes to buckets, and verifies the copy with a test restore.
    `raftkv backups` lists backups, and `raftkv restore` creates a cluster from one.
    """  # noqa: D301 - click needs the control character
    if local and len(session.endpoints) > 1:
        raise click.UsageError("--local needs exactly one endpoint: the member to save")
    progress = partial(bar, is_silent=session.form is not OutputFormat.TABLE)

    def save(target: BinaryIO) -> Downloaded:
        return session.call(
            BackupCalls, lambda client: download(client, target, progress, keys, local=local)
        )

    file, removed = Path(name), []
    with reporting_errors():
        keys = Keys(encryption_keys)
        try:
            if is_stream(name):
                note_unused("when no file is written", "force", "keep")
                with open_stream(name) as stream:
                    refuse_terminal(stream, "a backup")
                    saved = save(stream)
            elif URL_START.match(name) and not file.parent.exists():
                raise click.UsageError("to write to a bucket, use raftkv backup run --to URL")
            elif name.endswith("/") or file.is_dir():
                note_unused("in a directory", "force")
                make_folder(file)
                folder = Repository(str(file), keys=keys, allows_plain=allow_unencrypted)
                folder.check_encryption()
                file, saved = _save_in_folder(file, save)
                if keep is not None:
                    removed = folder.prune(file.name, keep)
            else:
                note_unused("for a file", "keep")
                if force and not (keys.is_encrypting or allow_unencrypted) and _is_encrypted(file):
                    raise plain_refused(name)
                saved = _save_as_file(file, save, force=force)
        except OSError as error:
            raise CommandError(f"cannot write {file}: {os.strerror(error.errno or 0)}") from None
    if is_stdout(name):
        return
    size_bytes, revision = saved.size_bytes, saved.revision
    fields: dict[str, object] = {"file": str(file), "size_bytes": size_bytes, "revision": revision}
    summary = f"{file}: {size_bytes} bytes, revision {revision}, checksum verified"
    if removed:
        fields["removed"] = [str(file.parent / each) for each in removed]
        summary += f"; removed {', '.join(removed)}"
    print_outcome(session.form, fields, summary)


def _is_encrypted(file: Path) -> bool:
    with suppress(OSError), file.open("rb") as content:
        return has_age_header(content)
    return False


def _save_in_folder(folder: Path, save: _Save) -> tuple[Path, Downloaded]:
    taken_ms = now_ms()
    with temporary_file(folder / "raftkv") as (path, content):
        saved = save(content)
        file = folder / standalone_backup_name(saved.meta.cluster_id, saved.meta.revision, taken_ms)
        publish(content, path, file)
    return file, saved


def _save_as_file(file: Path, save: _Save, *, force: bool) -> Downloaded:
    if format_of_name(file) or file.suffix.lower() in _ARCHIVE_SUFFIXES:
        print_note(
            f"Warning: despite its name, {file} gets RaftKV's uncompressed binary format."
            " `raftkv export` writes text formats."
        )
    target = Path(os.path.realpath(file))
    with temporary_file(target) as (path, content):
        if target.exists() and not force:
            raise click.UsageError(
                f"{file} exists. Use --force to replace it, or specify a directory to get "
                "a new file each time"
            )
        saved = save(content)
        publish(content, path, target)
    return saved
