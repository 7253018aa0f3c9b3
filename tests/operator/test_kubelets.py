"""The simulated kubelets report what real ones were recorded to report."""

from pathlib import Path

import pytest
import yaml

from tests.operator.kubelets import STEP, outline
from tests.operator.machines import on_machines

RECORDED = yaml.safe_load((Path(__file__).parent / "testdata/pod-statuses.yaml").read_text())
POD = "demo-2"


async def watch(machines, steps):
    seen = []
    for _ in range(steps):
        await machines.world.step()
        seen.append(outline(machines.pod(POD), machines.world.now.timestamp()))
        machines.world.now += STEP
    return seen


@pytest.fixture
async def machines(world):
    return (await on_machines(world, default_class="local"))[1]


def assert_recorded(seen, case, *texts):
    """All statuses are real ones, and include those that could mislead the operator."""
    assert set(seen) <= set(RECORDED[case])
    assert all(any(text in each for each in seen) for text in texts), seen


async def test_crash_loop(machines):
    machines.crashing.add(POD)
    assert_recorded(await watch(machines, 8), "crash-loop", "waiting", "running")


async def test_missing_image(machines):
    machines.without_image.add(POD)
    seen = await watch(machines, 2)
    machines.without_image.clear()
    assert_recorded(seen + await watch(machines, 1), "missing-image", "waiting", "running")


async def test_slow_deletion(machines):
    machines.delete_slowly(POD)
    assert_recorded(await watch(machines, 6), "slow-deletion", "running and unready, overdue")


@pytest.mark.parametrize("case", ["power-cut", "unready-before-the-cut", "scheduled-after-the-cut"])
async def test_power_cut(machines, case):
    machine = machines.placement()[POD]
    if case == "unready-before-the-cut":
        machines.restart_container(POD)
        await watch(machines, 2)
    elif case == "scheduled-after-the-cut":
        machines.evict(machine)
    machines.unnoticed.add(machine)
    seen = await watch(machines, 36)
    # The real pods were evicted sooner, which changes what has happened when they first look lost.
    assert seen[0] in RECORDED[case]
    assert seen[-1] == RECORDED[case][-1]
