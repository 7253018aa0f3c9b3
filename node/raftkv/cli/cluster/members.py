"""`raftkv members` and `raftkv transfer`: membership changes and leadership transfer."""

import re
from collections.abc import Callable, Coroutine
from typing import Any

import click

from raftkv.cli.support.errors import AbsentError, CommandError
from raftkv.cli.support.guesses import Forgiving
from raftkv.cli.support.options import client_options
from raftkv.cli.support.printing import (
    print_json,
    print_note,
    print_outcome,
    print_rows,
    print_table,
)
from raftkv.cli.support.session import Session
from raftkv.cli.support.streams import OutputFormat
from raftkv.client import Member
from raftkv.client.cluster import ClusterCalls
from raftkv.client.model import JsonObject

_ID = re.compile(r"[0-9a-f]{16}")

_if_config = click.option(
    "--if-config",
    "config_index",
    type=click.IntRange(min=0),
    metavar="INDEX",
    help="Require this configuration index (`config_index` in `raftkv members list -o json`);"
    " otherwise exit with 4.",
)


@click.group("members", cls=Forgiving)
def members_group() -> None:
    """List and change the members of the cluster.

    A new node joins as a learner, which replicates the log but does not vote. Once it has caught
    up, promote it or use it to replace a failed voter. Changes are made one at a time, and unsafe
    ones are rejected.

    \b
        raftkv members list
        raftkv members add 4d1c...e7 --name n4 --peer-url 10.0.0.4:7401 \\
            --client-url http://10.0.0.4:7400
        raftkv members replace n2 --by n4

    MEMBER is a name or an ID.
    """  # noqa: D301 click needs a literal \b


@members_group.command("list")
@client_options
def list_command(session: Session) -> None:
    """List the members. Only the leader reports replication lag."""

    async def call(client: ClusterCalls) -> JsonObject:
        return await client.cluster()

    async def find(client: ClusterCalls) -> list[Member]:
        return await client.members()

    if session.form is OutputFormat.JSON:
        print_json(session.call(ClusterCalls, call))
        return
    members = session.call(ClusterCalls, find)
    rows: list[tuple[object, ...]] = [
        (
            member.name,
            member.id,
            member.role if member.voter else "learner",
            member.match_index,
            member.lag_entries,
            member.healthy,
            member.client_url,
            member.peer_url,
        )
        for member in members
    ]
    if session.form is OutputFormat.RAW:
        print_rows(rows)
    else:
        print_table(("name", "id", "role", "match", "lag", "healthy", "clients", "peers"), rows)
    if any(member.healthy is None for member in members):
        print_note(
            "Note: only the leader knows the progress and health of the other members, and it is "
            "unreachable or refuses this client. `raftkv top` shows them from any member."
        )


@members_group.command("add")
@click.argument("member_id", metavar="ID")
@click.option("--name", required=True, help="Member name: letters, digits and . _ -")
@click.option("--peer-url", required=True, metavar="HOST:PORT", help="Address for other nodes.")
@click.option("--client-url", required=True, metavar="URL", help="Address for clients.")
@click.option("--promote", is_flag=True, help="Promote it automatically once it has caught up.")
@_if_config
@client_options
def add_command(
    session: Session,
    *,
    member_id: str,
    name: str,
    peer_url: str,
    client_url: str,
    promote: bool,
    config_index: int | None,
) -> None:
    """Add the node with this ID as a learner.

    Start the node first, without --peers and with a new --data directory. ID is the `member_id`
    shown by `raftkv status --endpoint NODE_URL -o json`.
    """

    async def call(client: ClusterCalls) -> JsonObject:
        return await client.add_member(
            member_id,
            name=name,
            peer_url=peer_url,
            client_url=client_url,
            promote=promote,
            config_index=config_index,
        )

    _print_change(session, call, f"added {name} as a learner")


@members_group.command("promote")
@click.argument("member")
@_if_config
@client_options
def promote_command(session: Session, *, member: str, config_index: int | None) -> None:
    """Promote an up-to-date learner to a voter."""

    async def call(client: ClusterCalls) -> JsonObject:
        return await client.promote_member(
            await _resolve_id(client, member), config_index=config_index
        )

    _print_change(session, call, f"promoted {member}")


@members_group.command("replace")
@click.argument("member")
@click.option("--by", "--with", required=True, metavar="LEARNER", help="The replacement.")
@_if_config
@client_options
def replace_command(session: Session, *, member: str, by: str, config_index: int | None) -> None:
    """Atomically replace a voter with a learner. The old member is removed."""

    async def call(client: ClusterCalls) -> JsonObject:
        old, new = await _resolve_id(client, member), await _resolve_id(client, by)
        return await client.replace_member(old, by=new, config_index=config_index)

    _print_change(session, call, f"replaced {member} with {by}")


@members_group.command("remove")
@click.argument("member")
@_if_config
@client_options
def remove_command(session: Session, *, member: str, config_index: int | None) -> None:
    """Remove a member from the cluster.

    Do not remove one that is only down for a while: `raftkv members add` refuses a removed ID, so
    the node would need an empty --data directory, which gives it a new ID. If it still has its
    data, the HTTP API can add the old ID again, with `"rejoin": true`.
    """

    async def call(client: ClusterCalls) -> JsonObject:
        return await client.remove_member(
            await _resolve_id(client, member), config_index=config_index
        )

    _print_change(session, call, f"removed {member}")


@click.command("transfer")
@click.argument("member", required=False)
@client_options
def transfer_command(session: Session, *, member: str | None) -> None:
    """Transfer leadership to MEMBER (name or ID; default: the most up-to-date voter)."""

    async def call(client: ClusterCalls) -> JsonObject:
        return await client.transfer_leader(
            None if member is None else await _resolve_id(client, member)
        )

    _print_change(session, call, "leadership transferred")


async def _resolve_id(client: ClusterCalls, member: str) -> str:
    """Resolve a member name or ID to an ID, rejecting ambiguous names."""
    if _ID.fullmatch(member):
        return member
    matches = [each for each in await client.members() if each.name == member]
    if not matches:
        raise AbsentError(f"member {member!r} not found; see `raftkv members list`")
    if len(matches) > 1:
        ids = ", ".join(each.id for each in matches)
        raise CommandError(f"several members are named {member!r}; specify one of the IDs {ids}")
    return matches[0].id


def _print_change(
    session: Session, call: Callable[[ClusterCalls], Coroutine[Any, Any, JsonObject]], done: str
) -> None:
    print_outcome(session.form, session.call(ClusterCalls, call), done)
