"""Pods that are unready although their nodes run: sidecars, slow starts, full or lagging nodes."""

from datetime import timedelta

import pytest

from tests.operator.kubelets import Kubelets, sidecar
from tests.operator.scenarios import assert_settled, formed, images, message, sizes, uids
from tests.operator.world import Operator, World

pytestmark = pytest.mark.long


def with_sidecar(world: World) -> int:
    return sum(len(pod["spec"]["containers"]) > 1 for pod in world.kubernetes.of("pods"))


async def until_ready(kubelets: Kubelets, operator: Operator, check=lambda: None) -> None:
    """Run until the cluster is Ready, with ``check`` after each step."""
    for _ in range(90):
        await kubelets.run(operator, 1)
        check()
        if kubelets.world.condition("Ready")[0] == "True":
            return
    raise AssertionError(message(kubelets.world, "Ready"))


@pytest.mark.parametrize("size", [1, 2, 3])
async def test_removing_a_sidecar_that_crashes_everywhere_ends_the_outage(world, size) -> None:
    operator = await formed(world, replicas=size, **sidecar("shipper"))
    kubelets = Kubelets(world)
    kubelets.is_backend_down = True
    await kubelets.run(operator, 5)
    assert world.condition("Available") == ("False", "NoEndpoints")
    assert "demo-0 (container agent is not ready)" in message(world, "Available")
    assert "no backend" in message(world, "Degraded")
    world.apply_cluster(override=None)

    def one_at_a_time() -> None:
        assert len(uids(world)) >= size - 1

    await until_ready(kubelets, operator, one_at_a_time)
    assert with_sidecar(world) == 0


async def test_unready_pod_stays_while_the_serving_one_needs_its_vote(world: World) -> None:
    operator = await formed(world, **sidecar("shipper"))
    kubelets = Kubelets(world)
    kubelets.lost.add("demo-2")
    kubelets.pod("demo-1")["spec"]["containers"][1]["image"] = "crashing"
    before = uids(world)
    world.apply_cluster(override=None)
    await kubelets.run(operator, 12)
    assert uids(world) == before
    kubelets.lost.clear()
    await until_ready(kubelets, operator)


@pytest.mark.parametrize(
    "mistake",
    [
        sidecar("crashing"),
        {"podTemplate": {"annotations": {"inject": "gate"}}},
        {"override": {"podTemplate": {"spec": {"dnsPolicy": "Default"}}}},  # no leader either
    ],
    ids=["sidecar", "gate", "peers"],
)
async def test_first_manifest_can_be_corrected(world: World, mistake) -> None:
    kubelets, operator = Kubelets(world), world.operator()
    world.apply_cluster(**mistake)
    await kubelets.run(operator, 12)
    assert world.condition("Available")[0] == "False"
    world.apply_cluster(override=None, podTemplate={})
    await until_ready(kubelets, operator)


@pytest.mark.parametrize(
    "change", [sidecar("flaky"), {"podTemplate": {"annotations": {"inject": "flaky"}}}]
)
async def test_sidecar_that_crashes_after_a_while_stays_on_one_pod(world: World, change) -> None:
    operator = await formed(world)
    kubelets, record = Kubelets(world), world.status()["template"]
    world.apply_cluster(**change)
    for _ in range(24):
        await kubelets.run(operator, 1)
        assert with_sidecar(world) <= 1
    assert world.status()["template"] == record
    assert world.condition("Degraded") == ("True", "UpdateStalled")
    assert "keeps restarting" in message(world, "Degraded")


async def test_only_member_loses_a_sidecar_that_keeps_crashing(world: World) -> None:
    operator = await formed(world, replicas=1)
    world.apply_cluster(**sidecar("flaky"))
    await Kubelets(world).run(operator, 26)
    assert with_sidecar(world) == 0
    assert "withdrawn" in message(world, "Degraded")
    assert world.condition("Available") == ("True", "Serving")


async def test_template_is_recorded_after_it_stayed_up_and_the_roll_does_not_wait(world) -> None:
    operator = await formed(world, backup={"to": "s3://backups"}, **sidecar("shipper"))
    Kubelets(world)
    world.apply_cluster(image="raftkv:2")
    await world.settle(operator)  # the wall clock stands still
    assert_settled(world, 3)
    assert images(world) == {"raftkv:2"}
    assert "raftkv:2" in str(world.kubernetes.of("cronjobs"))
    assert "raftkv:dev" in world.status()["template"]["working"]
    world.now += timedelta(seconds=61)
    await world.step(operator)
    assert "raftkv:2" in world.status()["template"]["working"]


async def test_cluster_that_hibernates_right_after_an_update_wakes_up_with_it(world) -> None:
    operator = await formed(world)
    Kubelets(world)
    for change in ({"image": "raftkv:2"}, {"replicas": 0}):
        world.apply_cluster(**change)
        await world.settle(operator)
    assert "raftkv:dev" not in str(world.kubernetes.of("statefulsets"))


