"""`raftkv upgrade`: show, hold and finalize an upgrade."""

from typing import cast

import click

from raftkv.cli.support.errors import CommandError
from raftkv.cli.support.guesses import Forgiving
from raftkv.cli.support.options import client_options
from raftkv.cli.support.printing import print_outcome
from raftkv.cli.support.session import Session
from raftkv.client.cluster import ClusterCalls
from raftkv.client.model import JsonObject
from raftkv.levels import LEVELS


@click.group("upgrade", cls=Forgiving)
def upgrade_group() -> None:
    """Show, hold or finalize an upgrade.

    Until an upgrade is finalized, every member can return to the previous release with its data.
    The cluster finalizes it automatically once all members have run the new release for 24 hours,
    or for the time given by `raftkv node --finalize-after`.
    """


@upgrade_group.command("status")
@client_options
def status_command(session: Session) -> None:
    """Show whether a rollback is possible, and until when."""

    async def call(client: ClusterCalls) -> JsonObject:
        await client.status()  # fails with the usual message if no member responds
        upgrades = await client._upgrades()  # noqa: SLF001
        if not (upgrades and upgrades[0].status):
            raise CommandError("no member at the given endpoints is in a cluster yet")
        return upgrades[0].status

    _print(session, session.call(ClusterCalls, call))


@upgrade_group.command("hold")
@client_options
def hold_command(session: Session) -> None:
    """Keep the upgrade from being finalized, until `resume` or `finalize`."""
    _print(session, session.call(ClusterCalls, ClusterCalls.hold_upgrade))


@upgrade_group.command("resume")
@client_options
def resume_command(session: Session) -> None:
    """End a hold. If the waiting period is over, this finalizes the upgrade."""
    _print(session, session.call(ClusterCalls, ClusterCalls.resume_upgrade))


@upgrade_group.command("finalize")
@client_options
def finalize_command(session: Session) -> None:
    """Finalize the upgrade now. No member can be rolled back afterwards.

    Every member must be up, and run the new release.
    """
    _print(session, session.call(ClusterCalls, ClusterCalls.finalize_upgrade))


def _print(session: Session, upgrade: JsonObject) -> None:
    message = describe(upgrade)
    print_outcome(session.form, upgrade, message, pipe=message)


def describe(upgrade: JsonObject) -> str:
    """Return the `upgrade` field of a node's status as a sentence."""
    rollback = f"members can return to release {upgrade['rollback_to']}"
    match upgrade["state"]:
        case "finalized":
            number = cast("int", upgrade["level"])
            level = LEVELS.get(number)  # None if the members run a later release than this command
            oldest = (
                "a release of that level" if level is None else f"release {level.first_release}"
            )
            return f"finalized at level {number}: members can return as far as {oldest}"
        case "pending":
            return f"pending: {rollback} until {upgrade['finalizes_at']}"
        case "held":
            reason = "`raftkv upgrade hold`" if upgrade["held"] else "--finalize-after never"
            return f"held by {reason}: {rollback}"
        case state:
            names = ", ".join(cast("list[str]", upgrade["waiting_for"]))
            held = " and held" if upgrade["held"] else ""
            return f"{state}{held}, waiting for {names}: {rollback}"
