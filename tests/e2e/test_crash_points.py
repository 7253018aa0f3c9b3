"""Every crash point of the operator is covered by a scenario."""

from raftkv_operator.controller.failpoints import crash_points
from tests.e2e.scenarios import SCENARIOS
from tests.e2e.scenarios.crashes import LONG_SCENARIOS, unprovoked


def test_every_crash_point_is_provoked() -> None:
    assert not unprovoked(crash_points())


def test_action_without_a_scenario_is_reported() -> None:
    assert unprovoked(["before:new-action"]) == {"new-action"}


def test_scenario_names_are_unique() -> None:
    names = [scenario.name for scenario in (*SCENARIOS, *LONG_SCENARIOS)]
    assert len(names) == len(set(names))
