"""`raftkv restore` and `new-cluster`: a new cluster out of a backup, or of a member's disk."""

import random
import shutil
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import BinaryIO, Final

import click

from raftkv.backup.restore import RESTORE_ERRORS, restore_file, saved_state, schedule
from raftkv.cli.common import CommandError, Form, Session, client_options, note_unused
from raftkv.cli.printing import print_answer
from raftkv.cli.progress import counted
from raftkv.cli.quantity_types import before_option
from raftkv.client import Client, ClientError
from raftkv.kv.archive import encode_piece
from raftkv.node.settings import NodeSettings
from raftkv.storage.errors import StorageError
from raftkv.storage.identity import decode_identity
from raftkv.storage.layout import IDENTITY

_PIECE_BYTES: Final = 1 << 20


@click.command("restore")
@click.argument("source")
@click.option(
    "--data",
    required=True,
    type=click.Path(file_okay=False, path_type=Path),
    help="The new node's data directory: empty, or not there yet.",
)
@click.option("--id", "name", required=True, help="The new node's name, as in `raftkv node --id`.")
@click.option(
    "--peer-url",
    required=True,
    metavar="HOST:PORT",
    help="Where its peers will find it: its --peer-addr, as others reach it.",
)
@click.option(
    "--client-url",
    required=True,
    metavar="URL",
    help="Where clients will find it: http://HOST:PORT.",
)
@click.option("--cluster-id", help="Of the new cluster; never used before. Default: random.")
@before_option
def restore_command(
    source: str,
    *,
    data: Path,
    name: str,
    peer_url: str,
    client_url: str,
    cluster_id: str | None,
    before_ms: int | None,
) -> None:
    """Make the first node of a NEW cluster out of SOURCE: a backup, or a member's data directory.

    A backup is a file, a URL such as s3://BUCKET/FOLDER/FILE, or - for standard input, which is
    kept beside the data until it is verified. Of a folder that `raftkv backup run` writes to, it is
    the newest verified backup, with all that `raftkv backup follow` has written since; or the state
    of any moment, with --before. `raftkv backups` lists what there is.

    So a cluster comes back of which only copies of its disks are left, or too few members: take
    the directory of the member with the longest log, or a copy of it; no node may use it meanwhile.

    A backup is verified before anything is written. The new cluster has an id of its own, and
    its revisions go on far beyond the backup's, so that nothing a client still holds of the old
    one (ETags, watch positions, fencing tokens) can be mistaken. Keys and values come back;
    leases, locks and history do not.

    Start the node with `raftkv node --id NAME --data DIR ...`, without --peers; grow the cluster
    with `raftkv members add`. Never start nodes of the old cluster beside it under the same names.
    """
    settings = NodeSettings(name=name, peer_url=peer_url, client_url=client_url, version="")
    try:
        with ExitStack() as stack:
            content, place, since = _open(source, before_ms, data, stack)
            cluster_id = cluster_id or f"{random.SystemRandom().getrandbits(128):032x}"
            show = partial(counted, what="restore")
            restored = restore_file(content, data, settings, cluster_id, show, since=since)
    except ValueError as error:
        raise CommandError(f"{source} is no backup that can be restored: {error}") from None
    except RESTORE_ERRORS as error:
        raise CommandError(f"cannot restore {source} into {data}: {error}") from None
    sentence = (
        f"{data}: member {restored.member.id:016x} ({name}) of new cluster {restored.cluster_id}, "
        f"{restored.keys} keys at revision {restored.revision}"
    )
    if place != source:
        sentence += f", from {place}"
    print_answer(Form.TABLE, None, sentence)


def _open(
    source: str, before_ms: int | None, data: Path, stack: ExitStack
) -> tuple[BinaryIO, str, BinaryIO | None]:
    """The backup that ``source`` means, where it is, and what changed since, if that is known."""
    if source == "-":
        note_unused("for one backup", "before_ms")
        return _from_input(data, stack), source, None
    path = Path(source)
    if "://" not in source:
        if not path.exists():
            raise click.BadParameter(f"there is no {source}", param_hint="SOURCE")
        is_member = (path / IDENTITY).exists()
        if is_member or not path.is_dir():
            note_unused("for one backup", "before_ms")
            file = saved_state(path, stack) if is_member else path
            return stack.enter_context(file.open("rb")), source, None
    # Brings a large library along.
    from raftkv.cli.archive import open_source  # noqa: PLC0415

    found = open_source(source, before_ms)
    # All of it is read, and found to be sound, before anything is made.
    since = _temporary(data, stack)
    for piece in found.changes:
        since.write(encode_piece(piece))
    since.seek(0)
    return stack.enter_context(found.content), found.place, since


def _from_input(data: Path, stack: ExitStack) -> BinaryIO:
    """Standard input as a file, since the end of a backup says how to read it."""
    if sys.stdin.isatty():
        raise click.UsageError("nothing is piped in: raftkv restore - ... < FILE")
    copy = _temporary(data, stack)
    shutil.copyfileobj(sys.stdin.buffer, copy, _PIECE_BYTES)
    copy.seek(0)
    return copy


def _temporary(data: Path, stack: ExitStack) -> BinaryIO:
    """A file without a name beside ``data``, where there should be room."""
    data.parent.mkdir(parents=True, exist_ok=True)
    file = TemporaryFile(dir=data.parent, prefix=f"{data.name}-restore-")  # noqa: SIM115
    return stack.enter_context(file)


@click.command("new-cluster")
@click.option(
    "--data",
    required=True,
    envvar="RAFTKV_DATA",
    show_envvar=True,
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="The data directory of the node.",
)
@client_options
def new_cluster_command(session: Session, *, data: Path) -> None:
    """Let this node leave what is left of its cluster, and begin a NEW one with its data.

    For copies of a cluster's disks, and for a cluster that lost too many members to elect a leader.
    The next start of the node does it; the keys stay where they are. As with `restore`, the new
    cluster has an id of its own, revisions jump ahead, and leases, locks and history do not come.

    Take the member with the newest log (`last_log_term`, then `last_log_index` of /v1/status), and
    switch off the others for good. Until the node starts again, removing DATA/new-cluster takes the
    order back.
    """
    try:
        identity = decode_identity((data / IDENTITY).read_bytes())
        if identity.cluster_id is None:
            raise CommandError(f"the node of {data} belongs to no cluster yet")
        leader = _leader_of(session, f"{identity.member_id:016x}")
        if leader is not None:
            raise CommandError(
                f"this node follows {leader}: its cluster is alive. For a second one with the same "
                "data, take a backup and restore it"
            )
        cluster_id = f"{random.SystemRandom().getrandbits(128):032x}"
        schedule(data, cluster_id)
    except StorageError as error:
        raise CommandError(str(error)) from None
    except OSError as error:
        raise CommandError(f"{error.filename}: {error.strerror}") from None
    fields = {"cluster_id": cluster_id, "data": str(data)}
    print_answer(
        session.form, fields, f"ordered: restart the node, and it begins cluster {cluster_id}"
    )


def _leader_of(session: Session, member_id: str) -> str | None:
    """Whom the node with this id follows, or that it leads; None: nobody, or it does not run."""

    async def call(client: Client) -> str | None:
        for endpoint in client.endpoints:
            try:
                status = await client.status(endpoint)
            except ClientError:
                continue
            if status["member_id"] == member_id:
                return str(status["leader_name"]) if status["leader_name"] else None
        return None

    return session.run(call)
