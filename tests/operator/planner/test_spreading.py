"""Drains, and machines that take no pods."""

from datetime import datetime, timedelta
from itertools import pairwise

import pytest

from raftkv_operator.planner.attempts import ATTEMPTS_MAX
from tests.operator.fake_kubernetes import RefusedError
from tests.operator.machines import (
    BUSY,
    CORDONED,
    OFF,
    TAINTED,
    forbid_reading_machines,
    in_pool,
    on_machines,
)
from tests.operator.scenarios import assert_settled, message, uids
from tests.operator.world import World

REPLACE = {"nodeFailure": {"replaceAfter": "1m"}}


@pytest.mark.parametrize(
    ("replicas", "count", "spread"), [(3, 3, [1, 1, 1]), (5, 3, [1, 2, 2]), (5, 5, [1] * 5)]
)
async def test_members_are_spread_again_after_a_drain(
    world: World, replicas, count, spread
) -> None:
    operator, machines = await on_machines(world, count, replicas=replicas)
    await machines.drain(operator, "m0")
    machines.states["m0"] = None
    assert machines.counts() != spread
    await machines.run(world.operator(), 14)
    assert machines.counts() == spread
    assert_settled(world, replicas)
    before = uids(world)
    world.now += timedelta(days=1)
    await machines.run(operator, 6)
    assert uids(world) == before


@pytest.mark.long
async def test_attempts_have_growing_delays_and_end(world: World) -> None:
    forbid_reading_machines(world)
    operator, machines = await on_machines(world)
    await machines.drain(operator, "m0")
    assert "the operator restarts one at" in message(world, "SharedMachine")
    assert "may not read Nodes" in message(world, "SharedMachine")
    restarts = []
    while next_at := world.status()["placement"]["attempts"].get("nextAt"):
        before, due = uids(world), datetime.fromisoformat(next_at)
        world.now = due - timedelta(seconds=1)
        await world.step(operator)
        assert "operation" not in world.status()
        world.now = due
        await machines.run(operator, 6)
        assert len(uids(world).items() - before.items()) == 1
        restarts.append(due)
    assert len(restarts) == ATTEMPTS_MAX
    assert all(a < b for a, b in pairwise(later - at for at, later in pairwise(restarts)))
    assert "12 restarts did not spread them" in message(world, "SharedMachine")
    assert_settled(world, 3)


@pytest.mark.long
@pytest.mark.parametrize("obstacle", [CORDONED, OFF, TAINTED, BUSY, "pool", "failed read"])
async def test_no_member_gives_up_its_place_before_a_machine_would_take_it(
    world: World, obstacle
) -> None:
    operator, machines = await on_machines(world, podTemplate=in_pool("main"))
    await machines.drain(operator, "m0")
    before = uids(world)
    if obstacle == "pool":
        machines.add("m0", "other")
    elif obstacle == "failed read":
        world.kubernetes.rejections["GET nodes"] = RefusedError(503, "", "unavailable")
    else:
        machines.states["m0"] = obstacle
    world.now += timedelta(days=7)
    await machines.run(operator, 8)
    assert uids(world) == before
    assert "The operator waits to spread them" in message(world, "SharedMachine")
    world.kubernetes.rejections.clear()
    machines.add("m0")
    await machines.run(operator, 9)
    assert machines.counts() == [1, 1, 1]


async def test_attempt_is_canceled_if_the_machine_is_cordoned_again(world: World) -> None:
    operator, machines = await on_machines(world)
    await machines.drain(operator, "m0")
    machines.states["m0"], before = None, uids(world)
    while "after:drain" not in operator.failpoints.ever:
        await machines.run(operator, 1)
    machines.states["m0"] = CORDONED
    await machines.run(operator, 6)
    assert uids(world) == before
    assert_settled(world, 3)


async def test_member_that_was_never_seen_to_move_is_not_restarted(world: World) -> None:
    operator, machines = await on_machines(world, 2)
    before = uids(world)
    machines.states["m2"] = None
    await machines.run(operator, 3)
    world.now += timedelta(days=1)
    await machines.run(operator, 6)
    assert uids(world) == before
    assert world.condition("SharedMachine") == ("True", "SinglePointOfFailure")


async def test_no_member_is_restarted_while_another_does_not_serve(world: World) -> None:
    operator, machines = await on_machines(world)
    await machines.drain(operator, "m0")
    before = uids(world)
    world.nodes.lagging.add("demo-1")
    await machines.run(operator, 14)
    assert uids(world) == before


async def test_pod_that_is_pending_after_the_restart_keeps_its_claim(world: World) -> None:
    forbid_reading_machines(world)
    operator, machines = await on_machines(world, **REPLACE)
    await machines.drain(operator, "m0")
    (moved,) = [item for item in world.status()["placement"]["members"] if item.get("movable")]
    (name,) = [
        item["name"] for item in world.status()["members"] if item["id"] == moved["memberID"]
    ]
    # The volume's zone has no other machine.
    claim = world.kubernetes.get("persistentvolumeclaims", f"data-{name}")
    machines.homes[claim["metadata"]["uid"]] = "m0"
    await machines.run(operator, 30)
    assert machines.placement()[name] is None
    assert "before:delete-claim" not in operator.failpoints.ever
    assert "node affinity" in message(world, "Degraded")
    machines.states["m0"] = None
    await machines.run(operator, 4)
    assert_settled(world, 3)


async def test_claim_on_a_machine_without_free_cpu_is_kept(world: World) -> None:
    operator, machines = await on_machines(world, default_class="local", **REPLACE)
    machine = machines.placement()["demo-1"]
    machines.states[machine] = BUSY
    world.kubernetes.remove("pods", "demo-1")
    await machines.run(operator, 12)
    assert "Insufficient cpu" in message(world, "Degraded")
    machines.states[machine] = CORDONED
    await machines.run(operator, 4)
    assert "before:delete-claim" not in operator.failpoints.ever, "its time starts only now"
    await machines.run(operator, 12)
    assert world.nodes.calls == ["add demo-1", "replace demo-1"]
