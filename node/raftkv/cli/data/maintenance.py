"""`raftkv snapshot` and `compact`."""

import click

from raftkv.cli.support.errors import CommandError
from raftkv.cli.support.options import client_options
from raftkv.cli.support.printing import print_note, print_outcome, print_results
from raftkv.cli.support.session import Session
from raftkv.client import Client
from raftkv.client.model import JsonObject


@click.command("snapshot")
@client_options
def snapshot_command(session: Session) -> None:
    """Make each node in --endpoint write a snapshot, so that it can truncate its log.

    Nodes also do this automatically; use it before maintenance. Exits with 1 if every node fails.
    """
    results = session.run(lambda client: session.ask_each(client, client.snapshot))
    names = ("endpoint", "index", "revision", "size_bytes", "error")
    rows: list[tuple[object, ...]] = [
        tuple(result.get(name) for name in names) for result in results
    ]
    header = ("endpoint", "log index", "revision", "bytes", "error")
    print_results(session.form, results, header, rows)
    failed = [result for result in results if "error" in result]
    if len(failed) == len(results):
        raise CommandError(f"{results[0]['error']}{session.hint()}")
    if failed:
        endpoints = ", ".join(str(result["endpoint"]) for result in failed)
        print_note(f"Warning: {len(failed)} of {len(results)} nodes failed: {endpoints}")


@click.command("compact")
@click.argument("revision", type=click.IntRange(min=1))
@client_options
def compact_command(session: Session, *, revision: int) -> None:
    """Permanently discard the history before REVISION. Current values are kept.

    Earlier revisions can then no longer be read, and a watch or `raftkv backup follow` that has not
    reached REVISION cannot resume. Nodes also compact automatically: see --history-retention.
    """

    async def call(client: Client) -> JsonObject:
        return await client.compact(revision)

    result = session.run(call)
    print_outcome(session.form, result, f"compacted the history before revision {revision}")
