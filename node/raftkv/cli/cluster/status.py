"""`raftkv status`: the state that each node reports."""

from contextlib import suppress
from typing import Final, cast

import click

from raftkv.cli.cluster.upgrade import describe
from raftkv.cli.cluster.view import cause_of
from raftkv.cli.support.errors import CommandError
from raftkv.cli.support.options import client_options
from raftkv.cli.support.printing import one_line, print_fields, print_json, print_rows, print_table
from raftkv.cli.support.session import Session
from raftkv.cli.support.streams import OutputFormat
from raftkv.client import ClientError
from raftkv.client.cluster import ClusterCalls
from raftkv.client.model import JsonObject

_COLUMNS: Final = {
    "name": "node",
    "state": "state",
    "role": "role",
    "term": "term",
    "leader_name": "leader",
    "commit_index": "commit",
    "applied_index": "applied",
    "last_log_index": "log",
    "revision": "revision",
}


@click.command("status")
@client_options
def status_command(session: Session) -> None:
    """Show the role, term, leader and log positions of each node.

    Problems, unhealthy members and an upgrade that is not finalized are listed on standard error.
    Exits with 1 if no node responds.
    """

    async def call(client: ClusterCalls) -> tuple[list[JsonObject], list[JsonObject]]:
        statuses = await session.ask_each(client, client.status)
        if session.form is not OutputFormat.JSON and any(each.get("leader") for each in statuses):
            with suppress(ClientError):  # the statuses are worth showing without it
                return statuses, await _fetch_members(client, statuses)
        return statuses, []

    statuses, members = session.call(ClusterCalls, call)
    header = ("endpoint", *_COLUMNS.values())
    rows = [(status["endpoint"], *(status.get(name) for name in _COLUMNS)) for status in statuses]
    match session.form:
        case OutputFormat.JSON:
            print_json(statuses)
        case OutputFormat.RAW:
            print_rows(rows)
        case OutputFormat.TABLE if len(statuses) > 1:
            print_table(header, list(map(_compact_row, rows, statuses, strict=True)), gap=" ")
        case OutputFormat.TABLE if "error" not in statuses[0]:
            print_fields(header, rows[0])
        case OutputFormat.TABLE:
            pass  # the error is raised below
    if session.form is not OutputFormat.JSON:
        for line in _findings(statuses, members):
            click.echo(one_line(line), err=True)
    if all("error" in status for status in statuses):
        raise CommandError(f"{statuses[0]['error']}{session.hint()}")


def _findings(statuses: list[JsonObject], members: list[JsonObject]) -> list[str]:
    lines = []
    explained = set()
    for status in statuses:
        for problem in cast("list[dict[str, str]]", status.get("problems", [])):
            lines.append(f"{problem['severity'].title()}: {status['name']}: {problem['message']}")
            if problem["severity"] == "error":
                explained.add(status["name"])
    for member in members:
        if member["name"] not in explained and (cause := cause_of(member)):
            state = "unhealthy" if member["healthy"] is False else "not promoted"
            lines.append(f"Warning: {member['name']} is {state}: {cause}")
    upgrades = [cast("JsonObject", each["upgrade"]) for each in statuses if each.get("upgrade")]
    if upgrades and upgrades[0]["state"] != "finalized":
        lines.append(f"Upgrade: {describe(upgrades[0])}")
    return lines


async def _fetch_members(client: ClusterCalls, statuses: list[JsonObject]) -> list[JsonObject]:
    """Return the members as the leader sees them, or else as another node does."""
    responding = [status for status in statuses if "role" in status]
    endpoint = str(max(responding, key=lambda status: status["role"] == "leader")["endpoint"])
    return cast("list[JsonObject]", (await client.cluster(endpoint))["members"])


def _compact_row(row: tuple[object, ...], status: JsonObject) -> tuple[object, ...]:
    """Shorten a row so that the table fits 80 columns."""
    endpoint = str(status["endpoint"]).removeprefix("http://")
    if "error" in status:
        return (endpoint, None, "no reply", *[""] * (len(row) - 3))
    return (endpoint, *row[1:])
