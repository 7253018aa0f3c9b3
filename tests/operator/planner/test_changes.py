"""Scaling, restarts, hibernation and volume growth, in complete reconcile passes.

See `test_healing.py` for failures and `test_change_crashes.py` for operator crashes.
"""

from datetime import timedelta

import pytest

from raftkv_operator.model.objects import JsonObject
from tests.operator.fake_kubernetes import RefusedError
from tests.operator.scenarios import (
    asleep,
    assert_settled,
    claims,
    formed,
    grown,
    images,
    message,
    pods,
    reasons,
    template_size,
    uids,
)
from tests.operator.world import World


async def test_scaled_one_at_a_time_by_learners_that_are_promoted(world: World) -> None:
    operator = await formed(world)
    world.apply_cluster(replicas=5)
    await world.settle(operator)
    expected = ["add demo-3", "promote demo-3", "add demo-4", "promote demo-4"]
    assert world.nodes.calls == expected


async def test_scale_down_drains_and_removes_the_highest_ordinal_first(
    world: World,
) -> None:
    operator = await formed(world, replicas=5)
    (cluster,) = world.nodes.formed.values()
    cluster.leader = next(id_ for id_, name in cluster.voters.items() if name == "demo-4")
    world.apply_cluster(replicas=3)
    await world.settle(operator)
    expected = ["transfer demo-0", "drain demo-4", "remove demo-4", "drain demo-3", "remove demo-3"]
    assert world.nodes.calls == expected


async def test_learner_that_lags_is_not_promoted(world: World) -> None:
    operator = await formed(world)
    world.nodes.lagging.add("demo-3")
    world.apply_cluster(replicas=4)
    await world.settle(operator)
    assert world.nodes.calls == ["add demo-3"]
    status = world.status()
    assert status["operation"]["type"] == "ScaleUp"
    assert status["operation"]["step"] == "PromoteLearner"
    assert status["plan"] == ["promote demo-3"]
    assert status["blockedBy"] == message(world, "Ready") == "waiting for demo-3 to catch up"
    world.apply_cluster(replicas=3)  # cancel the scale-up
    await world.settle(operator)
    assert_settled(world, 3)
    assert world.nodes.calls == ["add demo-3", "remove demo-3"]


async def test_member_stays_while_any_slice_holds_its_address(world: World) -> None:
    operator = await formed(world)
    world.kubernetes.stuck_slices.add("demo")
    world.apply_cluster(replicas=2)
    await world.settle(operator)
    assert world.nodes.calls == ["drain demo-2"]
    assert world.status()["blockedBy"] == "waiting for demo-2 to leave the EndpointSlices"
    world.kubernetes.stuck_slices.clear()
    before = operator.clock
    while "remove demo-2" not in world.nodes.calls:
        await world.step(operator)
    assert operator.clock - before > 3.0
    await world.settle(operator)
    assert_settled(world, 2)


async def test_next_pod_waits_until_clients_are_routed_to_the_last(world: World) -> None:
    operator = await formed(world)
    world.apply_cluster(image="raftkv:2")
    while "after:stop-pod" not in operator.failpoints.reached:
        await world.step(operator)
    world.kubernetes.stuck_slices.add("demo")
    await world.settle(operator)
    assert world.nodes.calls == ["drain demo-2"]
    expected = "waiting for demo-2 to serve again: not in the EndpointSlices yet"
    assert world.status()["blockedBy"] == expected
    world.kubernetes.stuck_slices.clear()
    await world.settle(operator)
    assert_settled(world, 3)
    assert images(world) == {"raftkv:2"}


async def test_undrained_when_the_spec_grows_back_before_the_removal(world: World) -> None:
    operator = await formed(world)
    world.apply_cluster(replicas=2)
    while "after:drain" not in operator.failpoints.reached:
        await world.step(operator)
    world.apply_cluster(replicas=3)
    await world.settle(operator)
    assert_settled(world, 3)
    assert world.nodes.calls == ["drain demo-2", "undrain demo-2"]