async def test_one_restart_pauses_a_roll_until_the_pod_has_stayed_up(world: World) -> None:
    operator = await formed(world)
    kubelets = Kubelets(world)
    world.apply_cluster(image="raftkv:2")
    while images(world) == {"raftkv:dev"}:
        await kubelets.run(operator, 1)
    canary, run = kubelets.pod("demo-2")["metadata"]["uid"], world.on_pods
    restarted = {
        "restartCount": 1,
        "state": {"running": {"startedAt": world.now.isoformat()}},
        "lastState": {"terminated": {"exitCode": 137, "reason": "OOMKilled"}},
    }

    def with_restart() -> None:
        run()
        assert kubelets.pod("demo-2")["metadata"]["uid"] == canary
        kubelets.pod("demo-2")["status"]["containerStatuses"] = [restarted]

    world.on_pods, before = with_restart, uids(world)
    await kubelets.run(operator, 5)
    assert uids(world) == before
    assert "out of memory" in message(world, "Progressing")
    await until_ready(kubelets, operator)


@pytest.mark.parametrize(
    ("size", "change"),
    [
        (1, {"image": "slow"}),
        (2, {"image": "slow"}),
        (3, {"image": "slow"}),
        (3, sidecar("shipper")),
        (1, {"image": "slow", "replicas": 2}),
    ],
)
async def test_healthy_change_is_never_degraded(world: World, size: int, change) -> None:
    operator = await formed(world, replicas=size)
    kubelets = Kubelets(world)
    world.apply_cluster(**change)

    def is_calm() -> None:
        assert world.condition("Degraded")[0] == "False", message(world, "Degraded")
        assert world.condition("Available")[1] != "QuorumLost"

    await until_ready(kubelets, operator, is_calm)


async def test_restarted_member_may_lag_while_it_catches_up(world: World) -> None:
    operator = await formed(world)
    kubelets = Kubelets(world)
    world.apply_cluster(image="raftkv:2")
    while "demo-2" in uids(world):
        await kubelets.run(operator, 1)
    world.nodes.impaired["demo-2"] = "Lagging"
    await kubelets.run(operator, 10)
    assert world.condition("Degraded") == ("False", "Healthy")
    await kubelets.run(operator, 15)
    assert world.condition("Degraded") == ("True", "UpdateStalled")
    assert "it is Lagging" in message(world, "Degraded")


@pytest.mark.parametrize("code", ["DiskFull", "Lagging"])
async def test_impaired_member_is_reported_and_keeps_its_volume(world: World, code: str) -> None:
    operator = await formed(world, nodeFailure={"replaceAfter": "20s"})
    kubelets, before = Kubelets(world), uids(world)
    world.nodes.impaired["demo-1"] = code
    await kubelets.run(operator, 25)
    assert world.condition("Available") == ("True", "Serving")
    assert world.condition("Degraded") == ("True", code)
    assert message(world, "Degraded") == f"demo-1: it is {code}"
    assert world.status()["faultTolerance"] == 0
    assert uids(world) == before
    world.apply_cluster(storage={"size": "2Gi"}, image="raftkv:2")
    await kubelets.run(operator, 8)
    assert sizes(world) == {"2Gi"}
    assert [name for name, uid in uids(world).items() if uid != before[name]] == ["demo-1"]
    world.nodes.impaired.clear()
    await until_ready(kubelets, operator)


async def test_learner_that_the_leader_rejects_is_reported_and_can_be_helped(world: World) -> None:
    operator = await formed(world)
    kubelets = Kubelets(world)
    world.nodes.unfit["demo-3"] = "its volume is too small"
    world.apply_cluster(replicas=4)
    await kubelets.run(operator, 10)
    assert message(world, "Degraded") == "demo-3 cannot vote: its volume is too small"
    world.apply_cluster(storage={"size": "2Gi"}, image="raftkv:2")
    await kubelets.run(operator, 40)
    assert (sizes(world), images(world)) == ({"2Gi"}, {"raftkv:2"})
    world.nodes.unfit.clear()
    await until_ready(kubelets, operator)
    assert_settled(world, 4)


async def test_cluster_without_a_healthy_majority_is_not_available(world: World) -> None:
    operator = await formed(world)
    world.nodes.impaired = {"demo-1": "DiskFull", "demo-2": "DiskFull"}
    await world.settle(operator)
    assert world.condition("Available") == ("False", "DiskFull")
    assert "demo-1: it is DiskFull (also demo-2)" in message(world, "Available")


async def test_stalled_cluster_is_polled_less_and_less(world: World) -> None:
    operator = await formed(world)
    kubelets = Kubelets(world)
    world.apply_cluster(image="missing")
    await kubelets.run(operator, 9)
    delays = []
    for _ in range(8):
        world.now += timedelta(minutes=1)
        delays.append(await operator.reconcile())
    assert delays == sorted(delays)
    assert delays[0] < delays[-1] == 30
    world.apply_cluster(image="raftkv:2")
    await world.step(operator)
    assert await operator.reconcile() <= 1
