"""`raftkv top`: the cluster, live, in a terminal.

One node is asked every second, which asks the others while somebody looks. When it does not answer
any more, the other endpoints are asked, and the addresses that the members advertise.
"""

import asyncio
from typing import Final

import click
from yarl import URL

from raftkv.cli.cluster_view import (
    HEADER,
    Json,
    Look,
    cells,
    rows_of,
    summary_of,
)
from raftkv.cli.common import (
    CommandError,
    Form,
    Session,
    client_options,
    is_terminal,
    note_unused,
)
from raftkv.cli.printing import one_line, print_json, print_rows, print_table
from raftkv.cli.quantity_types import duration
from raftkv.client import Client, ClientError
from raftkv.client.wire import parse_endpoint

# What a node is given to answer one look.
_ANSWER_SECONDS_MAX: Final = 1.5
# Between the two looks of --once: the members answer in between.
_ANSWERS_SECONDS: Final = 0.4


class Watcher:
    """Looks at the cluster through one node after the other."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._last: URL | None = None
        self._others: list[URL] = []  # what members advertise

    async def look(self) -> Look:
        """What the node that answered last says, else the first of all others."""
        if self._last is not None:
            try:
                return await self._ask(self._last)
            except ClientError:
                self._last = None
        known = dict.fromkeys([*self._client.endpoints, *self._others])
        asked = [asyncio.ensure_future(self._ask(endpoint)) for endpoint in known]
        error: ClientError | None = None
        try:
            for answered in asyncio.as_completed(asked):
                try:
                    return await answered
                except ClientError as caught:
                    error = error or caught
        finally:
            for each in asked:
                each.cancel()
            await asyncio.gather(*asked, return_exceptions=True)
        assert error is not None
        raise error

    async def _ask(self, endpoint: URL) -> Look:
        cluster: Json
        status: Json
        cluster, status = await asyncio.gather(
            self._client.cluster(endpoint), self._client.status(endpoint)
        )
        self._last = endpoint
        self._others = []
        for member in cluster["members"]:
            try:
                url = parse_endpoint(member["client_url"])
            except ValueError:
                continue  # a member may advertise what this client cannot reach
            # A token that is kept secret by TLS must not leave it.
            if url.scheme == endpoint.scheme:
                self._others.append(url)
        return Look(cluster, status, endpoint)


@click.command("top")
@click.option(
    "--once", is_flag=True, help="Print one table and end; so it does without a terminal."
)
@click.option(
    "--interval",
    "interval_seconds",
    type=duration("200ms", "60s"),
    default="1s",
    show_default=True,
    help="Between two looks.",
)
@client_options
def top_command(session: Session, *, once: bool, interval_seconds: float) -> None:
    """Watch members, roles, log positions and elections.

    \b
    q          end
    s, r       sort by the next column, turn the order
    up, down   go through the members; Tab goes to the events and back
    p          pause
    d          dark or light
    """  # noqa: D301 click wants the character
    if once or session.form is not Form.TABLE or not is_terminal():
        note_unused("where one table is printed", "interval_seconds")
        _print_once(session)
        return
    # Imported here: it takes longer than most commands.
    from raftkv.cli.top_app import Top  # noqa: PLC0415

    async def run() -> None:
        async with _client(session) as client:
            await Top(Watcher(client).look, interval_seconds=interval_seconds).run_async()

    asyncio.run(run())


def _client(session: Session) -> Client:
    return Client(
        session.endpoints,
        token=session.token,
        ssl=session.ssl,
        timeout_seconds=min(session.timeout_seconds, _ANSWER_SECONDS_MAX),
        fail_fast=True,
    )


def _print_once(session: Session) -> None:
    async def look_twice() -> Look:
        async with _client(session) as client:
            watcher = Watcher(client)
            await watcher.look()
            # The first look makes the node ask the others.
            await asyncio.sleep(_ANSWERS_SECONDS)
            return await watcher.look()

    try:
        look = asyncio.run(look_twice())
    except ClientError as error:
        raise session.command_error(error) from None
    if not look.cluster["members"]:
        raise CommandError(
            f"{look.endpoint.origin()} knows no members: it is in no cluster, or has just started"
        )
    rows = rows_of(look.cluster)
    match session.form:
        case Form.JSON:
            print_json([row._asdict() for row in rows])
        case Form.RAW:
            print_rows([cells(row) for row in rows])
        case Form.TABLE:
            click.echo(one_line(summary_of(look.cluster, rows).text))
            print_table(HEADER, [cells(row) for row in rows])
