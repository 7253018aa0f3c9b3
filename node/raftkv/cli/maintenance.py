"""`raftkv snapshot` and `compact`."""

import asyncio

import click

from raftkv.cli.common import CommandError, Session, client_options
from raftkv.cli.printing import print_answer, print_results
from raftkv.client import Client, ClientError
from raftkv.client.model import JsonObject


@click.command("snapshot")
@client_options
def snapshot_command(session: Session) -> None:
    """Let each node write a snapshot of its state to its disk, so that its log can be cut.

    Nodes do that by themselves; this is for before maintenance. Exits with 1 if no node did.
    """

    async def call(client: Client) -> list[JsonObject]:
        async def ask(index: int) -> JsonObject:
            endpoint = client.endpoints[index]
            named: JsonObject = {"endpoint": str(endpoint.origin())}
            try:
                return named | await client.snapshot(endpoint)
            except ClientError as error:
                return named | {"error": str(error)}

        return await asyncio.gather(*(ask(index) for index in range(len(client.endpoints))))

    answers = session.run(call)
    names = ("endpoint", "index", "revision", "size_bytes", "error")
    rows: list[tuple[object, ...]] = [
        tuple(answer.get(name) for name in names) for answer in answers
    ]
    header = ("endpoint", "log index", "revision", "bytes", "error")
    print_results(session.form, answers, header, rows)
    if all("error" in answer for answer in answers):
        raise CommandError(f"{answers[0]['error']}{session.hint()}")


@click.command("compact")
@click.argument("revision", type=click.IntRange(min=1))
@client_options
def compact_command(session: Session, *, revision: int) -> None:
    """Forget the history before REVISION; what is stored now stays.

    The cluster does that by itself for what is older than --history-keep of its nodes.
    """

    async def call(client: Client) -> JsonObject:
        return await client.compact(revision)

    answer = session.run(call)
    print_answer(session.form, answer, f"no history from before revision {revision} is left")
