"""Changing the storage class. `test_machine_walks.py` combines it with faults."""

import re
from datetime import timedelta

import pytest

from tests.operator.machines import OFF, Machines, forbid_reading_machines, in_pool, on_machines
from tests.operator.scenarios import (
    assert_settled,
    classes,
    delete_claims,
    message,
    reasons,
    sizes,
    uids,
)
from tests.operator.world import Operator, World

pytestmark = pytest.mark.long


def set_class(world: World, name: str | None, **storage: str) -> None:
    world.apply_cluster(storage={"storageClassName": name, **storage} if name else storage)


def volumes(world: World) -> set[str]:
    return {item["metadata"]["uid"] for item in world.kubernetes.of("persistentvolumeclaims")}


async def finish(machines: Machines, operator: Operator, replicas: int = 3) -> None:
    """Run until the change ends. The cluster must never have fewer copies than it had."""
    world = machines.world
    for step in range(150):
        await machines.run(operator, 1)
        assert len(world.nodes.voters()) >= replicas
        assert world.condition("Available")[0] == "True"
        if step > 2 and world.condition("Ready")[0] == "True":
            assert "storageClassChange" not in world.status()
            assert_settled(world, replicas)
            return
    raise AssertionError(world.status())


@pytest.mark.parametrize("replicas", [1, 2, 3, 5])
async def test_volumes_are_replaced_and_the_leaders_is_last(world: World, replicas: int) -> None:
    operator, machines = await on_machines(world, replicas, seed=replicas, replicas=replicas)
    set_class(world, "local", size="2Gi")
    await finish(machines, operator, replicas)
    assert (classes(world), sizes(world)) == (["local"] * replicas, {"2Gi"})
    changes = [call for call in world.nodes.calls if call.startswith(("promote", "remove"))]
    replaced = [f"{verb} demo-{i}" for i in range(replicas)[::-1] for verb in ("remove", "promote")]
    assert changes == [f"promote demo-{replicas}", *replaced, f"remove demo-{replicas}"]
    assert machines.counts() == [1] * replicas
    warnings = [item for item in world.kubernetes.of("events") if item["type"] == "Warning"]
    assert {item["reason"] for item in warnings} <= {"SinglePointOfFailure", "EvenReplicas"}


@pytest.mark.parametrize(("corrected", "result"), [("local", "local"), (None, "cloud")])
async def test_misspelled_class_costs_no_volume(world: World, corrected, result) -> None:
    operator, machines = await on_machines(world)
    before = volumes(world)
    world.kubernetes.broken_classes.add("lcoal")
    set_class(world, "lcoal")
    await machines.run(operator, 20)
    assert before < volumes(world)
    assert world.nodes.calls == []
    assert "unbound immediate PersistentVolumeClaims" in message(world, "Ready")
    set_class(world, corrected)
    await finish(machines, operator)
    assert classes(world) == [result] * 3
    assert (volumes(world) == before) is (corrected is None)


@pytest.mark.parametrize("steps", range(8, 36, 3))
@pytest.mark.parametrize(("then", "result"), [("cloud", "cloud"), ("cloud-2", "cloud-2")])
async def test_class_changes_again_on_the_way(world: World, steps, then, result) -> None:
    operator, machines = await on_machines(world)
    set_class(world, "local")
    await machines.run(operator, steps)
    set_class(world, then)
    await finish(machines, operator)
    assert classes(world) == [result] * 3


@pytest.mark.parametrize("steps", [0, 5, 11, 13, 15])
async def test_change_continues_after_a_hibernation(world: World, steps: int) -> None:
    operator, machines = await on_machines(world)
    set_class(world, "local")
    await machines.run(operator, steps)
    world.apply_cluster(replicas=0)
    await machines.run(operator, 8)
    assert uids(world) == {}
    world.apply_cluster(replicas=3)
    await machines.run(operator, 5)
    await finish(machines, operator)
    assert classes(world) == ["local"] * 3


