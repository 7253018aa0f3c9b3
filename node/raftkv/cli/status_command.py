"""`raftkv status`: what each node says of itself."""

import asyncio
from typing import Final, cast

import click

from raftkv.cli.common import CommandError, Form, Session, client_options
from raftkv.cli.printing import one_line, print_fields, print_json, print_rows, print_table
from raftkv.client import Client, ClientError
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
    """Show role, term, leader and log positions of each node.

    Exits with 1 when no node answers.
    """

    async def call(client: Client) -> list[JsonObject]:
        return await asyncio.gather(
            *(_status(client, index) for index in range(len(client.endpoints)))
        )

    answers = session.run(call)
    header = ("endpoint", *_COLUMNS.values())
    rows = [(answer["endpoint"], *(answer.get(name) for name in _COLUMNS)) for answer in answers]
    match session.form:
        case Form.JSON:
            print_json(answers)
        case Form.RAW:
            print_rows(rows)
        case Form.TABLE if len(answers) > 1:
            print_table(header, list(map(_short, rows, answers)), gap=" ")
        case Form.TABLE if "error" not in answers[0]:
            print_fields(header, rows[0])
        case Form.TABLE:
            pass  # the error is said below
    if session.form is not Form.JSON:
        for answer in answers:
            for warning in cast("list[str]", answer.get("warnings", [])):
                click.echo(one_line(f"Warning: {answer['name']}: {warning}"), err=True)
    if all("error" in answer for answer in answers):
        raise CommandError(f"{answers[0]['error']}{session.hint()}")


async def _status(client: Client, index: int) -> JsonObject:
    endpoint = client.endpoints[index]
    named: JsonObject = {"endpoint": str(endpoint.origin())}
    try:
        return named | await client.status(endpoint)
    except ClientError as error:
        return named | {"error": str(error)}


def _short(row: tuple[object, ...], answer: JsonObject) -> tuple[object, ...]:
    """For a table for people: nine columns are to fit into 80 characters."""
    endpoint = str(answer["endpoint"]).removeprefix("http://")
    if "error" in answer:
        return (endpoint, None, "no answer", *[""] * (len(row) - 3))
    return (endpoint, *row[1:])
