"""All scenarios, in execution order."""

from tests.e2e.scenario import Scenario
from tests.e2e.scenarios import (
    backups,
    bootstrap,
    changes,
    control_plane,
    copies,
    crashes,
    encryption,
    failures,
    habits,
    install,
    lifecycle,
    losses,
    mistakes,
    network,
    operators,
    platforms,
    recovery,
    refusals,
    upgrades,
)

__all__ = ["LIGHT_SCENARIOS", "LONG_SCENARIOS", "SCENARIOS", "Scenario"]

# These use their own clusters and no load, so they run concurrently.
LIGHT_SCENARIOS: tuple[Scenario, ...] = (
    *mistakes.LIGHT_SCENARIOS,
    *refusals.LIGHT_SCENARIOS,
    *changes.LIGHT_SCENARIOS,
    *operators.LIGHT_SCENARIOS,
    *habits.LIGHT_SCENARIOS,
    *platforms.LIGHT_SCENARIOS,
    *encryption.LIGHT_SCENARIOS,
    *recovery.LIGHT_SCENARIOS,
    *backups.LIGHT_SCENARIOS,
)

SCENARIOS: tuple[Scenario, ...] = (
    *install.SCENARIOS,
    *failures.SCENARIOS,
    *changes.SCENARIOS,
    *losses.SCENARIOS,
    *network.SCENARIOS,
    *operators.SCENARIOS,
    *platforms.SCENARIOS,
    *LIGHT_SCENARIOS,
    *crashes.SCENARIOS,
    *lifecycle.SCENARIOS,
    *upgrades.SCENARIOS,
)

LONG_SCENARIOS: tuple[Scenario, ...] = (
    *failures.LONG_SCENARIOS,
    *changes.LONG_SCENARIOS,
    *losses.LONG_SCENARIOS,
    *copies.LONG_SCENARIOS,
    *operators.LONG_SCENARIOS,
    *bootstrap.LONG_SCENARIOS,
    *backups.LONG_SCENARIOS,
    *recovery.LONG_SCENARIOS,
    *crashes.LONG_SCENARIOS,
    *encryption.LONG_SCENARIOS,
    *control_plane.LONG_SCENARIOS,
    *upgrades.LONG_SCENARIOS,
)
