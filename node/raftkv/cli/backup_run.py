"""`raftkv backup run`: into a bucket or a folder, and restored before it counts."""

import tempfile
import time
from collections.abc import AsyncIterator, Mapping
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from raftkv.backup.restore import RESTORE_ERRORS, read_all, read_info, restore_file
from raftkv.cli.common import CommandError, Session, client_options
from raftkv.cli.progress import bar, counted
from raftkv.cli.report import report_option, report_result
from raftkv.client import Client
from raftkv.node.settings import NodeSettings
from raftkv.storage.snapshots import decode_header
from raftkv.storage.trailer import HEADER_BYTES

if TYPE_CHECKING:
    from raftkv.cli.backup_store import BackupStore, Manifest


to_option: Final = click.option(
    "--to",
    required=True,
    metavar="URL",
    help="s3://BUCKET/FOLDER, gs://BUCKET/FOLDER, az://CONTAINER/FOLDER, or a folder.",
)
scratch_option: Final = click.option(
    "--scratch",
    type=click.Path(exists=True, file_okay=False, writable=True, path_type=Path),
    metavar="DIR",
    help="Where there is room to restore a backup for a try: three times its size."
    "  [default: the system's directory for temporary files]",
)


@click.command("backup run")
@to_option
@click.option(
    "--keep",
    type=click.IntRange(min=1),
    metavar="N",
    help="Then remove what is older than the newest N verified backups of this cluster."
    "  [default: keep all]",
)
@scratch_option
@report_option
@client_options
def backup_run_command(
    session: Session, *, to: str, keep: int | None, scratch: Path | None, report: Path | None
) -> None:
    """Back up the whole store to a bucket or a folder, and verify the copy.

    The copy is read back, restored for a try, and every key in it is read. Only then it counts as a
    backup: a file of the same name with the end .json says so. Nothing is ever overwritten.

    \b
        17 3 * * *  raftkv backup run --to s3://backups/raftkv --keep 14

    Credentials come from the environment, under the names that the clouds' own tools use:
    AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION, and AWS_ENDPOINT_URL for a store of your
    own; GOOGLE_APPLICATION_CREDENTIALS; AZURE_STORAGE_ACCOUNT_NAME, AZURE_STORAGE_ACCOUNT_KEY. On a
    machine of a cloud that has an identity, none are needed.

    `raftkv backups URL` lists what is there, and `raftkv restore URL` takes the newest. Between two
    backups, `raftkv backup follow` keeps every change.
    """  # noqa: D301 click wants the character
    report_result(session, report, lambda: _run(session, to, keep, scratch), _sentence)


def _sentence(result: Mapping[str, Any]) -> str:
    sentence = (
        f"{result['url']}: {result['size_bytes']} bytes, {result['keys']} keys at revision "
        f"{result['revision']}, restored for a try"
    )
    if result["removed"]:
        sentence += f"; removed {len(result['removed'])} old"
    return sentence


def _run(session: Session, to: str, keep: int | None, scratch: Path | None) -> dict[str, Any]:
    # Brings a large library along, which `raftkv --help` need not wait for.
    from raftkv.cli.backup_store import BackupStore  # noqa: PLC0415

    store = BackupStore(to, create=True)
    path, manifest = back_up(session, store, scratch)
    old = [] if keep is None else store.remove_old(path, keep)
    return {
        "url": store.url_of(path),
        "size_bytes": manifest.size_bytes,
        "revision": manifest.revision,
        "keys": manifest.keys,
        "cluster_id": manifest.cluster_id,
        "verified_at": manifest.verified_at,
        "removed": [store.url_of(each) for each in old],
    }


def back_up(session: Session, store: "BackupStore", scratch: Path | None) -> tuple[str, "Manifest"]:
    """Make a verified backup; its path in the store."""
    path = session.run(partial(_upload, store=store))
    manifest = _verify(store, path, scratch)
    store.put_manifest(path, manifest)
    return path, manifest


async def _upload(client: Client, *, store: "BackupStore") -> str:
    """Let a node's backup flow into the store; its path there."""
    async with client.backup() as backup:
        with bar("upload", backup.size_bytes) as advance:
            pieces = aiter(backup)
            head = b""
            async for piece in pieces:
                head += piece
                if len(head) >= HEADER_BYTES:
                    break
            # Else the backup ended too early, which has been said by now.
            meta, _ = decode_header(head)

            async def all_pieces() -> AsyncIterator[bytes]:
                advance(len(head))
                yield head
                async for piece in pieces:
                    yield piece
                    advance(len(piece))

            return await store.put(meta.cluster_id, meta.revision, all_pieces())


def _verify(store: "BackupStore", path: str, scratch: Path | None) -> "Manifest":
    """Read it back, make a node of it as `raftkv restore` does, and read every key."""
    from raftkv.cli.backup_store import Manifest  # noqa: PLC0415

    settings = NodeSettings(name="try", peer_url="try:1", client_url="http://try", version="")
    try:
        with tempfile.TemporaryDirectory(prefix="raftkv-backup-", dir=scratch) as directory:
            data = Path(directory) / "data"
            with store.open(path) as source:
                info = read_info(source)
                source.seek(0)
                show = partial(counted, what="verify")
                restore_file(source, data, settings, "a try", show)
            keys = read_all(data)
    except (*RESTORE_ERRORS, ValueError) as error:
        raise CommandError(
            f"{store.url_of(path)} was written, but cannot be restored, so it is no backup: {error}"
        ) from None
    return Manifest(
        size_bytes=info.size_bytes,
        digest=info.digest.hex(),
        cluster_id=info.meta.cluster_id,
        revision=info.meta.revision,
        keys=keys,
        version=version("raftkv"),
        verified_at=time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
    )
