"""`raftkv top`: a live view of the cluster in a terminal.

One node is polled, and it collects reports from the others. If it stops responding, the other
endpoints and the members' advertised addresses are tried.
"""

__lazy_modules__ = ["raftkv.cli.cluster.top_app"]

import asyncio
from typing import Final

import click
from yarl import URL

from raftkv.cli.cluster.top_app import Top
from raftkv.cli.cluster.view import (
    HEADER,
    SILENT_SECONDS,
    Json,
    Sample,
    cells,
    rows_of,
    summary_of,
)
from raftkv.cli.support.errors import CommandError
from raftkv.cli.support.options import client_options, note_unused
from raftkv.cli.support.printing import one_line, print_json, print_rows, print_table
from raftkv.cli.support.quantity_types import duration
from raftkv.cli.support.session import Session
from raftkv.cli.support.streams import OutputFormat, is_terminal
from raftkv.client import Client, ClientError, UnreachableError
from raftkv.client.protocol.origin import parse_endpoint

_POLL_TIMEOUT_SECONDS: Final = 1.5
# The delay between the polls of --once, which gives the members time to report.
_REPORT_DELAY_SECONDS: Final = 0.4
_REPORT_POLLS_MAX: Final = int(SILENT_SECONDS / _REPORT_DELAY_SECONDS) + 2


class Poller:
    """Polls the cluster, failing over between nodes."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._last: URL | None = None
        self._others: list[URL] = []  # advertised by the members
        self._cluster_id: str | None = None

    async def poll(self) -> Sample:
        """Poll the node that responded last, or else all nodes, and return the first response."""
        if self._last is not None:
            try:
                return await self._fetch(self._last)
            except ClientError:
                self._last = None
        known = dict.fromkeys([*self._client.endpoints, *self._others])
        tasks = [asyncio.ensure_future(self._fetch(endpoint)) for endpoint in known]
        error: ClientError | None = None
        try:
            for completed in asyncio.as_completed(tasks):
                try:
                    return await completed
                except ClientError as caught:
                    error = error or caught
        finally:
            for each in tasks:
                each.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        assert error is not None
        raise error

    async def _fetch(self, endpoint: URL) -> Sample:
        answers: tuple[Json, Json] = await asyncio.gather(
            self._client.cluster(endpoint), self._client.status(endpoint)
        )
        cluster, status = answers
        if endpoint in self._client.endpoints:
            self._cluster_id = cluster.get("cluster_id")
        elif cluster.get("cluster_id") != self._cluster_id:
            raise UnreachableError(f"{endpoint} belongs to another cluster")
        self._last = endpoint
        self._others = []
        for member in cluster["members"]:
            try:
                url = URL(str(parse_endpoint(member["client_url"])))
            except ValueError:
                continue
            # Never downgrade from https: that would expose the token.
            if url.scheme == endpoint.scheme:
                self._others.append(url)
        return Sample(cluster, status, endpoint)


@click.command("top")
@click.option("--once", is_flag=True, help="Print one table and exit; implied without a terminal.")
@click.option(
    "--interval",
    "interval_seconds",
    type=duration("200ms", "60s"),
    default="1s",
    show_default=True,
    help="Refresh interval.",
)
@client_options
def top_command(session: Session, *, once: bool, interval_seconds: float) -> None:
    """Monitor members, roles, log positions and elections.

    \b
    q          quit
    s, r       sort by the next column, reverse the order
    up, down   select a member; Tab switches between members and events
    p          pause
    d          toggle dark mode
    """  # noqa: D301 - click needs a literal \b
    if once or session.form is not OutputFormat.TABLE or not is_terminal():
        note_unused("when a single table is printed", "interval_seconds")
        _print_once(session)
        return

    async def run() -> None:
        async with _client(session) as client:
            await Top(Poller(client).poll, interval_seconds=interval_seconds).run_async()

    asyncio.run(run())


def _client(session: Session, timeout_seconds: float = _POLL_TIMEOUT_SECONDS) -> Client:
    return Client(
        session.endpoints,
        token=session.token,
        ssl=session.ssl,
        timeout_seconds=min(session.timeout_seconds, timeout_seconds),
        fail_fast=True,
    )


def _print_once(session: Session) -> None:
    async def poll_until_reported() -> Sample:
        async with _client(session, session.connect_seconds or _POLL_TIMEOUT_SECONDS) as client:
            poller = Poller(client)
            sample = await session.retrying(poller.poll)
            # The first poll makes the node request reports from the others. On a follower, only
            # the lasting lack of one shows that a member is down.
            for _ in range(_REPORT_POLLS_MAX):
                await asyncio.sleep(_REPORT_DELAY_SECONDS)
                sample = await session.retrying(poller.poll)
                rows = rows_of(sample.cluster)
                if all(row.term is not None or row.role == "silent" for row in rows):
                    break
            return sample

    try:
        sample = asyncio.run(poll_until_reported())
    except ClientError as error:
        raise session.command_error(error) from None
    if not sample.cluster["members"]:
        raise CommandError(f"{sample.endpoint.origin()} is not in a cluster, or is still starting")
    rows = rows_of(sample.cluster)
    match session.form:
        case OutputFormat.JSON:
            print_json([row._asdict() for row in rows])
        case OutputFormat.RAW:
            print_rows([cells(row) for row in rows])
        case OutputFormat.TABLE:
            click.echo(one_line(summary_of(sample.cluster, rows).text))
            print_table(HEADER, [cells(row) for row in rows])
