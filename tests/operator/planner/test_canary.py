"""Updates that do not work. `test_mistakes_and_faults.py` combines them with faults."""

import json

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
    kinds = ("statefulsets", "cronjobs", "deployments", "configmaps")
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
