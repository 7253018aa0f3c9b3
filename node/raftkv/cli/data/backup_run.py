"""`raftkv backup run` and `backup follow`."""

import asyncio
import signal
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final

import click

from raftkv.backup.archiver import Archiver, read_timeline
from raftkv.backup.encryption import Keys
from raftkv.backup.repository import Repository
from raftkv.backup.verify import back_up
from raftkv.cli.data.access_wait import access_wait_option, run_with_access
from raftkv.cli.data.encryption import allow_plain_option, keys_option
from raftkv.cli.data.output_names import (
    URL_START,
)
from raftkv.cli.data.report import report_option, report_result, reporting_errors, write_report
from raftkv.cli.support.options import client_options
from raftkv.cli.support.printing import print_note
from raftkv.cli.support.progress import bar
from raftkv.cli.support.quantity_types import duration
from raftkv.cli.support.session import Session
from raftkv.client import Client
from raftkv.quantities import to_milliseconds
from raftkv.times import format_time


def _check_to(_context: click.Context, _option: object, url: str) -> str:
    """Refuse a URL that was probably not meant as the local directory that it names."""
    if url in ("", "-") or (
        URL_START.match(url) and "://" not in url and not url.startswith("file:")
    ):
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
    if the changes it missed have been compacted. Keep running `raftkv backup run` daily: a restore
    replays all changes since the last backup, and old changes are deleted only by that command's
    --keep.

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
