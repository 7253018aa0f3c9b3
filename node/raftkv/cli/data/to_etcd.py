"""`raftkv to-etcd`."""

import os
import secrets
import shutil
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Final

import click

from raftkv.backup import etcd_export
from raftkv.backup.data_directory import opened_store
from raftkv.backup.encryption import Keys
from raftkv.backup.folder import private, publish
from raftkv.backup.restore import RESTORE_ERRORS
from raftkv.backup.source import open_source
from raftkv.cli.data.encryption import keys_option
from raftkv.cli.data.output_names import is_stdout, is_stream, open_stream, refuse_terminal
from raftkv.cli.data.report import reporting_errors
from raftkv.cli.data.restore import restore_source
from raftkv.cli.support.errors import CommandError
from raftkv.cli.support.printing import print_note, print_outcome
from raftkv.cli.support.streams import OutputFormat
from raftkv.node.settings import NodeSettings

_NEXT_STEPS: Final = (
    "Before clients can reach etcd, run `etcdctl user passwd` for each user, and then "
    "`etcdctl auth enable`"
)


@click.command("to-etcd")
@click.argument("source")
@click.argument("file", type=click.Path(dir_okay=False, readable=False))
@keys_option
@click.option(
    "--disable-auth",
    is_flag=True,
    help="Convert a backup that has authentication enabled, although the snapshot cannot have it.",
)
def to_etcd_command(
    source: str, file: str, *, encryption_keys: str | None, disable_auth: bool
) -> None:
    """Convert a backup into an etcd snapshot, for `etcdutl snapshot restore`.

    SOURCE is a backup, or a folder of backups whose newest state is used. The directory of FILE
    needs space for three times the size of the store. If FILE is a pipe or - for standard output,
    the system's temporary directory does.

    Keys keep their revisions and leases, and leases keep their IDs. Users and roles are copied,
    but passwords cannot be. The snapshot is not encrypted.
    """
    if file.endswith("/"):
        raise click.UsageError(f"{file} names a folder; specify a FILE")
    path = None if is_stream(file) else Path(os.path.realpath(file))
    # Restoring replays the archived changes, and moves the revision beyond any later write.
    settings = NodeSettings(name="export", peer_url="", client_url="", version="")
    try:
        with reporting_errors(), ExitStack() as stack:
            if path is not None and path.exists():
                raise CommandError(f"{file} exists; choose another FILE")
            keys = Keys(encryption_keys)
            scratch = TemporaryDirectory(dir=path and path.parent, prefix=".raftkv-")
            data = Path(stack.enter_context(scratch))
            opened = open_source(source, None, keys, data.parent)
            with opened.content:
                restored = restore_source(opened, data, settings, secrets.token_hex(16))
            temporary = data / "snapshot.db"
            with opened_store(data) as store, open(temporary, "w+b", opener=private) as target:
                has_authentication = store.users.auth_enabled
                if has_authentication and not disable_auth:
                    raise CommandError(
                        "the backup has authentication enabled, but its passwords cannot be "
                        "copied, so etcd would serve everyone. To convert it anyway, add "
                        f"--disable-auth. {_NEXT_STEPS}"
                    )
                etcd_export.write(store, target)
                if path is None:
                    _copy_to_stream(target, file)
                else:
                    publish(target, temporary, path)
    except RESTORE_ERRORS as error:
        raise CommandError(f"cannot convert {source} into {file}: {error}") from None
    if has_authentication:
        print_note(f"Note: authentication is disabled in the snapshot. {_NEXT_STEPS}")
    if not is_stdout(file):
        summary = f"{file}: {restored.keys} keys at revision {restored.revision}"
        print_outcome(OutputFormat.TABLE, None, summary)


def _copy_to_stream(snapshot: BinaryIO, name: str) -> None:
    snapshot.seek(0)
    with open_stream(name) as stream:
        refuse_terminal(stream, "a snapshot")
        shutil.copyfileobj(snapshot, stream)
        stream.flush()
