"""Updates that do not work. `test_mistakes_and_faults.py` combines them with faults."""

import json
from datetime import datetime, timedelta
from itertools import pairwise

import pytest

from raftkv_operator.planner.attempts import ATTEMPTS_MAX
from tests.operator.kubelets import Kubelets
from tests.operator.scenarios import assert_settled, formed, images, message, uids
from tests.operator.world import World


async def test_only_voter_gets_its_working_template_back(world: World) -> None:
    operator = await formed(world, replicas=1)
    kubelets = Kubelets(world)
    world.apply_cluster(image="missing")
    await kubelets.run(operator, 16)
    assert images(world) == {"raftkv:dev"}
    assert world.condition("Available") == ("True", "Serving")
    assert world.condition("Ready") == ("False", "UpdateStalled")
    assert "withdrawn" in message(world, "Degraded")
    before = uids(world)
    await kubelets.run(world.operator(), 5)
    assert uids(world) == before, "it is not tried again by itself"
    world.apply_cluster(image="raftkv:2")
    await kubelets.run(operator, 12)
    assert images(world) == {"raftkv:2"}
    assert_settled(world, 1)


async def test_held_update_leaves_settings_and_backups_as_they_were(world: World) -> None:
    operator = await formed(world, backup={"to": "s3://backups", "continuous": True})
    world.apply_cluster(image="missing", raft={"electionTimeoutMs": 4321})
    await Kubelets(world).run(operator, 9)
    assert images(world) == {"raftkv:dev", "missing"}
    kinds = ("statefulsets", "cronjobs", "deployments")
    text = json.dumps([world.kubernetes.of(kind) for kind in kinds])
    assert "missing" not in text
    assert '"4321"' not in text


async def test_forgotten_pull_secret_can_be_added(world: World) -> None:
    operator = await formed(world)
    kubelets = Kubelets(world)
    world.apply_cluster(image="private")
    await kubelets.run(operator, 9)
    assert world.condition("Degraded") == ("True", "UpdateStalled")
    world.apply_cluster(imagePullSecrets=[{"name": "pull"}])
    await kubelets.run(operator, 22)
    assert images(world) == {"private"}
    assert_settled(world, 3)


async def test_rejected_template_does_not_block_scaling(world: World) -> None:
    operator = await formed(world)
    kubelets = Kubelets(world)
    for replicas in (4, 3):
        world.apply_cluster(
            replicas=replicas, podTemplate={"tolerations": [{"operator": "Equals"}]}
        )
        await kubelets.run(operator, 9)
        assert len(world.nodes.voters()) == len(uids(world)) == replicas
    assert world.condition("Ready") == ("False", "InvalidSpec")


async def test_deleted_stateful_set_returns_although_its_update_is_rejected(world: World) -> None:
    operator = await formed(world)
    kubelets = Kubelets(world)
    world.apply_cluster(inheritedMetadata={"labels": {"not valid": "x"}})
    await kubelets.run(operator, 2)
    world.kubernetes.remove("statefulsets", "demo")
    await kubelets.run(operator, 4)
    assert world.nodes.is_well()


async def test_update_that_waits_for_a_lost_machine_is_degraded(world: World) -> None:
    operator = await formed(world)
    kubelets = Kubelets(world)
    kubelets.lost.add("demo-1")
    world.apply_cluster(image="raftkv:2")
    await kubelets.run(operator, 6)
    assert images(world) == {"raftkv:dev"}
    assert world.condition("Degraded") == ("True", "MembersUnhealthy")


WEBHOOK = 'Internal error occurred: failed calling webhook "inject.example.com": connection refused'


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("refusal", [WEBHOOK, None], ids=["webhook", "no controller"])
async def test_update_continues_after_kubernetes_created_no_pod_for_a_while(
    world: World, replicas: int, refusal: str | None
) -> None:
    operator = await formed(world, replicas=replicas)
    kubelets, kubernetes = Kubelets(world), world.kubernetes
    run_controller, passes_left = kubernetes.run_stateful_sets, 3

    def troubled_controller() -> None:
        nonlocal passes_left
        is_troubled = len(kubernetes.of("pods")) < replicas and passes_left > 0
        passes_left -= is_troubled
        kubernetes.refused_pods = {f"demo-{i}": refusal for i in range(3) if is_troubled}
        if refusal or not is_troubled:
            run_controller()

    kubernetes.run_stateful_sets = troubled_controller
    world.apply_cluster(image="next")
    await kubelets.run(operator, 10)
    assert images(world) == {"raftkv:dev"}
    assert "It is tried again at" in message(world, "Degraded")
    await kubelets.run(world.operator(), 30)
    assert images(world) == {"next"}
    assert_settled(world, replicas)


@pytest.mark.long
@pytest.mark.parametrize(("replicas", "count"), [(1, 1), (3, ATTEMPTS_MAX + 1)])
async def test_refused_update_is_retried_with_growing_delays_unless_clients_would_wait(
    world: World, replicas: int, count: int
) -> None:
    operator = await formed(world, replicas=replicas)
    kubelets = Kubelets(world)
    world.apply_cluster(podTemplate={"priorityClassName": "none"})
    stops = []
    for _ in range(ATTEMPTS_MAX + 3):
        before = uids(world)
        for _ in range(12):
            await kubelets.run(operator, 1)
            assert replicas == 1 or world.nodes.has_quorum()
        stops += [world.now] * (uids(world) != before)
        assert world.nodes.is_well()
        retry = world.status()["template"].get("retry", {}).get("nextAt")
        world.now = datetime.fromisoformat(retry) if retry else world.now + timedelta(days=7)
    assert len(stops) == count
    assert all(a < b for a, b in pairwise(later - at for at, later in pairwise(stops)))
    assert "Correct the spec" in message(world, "Degraded")