async def test_member_that_is_needed_for_the_quorum_stays(world: World) -> None:
    operator = await formed(world)
    world.nodes.silent.add("demo-0")
    world.apply_cluster(replicas=2)
    await world.settle(operator)
    assert world.nodes.calls == []
    assert "majority" in world.status()["blockedBy"]
    world.nodes.silent.clear()
    await world.settle(operator)
    assert_settled(world, 2)


async def test_scaled_up_onto_a_kept_claim_adds_the_same_id_again(world: World) -> None:
    operator = await formed(world)
    ids = [member["id"] for member in world.status()["members"]]
    world.apply_cluster(replicas=2)
    await world.settle(operator)
    kept = world.kubernetes.get("persistentvolumeclaims", "data-demo-2")
    world.apply_cluster(replicas=3)
    await world.settle(operator)
    assert_settled(world, 3)
    assert world.kubernetes.get("persistentvolumeclaims", "data-demo-2") == kept
    assert [member["id"] for member in world.status()["members"]] == ids
    expected = ["drain demo-2", "remove demo-2", "add demo-2", "promote demo-2"]
    assert world.nodes.calls == expected


async def test_kept_claim_of_another_cluster_is_reported_and_left_alone(
    world: World,
) -> None:
    operator = await formed(world)
    world.apply_cluster(replicas=2)
    await world.settle(operator)
    world.nodes.volumes["demo-2"].cluster_id = "other"
    world.nodes.volumes["demo-2"].is_removed = False
    kept = world.kubernetes.get("persistentvolumeclaims", "data-demo-2")
    world.apply_cluster(replicas=3)
    await world.settle(operator)
    assert world.condition("Degraded") == ("True", "ForeignData")
    assert "data-demo-2" in world.status()["blockedBy"]
    assert world.nodes.voters() == ["demo-0", "demo-1"]
    assert world.kubernetes.get("persistentvolumeclaims", "data-demo-2") == kept


async def test_member_that_was_down_during_its_removal(world: World) -> None:
    operator = await formed(world)
    world.nodes.silent.add("demo-2")
    world.apply_cluster(replicas=2)
    await world.settle(operator)
    assert_settled(world, 2)
    world.nodes.silent.clear()
    world.apply_cluster(replicas=3)
    await world.settle(operator)
    assert_settled(world, 3)
    assert world.nodes.calls == ["remove demo-2", "add demo-2", "promote demo-2"]


async def test_followers_restart_first_and_the_leader_last(world: World) -> None:
    operator = await formed(world)
    before = uids(world)
    world.apply_cluster(image="raftkv:2")
    await world.settle(operator)
    assert world.nodes.calls == [
        "drain demo-2", "drain demo-1", "transfer demo-1", "drain demo-0"
    ]  # fmt: skip
    assert not set(before.values()) & set(uids(world).values())
    assert reasons(world).count("RollingRestart") == 2  # started and finished


async def test_broken_pod_blocks_the_roll_until_the_spec_is_corrected(
    world: World,
) -> None:
    operator = await formed(world)
    world.apply_cluster(image="raftkv:wrnog")
    while "after:stop-pod" not in operator.failpoints.reached:
        await world.step(operator)
    world.nodes.silent.add("demo-2")  # the image cannot be pulled
    await world.settle(operator)
    assert images(world) == {"raftkv:dev", "raftkv:wrnog"}
    assert "waiting for demo-2" in world.status()["blockedBy"]
    cured = world.kubernetes.get("pods", "demo-2")
    assert cured is not None
    world.apply_cluster(image="raftkv:2")
    while uids(world).get("demo-2") == cured["metadata"]["uid"]:
        await world.step(operator)
    assert len(set(uids(world)) - {"demo-2"}) == 2
    world.nodes.silent.clear()
    await world.settle(operator)
    assert_settled(world, 3)
    assert images(world) == {"raftkv:2"}


