"""`raftkv backup`, `backup run` and `backup follow`."""

import asyncio
import os
import re
import signal
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

import click

from raftkv.backup.archiver import Archiver, read_timeline
from raftkv.backup.encryption import Keys, has_age_header
from raftkv.backup.folder import make_folder, publish, temporary_file
from raftkv.backup.repository import Repository, plain_refused, standalone_backup_name
from raftkv.backup.times import format_time, now_ms
from raftkv.backup.verify import Downloaded, back_up, download
from raftkv.cli.data.encryption import allow_plain_option, keys_option
from raftkv.cli.data.output_names import is_stdout, is_stream, open_stream, refuse_terminal
from raftkv.cli.data.report import report_option, report_result, reporting_errors, write_report
from raftkv.cli.support.errors import CommandError
from raftkv.cli.support.new_names import check_new_name
from raftkv.cli.support.options import client_options, note_unused
from raftkv.cli.support.printing import print_note, print_outcome
from raftkv.cli.support.progress import bar
from raftkv.cli.support.quantity_types import duration
from raftkv.cli.support.session import Session
from raftkv.cli.support.streams import OutputFormat
from raftkv.client import AccessError, Client
from raftkv.interchange.records import format_of_name
from raftkv.quantities import to_milliseconds

_Save = Callable[[BinaryIO], Downloaded]

# `Path` collapses the two slashes of a URL.
_URL: Final = re.compile(r"[a-z][a-z0-9]+:/")
_ACCESS_RETRY_SECONDS: Final = 2.0
_ARCHIVE_SUFFIXES: Final = (".bz2", ".gz", ".tar", ".tgz", ".xz", ".zip", ".zst")


def _check_to(_context: click.Context, _option: object, url: str) -> str:
    """Refuse a URL that was probably not meant as the local directory that it names."""
    if url in ("", "-") or (_URL.match(url) and "://" not in url and not url.startswith("file:")):
        raise click.BadParameter(
            f"{url!r} would name the local directory {Path(url).absolute()}. If you mean that, "
            f"write --to ./{url}"
        )
    return url


_to_option: Final = click.option(
    "--to",
    required=True,
    metavar="URL",
    callback=_check_to,
    help="s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER, or a directory.",
)
_scratch_option: Final = click.option(
    "--scratch",
    type=click.Path(exists=True, file_okay=False, writable=True, path_type=Path),
    metavar="DIR",
    help="A directory for the test restore, with free space of three times the backup size."
    "  [default: the system's temporary directory]",
)
access_wait_option: Final = click.option(
    "--access-wait",
    type=duration(),
    default="0s",
    envvar="RAFTKV_ACCESS_WAIT",
    help="How long to retry if access is denied, in case a new grant is still propagating."
    "  [env: RAFTKV_ACCESS_WAIT]",
)


def run_with_access[Result](
    session: Session,
    wait_seconds: float,
    call: Callable[[Client], Awaitable[Result]],
    *,
    fail_fast: bool = False,
) -> Result:
    """Run ``call`` like `Session.run`, but retry it while access is denied."""

    async def retrying(client: Client) -> Result:
        deadline = time.monotonic() + wait_seconds
        while True:
            try:
                return await call(client)
            except AccessError:
                if (remaining := deadline - time.monotonic()) <= 0:
                    raise
            await asyncio.sleep(min(remaining, _ACCESS_RETRY_SECONDS))

    return session.run(retrying, fail_fast=fail_fast)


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
        return session.run(lambda client: download(client, target, progress, keys, local=local))

    file, removed = Path(name), []
    with reporting_errors():
        keys = Keys(encryption_keys)
        try:
            if is_stream(name):
                note_unused("when no file is written", "force", "keep")
                with open_stream(name) as stream:
                    refuse_terminal(stream, "a backup")
                    saved = save(stream)
            elif _URL.match(name) and not file.parent.exists():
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


