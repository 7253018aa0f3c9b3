"""Inherited labels and claim sizes reach every object, also in unusual states."""

from raftkv_operator.model.objects import JsonObject, labels_of
from tests.operator.fake_kubernetes import RefusedError
from tests.operator.scenarios import TEN_MINUTES, assert_settled, formed, grown, lose_secret
from tests.operator.world import World


async def test_lost_ca_is_recreated_under_a_policy_that_demands_a_label(world: World) -> None:
    def demand_label(item: JsonObject) -> None:
        if item["kind"] == "Secret" and "team" not in labels_of(item):
            raise RefusedError(422, "Invalid", "the label team is required")

    world.kubernetes.webhook, world.idle = demand_label, TEN_MINUTES
    operator = await formed(world, replicas=1, inheritedMetadata={"labels": {"team": "shop"}})
    world.apply_cluster(replicas=2)
    await world.settle(operator)
    lose_secret(world)
    await world.settle(operator)
    assert_settled(world, 2)


async def test_removed_label_leaves_the_claims_and_does_not_reach_new_ones(world: World) -> None:
    inherited = {"labels": {"team": "shop", "tier": "1"}, "annotations": {"note": "x"}}
    operator = await formed(world, replicas=1, inheritedMetadata=inherited)
    claim = world.kubernetes.objects["persistentvolumeclaims", "default", "data-demo-0"]
    claim["metadata"]["labels"]["foreign"] = "kept"
    world.apply_cluster(inheritedMetadata={"labels": {"tier": "2"}})
    await world.settle(operator)
    (stateful_set,) = world.kubernetes.of("statefulsets")
    (claim,) = world.kubernetes.of("persistentvolumeclaims")
    for item in (claim, *stateful_set["spec"]["volumeClaimTemplates"]):
        assert (labels_of(item).get("team"), labels_of(item)["tier"]) == (None, "2")
        assert "note" not in item["metadata"]["annotations"]
    assert labels_of(claim)["foreign"] == "kept"


async def test_claims_grow_while_hibernated(world: World) -> None:
    operator = await formed(world, replicas=1)
    world.apply_cluster(replicas=0)
    await world.settle(operator)
    world.apply_cluster(storage={"size": "2Gi"})
    await world.settle(operator)
    assert grown(world)
    assert world.condition("Ready") == ("True", "Hibernated")
