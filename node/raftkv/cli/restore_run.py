"""`raftkv restore run`: a new cluster out of a backup, in a node that runs and is empty."""

import asyncio
import io
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from raftkv.backup.restore import read_info
from raftkv.cli.common import CommandError, Session, client_options, cluster_id_of
from raftkv.cli.progress import bar
from raftkv.cli.quantity_types import before_option
from raftkv.cli.report import report_option, report_result
from raftkv.client import Client, ClientError
from raftkv.client.model import JsonObject
from raftkv.kv.archive import encode_piece

if TYPE_CHECKING:
    from raftkv.cli.archive import Source

_LOOK_SECONDS: Final = 0.5
# For the node to read the backup, and to start anew.
_START_SECONDS_MAX: Final = 900.0


@click.command("restore run")
@click.option(
    "--from",
    "source",
    required=True,
    metavar="URL",
    help="Where backups are; or one of them.",
)
@click.option("--cluster-id", help="Of the new cluster; never used before.  [default: random]")
@before_option
@report_option
@client_options
def restore_run_command(
    session: Session,
    *,
    source: str,
    cluster_id: str | None,
    before_ms: int | None,
    report: Path | None,
) -> None:
    """Make a NEW cluster out of a backup, in a node that runs and belongs to none yet.

    --endpoint names the node, at its --admin-addr if it has one. It ends when it has the backup,
    and whoever runs it has to start it again. Then it is the only member of the cluster, which
    grows by `raftkv members add`. Where a node's disk can be reached, `raftkv restore` does it
    without a node.

    Credentials come from the environment: see `raftkv backup run --help`.
    """
    cluster_id = cluster_id or f"{random.SystemRandom().getrandbits(128):032x}"
    report_result(
        session,
        report,
        lambda: {"cluster_id": cluster_id, "url": _restore(session, source, before_ms, cluster_id)},
        lambda result: f"cluster {cluster_id} serves, from {result['url']}",
    )


def _restore(session: Session, source: str, before_ms: int | None, cluster_id: str) -> str:
    """Which backup it was."""
    # Brings a large library along, which `raftkv --help` need not wait for.
    from raftkv.cli.archive import open_source  # noqa: PLC0415

    async def call(client: Client) -> str:
        found_id = cluster_id_of(await client.status(client.endpoints[0]))
        place = source
        if found_id is None:
            found = await asyncio.to_thread(open_source, source, before_ms)
            place = found.place
            with found.content:
                await _send(client, found, cluster_id)
        elif found_id != cluster_id:
            raise CommandError(f"the node belongs to cluster {found_id}: its data stays")
        await _wait(client, cluster_id)
        return place

    return session.run(call)


class _Body:
    """A backup, without what may follow it in its file, and then what changed since."""

    def __init__(self, found: "Source", size_bytes: int, tell: Callable[[int], None]) -> None:
        self._file = found.content
        self._left = size_bytes
        self._changes = found.changes
        self._piece = io.BytesIO()
        self._tell = tell
        self.error: CommandError | None = None

    def read(self, size: int, /) -> bytes:
        """See `raftkv.client.backup.Readable`."""
        part = self._file.read(min(size, self._left))
        self._left -= len(part)
        self._tell(len(part))
        try:
            while not (part := part or self._piece.read(size)):
                self._piece = io.BytesIO(encode_piece(next(self._changes)))
        except StopIteration:
            pass
        except CommandError as error:  # which the connection makes another one of
            self.error = error
            raise
        return part


async def _send(client: Client, found: "Source", cluster_id: str) -> None:
    try:
        size_bytes = read_info(found.content).size_bytes
    except ValueError as error:
        raise CommandError(f"this is no backup that can be restored: {error}") from None
    found.content.seek(0)
    with bar("restore", size_bytes) as advance:
        body = _Body(found, size_bytes, advance)
        try:
            await client.restore(client.endpoints[0], body, cluster_id=cluster_id)
        except ClientError:
            if body.error is not None:
                raise body.error from None
            raise


async def _wait(client: Client, cluster_id: str) -> None:
    """Until the node is in the cluster."""
    click.echo("Waiting for the node to start again with the backup", err=True)
    deadline = time.monotonic() + _START_SECONDS_MAX
    status: JsonObject = {}
    while time.monotonic() < deadline:
        try:
            status = await client.status(client.endpoints[0])
        except ClientError:
            status = {}
        if status.get("cluster_id") == cluster_id and status["role"] == "leader":
            return
        await asyncio.sleep(_LOOK_SECONDS)
    raise CommandError(f"the node did not come back with cluster {cluster_id}: its log says why")
