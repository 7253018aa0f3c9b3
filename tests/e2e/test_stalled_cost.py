"""A stalled cluster stays within the API requests that `make bench-reconcile` allows."""

from datetime import timedelta

from tests.e2e.bench_reconcile import BACKOFF_SECONDS, REQUESTS_MAX
from tests.operator.kubelets import Kubelets
from tests.operator.world import Operator, World, new_world

_PASS_SECONDS = 30
_MINUTES = 5
# Each minute, 100 clusters share 20 renewals of the Lease and one read of the signing keys.
_FIXED_SHARE = 0.21


async def _wait(world: World, operator: Operator, seconds: float) -> None:
    for _ in range(int(seconds / _PASS_SECONDS)):
        world.now += timedelta(seconds=_PASS_SECONDS)
        operator.clock += _PASS_SECONDS
        await world.step(operator)


async def _stall(world: World) -> Operator:
    """Create a cluster whose pod cannot be scheduled, and whose claim waits for that pod."""
    operator = world.operator()
    world.apply_cluster(replicas=1, podTemplate={"nodeSelector": {"no-such-label": "true"}})
    await Kubelets(world).run(operator, 10)
    world.on_pods = lambda: None
    (claim,) = world.kubernetes.of("persistentvolumeclaims")
    world.kubernetes.put("persistentvolumeclaims", {**claim, "status": {"phase": "Pending"}})
    world.kubernetes.stuck_volumes.add(claim["metadata"]["name"])
    await _wait(world, operator, BACKOFF_SECONDS)
    return operator


async def test_stalled_cluster_costs_few_requests() -> None:
    async with new_world() as world:
        operator = await _stall(world)
        world.api_requests.clear()
        await _wait(world, operator, _MINUTES * 60)
        own = len(world.api_requests) - _MINUTES  # all clusters share the signing keys
        assert own / _MINUTES + _FIXED_SHARE <= REQUESTS_MAX, world.api_requests


async def test_new_event_of_a_long_stalled_pod_is_reported() -> None:
    async with new_world() as world:
        operator = await _stall(world)
        world.now += timedelta(days=1)
        await world.step(operator)
        (claim,) = world.kubernetes.of("persistentvolumeclaims")
        world.kubernetes.warn(claim, "ProvisioningFailed", "the pool is full")
        await _wait(world, operator, 120)
        assert "the pool is full" in str(world.status()["conditions"])


async def test_name_that_was_taken_during_the_stall_is_left_alone() -> None:
    async with new_world() as world:
        operator = await _stall(world)
        metadata = {"name": "demo", "namespace": "default"}
        foreign = {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {}}
        stored = world.kubernetes.put("services", foreign)
        world.kubernetes.stuck_volumes.clear()
        world.apply_cluster(podTemplate={})
        await Kubelets(world).run(operator, 30)
        assert world.condition("Degraded") == ("True", "NameConflict")
        assert world.kubernetes.get("services", "demo") == stored