async def test_class_changes_while_the_stateful_set_is_being_recreated(world: World) -> None:
    operator, machines = await on_machines(world)
    set_class(world, None, size="2Gi")
    while world.kubernetes.of("statefulsets"):
        await machines.run(operator, 1)
    set_class(world, "local", size="2Gi")
    await finish(machines, operator)
    assert classes(world) == ["local"] * 3


@pytest.mark.parametrize("loss", ["volume", "machine"])
async def test_member_lost_under_a_misspelled_class_is_replaced_after_the_correction(
    world: World, loss: str
) -> None:
    operator, machines = await on_machines(world, 4, nodeFailure={"replaceAfter": "1m"})
    world.kubernetes.broken_classes.add("lcoal")
    set_class(world, "lcoal")
    await machines.run(operator, 8)
    if loss == "machine":
        machines.states[machines.placement()["demo-1"]] = OFF
    else:
        delete_claims(world, 1)
        world.kubernetes.remove("pods", "demo-1")
    await machines.run(operator, 12)
    set_class(world, None)
    await finish(machines, operator)
    assert classes(world) == ["cloud"] * 3


async def test_naming_the_default_class_or_not_is_no_change(world: World) -> None:
    operator, machines = await on_machines(world)
    before = uids(world)
    for name in ("cloud", None):
        set_class(world, name)
        await finish(machines, operator)
    assert (uids(world), world.nodes.calls) == (before, [])
    assert "before:start-pod" not in operator.failpoints.ever


async def test_claims_that_always_had_another_class_stay(world: World) -> None:
    operator, machines = await on_machines(world, storage={"storageClassName": "cloud-2"})
    for claim in world.kubernetes.of("persistentvolumeclaims"):
        claim["spec"]["storageClassName"] = "cloud"
        claim["metadata"]["annotations"]["raftkv.io/storage"] = "1Gi"
    before = uids(world)
    await finish(machines, world.operator())
    assert uids(world) == before
    assert "existing volumes keep the class cloud" in message(world, "StorageResize")
    for name in ("cloud", "cloud-2"):
        set_class(world, name)
        await finish(machines, operator)
    assert classes(world) == ["cloud-2"] * 3


@pytest.mark.parametrize("obstacle", ["9 are the limit", "delete pvc data-demo-3", "no contact"])
async def test_unsafe_change_is_explained_and_does_not_start(world: World, obstacle: str) -> None:
    replicas = {"9 are the limit": 9, "delete pvc data-demo-3": 4}.get(obstacle, 3)
    operator, machines = await on_machines(world, replicas=replicas)
    if replicas == 4:
        world.apply_cluster(replicas=3)
        await finish(machines, operator)
    if replicas == 3:
        machines.states["m0"] = OFF
    before = uids(world), volumes(world)
    set_class(world, "local")
    await machines.run(operator, 10)
    assert world.condition("Ready") == ("False", "StorageClassBlocked")
    assert obstacle in world.status()["blockedBy"]
    assert (uids(world), volumes(world)) == before


async def test_no_volume_is_replaced_while_a_member_is_down(world: World) -> None:
    operator, machines = await on_machines(world, 4)
    before = volumes(world)
    set_class(world, "local")
    while "promote demo-3" not in world.nodes.calls:
        await machines.run(operator, 1)
    machine = machines.placement()["demo-1"]
    machines.states[machine] = OFF
    await machines.run(operator, 15)
    assert before < volumes(world)
    assert "demo-1" in world.status()["blockedBy"]
    machines.states[machine] = None
    await finish(machines, operator)
    assert classes(world) == ["local"] * 3


def scratch_classes(world: World) -> list[str]:
    users = [world.kubernetes.of(plural) for plural in ("cronjobs", "deployments")]
    return re.findall(r"'storageClassName': '(\w+)'", str(users))


async def test_backups_keep_their_class_until_the_new_one_works(world: World) -> None:
    backup = {"to": "s3://backups", "continuous": True}
    operator, machines = await on_machines(
        world, storage={"storageClassName": "cloud"}, backup=backup
    )
    world.kubernetes.broken_classes.add("lcoal")
    set_class(world, "lcoal")
    for _ in range(10):
        await machines.run(operator, 1)
        assert scratch_classes(world) == ["cloud"] * 2
    set_class(world, "local")
    await finish(machines, operator)
    assert scratch_classes(world) == ["local"] * 2


