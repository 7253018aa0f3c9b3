"""Members that are healthy but short of space: writes need a majority of the others."""

import pytest

from tests.operator.scenarios import assert_settled, formed, images, message, uids
from tests.operator.world import Operator, World


async def run_with_writes(world: World, operator: Operator) -> None:
    for _ in range(45):
        await world.step(operator)
        assert world.nodes.accepts_writes()


@pytest.mark.parametrize("short", ["demo-0", "demo-1"])
async def test_only_the_member_without_space_restarts(world: World, short: str) -> None:
    operator = await formed(world)
    world.nodes.short.add(short)
    await world.settle(operator)
    assert world.status()["faultTolerance"] == 0
    assert f"lack of space on {short}" in message(world, "QuorumAtRisk")
    before = uids(world)
    world.apply_cluster(image="raftkv:2")
    await run_with_writes(world, operator)
    assert [name for name, uid in uids(world).items() if uid != before[name]] == [short]
    assert f"lack of space on {short}" in world.status()["blockedBy"]
    world.nodes.short.clear()
    await world.settle(operator)
    assert_settled(world, 3)
    assert images(world) == {"raftkv:2"}


async def test_five_voters_restart_beside_one_without_space(world: World) -> None:
    operator = await formed(world, replicas=5)
    world.nodes.short.add("demo-1")
    world.apply_cluster(image="raftkv:2")
    await run_with_writes(world, operator)
    assert images(world) == {"raftkv:2"}
    assert world.status()["faultTolerance"] == 1


@pytest.mark.parametrize("replicas", [1, 3])
async def test_restarts_proceed_if_writes_are_refused_anyway(world: World, replicas: int) -> None:
    operator = await formed(world, replicas=replicas)
    world.nodes.short |= {"demo-0", "demo-1"}
    world.apply_cluster(image="raftkv:2")
    await world.settle(operator)
    assert images(world) == {"raftkv:2"}


async def test_scale_down_keeps_a_majority_with_space(world: World) -> None:
    operator = await formed(world)
    world.nodes.short.add("demo-1")
    world.apply_cluster(replicas=2)
    await run_with_writes(world, operator)
    assert "writes would be refused without demo-2" in world.status()["blockedBy"]
