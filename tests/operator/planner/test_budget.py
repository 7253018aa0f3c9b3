"""The disruption budget allows as many evictions as the quorum tolerates, and never more."""

from datetime import timedelta

import pytest

from raftkv_operator.model.names import FIELD_MANAGER
from tests.operator.fake_kubernetes import RefusedError
from tests.operator.machines import BUSY, on_machines
from tests.operator.production import PRODUCTION
from tests.operator.scenarios import assert_settled, formed, message

PODS = ["demo-0", "demo-1", "demo-2"]


def writing_voters(world):
    nodes = world.nodes
    (cluster,) = nodes.formed.values()
    return [
        name
        for member_id, name in cluster.voters.items()
        if nodes._is_alive(member_id) and name not in nodes.short
    ]


def evictions(world):
    world.sync_readiness()
    return len(world.kubernetes.evictable(*writing_voters(world)))


@pytest.mark.parametrize(
    ("voters", "allowed"), [(1, 1), (2, 1), (3, 1), (4, 1), (5, 2), (6, 2), (7, 3), (9, 4)]
)
async def test_healthy_cluster(world, voters, allowed):
    await formed(world, replicas=voters)
    assert evictions(world) == allowed
    assert len(world.kubernetes.of("poddisruptionbudgets")) == (voters > 1)


@pytest.mark.parametrize("change", [{"replicas": 5}, {"storage": {"storageClassName": "fast"}}])
async def test_pending_extra_pod_uses_up_nothing(world, change):
    operator, machines = await on_machines(world)
    machines.states = dict.fromkeys(machines.states, BUSY)
    world.apply_cluster(**change)
    await machines.run(operator, 10)
    assert (machines.placement()["demo-3"], evictions(world)) == (None, 1)
    world.nodes.silent.add("demo-2")
    assert evictions(world) == 0


@pytest.mark.parametrize(
    ("voters", "learner", "allowed"), [(3, "demo-3", 1), (3, "demo-2", 0), (5, "demo-2", 1)]
)
async def test_learner_counts_for_nothing_whenever_it_becomes_ready(
    world, voters, learner, allowed
):
    operator = await formed(world, replicas=voters)
    world.nodes.lose_volume(learner)
    world.nodes.lagging.add(learner)
    world.apply_cluster(replicas=voters + (learner == "demo-3"))
    await world.settle(operator)
    assert (world.nodes.is_ready(learner), evictions(world)) == (True, allowed)
    world.nodes.silent.add(learner)
    await world.settle(operator)
    assert evictions(world) == allowed
    world.nodes.silent.clear()
    assert evictions(world) == allowed, "before the operator has seen it"


