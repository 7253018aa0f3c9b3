"""An idle cluster costs no API requests and little CPU time."""

import time
from typing import Any

import pytest

from tests.operator.world import World
from tests.support.timing import IS_TIMED

PASSES = 40
# Budget: 50 clusters, each reconciled every 30 s, may use 5 % of a core.
PASS_SECONDS_MAX = 0.05 * 30 / 50


@pytest.mark.long
@pytest.mark.parametrize(
    ("founded", "spec"),
    [
        (3, {}),
        (9, {"replicas": 9}),
        (3, {"replicas": 0}),
        (3, {"paused": True}),
        # A single voter has no disruption budget, which must not be fetched in every pass.
        (1, {"replicas": 1}),
        (1, {"replicas": 0}),
    ],
)
async def test_idle_cluster_costs_no_request_and_little_time(
    world: World, founded: int, spec: dict[str, Any]
) -> None:
    world.apply_cluster(replicas=founded)
    operator = world.operator()
    await world.settle(operator)
    world.apply_cluster(**spec)
    await world.settle(operator)
    world.api_requests.clear()
    asked_before = world.nodes.asked
    began = time.process_time()
    for _ in range(PASSES):
        operator.clock += 30
        assert await operator.reconcile() is None  # no pass is needed before the resync
    seconds = (time.process_time() - began) / PASSES
    assert world.api_requests == []
    if IS_TIMED:
        assert seconds < PASS_SECONDS_MAX
    # One status request per node, and one configuration request to the leader.
    pods = spec.get("replicas", 3)
    assert world.nodes.asked - asked_before == PASSES * (pods + bool(pods))
