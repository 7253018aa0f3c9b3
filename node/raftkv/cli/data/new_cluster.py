"""`raftkv new-cluster`."""

import secrets
from pathlib import Path

import click

from raftkv.backup.in_place import schedule
from raftkv.cli.support.errors import CommandError
from raftkv.cli.support.options import client_options
from raftkv.cli.support.printing import print_outcome
from raftkv.cli.support.session import Session
from raftkv.client import Client, ClientError
from raftkv.files.ownership import keeping_owner
from raftkv.storage.errors import StorageError
from raftkv.storage.identity import decode_identity
from raftkv.storage.layout import IDENTITY


@click.command("new-cluster")
@click.option(
    "--data",
    required=True,
    envvar="RAFTKV_DATA",
    show_envvar=True,
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="The node's data directory.",
)
@client_options
def new_cluster_command(session: Session, *, data: Path) -> None:
    """Make this node leave its failed cluster and start a NEW one with its data.

    Use this when too many members are lost to elect a leader, or to recover from disk copies. It
    takes effect at the node's next start and cannot be undone afterward; until then, deleting
    DATA/new-cluster cancels it. The result is the same as with `raftkv restore`, which does not
    modify this directory.

    Choose the member with the highest `last_log_term` in /v1/status, and among those the highest
    `last_log_index`. Shut the others down, and keep their disks until you have checked the result.
    """
    try:
        identity = decode_identity((data / IDENTITY).read_bytes())
        if identity.cluster_id is None:
            raise CommandError(f"the node in {data} is not in a cluster yet")
        leader = _leader_of(session, f"{identity.member_id:016x}")
        if leader is not None:
            raise CommandError(
                f"this node's leader is {leader}, so its cluster is alive. To create a cluster "
                "with the same data, take a backup and restore it"
            )
        cluster_id = secrets.token_hex(16)
        with keeping_owner(data):
            schedule(data, cluster_id)
    except StorageError as error:
        raise CommandError(str(error)) from None
    except OSError as error:
        raise CommandError(f"{error.filename}: {error.strerror}") from None
    fields = {"cluster_id": cluster_id, "data": str(data)}
    print_outcome(session.form, fields, f"restart the node to create cluster {cluster_id}")


def _leader_of(session: Session, member_id: str) -> str | None:
    """Return the name of a member's leader, or None if it has none or is not running."""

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
