"""Random sequences of spec changes, failures and operator crashes."""

from datetime import timedelta
from random import Random

import pytest

from raftkv_operator.planner.actions import action_points
from tests.operator.production import each_spec
from tests.operator.scenarios import TEN_MINUTES, assert_settled, formed
from tests.operator.world import CrashError, Operator, World, new_world


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 20))]
)
@each_spec
async def test_random_changes_crashes_and_losses_converge(seed: int, spec) -> None:
    """The operator never breaks the quorum, and the cluster converges to the spec."""
    random = Random(seed)
    async with new_world() as world:
        world.idle = TEN_MINUTES
        operator = await formed(world, **spec)
        replicas = 3
        for _ in range(8):
            replicas = random_event(world, random, replicas)
            if random.random() < 0.5:
                operator = await crash_somewhere(world, operator, random)
            for _ in range(random.randrange(12)):
                await world.step(operator)
                world.now += timedelta(seconds=random.randrange(60))
            world.nodes.silent.clear()
        await world.settle(operator)
        replicas = replicas or 3
        world.apply_cluster(replicas=replicas)
        await world.settle(operator)
        assert_settled(world, replicas)
        assert len(world.nodes.bootstraps) == 1


def random_event(world: World, random: Random, replicas: int) -> int:
    """Apply a spec change or a tolerable failure. Return the desired number of voters."""
    can_lose_one = len(world.nodes.voters()) > 2 and world.nodes.is_well()
    match random.randrange(12):
        case 0 | 1:
            replicas = random.randint(1, 6)
            world.apply_cluster(replicas=replicas)
        case 2:
            world.apply_cluster(restartAt=f"2026-11-21T10:00:{random.randrange(60):02}Z")
        case 3:
            world.apply_cluster(image=f"raftkv:{random.randrange(9)}")
        case 4:
            replicas = 0
            world.apply_cluster(replicas=0)
        case 5:
            world.apply_cluster(storage={"whenScaled": random.choice(("Retain", "Delete"))})
        case 6 if can_lose_one:
            world.nodes.silent.add(random.choice(world.nodes.voters()))
        case 7 if can_lose_one:
            world.nodes.lose_volume(random.choice(world.nodes.voters()))
        case 8 | 9:
            world.apply_cluster(tls={"mode": random.choice(("Optional", "Required", "Disabled"))})
        case 10:
            rotation = f"2026-11-21T10:00:{random.randrange(60):02}Z"
            world.apply_cluster(tls={"mode": "Optional", "rotateAt": rotation})
        case _:
            pass
    return replicas


async def crash_somewhere(world: World, operator: Operator, random: Random) -> Operator:
    """Arm a random crash point for a few rounds, then start a new operator."""
    point = random.choice(action_points())
    operator.crash_at(f"{random.choice(('before', 'after'))}:{point}")
    try:
        for _ in range(6):
            await world.step(operator)
    except CrashError:
        pass
    return world.operator()
