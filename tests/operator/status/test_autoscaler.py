"""A pod that waits for an autoscaler is progress, for a while."""

from datetime import timedelta

import pytest

from tests.operator.machines import BUSY, Machines, on_machines
from tests.operator.scenarios import message


@pytest.mark.parametrize("before", [None, 0, 1], ids=["new", "waking", "growing"])
async def test_cluster_is_progressing_while_machines_may_still_come(world, before):
    if before is None:
        operator, machines = world.operator(), Machines(world)
    else:
        operator, machines = await on_machines(world, replicas=1)
        world.apply_cluster(replicas=before)
        await machines.run(operator, 4)
    machines.states = dict.fromkeys(machines.states, BUSY)
    world.apply_cluster(replicas=3)
    await machines.run(operator, 5)
    world.now += timedelta(minutes=8)
    await machines.run(operator, 1)
    assert world.condition("Degraded") == ("False", "Healthy")
    assert "Insufficient cpu" in message(world, "Progressing")
    world.now += timedelta(minutes=2)
    await machines.run(operator, 1)
    assert world.condition("Degraded") == ("True", "PodNotRunning")


async def test_claim_that_cannot_be_provisioned_is_reported_at_once(world):
    operator, machines = world.operator(), Machines(world)
    world.kubernetes.broken_classes.add("lcoal")
    world.apply_cluster(replicas=1, storage={"storageClassName": "lcoal"})
    await machines.run(operator, 4)
    (claim,) = world.kubernetes.of("persistentvolumeclaims")
    world.kubernetes.warn(claim, "ProvisioningFailed", "the class lcoal does not exist")
    await machines.run(operator, 2)
    assert "lcoal does not exist" in message(world, "Degraded")
