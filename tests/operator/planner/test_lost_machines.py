"""What `replaceAfter` concludes from Nodes and PersistentVolumes."""

from datetime import timedelta

import pytest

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
from tests.operator.scenarios import assert_settled, message

pytestmark = pytest.mark.long

DELETED = "deleted"


async def start(world, storage_class="local"):
    """Return a cluster beside machines that it cannot use."""
    _, machines = await on_machines(
        world,
        default_class=storage_class,
        nodeFailure={"replaceAfter": "1m"},
        podTemplate=in_pool("main"),
    )
    machines.add("control-plane", state=TAINTED)
    machines.add("gpu", "other")
    return machines


def take_away(machines, state):
    machine = machines.placement()["demo-1"]
    machines.states[machine] = state
    (machines.delete if state == DELETED else machines.evict)(machine)


async def is_replaced(machines, minutes=60):
    world, operator = machines.world, machines.world.operator()
    await machines.run(operator, 2)
    world.now += timedelta(minutes=minutes)
    await machines.run(operator, 8)
    return "before:delete-claim" in operator.failpoints.ever


@pytest.mark.parametrize(
    ("storage_class", "state"),
    [
        ("local", DELETED),
        ("local", OFF),
        ("local", CORDONED),
        ("zonal", DELETED),
        ("zonal", OFF),
        ("zonal", CORDONED),
    ],
)
async def test_member_is_replaced_whatever_other_machines_there_are(world, storage_class, state):
    machines = await start(world, storage_class)
    take_away(machines, state)
    assert await is_replaced(machines)
    assert_settled(world, 3)


@pytest.mark.parametrize(
    ("storage_class", "state"),
    [("local", BUSY), ("local", TAINTED), ("zonal", BUSY), ("zonal", TAINTED)],
)
async def test_member_that_waits_for_a_running_machine_keeps_its_claim(world, storage_class, state):
    machines = await start(world, storage_class)
    take_away(machines, state)
    assert not await is_replaced(machines)
    assert "demo-1 is not replaced for now: m" in message(world, "Degraded")


@pytest.mark.parametrize(
    ("storage_class", "why"), [("cloud", "any machine"), ("local", "no other machine")]
)
@pytest.mark.parametrize("others", [CORDONED, BUSY])
async def test_claim_is_kept_while_no_machine_takes_a_pod(world, storage_class, why, others):
    machines = await start(world, storage_class)
    machines.states |= dict.fromkeys(("m0", "m1", "m2"), others)
    take_away(machines, CORDONED)
    assert not await is_replaced(machines)
    assert why in message(world, "Degraded")


async def test_zone_gets_time_for_an_autoscaler_but_not_for_ever(world):
    machines = await start(world, "zonal")
    machines.autoscaler_seconds = 330
    take_away(machines, DELETED)
    assert not await is_replaced(machines, 5)
    assert_settled(world, 3)
    machines.autoscaler_seconds = None
    take_away(machines, DELETED)
    assert await is_replaced(machines), "although its volume has moved before"


@pytest.mark.parametrize("plural", ["nodes", "persistentvolumes"])
@pytest.mark.parametrize("code", [401, 410, 429, 500])
async def test_failed_read_is_not_a_missing_machine(world, plural, code):
    machines = await start(world)
    machines.delete("gpu")
    machines.delete("control-plane")
    world.kubernetes.rejections[f"GET {plural}"] = RefusedError(code, "", "try later")
    take_away(machines, DELETED)
    assert not await is_replaced(machines)
    assert "PersistentVolumes failed: try later" in message(world, "Degraded")
    world.kubernetes.rejections.clear()
    assert await is_replaced(machines, 0)


async def test_without_the_permission_only_a_clear_message_of_the_scheduler_counts(world):
    forbid_reading_machines(world)
    machines = await start(world)
    take_away(machines, DELETED)
    assert not await is_replaced(machines)
    assert "may not read Nodes" in message(world, "Degraded")
    machines.delete("gpu")
    machines.delete("control-plane")
    assert await is_replaced(machines)


async def test_machine_on_a_later_page_is_found(world):
    machines = await start(world, "zonal")
    for number in range(120):
        machines.add(f"a{number}", state=OFF)
        machines.zones[f"a{number}"] = machines.placement()["demo-1"]
    take_away(machines, BUSY)
    assert not await is_replaced(machines)


async def test_status_says_that_another_voter_prevents_the_replacement(world):
    machines = await start(world)
    world.nodes.impaired["demo-2"] = "Lagging"
    take_away(machines, DELETED)
    assert not await is_replaced(machines)
    assert "demo-1 is not replaced while another voter" in message(world, "Degraded")
