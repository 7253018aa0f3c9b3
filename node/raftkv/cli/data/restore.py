"""`raftkv restore`."""

__lazy_modules__ = ["raftkv.backup.data_directory"]

import errno
import secrets
import shutil
import sys
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryFile
from typing import BinaryIO, Final

import click

from raftkv.backup import etcd_files
from raftkv.backup.data_directory import restore_member
from raftkv.backup.encryption import Keys
from raftkv.backup.restore import (
    RESTORE_ERRORS,
    Restored,
    restore_file,
)
from raftkv.backup.source import Source, find_newer, open_file, open_source
from raftkv.cli.data.encryption import keys_option
from raftkv.cli.data.report import reporting_errors
from raftkv.cli.support.errors import CommandError
from raftkv.cli.support.printing import print_note, print_outcome
from raftkv.cli.support.progress import bar
from raftkv.cli.support.streams import OutputFormat
from raftkv.files.ownership import keeping_owner
from raftkv.node.settings import NodeSettings
from raftkv.storage.errors import CorruptionError, SnapshotRefusedError
from raftkv.storage.layout import IDENTITY
from raftkv.times import parse_time


def _parse_before(_context: click.Context, _option: object, text: str | None) -> int | None:
    try:
        return None if text is None else parse_time(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


before_option: Final = click.option(
    "--before",
    "before_ms",
    metavar="TIME",
    callback=_parse_before,
    help="Restore the state at this time, such as 2026-12-18T03:17:00Z. `raftkv backups` lists the"
    " possible times.  [default: the newest state]",
)
cluster_id_option: Final = click.option(
    "--cluster-id",
    callback=lambda _context, _option, value: value or secrets.token_hex(16),
    help="ID of the new cluster; must not have been used before.  [default: random]",
)
skip_hash_check_option: Final = click.option(
    "--skip-hash-check",
    is_flag=True,
    help="Accept a copy of etcd's member/snap/db. It has no checksum, so damage can go unnoticed,"
    " and it can lack that member's last writes.",
)


@click.command("restore")
@click.argument("source")
@click.option(
    "--data",
    required=True,
    type=click.Path(file_okay=False, path_type=Path),
    help="The new node's data directory, which must be empty or missing.",
)
@click.option("--id", "name", required=True, help="The new node's name, as in `raftkv node --id`.")
@click.option(
    "--peer-url",
    required=True,
    metavar="HOST:PORT",
    help="The address that other nodes will use to reach the node's --peer-addr.",
)
@click.option(
    "--client-url",
    required=True,
    metavar="URL",
    help="The address that clients will use to reach the node: http://HOST:PORT.",
)
@cluster_id_option
@before_option
@keys_option
@skip_hash_check_option
def restore_command(
    source: str,
    *,
    data: Path,
    name: str,
    peer_url: str,
    client_url: str,
    cluster_id: str,
    before_ms: int | None,
    encryption_keys: str | None,
    skip_hash_check: bool,
) -> None:
    """Create the first node of a NEW cluster from a backup, etcd snapshot or data directory.

    SOURCE is not modified. It can be:

    \b
    - a backup or an etcd snapshot: a file, a URL, or - for standard input.
      An etcd snapshot may be compressed with zip or gzip;
    - a folder of backups: its newest state is restored, or the one at --before;
    - a stopped member's data directory, or a copy of it. Choose the member whose
      last log entry has the highest term, and among those the highest index.
      A longer log with a lower term can lack committed writes;
    - the file in a damaged directory's snapshots/, which lacks the later writes.

    The new cluster has a new ID and much higher revisions, so no old ETag, watch position or
    fencing token is valid. Leases and locks restart with their full TTL. History is restored only
    from an etcd snapshot, so that etcd's watchers can resume.

    If root runs this, the files get the owner of --data, or of its parent if it is missing.

    Start the node with `raftkv node --id NAME --data DIR ...`, without --peers, and add members
    with `raftkv members add`. Never start nodes of the old cluster under the same names.
    """  # noqa: D301 - click needs the control character
    settings = NodeSettings(name=name, peer_url=peer_url, client_url=client_url, version="")
    path, origin = Path(source), ""
    if source != "-" and "://" not in source:
        try:
            path.stat()
        except OSError as error:
            why = (
                "does not exist"
                if error.errno == errno.ENOENT
                else f"is unusable: {error.strerror}"
            )
            raise click.BadParameter(f"{source} {why}", param_hint="SOURCE") from None
    is_member = "://" not in source and (path / IDENTITY).exists()
    if is_member and data.resolve().is_relative_to(path.resolve()):
        raise click.BadParameter(f"the directory must be outside {source}", param_hint="--data")
    if before_ms is not None and (source == "-" or is_member or path.is_file()):
        raise click.UsageError(
            f"{source} holds a single state. Leave out --before to restore it, or name a folder "
            "of backups"
        )
    try:
        with reporting_errors(), keeping_owner(data), ExitStack() as stack:
            keys = Keys(encryption_keys)
            if is_member:
                restored = restore_member(path, data, settings, cluster_id)
            else:
                # On the volume of the data, which may be the only one that is large or writable.
                scratch = next(each for each in (data, *data.parents) if each.is_dir())
                if source == "-":
                    opened = open_file(_read_stdin(data), source, keys, scratch)
                else:
                    opened = open_source(source, before_ms, keys, scratch)
                if skip_hash_check:
                    data.parent.mkdir(parents=True, exist_ok=True)
                    opened = with_checksum(opened, data.parent)
                stack.enter_context(opened.content)
                restored = restore_source(opened, data, settings, cluster_id)
                origin = "" if opened.url == source else f", from {opened.url}"
    except RESTORE_ERRORS as error:
        raise CommandError(f"cannot restore {source} into {data}: {error}") from None
    summary = (
        f"{data}: member {restored.member.id:016x} ({name}) of new cluster {restored.cluster_id}, "
        f"{restored.keys} keys at revision {restored.revision}{origin}"
    )
    print_outcome(OutputFormat.TABLE, None, summary)


def restore_source(source: Source, data: Path, settings: NodeSettings, cluster_id: str) -> Restored:
    if (newer := find_newer(source)) is not None:
        print_note(f"Note: this does not include the newer data in {newer.describe()}")
    segments = None if source.at_ms is None else source.segments
    try:
        restored = restore_file(source.content, data, settings, cluster_id, bar, segments=segments)
    except CorruptionError as error:  # its advice is for a member, not for a backup
        raise source.unusable(error.reason) from None
    except (ValueError, SnapshotRefusedError) as error:
        raise source.unusable(error) from None
    print_notes(source)
    return restored


def print_notes(source: Source) -> None:
    for note in source.notes:
        print_note(f"Note: {note}")


def with_checksum(source: Source, scratch: Path | None) -> Source:
    """Replace an etcd database that may have no checksum with a temporary copy that has one."""
    if not etcd_files.is_snapshot(source.content):
        return source
    try:
        with source.content:
            return open_file(etcd_files.with_checksum(source.content, scratch), source.url)
    except (ValueError, OSError) as error:
        raise source.unusable(error) from None


def _read_stdin(data: Path) -> BinaryIO:
    """Spool standard input next to ``data``, because a backup is read from both ends."""
    if sys.stdin.isatty():
        raise click.UsageError("standard input is a terminal; use raftkv restore - ... < FILE")
    data.parent.mkdir(parents=True, exist_ok=True)
    copy = TemporaryFile(dir=data.parent, prefix=f"{data.name}-restore-")  # noqa: SIM115
    shutil.copyfileobj(sys.stdin.buffer, copy)
    return copy
