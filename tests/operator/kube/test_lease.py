"""Leader election: acquisition, expiry, release, and multiple Helm releases."""

import asyncio
import logging
from contextlib import suppress

import pytest

from raftkv_operator.kube.lease import DURATION_SECONDS, LEASE_NAME, Lease, Leases, leases_of
from raftkv_operator.model.errors import NotFoundError
from tests.operator.fake_kubernetes import RefusedError
from tests.operator.kube.support import is_open
from tests.operator.world import World


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


def lease(world: World, identity: str, clock: Clock) -> Lease:
    return Lease(world.kube, namespace="default", identity=identity, monotonic=clock)


async def test_only_one_takes_it(world: World) -> None:
    clock = Clock()
    one, two = lease(world, "one", clock), lease(world, "two", clock)
    assert await one.try_take()
    assert not await two.try_take()
    assert await one.try_take()


async def test_lease_is_renewed_by_one_request(world: World) -> None:
    clock = Clock()
    one = lease(world, "one", clock)
    assert await one.try_take()
    world.api_requests.clear()
    assert await one.try_take()
    assert world.api_requests == ["update"]


async def test_modified_or_deleted_lease_is_read_again(world: World) -> None:
    clock = Clock()
    one = lease(world, "one", clock)
    assert await one.try_take()
    live = world.kubernetes.get("leases", LEASE_NAME)
    assert live is not None
    world.kubernetes.put("leases", {**live, "spec": {**live["spec"], "holderIdentity": "two"}})
    assert not await one.try_take()
    world.kubernetes.remove("leases", LEASE_NAME)
    assert await one.try_take()
    world.kubernetes.remove("leases", LEASE_NAME)
    assert await one.try_take()


async def test_missing_lease_namespace_is_logged(
    world: World,
) -> None:
    """Otherwise the operator would stall silently."""
    text = 'namespaces "gone" not found'
    world.kubernetes.rejections["POST leases/raftkv-operator"] = RefusedError(404, "NotFound", text)
    with pytest.raises(NotFoundError, match=text):
        await lease(world, "one", Clock()).try_take()


async def test_restarted_container_regains_its_lease_immediately(world: World) -> None:
    assert await lease(world, "pod", Clock()).try_take()
    assert await lease(world, "pod", Clock()).try_take()


async def test_lease_of_a_dead_holder_is_acquired_after_it_expires(
    world: World,
) -> None:
    clock = Clock()
    one, two = lease(world, "one", clock), lease(world, "two", clock)
    assert await one.try_take()
    assert not await two.try_take()
    clock.now += DURATION_SECONDS
    assert not await two.try_take()
    clock.now += 1
    assert await two.try_take()
    assert not await one.try_take()


async def test_renewal_by_the_holder_restarts_the_wait(world: World) -> None:
    clock = Clock()
    one, two = lease(world, "one", clock), lease(world, "two", clock)
    assert await one.try_take()
    assert not await two.try_take()
    clock.now += DURATION_SECONDS
    assert await one.try_take()
    clock.now += DURATION_SECONDS
    assert not await two.try_take()


async def test_gate_closes_before_the_lease_expires(world: World) -> None:
    clock = Clock()
    one = lease(world, "one", clock)
    assert not is_open(one)
    await one._take_or_renew()
    assert is_open(one)
    world.kubernetes.rejections["PUT leases/raftkv-operator"] = RefusedError(503, "", "away")
    clock.now += DURATION_SECONDS - 1
    await one._take_or_renew()
    assert not is_open(one)


async def test_gate_closes_when_another_holds_the_lease(world: World) -> None:
    clock = Clock()
    one = lease(world, "one", clock)
    await one._take_or_renew()
    live = world.kubernetes.get("leases", "raftkv-operator")
    assert live is not None
    stolen = {**live, "spec": {**live["spec"], "holderIdentity": "two"}}
    world.kubernetes.put("leases", stolen)
    await one._take_or_renew()
    assert not one.is_open


async def test_stopped_operator_releases_the_lease(world: World) -> None:
    clock = Clock()
    one, two = lease(world, "one", clock), lease(world, "two", clock)
    await one._take_or_renew()
    task = asyncio.create_task(one.run())
    await world.kubernetes.wait_for_request("PUT leases/raftkv-operator")
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task
    assert not one.is_open
    assert await two.try_take()


# ---- several releases in one namespace --------------------------------------------------------


def operator(world: World, release: str | None, pod: str, clock: Clock) -> Leases:
    return leases_of(release, world.kube, namespace="default", identity=pod, monotonic=clock)


async def renew(*operators: Leases) -> None:
    for leases in operators:
        for lease in leases.all:
            await lease._take_or_renew()


async def stop(leases: Leases) -> None:
    for lease in leases.all:
        await lease._release()


async def test_each_release_has_a_lease_of_its_own(world: World) -> None:
    clock = Clock()
    one, two = operator(world, "one", "pod-1", clock), operator(world, "two", "pod-2", clock)
    second_pod_of_one = operator(world, "one", "pod-3", clock)
    for _ in range(10):
        await renew(one, second_pod_of_one, two)
        assert (one.is_open, second_pod_of_one.is_open, two.is_open) == (True, False, True)
        clock.now += DURATION_SECONDS / 5
    await stop(one)
    await renew(second_pod_of_one, two)
    assert (second_pod_of_one.is_open, two.is_open) == (True, True)


async def test_release_with_another_name_starts_immediately(world: World) -> None:
    clock = Clock()
    one, two = operator(world, "one", "pod-1", clock), operator(world, "two", "pod-2", clock)
    await renew(one)
    await stop(one)
    await renew(two)
    assert two.is_open


async def test_operators_with_and_without_a_release_are_never_active_together(world: World) -> None:
    """Those without a release name share one Lease per namespace.

    When one gets a name, another may acquire that Lease, and the named one then waits.
    """
    clock = Clock()
    nameless, second = (
        operator(world, None, "n1", clock),
        operator(world, None, "n2", clock),
    )
    named = operator(world, "one", "named-1", clock)
    await renew(nameless, second, named)
    assert (nameless.is_open, second.is_open, named.is_open) == (True, False, False)
    await stop(nameless)
    await renew(second, named)
    assert (second.is_open, named.is_open) == (True, False)
    await stop(second)
    await renew(named)
    assert named.is_open
    # One loses its name again while another keeps its own.
    other = operator(world, "two", "named-2", clock)
    await renew(other)
    await stop(named)
    for _ in range(20):
        await renew(other, nameless)
        assert (other.is_open, nameless.is_open) == (True, False)
        clock.now += DURATION_SECONDS / 5
    await stop(other)
    for _ in range(20):
        await renew(nameless)
        clock.now += DURATION_SECONDS / 5
    assert nameless.is_open


async def test_waiting_operator_logs_the_holder_once(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    clock = Clock()
    one, two = operator(world, "demo", "pod-1", clock), operator(world, "demo", "pod-2", clock)
    for _ in range(3):
        await renew(one, two)
    warnings = [item.getMessage() for item in caplog.records if item.levelno == logging.WARNING]
    assert warnings == ["waiting for the lease raftkv-operator.demo, held by pod-1"]
