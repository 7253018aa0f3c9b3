"""All scenarios, in execution order."""

from tests.e2e.scenario import Scenario
from tests.e2e.scenarios import (
    alerts,
    application,
    backups,
    bootstrap,
    ca_copies,
    changes,
    closed,
    control_plane,
    copies,
    crashes,
    disasters,
    disks,
    encryption,
    failures,
    habits,
    install,
    kubelets,
    lifecycle,
    losses,
    mistakes,
    neighbors,
    network,
    operators,
    platforms,
    recipes,
    recovery,
    refusals,
    runbooks,
    upgrades,
)

__all__ = ["DEMO_SCENARIOS", "GROUPS", "LIGHT_SCENARIOS", "LONG_SCENARIOS", "SCENARIOS", "Scenario"]

# These need no load, but share the cluster `demo`, so they take turns among the light scenarios.
DEMO_SCENARIOS: tuple[Scenario, ...] = (
    *changes.DEMO_SCENARIOS,
    *network.DEMO_SCENARIOS,
    *refusals.DEMO_SCENARIOS,
)

# These need no load, so they run concurrently. The longest come first, so that none is left over.
LIGHT_SCENARIOS: tuple[Scenario, ...] = (
    *DEMO_SCENARIOS,
    *recovery.LIGHT_SCENARIOS,
    *backups.LIGHT_SCENARIOS,
    *mistakes.LIGHT_SCENARIOS,
    *platforms.LIGHT_SCENARIOS,
    *changes.LIGHT_SCENARIOS,
    *encryption.LIGHT_SCENARIOS,
    *closed.LIGHT_SCENARIOS,
    *habits.LIGHT_SCENARIOS,
    *operators.LIGHT_SCENARIOS,
    *refusals.LIGHT_SCENARIOS,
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

_IN_THE_GATE = (
    *("install", "kill-leader", "scale", "roll", "volume-emptied"),
    *("backup-and-restore", "tokens", "closed", "upgrade"),
)
_NEW_CA = [each for each in recipes.LONG_SCENARIOS if each.name == "application-new-ca"]
_HALF_OF_THE_CRASHES = len(crashes.LONG_SCENARIOS) // 2

#: `.ci/run` runs the first group. Each other is a part of `.ci/release`, and must fit 45 minutes.
GROUPS: dict[str, tuple[Scenario, ...]] = {
    "gate": tuple(each for each in SCENARIOS if each.name in _IN_THE_GATE),
    "basics": SCENARIOS,
    "machines": (
        *runbooks.LONG_SCENARIOS,  # first, while no bare pod of another scenario blocks a drain
        *failures.LONG_SCENARIOS,
        *losses.LONG_SCENARIOS,
        *kubelets.LONG_SCENARIOS,
    ),
    "production": disasters.LONG_SCENARIOS,  # before others leave bare pods on all machines
    "changes": (*changes.LONG_SCENARIOS, *encryption.LONG_SCENARIOS),
    "platforms": (
        *neighbors.LONG_SCENARIOS,
        *disks.LONG_SCENARIOS,
        *copies.LONG_SCENARIOS,
        *operators.LONG_SCENARIOS,
        *control_plane.LONG_SCENARIOS,
    ),
    "restores": (*bootstrap.LONG_SCENARIOS, *backups.LONG_SCENARIOS, *recovery.LONG_SCENARIOS),
    "crashes-1": crashes.LONG_SCENARIOS[:_HALF_OF_THE_CRASHES],
    "crashes-2": crashes.LONG_SCENARIOS[_HALF_OF_THE_CRASHES:],
    "upgrades": upgrades.LONG_SCENARIOS,
    # The recipes come last, because their cluster stays, with large requests.
    "recipes": (
        *alerts.LONG_SCENARIOS,
        *ca_copies.LONG_SCENARIOS,
        *(each for each in recipes.LONG_SCENARIOS if each not in _NEW_CA),
        *application.BEFORE_NEW_CA,
        *_NEW_CA,  # it takes over ten minutes, so the two around it share this rotation
        *application.AFTER_NEW_CA,
    ),
}

LONG_SCENARIOS: tuple[Scenario, ...] = tuple(
    each for group in GROUPS.values() for each in group if each not in SCENARIOS
)