@pytest.mark.parametrize(
    ("refusal", "expected"),
    [
        ('storageclass.storage.k8s.io "cloud" not found', "local"),
        ("exceeded quota: cloud.storageclass.storage.k8s.io/persistentvolumeclaims", "local"),
        ("exceeded quota: pods", "cloud"),
    ],
)
async def test_backups_leave_a_class_that_is_retired_while_the_change_waits(
    world: World, refusal: str, expected: str
) -> None:
    spec = {"storage": {"storageClassName": "cloud"}, "backup": {"to": "s3://backups"}}
    operator, _ = await on_machines(world, replicas=4, **spec)
    world.apply_cluster(replicas=3, storage={"storageClassName": "local"})
    await world.settle(operator)
    assert world.condition("Degraded") == ("True", "StorageClassBlocked")
    assert scratch_classes(world) == ["cloud"]
    world.kubernetes.start_backup()
    world.kubernetes.remove("pods", "now-x7k2p")
    world.kubernetes.refused_pods["now"] = refusal
    for _ in range(3):
        world.now += timedelta(minutes=1)
        await world.settle(operator)
        assert scratch_classes(world) == [expected]
    is_job_deleted = world.kubernetes.get("jobs", "now") is None
    assert is_job_deleted == (expected == "local"), "a Job on the old class blocks the schedule"


# ---- other machines -------------------------------------------------------------------------


async def with_two_pools(world: World) -> tuple[Operator, Machines]:
    operator, machines = await on_machines(
        world, storage={"storageClassName": "local"}, podTemplate=in_pool("main")
    )
    machines.autoscaler_seconds = 60  # the other pool starts without machines
    return operator, machines


def pools(machines: Machines) -> set[str]:
    return {machines.pools.get(name, "main") for name in machines.placement().values()}


@pytest.mark.parametrize("may_read", [True, False])
async def test_class_and_pool_change_together(world: World, may_read: bool) -> None:
    if not may_read:
        forbid_reading_machines(world)
    operator, machines = await with_two_pools(world)
    world.apply_cluster(storage={"storageClassName": "nvme"}, podTemplate=in_pool("fast"))
    await finish(machines, operator)
    assert (classes(world), pools(machines)) == (["nvme"] * 3, {"fast"})
    assert "PodRestarts" not in reasons(world)


async def test_member_that_is_evicted_before_the_extra_one_starts_moves_first(world: World) -> None:
    operator, machines = await with_two_pools(world)
    world.apply_cluster(storage={"storageClassName": "nvme"}, podTemplate=in_pool("fast"))
    await machines.run(operator, 3)
    world.kubernetes.remove("pods", "demo-1")
    await finish(machines, operator)
    assert (world.nodes.calls[2], pools(machines)) == ("remove demo-1", {"fast"})


@pytest.mark.parametrize("event", ["eviction", "reversal"])
async def test_move_to_another_pool_is_interrupted(world: World, event: str) -> None:
    operator, machines = await with_two_pools(world)
    world.apply_cluster(storage={"storageClassName": "nvme"}, podTemplate=in_pool("fast"))
    while "promote demo-2" not in world.nodes.calls:
        await machines.run(operator, 1)
    if event == "eviction":
        world.kubernetes.remove("pods", "demo-1")
    else:
        world.apply_cluster(storage={"storageClassName": "local"}, podTemplate=in_pool("main"))
    await finish(machines, operator)
    assert pools(machines) == {"fast" if event == "eviction" else "main"}


async def test_no_member_is_restarted_where_its_volume_cannot_follow(world: World) -> None:
    operator, machines = await with_two_pools(world)
    before = uids(world)
    world.apply_cluster(podTemplate=in_pool("fast"))
    await machines.run(operator, 10)
    assert uids(world) == before
    assert world.condition("Degraded") == ("True", "UpdateStalled")
    assert "change storage.storageClassName too" in message(world, "Degraded")
    set_class(world, "nvme")
    await finish(machines, operator)
    assert pools(machines) == {"fast"}


