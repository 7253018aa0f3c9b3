"""`raftkv restore run`."""

import asyncio
from pathlib import Path
from typing import Any

import click

from raftkv.backup import upload
from raftkv.backup.encryption import Keys
from raftkv.backup.errors import BackupError, NoBackupError
from raftkv.backup.source import Source, find_latest, find_newer, open_source
from raftkv.cli.data.access_wait import access_wait_option, run_with_access
from raftkv.cli.data.encryption import keys_option
from raftkv.cli.data.report import report_option, report_result, reporting_errors
from raftkv.cli.data.restore import (
    before_option,
    cluster_id_option,
    print_notes,
    skip_hash_check_option,
    with_checksum,
)
from raftkv.cli.support.options import client_options
from raftkv.cli.support.printing import print_note
from raftkv.cli.support.progress import bar
from raftkv.cli.support.session import Session
from raftkv.client import Client
from raftkv.times import format_time


@click.command("restore run")
@click.option(
    "--from",
    "url",
    required=True,
    metavar="URL",
    help="A folder of backups, one backup, or an etcd snapshot.",
)
@cluster_id_option
@before_option
@keys_option
@skip_hash_check_option
@click.option(
    "--if-present",
    is_flag=True,
    help="If the folder is missing or has no backups at all, succeed without restoring.",
)
@click.option(
    "--discard-newer",
    metavar="CLUSTER",
    help="Restore even though CLUSTER, a successor of the source, has newer backups.",
)
@click.option(
    "--backups-to",
    metavar="URL",
    envvar="RAFTKV_BACKUPS_TO",
    help="Also check for newer backups in this folder.  [env: RAFTKV_BACKUPS_TO]",
)
@access_wait_option
@report_option
@client_options
def restore_run_command(
    session: Session,
    *,
    url: str,
    cluster_id: str,
    before_ms: int | None,
    encryption_keys: str | None,
    skip_hash_check: bool,
    if_present: bool,
    discard_newer: str | None,
    backups_to: str | None,
    access_wait: float,
    report: Path | None,
) -> None:
    """Create a NEW cluster from a backup, on a running, uninitialized node.

    --endpoint is the node's address; use its --admin-addr if it has one. The node exits after
    receiving the backup and must be restarted. It is then the only member; add others with
    `raftkv members add`. If you can access the node's disk, `raftkv restore` is simpler.

    This command often runs unattended, with options left over from an earlier recovery. It
    therefore fails if a cluster was already restored from this source and has its own backups,
    unless --discard-newer names that cluster.

    An encrypted backup is decrypted into the system's temporary directory, which needs space for
    it. For credentials, see `raftkv backup run --help`.
    """

    async def call(client: Client) -> dict[str, Any]:
        result: dict[str, Any] = {"restored": True, "cluster_id": cluster_id, "url": url}
        status = await session.retrying(lambda: client.status(client.endpoints[0]))
        current = upload.cluster_id_of(status)
        if current not in (None, cluster_id):
            raise BackupError(f"the node belongs to cluster {current}; its data is unchanged")
        if current is None:
            try:
                source = await asyncio.to_thread(
                    _select, url, before_ms, keys, backups_to, discard_newer
                )
            except NoBackupError:
                if if_present:
                    return {"restored": False}
                raise
            if skip_hash_check:
                source = await asyncio.to_thread(with_checksum, source, None)
            with source.content:
                await upload.send(client, source, cluster_id, bar)
            print_notes(source)
            result |= {"url": source.url, "source_cluster_id": source.cluster_id}
            if source.revision is not None:
                result["source_revision"] = source.revision
            if source.at_ms is not None:
                result["restored_to"] = format_time(source.at_ms)
        print_note("Waiting for the node to restart with the backup")
        await upload.wait_for_cluster(client, cluster_id)
        return result

    with reporting_errors(report):
        keys = Keys(encryption_keys)
        result = run_with_access(session, access_wait, call)
    summary = f"there is no backup in {url}, so nothing was restored"
    if result["restored"]:
        summary = f"cluster {cluster_id} is serving, restored from {result['url']}"
    report_result(session, report, result, summary)


def _select(
    url: str, before_ms: int | None, keys: Keys, backups_to: str | None, discard_newer: str | None
) -> Source:
    """Open the source, unless using it, or starting empty, would discard other backups."""
    try:
        source = open_source(url, before_ms, keys)
    except NoBackupError as error:
        own = None if backups_to is None else find_latest(backups_to)
        if own is None or own.cluster_id == discard_newer:
            raise
        raise BackupError(
            f"{error}, but there are backups in {own.describe()}. Set --from "
            f"(spec.restore.from) to {backups_to}, or confirm their loss with --discard-newer "
            f"(spec.restore.discardNewer) set to {own.cluster_id}",
            "newer_backups",
        ) from None
    newer = find_newer(source, backups_to)
    if newer is not None and newer.cluster_id != discard_newer:
        source.content.close()
        raise BackupError(
            f"this restore would discard the newer data in {newer.describe()}. Restore the "
            "newest state instead, or confirm the loss with --discard-newer "
            f"(spec.restore.discardNewer) set to {newer.cluster_id}",
            "newer_backups",
        )
    return source
