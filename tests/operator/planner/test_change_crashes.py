"""Kill the operator before and after each action of each scenario.

A new operator must finish the operation, even if the spec has changed in between.
"""

from typing import Any

import pytest

from raftkv_operator.planner.actions import action_points
from tests.operator.scenarios import SCENARIOS, assert_settled, images, play
from tests.operator.world import CrashingFailpoints, new_world

# Cache of completed scenarios, which are deterministic.
_PLAYED: dict[str, CrashingFailpoints] = {}


async def played(name: str) -> CrashingFailpoints:
    """Return the crash points that a scenario reaches without a crash."""
    if name not in _PLAYED:
        async with new_world() as world:
            _PLAYED[name] = (await play(world, SCENARIOS[name])).failpoints
    return _PLAYED[name]


@pytest.mark.long
@pytest.mark.parametrize("name", SCENARIOS)
async def test_scenario_completes(name: str) -> None:
    assert (await played(name)).reached


def samples(names, *, quick):
    """Crash at every sixth point (`make test-long`) or at all of them (`make test-operator`).

    `make test` runs the first kind for the ``quick`` scenarios only.
    """
    for name in names:
        yield pytest.param(name, 6, marks=[] if name in quick else [pytest.mark.long])
        yield pytest.param(name, 1, marks=[pytest.mark.own_target, pytest.mark.timeout(600)])


@pytest.mark.parametrize(("name", "step"), list(samples(SCENARIOS, quick={"up", "volume-lost"})))
async def test_operator_killed_before_and_after_every_action(name: str, step: int) -> None:
    points = sorted(set((await played(name)).reached))
    assert len(points) > 4
    for point in points[list(SCENARIOS).index(name) % step :: step]:
        async with new_world() as world:
            await play(world, SCENARIOS[name], crash_at=point)


# The spec change to apply after a crash, by scenario.
SPEC_CHANGES: dict[str, dict[str, Any]] = {
    "image-and-up": {"replicas": 2, "image": "raftkv:3"},
    "down": {"replicas": 5},
    "hibernate": {"replicas": 3},
}


@pytest.mark.parametrize(("name", "step"), list(samples(SPEC_CHANGES, quick={"hibernate"})))
async def test_spec_changes_while_the_operator_is_dead(name: str, step: int) -> None:
    points = sorted(set((await played(name)).reached))
    spec = SPEC_CHANGES[name]
    undrained = 0
    for point in points[::step]:
        async with new_world() as world:
            await play(world, SCENARIOS[name], crash_at=point, new_spec=spec)
            assert_settled(world, spec["replicas"])
            assert images(world) == {spec.get("image", "raftkv:dev")}
            assert len(world.nodes.bootstraps) == 1
            undrained += sum(call.startswith("undrain") for call in world.nodes.calls)
    assert undrained > 0 or name != "down" or step > 1


@pytest.mark.long
async def test_every_crash_point_is_passed_by_some_scenario() -> None:
    """A new action without a scenario fails here."""
    passed: set[str] = set()
    for name in SCENARIOS:
        passed |= {point.partition(":")[2] for point in (await played(name)).ever}
    # Covered by the test above, `test_crash_around_the_adoption` and `test_recovery`.
    elsewhere = {"undrain", "record-adoption", "record-recovery", "recover"}
    assert set(action_points()) - passed == elsewhere
