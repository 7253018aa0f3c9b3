"""`raftkv snapshot`, `compact` and `defrag`."""

import click
import msgspec

from raftkv.cli.support.errors import CommandError
from raftkv.cli.support.etcd_gateway import Gateway
from raftkv.cli.support.options import client_options
from raftkv.cli.support.printing import print_listing, print_note, print_outcome, print_results
from raftkv.cli.support.session import Session
from raftkv.client import Client, ClientError
from raftkv.client.model import JsonObject


class _Header(msgspec.Struct):
    revision: str = "0"


class _Done(msgspec.Struct):
    header: _Header


@click.command("snapshot")
@client_options
def snapshot_command(session: Session) -> None:
    """Make each node in --endpoint write a snapshot, so that it can truncate its log.

    Nodes also do this automatically; use it before maintenance. Exits with 1 if every node fails.
    """
    results = session.call(Client, lambda client: session.ask_each(client, client.snapshot))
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
@click.option(
    "--physical",
    is_flag=True,
    help="Wait until the node has removed that history from its store, for up to an hour unless"
    " you specify --timeout. As in etcd, this fails if it is repeated for the same REVISION.",
)
@client_options
def compact_command(session: Session, *, revision: int, physical: bool) -> None:
    """Permanently discard the history before REVISION. Current values are kept.

    Earlier revisions can then no longer be read, and a watch or `raftkv backup follow` that has not
    reached REVISION cannot resume. Nodes also compact automatically: see --history-retention.

    If the nodes have an --admin-addr, use that as --endpoint.
    """

    async def call(client: Client) -> JsonObject:
        if not physical:
            return await client.compact(revision)
        gateway = await Gateway.find(session, client, client.endpoints)
        fields: JsonObject = {"revision": revision, "physical": True}
        done = await gateway.call("kv/compaction", fields, _Done, is_slow=True)
        return {"revision": int(done.header.revision), "compacted_revision": revision}

    result = session.run(call)
    print_outcome(session.form, result, f"compacted the history before revision {revision}")


@click.command("defrag")
@client_options
def defrag_command(session: Session) -> None:
    """Make each node in --endpoint rewrite its store without the free pages.

    Nodes also do this automatically to free space. Use it after `raftkv compact --physical` to
    remove the remains of deleted values from the store's file.

    The nodes take turns and keep serving. Each needs space for a copy of its store, and gets up to
    an hour unless you specify --timeout. Exits with 1 if any node fails.
    """

    async def call(client: Client) -> list[JsonObject]:
        results = []
        for endpoint in client.endpoints:
            result: JsonObject = {"endpoint": str(endpoint.origin())}
            try:
                gateway = await Gateway.find(session, client, [endpoint])
                await gateway.call("maintenance/defragment", {}, _Done, is_slow=True)
            except ClientError as error:
                result["error"] = session.command_error(error).message
            results.append(result)
        return results

    results = session.run(call)
    rows = [(each["endpoint"], "failed" if "error" in each else "defragmented") for each in results]
    print_listing(session.form, results, ("endpoint", "result"), rows)
    if errors := [f"{each['endpoint']}: {each['error']}" for each in results if "error" in each]:
        raise CommandError("\n".join(errors))