@pytest.mark.parametrize(
    ("size", "change"),
    [
        (3, {"replicas": 6}),
        (7, {"replicas": 3}),
        (5, {"replicas": 1}),
        (4, {"storage": {"storageClassName": "fast"}}),
        (3, None),
    ],
)
async def test_quorum_survives_a_drain_after_any_action(world, monkeypatch, size, change):
    operator, sizes = await formed(world, replicas=size), []

    def check(_point):
        sizes.append(voters := len(world.nodes.voters()))
        assert voters < 3 or len(writing_voters(world)) - evictions(world) > voters // 2

    monkeypatch.setattr(operator.failpoints, "reach", check)
    if change is None:
        world.nodes.lose_volume("demo-2")
    else:
        world.apply_cluster(**change)
    await world.settle(operator)
    assert sizes[-1] == (change or {}).get("replicas", size)
    assert evictions(world) == max(1, (sizes[-1] - 1) // 2)


async def test_budget_is_lowered_before_a_member_leaves(world):
    operator = await formed(world, replicas=5)
    world.apply_cluster(replicas=3)
    await world.step(operator)
    assert len(world.nodes.voters()) == 5
    assert world.kubernetes.evictable(*PODS) == ["demo-0"]


async def test_learner_that_is_evicted_before_the_budget_covers_it_is_not_promoted(world):
    operator = await formed(world)

    def evict(item):
        if item["kind"] == "PodDisruptionBudget":
            world.kubernetes.get("pods", "demo-3")["metadata"]["deletionTimestamp"] = (
                "2099-01-01T00:00:00Z"
            )

    world.kubernetes.webhook = evict
    world.apply_cluster(replicas=4)
    await world.settle(operator)
    assert world.nodes.calls == ["add demo-3"]


async def test_refused_budget_does_not_stop_a_scale_up(world):
    operator = await formed(world)
    world.kubernetes.rejections["PATCH poddisruptionbudgets"] = RefusedError(403, "", "a policy")
    world.apply_cluster(replicas=4)
    for _ in range(6):
        await world.step(operator)
    assert len(world.nodes.voters()) == 4


@pytest.mark.parametrize(
    ("replicas", "short", "unready", "allowed"),
    [
        (3, 1, 0, 0),
        (3, 1, 1, 0),
        (3, 2, 0, 1),
        (5, 1, 0, 1),
        (5, 1, 1, 1),
        (5, 2, 0, 0),
        (2, 1, 0, 1),
    ],
)
async def test_no_eviction_stops_writes(world, replicas, short, unready, allowed):
    operator = await formed(world, replicas=replicas)
    world.nodes.short = {f"demo-{i + 1}" for i in range(short)}
    world.nodes.impaired = {f"demo-{i + 1}": "DiskFull" for i in range(unready)}
    await world.step(operator)
    assert evictions(world) == allowed


async def test_all_pods_are_protected_without_a_leader(world):
    operator, machines = await on_machines(world)
    world.nodes.lagging.add("demo-3")
    world.apply_cluster(replicas=4)
    await machines.run(operator, 5)
    machines.crashing = {"demo-0", "demo-1"}
    await machines.run(operator, 3)
    assert world.kubernetes.evictable(*PODS, "demo-3") == []


@pytest.mark.parametrize("silent", [PODS[1:], PODS])
@pytest.mark.parametrize("has_old_claims", [False, True])
async def test_cluster_that_has_not_formed_protects_only_data(world, silent, has_old_claims):
    if has_old_claims:
        await formed(world)
        world.kubernetes.remove("raftkvclusters", "demo")
        world.now += timedelta(hours=1)
    world.nodes.silent = set(silent)
    world.apply_cluster()
    await world.settle(world.operator())
    assert world.kubernetes.evictable(*PODS) == ([] if has_old_claims else PODS)


async def test_max_unavailable_is_removed_whoever_has_set_it(world):
    operator = await formed(world)
    spec = world.kubernetes.get("poddisruptionbudgets", "demo")["spec"]
    spec["maxUnavailable"] = spec.pop("minAvailable")
    await world.settle(operator)
    assert_settled(world, 3)
    assert evictions(world) == 1


@pytest.mark.parametrize("managers", [[FIELD_MANAGER], [FIELD_MANAGER, "restore"], ["restore"]])
async def test_budget_with_max_unavailable_stays_whole_if_the_new_one_is_refused(world, managers):
    await formed(world)
    budget = world.kubernetes.get("poddisruptionbudgets", "demo")
    del budget["spec"]["minAvailable"]
    budget["spec"]["maxUnavailable"] = 1
    fields = {"f:spec": {"f:maxUnavailable": {}}}
    budget["metadata"]["managedFields"] = [
        {"manager": manager, "operation": "Apply", "fieldsV1": fields} for manager in managers
    ]

    def refuse(item):
        if item["kind"] == "PodDisruptionBudget":
            raise RefusedError(403, "Forbidden", "a policy")

    world.kubernetes.webhook = refuse
    operator = world.operator()
    await world.step(operator)
    assert "a policy" in message(world, "Degraded")
    assert world.kubernetes.get("poddisruptionbudgets", "demo")["spec"]["maxUnavailable"] == 1
    world.kubernetes.webhook = lambda _: None
    await world.settle(operator)
    assert_settled(world, 3)


async def test_hibernated_cluster_asks_for_no_pod_and_is_protected_before_it_wakes(
    world, monkeypatch
):
    operator = await formed(world, **PRODUCTION)

    def min_available():
        return world.kubernetes.get("poddisruptionbudgets", "demo")["spec"]["minAvailable"]

    def check(_point):
        if (
            world.kubernetes.of("pods")
            or world.kubernetes.of("statefulsets")[0]["spec"]["replicas"]
        ):
            assert min_available() >= 2

    monkeypatch.setattr(operator.failpoints, "reach", check)
    world.apply_cluster(replicas=0)
    await world.settle(operator)
    assert (world.condition("Ready"), min_available()) == (("True", "Hibernated"), 0)
    world.apply_cluster(replicas=3)
    await world.settle(operator)
    assert evictions(world) == 1
