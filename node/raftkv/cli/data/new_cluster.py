"""`raftkv new-cluster`."""

import secrets
from pathlib import Path

import click

from raftkv.backup.in_place import schedule
from raftkv.cli.data.listed_members import listed_members
from raftkv.cli.data.live_cluster import why_alive
from raftkv.cli.support.errors import CommandError
from raftkv.cli.support.options import client_options
from raftkv.cli.support.printing import print_outcome
from raftkv.cli.support.session import Session
from raftkv.files.ownership import keeping_owner
from raftkv.storage.disk import DiskError
from raftkv.storage.errors import StorageError
from raftkv.storage.identity import Identity, decode_identity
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
@click.option(
    "--from-copy",
    is_flag=True,
    envvar="RAFTKV_FROM_COPY",
    show_envvar=True,
    help="DATA is a copy whose node will run at other addresses, so the cluster may be alive.",
)
@client_options
def new_cluster_command(session: Session, *, data: Path, from_copy: bool) -> None:
    """Make this node leave its failed cluster and start a NEW one with its data.

    Use this when too many members are lost to elect a leader, or to recover from disk copies. It
    takes effect at the node's next start and cannot be undone afterward; until then, deleting
    DATA/new-cluster cancels it, and so does a leader that the running node finds. The result is the
    same as with `raftkv restore`, which does not modify this directory.

    Choose the member with the highest `last_log_term` in /v1/status, and among those the highest
    `last_log_index`. Shut the others down, and keep their disks until you have checked the result.

    The command asks the endpoints and the members that DATA lists, and refuses if the cluster has a
    leader, or if it cannot tell without credentials. Those are sent only to the endpoints.
    """
    try:
        identity = decode_identity((data / IDENTITY).read_bytes())
        if identity.cluster_id is None:
            raise CommandError(f"the node in {data} is not in a cluster yet")
        if not from_copy:
            _refuse_live_cluster(session, data, identity)
        cluster_id = secrets.token_hex(16)
        with keeping_owner(data):
            schedule(data, cluster_id)
    except StorageError as error:
        raise CommandError(str(error)) from None
    except DiskError as error:
        raise CommandError(f"{data} cannot be read: {error.reason}") from None
    except OSError as error:
        raise CommandError(f"{error.filename}: {error.strerror}") from None
    fields = {"cluster_id": cluster_id, "data": str(data)}
    print_outcome(session.form, fields, f"restart the node to create cluster {cluster_id}")


def _refuse_live_cluster(session: Session, data: Path, identity: Identity) -> None:
    members = listed_members(data)
    why = session.run(lambda client: why_alive(client, identity, members, session.timeout_seconds))
    if why is not None:
        raise CommandError(f"{why}. If {data} is a copy of a member's directory, add --from-copy")