async def test_restart_of_a_small_cluster_warns_first(world: World) -> None:
    operator = await formed(world, replicas=1)
    before = uids(world)
    world.apply_cluster(image="raftkv:2")
    while "NotFree" not in reasons(world):
        assert uids(world) == before
        await world.step(operator)
    await world.settle(operator)
    assert_settled(world, 1)


@pytest.mark.long
@pytest.mark.parametrize("replicas", [1, 3, 5])
async def test_woken_with_exactly_the_recorded_members_then_to_spec(
    world: World, replicas: int
) -> None:
    operator = await formed(world)
    ids = {member["id"] for member in world.status()["members"]}
    world.apply_cluster(replicas=0)
    await world.settle(operator)
    asleep(world)
    world.apply_cluster(replicas=replicas)
    await world.settle(world.operator())
    assert_settled(world, replicas)
    assert ids >= {member["id"] for member in world.status()["members"]} or replicas == 5
    assert "hibernated" not in world.status()
    assert len(world.nodes.bootstraps) == 1


async def test_no_hibernation_while_the_members_are_unknown(world: World) -> None:
    operator = await formed(world)
    world.nodes.silent |= {"demo-1", "demo-2"}
    world.apply_cluster(replicas=0)
    await world.settle(operator)
    assert len(pods(world)) == 3
    assert "hibernated" not in world.status()


async def test_claims_are_deleted_with_the_cluster_only_on_request(world: World) -> None:
    operator = await formed(world, storage={"whenDeleted": "Delete"})
    world.apply_cluster(storage={"whenDeleted": "Retain"})
    await world.settle(operator)
    for claim in world.kubernetes.of("persistentvolumeclaims"):
        assert not claim["metadata"]["ownerReferences"]
    world.apply_cluster(storage={"whenDeleted": "Delete"})
    await world.settle(operator)
    assert_settled(world, 3)
    world.kubernetes.remove("raftkvclusters", "demo")
    assert claims(world) == []


@pytest.mark.long
async def test_rejected_growth_blocks_nothing(world: World) -> None:
    operator = await formed(world)
    for ordinal in range(3):
        world.kubernetes.rejections[f"PATCH persistentvolumeclaims/data-demo-{ordinal}"] = (
            RefusedError(403, "Forbidden", "only dynamically provisioned claims can be resized")
        )
    world.apply_cluster(storage={"size": "2Gi"}, image="raftkv:2")
    for _ in range(40):
        await world.step(operator)
    assert images(world) == {"raftkv:2"}
    assert world.condition("StorageResize") == ("False", "Refused")
    assert "dynamically provisioned" in world.status()["blockedBy"]
    assert template_size(world) == "2Gi"
    world.kubernetes.rejections.clear()
    await world.settle(operator)
    assert_settled(world, 3)
    assert grown(world)


async def test_growth_restarts_no_pod(world: World) -> None:
    operator = await formed(world)
    before = uids(world)
    world.apply_cluster(storage={"size": "2Gi"})
    await world.settle(operator)
    assert grown(world)
    assert uids(world) == before


def mirrored(item: JsonObject) -> None:
    """Mutate pods as Kyverno does for a registry mirror and GKE Autopilot for resources."""
    if item["kind"] == "StatefulSet":
        template = item["spec"]["template"]
        template["metadata"]["annotations"]["mirrored"] = "yes"
        (container,) = template["spec"]["containers"]
        container["image"] = f"mirror/{container['image'].removeprefix('mirror/')}"
        container["resources"] = {"requests": {"cpu": "500m"}, "limits": {"cpu": "500m"}}
        if len(container["env"]) < 12:
            container["env"].append({"name": "HTTPS_PROXY", "value": "proxy"})
        template["spec"]["tolerations"] = [{"key": "arch"}]
    if item["kind"] == "Service":
        item["spec"]["ports"] = [*item["spec"]["ports"][:2], {"name": "mesh", "port": 15000}]
        item["metadata"]["labels"].pop("app.kubernetes.io/name", None)
        item["metadata"]["annotations"] = {}