@pytest.mark.parametrize("replaced_by", ["operator", "user"])
async def test_members_move_to_the_new_pool_as_the_old_machines_are_drained_in_turn(
    world: World, replaced_by: str
) -> None:
    operator, machines = await on_machines(
        world,
        default_class="local",
        podTemplate=in_pool("main"),
        nodeFailure={"replaceAfter": "1m", "maxPerHour": 3} if replaced_by == "operator" else {},
    )
    machines.add("f0", "fast")
    world.apply_cluster(podTemplate=in_pool("fast"))
    await machines.run(operator, 3)
    for name, machine in machines.placement().items():
        await machines.drain(operator, machine)
        await machines.run(operator, 5)
        if replaced_by == "user":
            world.kubernetes.remove("persistentvolumeclaims", f"data-{name}")
            world.kubernetes.remove("pods", name)
        await machines.run(operator, 25)
        assert machines.placement()[name] == "f0"
    assert world.condition("Ready") == ("True", "AsSpecified")


async def test_member_whose_process_restarts_keeps_a_pod_that_reaches_its_volume(
    world: World,
) -> None:
    operator, machines = await with_two_pools(world)
    before = uids(world)
    world.apply_cluster(podTemplate=in_pool("fast"))
    await machines.run(operator, 3)
    machines.restart_container("demo-1")
    await machines.run(operator, 10)
    assert uids(world) == before


async def test_blocked_move_does_not_hold_up_members_whose_volumes_can_follow(world: World) -> None:
    operator, machines = await on_machines(world, replicas=4)
    machines.add("f0", "fast")
    world.apply_cluster(
        replicas=3, storage={"storageClassName": "nvme"}, podTemplate=in_pool("fast")
    )
    await machines.run(operator, 30)
    assert world.condition("Degraded") == ("True", "StorageClassBlocked")
    assert pools(machines) == {"fast"}


async def test_local_volumes_allow_a_selector_that_their_machines_meet(world: World) -> None:
    operator, machines = await on_machines(world, default_class="local")
    before = uids(world)
    world.apply_cluster(podTemplate=in_pool("main"))
    await finish(machines, operator)
    assert not uids(world).items() & before.items()


async def test_change_of_size_class_and_pool_is_never_degraded(world: World) -> None:
    operator, machines = await with_two_pools(world)
    world.kubernetes.fixed_classes.add("local")
    world.apply_cluster(
        storage={"storageClassName": "nvme", "size": "2Gi"}, podTemplate=in_pool("fast")
    )
    await machines.run(operator, 10)
    assert "waiting for demo-3: Unschedulable" in world.status()["blockedBy"]
    await finish(machines, operator)
    assert sizes(world) == {"2Gi"}
    assert "Healthy" not in reasons(world), "that Event marks the end of Degraded"


# ---- full volumes ---------------------------------------------------------------------------


@pytest.mark.parametrize(("replicas", "full"), [(1, 1), (3, 1), (3, 2), (3, 3), (5, 2), (5, 5)])
async def test_full_volumes_are_replaced(world: World, replicas: int, full: int) -> None:
    operator, machines = await on_machines(world, replicas=replicas)
    for ordinal in range(replicas - full, replicas):
        machines.fill(f"demo-{ordinal}")
    set_class(world, "local", size="2Gi")
    await finish(machines, operator, replicas)
    assert classes(world) == ["local"] * replicas


async def test_scale_down_in_the_same_edit_waits_for_full_volumes_to_be_replaced(
    world: World,
) -> None:
    operator, machines = await on_machines(world, replicas=5)
    machines.fill("demo-1")
    machines.fill("demo-2")
    world.apply_cluster(replicas=3, storage={"storageClassName": "local", "whenScaled": "Delete"})
    await finish(machines, operator)
    assert classes(world) == ["local"] * 3
