"""`raftkv lease`: grant, inspect, renew and revoke leases."""

from typing import NoReturn

import click

from raftkv.cli.support.errors import AbsentError
from raftkv.cli.support.guesses import Forgiving
from raftkv.cli.support.options import client_options
from raftkv.cli.support.printing import (
    one_line,
    print_json,
    print_listing,
    print_note,
    print_outcome,
    print_raw,
    text_fields,
)
from raftkv.cli.support.quantity_types import duration
from raftkv.cli.support.session import Session
from raftkv.cli.support.streams import OutputFormat
from raftkv.client import ClientError, LeaseInfo
from raftkv.client.leases import LeaseCalls, keep_lease_alive_forever


@click.group("lease", cls=Forgiving)
def lease_group() -> None:
    """Manage leases: their keys expire together unless the lease is renewed.

    \b
        ID=$(raftkv lease grant 30s)
        raftkv put workers/a ready --lease $ID
        raftkv lease keepalive $ID --forever
    """  # noqa: D301 click needs a literal \b


@lease_group.command("grant")
@click.argument("ttl", type=duration())
@client_options
def grant_command(session: Session, *, ttl: float) -> None:
    """Create a lease with a TTL such as 30s, and print its ID."""

    async def call(client: LeaseCalls) -> LeaseInfo:
        return await client.grant_lease(ttl)

    lease = session.call_in_loop(LeaseCalls, call)
    granted = f"granted lease {lease.id} for {lease.ttl_seconds:g} s"
    print_outcome(session.form, _fields(lease), granted, pipe=lease.id)


@lease_group.command("list")
@client_options
def list_command(session: Session) -> None:
    """List all leases."""

    async def call(client: LeaseCalls) -> list[LeaseInfo]:
        return await client.list_leases()

    leases = session.call_in_loop(LeaseCalls, call)
    rows: list[tuple[object, ...]] = [
        (lease.id, lease.ttl_seconds, lease.remaining_seconds) for lease in leases
    ]
    header = ("lease", "ttl (s)", "remaining (s)")
    print_listing(session.form, [_fields(lease) for lease in leases], header, rows)


@lease_group.command("show")
@click.argument("lease_id", metavar="ID")
@client_options
def show_command(session: Session, *, lease_id: str) -> None:
    """Show a lease and its keys; exit with 3 if it has expired.

    Piped output has one key per line.
    """

    async def call(client: LeaseCalls) -> LeaseInfo | None:
        return await client.get_lease(lease_id)

    lease = session.call_in_loop(LeaseCalls, call)
    if lease is None:
        raise AbsentError(f"lease {lease_id} not found")
    match session.form:
        case OutputFormat.JSON:
            print_json(_fields(lease) | {"keys": [text_fields("key", key) for key in lease.keys]})
        case OutputFormat.RAW:
            for key in lease.keys:
                print_raw(key + b"\n")
        case OutputFormat.TABLE:
            left = (
                "" if lease.remaining_seconds is None else f", {lease.remaining_seconds:g} s left"
            )
            click.echo(f"lease {one_line(lease.id)}: {lease.ttl_seconds:g} s{left}")
            for key in lease.keys:
                click.echo(f"  {one_line(key)}")


@lease_group.command("keepalive")
@click.argument("lease_id", metavar="ID")
@click.option(
    "--forever", is_flag=True, help="Keep renewing, also through outages, until Ctrl-C or expiry."
)
@client_options
def keepalive_command(session: Session, *, lease_id: str, forever: bool) -> None:
    """Renew a lease for its full TTL; exit with 3 if it has expired."""

    async def call(client: LeaseCalls) -> LeaseInfo:
        if forever:
            await _renew_forever(client, lease_id)
        return await client.keep_lease_alive(lease_id)

    try:
        lease = session.call_in_loop(LeaseCalls, call)
    except KeyboardInterrupt:
        raise SystemExit(130) from None
    seconds = f"{lease.ttl_seconds:g}"
    renewed = f"renewed lease {lease.id} for {seconds} s"
    print_outcome(session.form, _fields(lease), renewed, pipe=seconds)


async def _renew_forever(client: LeaseCalls, lease_id: str) -> NoReturn:
    """Renew until a node refuses. Only the first attempt shows whether the address is right."""
    is_first, is_failing = True, False

    def on_attempt(error: ClientError | None) -> None:
        nonlocal is_first, is_failing
        if error is not None and (not error.is_transient or (is_first and not error.status)):
            raise error
        if error is not None and not is_failing:
            print_note(f"Note: cannot renew lease {lease_id}, retrying: {error}")
        if error is None and is_failing:
            print_note(f"Note: lease {lease_id} is renewed again.")
        is_first, is_failing = False, error is not None

    await keep_lease_alive_forever(client, lease_id, on_attempt)


@lease_group.command("revoke")
@click.argument("lease_id", metavar="ID")
@client_options
def revoke_command(session: Session, *, lease_id: str) -> None:
    """Revoke a lease and delete its keys; exit with 3 if it has expired."""

    async def call(client: LeaseCalls) -> None:
        await client.revoke_lease(lease_id)

    session.call_in_loop(LeaseCalls, call)
    print_outcome(session.form, {"id": lease_id, "revoked": True}, f"revoked lease {lease_id}")


def _fields(lease: LeaseInfo) -> dict[str, object]:
    return {
        "id": lease.id,
        "ttl_seconds": lease.ttl_seconds,
        "remaining_seconds": lease.remaining_seconds,
    }