@click.command("backup run")
@_to_option
@click.option(
    "--keep",
    type=click.IntRange(min=1),
    metavar="N",
    help="Afterward, delete this cluster's backups and archived changes that are older than its"
    " newest N verified backups.  [default: keep all]",
)
@click.option(
    "--keep-for",
    type=duration("1s"),
    help="Afterward, delete files not needed for this retention period, such as 30d. With"
    " --keep, a backup is deleted only if both allow it.",
)
@keys_option
@allow_plain_option
@_scratch_option
@access_wait_option
@report_option
@client_options
def backup_run_command(
    session: Session,
    *,
    to: str,
    keep: int | None,
    keep_for: float | None,
    encryption_keys: str | None,
    allow_unencrypted: bool,
    scratch: Path | None,
    access_wait: float,
    report: Path | None,
) -> None:
    """Back up the whole store to a bucket or directory, and verify the copy.

    The copy is read back and restored, and every key is read. Only then is it marked as verified,
    by a .json file of the same name. Nothing is ever overwritten.

    \b
        17 3 * * *  raftkv backup run --to s3://backups/raftkv --keep 14

    Credentials come from the usual environment variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY,
    AWS_REGION, and AWS_ENDPOINT_URL for a self-hosted store; GOOGLE_APPLICATION_CREDENTIALS;
    AZURE_STORAGE_ACCOUNT_NAME, AZURE_STORAGE_ACCOUNT_KEY. A machine with a cloud identity needs
    none.

    `raftkv backups URL` lists the backups, and `raftkv restore URL` restores the newest.
    `raftkv backup follow` archives every change between them.
    """  # noqa: D301 - click needs the control character
    with reporting_errors(report):
        keys = Keys(encryption_keys)
        repository = Repository(to, create=True, keys=keys, allows_plain=allow_unencrypted)
        take = partial(
            back_up, repository=repository, scratch=scratch, progress=bar, unverified_max=keep
        )
        path, manifest = run_with_access(session, access_wait, take)
        removed = []
        if keep is not None or keep_for is not None:
            removed = repository.prune(
                path, keep, None if keep_for is None else to_milliseconds(keep_for)
            )
        timeline = read_timeline(repository, manifest.cluster_id)
    result = {
        "url": repository.url_of(path),
        "size_bytes": manifest.size_bytes,
        "revision": manifest.revision,
        "keys": manifest.keys,
        "cluster_id": manifest.cluster_id,
        "verified_at": manifest.verified_at,
        "encrypted": keys.is_encrypting,
        "removed": [repository.url_of(each) for each in removed],
    }
    if timeline is not None:
        result["restorable_from"], result["restorable_until"] = map(format_time, timeline.extent)
    summary = (
        f"{result['url']}: {manifest.size_bytes} bytes, {manifest.keys} keys at revision "
        f"{manifest.revision}, {'' if keys.is_encrypting else 'not '}encrypted, "
        "verified by a test restore"
    )
    if removed:
        summary += f"; removed {len(removed)} old"
    report_result(session, report, result, summary)


@click.command("backup follow")
@_to_option
@keys_option
@allow_plain_option
@_scratch_option
@access_wait_option
@report_option
@client_options
def backup_follow_command(
    session: Session,
    *,
    to: str,
    encryption_keys: str | None,
    allow_unencrypted: bool,
    scratch: Path | None,
    access_wait: float,
    report: Path | None,
) -> None:
    """Archive every change alongside the backups, for point-in-time recovery.

    Changes are uploaded within ten seconds. `raftkv restore URL --before TIME` then restores the
    state at any time that `raftkv backups URL` lists. Times are from this machine's clock.

    Run it as a service that restarts on exit; it resumes where it stopped. It takes a new backup
    if the changes it missed have been compacted, and whenever users or roles change. Keep running
    `raftkv backup run` daily: a restore replays all changes since the last backup, and old changes
    are deleted only by that command's --keep.

    After a signal, it exits once it has uploaded every acknowledged write. If the cluster is
    stopping too, it first waits up to 50 s for that. A second signal ends it immediately.

    For credentials, see `raftkv backup run --help`.
    """
    status: dict[str, object] = {}

    def update(fields: Mapping[str, object]) -> None:
        status.update(fields)
        write_report(report, status)

    async def follow(client: Client) -> None:
        stop = asyncio.Event()
        loop = asyncio.get_running_loop()

        def on_signal(number: int) -> None:
            stop.set()
            loop.remove_signal_handler(number)  # a second signal interrupts the final upload

        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, on_signal, number)
        await archiver.run(client, stop, session.connect_seconds)

    with reporting_errors(report, status):
        keys = Keys(encryption_keys)
        repository = Repository(to, create=True, keys=keys, allows_plain=allow_unencrypted)
        archiver = Archiver(repository, scratch, print_note, update)
        # A call that waits for a node would delay the upload of the last changes.
        run_with_access(session, access_wait, follow, fail_fast=True)