async def test_webhook_mutations_are_not_drift(world: World) -> None:
    world.kubernetes.webhook = mirrored
    operator = await formed(world)
    assert images(world) == {"mirror/raftkv:dev"}
    world.apply_cluster(image="raftkv:2", replicas=4)
    await world.settle(operator)
    assert_settled(world, 4)
    assert images(world) == {"mirror/raftkv:2"}
    assert "Contested" not in reasons(world)
    # A new operator does not know the result of the last apply, so it applies once more.
    restarted = world.operator()
    world.kubernetes.requests.clear()
    await world.settle(restarted)
    applied = [text for text in world.kubernetes.requests if text.startswith("PATCH")]
    assert sorted(applied) == [
        "PATCH services/demo", "PATCH services/demo-peers", "PATCH statefulsets/demo"
    ]  # fmt: skip
    # Other changes are still repaired.
    item = world.kubernetes.get("statefulsets", "demo")
    assert item is not None
    item["spec"]["template"]["spec"]["containers"][0]["image"] = "raftkv:evil"
    world.kubernetes.put("statefulsets", item)
    await world.settle(restarted)
    assert_settled(world, 4)
    item = world.kubernetes.get("statefulsets", "demo")
    assert item is not None
    assert item["spec"]["template"]["spec"]["containers"][0]["image"] == "mirror/raftkv:2"


@pytest.mark.long
async def test_restart_does_not_wait_for_a_pod_that_cannot_be_created(world: World) -> None:
    operator = await formed(world)
    world.kubernetes.refused_pods = {"demo-3": "exceeded quota: small"}
    world.apply_cluster(replicas=4)
    for _ in range(5):
        world.now += timedelta(seconds=1)
        await world.step(operator)
    assert world.status()["blockedBy"] == "demo-3 cannot be created: exceeded quota: small"
    world.apply_cluster(image="raftkv:2")
    for _ in range(60):
        world.now += timedelta(seconds=1)
        await world.step(operator)
    assert images(world) == {"raftkv:2"}
    assert world.status()["operation"]["type"] == "ScaleUp"
    world.kubernetes.refused_pods.clear()
    await world.settle(operator)
    assert_settled(world, 4)


async def test_kubectl_rollout_restart_of_the_stateful_set_is_a_rolling_restart(
    world: World,
) -> None:
    operator = await formed(world)

    def annotate(text: str | None) -> None:
        item = world.kubernetes.get("statefulsets", "demo")
        assert item is not None
        annotations = item["spec"]["template"]["metadata"]["annotations"]
        annotations["kubectl.kubernetes.io/restartedAt"] = text
        if text is None:  # as after the StatefulSet was recreated
            del annotations["kubectl.kubernetes.io/restartedAt"]
        world.kubernetes.put("statefulsets", item)

    before = uids(world)
    annotate("2026-11-21T10:00:00Z")
    await world.settle(operator)
    assert_settled(world, 3)
    after = uids(world)
    assert not set(before.values()) & set(after.values())
    assert world.nodes.calls[0] == "drain demo-2"
    annotate(None)
    await world.settle(operator)
    assert uids(world) == after


async def test_claims_without_annotations_are_protected_from_argo_pruning(world: World) -> None:
    operator = await formed(world)
    claim = world.kubernetes.get("persistentvolumeclaims", "data-demo-1")
    assert claim is not None
    claim["metadata"]["annotations"] = {"mine": "yes"}
    world.kubernetes.put("persistentvolumeclaims", claim)
    await world.settle(operator)
    for item in world.kubernetes.of("persistentvolumeclaims"):
        options = item["metadata"]["annotations"]["argocd.argoproj.io/sync-options"]
        assert options == "Prune=false,Delete=false"
    claim = world.kubernetes.get("persistentvolumeclaims", "data-demo-1")
    assert claim is not None
    assert claim["metadata"]["annotations"]["mine"] == "yes"
