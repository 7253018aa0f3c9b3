"""Volume sizes and storage classes: corrections, growth and failures."""

import json

import pytest

from raftkv_operator.model.objects import JsonObject
from tests.operator.fake_kubernetes import RefusedError
from tests.operator.scenarios import (
    assert_settled,
    claims,
    delete_claims,
    formed,
    images,
    message,
    template_size,
)
from tests.operator.world import Operator, World

pytestmark = pytest.mark.long

PODS = {"demo-0", "demo-1", "demo-2"}


def claim(world: World, ordinal: int) -> JsonObject:
    found = world.kubernetes.get("persistentvolumeclaims", f"data-demo-{ordinal}")
    assert found is not None
    return found


def asked(world: World) -> set[str]:
    """Return the sizes that the claims request."""
    return {
        item["spec"]["resources"]["requests"]["storage"]
        for item in world.kubernetes.of("persistentvolumeclaims")
    }


async def age(world: World, operator: Operator) -> None:
    """Advance time until the pending pods count as stuck."""
    for pod in world.kubernetes.of("pods"):
        pod["metadata"]["creationTimestamp"] = "2026-11-21T09:00:00Z"
        pod["status"]["conditions"].append({"type": "PodScheduled", "status": "False"})
        world.kubernetes.put("pods", pod)
    await world.step(operator)


async def test_size_that_kubernetes_refused_before_the_first_pod_is_corrected(
    world: World,
) -> None:
    world.kubernetes.refused_pods = dict.fromkeys(PODS, "minimum storage usage is 2Gi")
    world.apply_cluster(storage={"size": "1Gi"})
    operator = world.operator()
    await world.settle(operator)
    for name in claims(world):
        world.kubernetes.remove("persistentvolumeclaims", name)
    world.kubernetes.refused_pods.clear()
    world.apply_cluster(storage={"size": "2Gi"})
    await operator.see()
    await operator.reconcile()
    assert world.kubernetes.get("statefulsets", "demo") is None
    await world.settle(operator)
    assert_settled(world, 3)
    assert asked(world) == {template_size(world)} == {"2Gi"}


@pytest.mark.parametrize("right", ["standard", None])
async def test_class_that_provisions_no_volume_is_corrected(
    world: World, right: str | None
) -> None:
    world.kubernetes.broken_classes = {"stndard"}
    world.nodes.silent |= PODS
    world.apply_cluster(storage={"storageClassName": "stndard"})
    operator = world.operator()
    await world.settle(operator)
    await age(world, operator)
    assert world.condition("Available") == ("False", "WaitingForPods")
    assert world.status()["storageSize"] == "0"
    world.apply_cluster(storage={"storageClassName": right} if right else {})
    for _ in range(4):
        await world.step(operator)
    world.nodes.silent.clear()
    await world.settle(operator)
    assert_settled(world, 3)
    assert {claim(world, i)["spec"].get("storageClassName") for i in range(3)} == {right}


async def test_unbound_claims_of_a_deleted_cluster_are_recreated(world: World) -> None:
    world.kubernetes.broken_classes = {"stndard"}
    world.nodes.silent |= PODS
    world.apply_cluster(storage={"storageClassName": "stndard"})
    operator = world.operator()
    await world.settle(operator)
    world.kubernetes.remove("raftkvclusters", "demo")
    assert len(claims(world)) == 3
    world.apply_cluster(storage={"storageClassName": "standard"})
    for _ in range(4):
        await world.step(operator)
    world.nodes.silent.clear()
    await world.settle(operator)
    assert_settled(world, 3)
    assert claim(world, 0)["spec"]["storageClassName"] == "standard"


async def test_user_created_claim_is_not_recreated(world: World) -> None:
    result: JsonObject = {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {
            "name": "data-demo-0",
            "namespace": "default",
            "labels": {
                "app.kubernetes.io/instance": "demo",
                "app.kubernetes.io/managed-by": "raftkv-operator",
            },
        },
        "spec": {"storageClassName": "mine", "resources": {"requests": {"storage": "9Gi"}}},
        "status": {"phase": "Pending"},
    }
    uid = world.kubernetes.put("persistentvolumeclaims", result)["metadata"]["uid"]
    world.kubernetes.stuck_volumes.add("data-demo-0")
    world.apply_cluster()
    await world.settle(world.operator())
    assert claim(world, 0)["metadata"]["uid"] == uid


async def test_growth_is_done_when_the_volumes_have_grown(world: World) -> None:
    operator = await formed(world)
    world.kubernetes.stuck_volumes = {"data-demo-1"}
    world.apply_cluster(storage={"size": "2Gi"})
    await world.settle(operator)
    assert asked(world) == {"2Gi"}
    assert world.condition("StorageResize") == ("False", "Growing")
    assert message(world, "StorageResize") == "the spec requests 2Gi: data-demo-1 has 1Gi"
    assert world.condition("Ready") == ("False", "Growing")
    pending = {
        "type": "FileSystemResizePending",
        "status": "True",
        "message": "waiting for the pod to restart",
    }
    item = claim(world, 1)
    item["status"]["conditions"] = [pending]
    world.kubernetes.put("persistentvolumeclaims", item)
    await world.settle(operator)
    assert "waiting for the pod to restart" in message(world, "StorageResize")
    assert world.condition("Degraded") == ("False", "Healthy")
    pending |= {"type": "ControllerResizeError", "message": "the array is full"}
    world.kubernetes.put("persistentvolumeclaims", item)
    await world.settle(operator)
    assert world.condition("StorageResize") == ("False", "Refused")
    assert "the array is full" in message(world, "Degraded")
    world.kubernetes.stuck_volumes.clear()
    await world.settle(operator)
    assert_settled(world, 3)
    assert world.condition("StorageResize") == ("True", "AsSpecified")


async def test_rejected_growth_is_reverted(world: World) -> None:
    operator = await formed(world)
    for ordinal in range(3):
        world.kubernetes.rejections[f"PATCH persistentvolumeclaims/data-demo-{ordinal}"] = (
            RefusedError(403, "Forbidden", "only dynamically provisioned claims can be resized")
        )
    world.apply_cluster(storage={"size": "2Gi"})
    for _ in range(3):
        await world.step(operator)
    assert world.condition("StorageResize") == ("False", "Refused")
    assert world.status()["storageSize"] == "1Gi"
    world.apply_cluster(storage={"size": "1Gi"})
    await world.settle(operator)
    assert_settled(world, 3)
    assert world.condition("StorageResize") == ("True", "AsSpecified")


@pytest.mark.parametrize(("size", "lowered"), [("3Gi", "3Gi"), ("1Gi", str((1 << 30) + (1 << 20)))])
async def test_unfinished_growth_is_reverted_as_far_as_possible(
    world: World, size: str, lowered: str
) -> None:
    operator = await formed(world)
    world.kubernetes.stuck_volumes = {f"data-demo-{i}" for i in range(3)}
    world.apply_cluster(storage={"size": "100Gi"})
    await world.settle(operator)
    assert asked(world) == {"100Gi"}
    assert world.status()["storageSize"] == "1Gi"
    world.apply_cluster(storage={"size": size})
    await world.settle(operator)
    assert asked(world) == {lowered}
    world.kubernetes.stuck_volumes.clear()
    await world.settle(operator)
    assert_settled(world, 3)
    assert template_size(world) == lowered


async def test_earlier_manifest_applies_after_growth(world: World) -> None:
    operator = await formed(world, backup={"to": "s3://backups"})
    world.apply_cluster(storage={"size": "2Gi"}, image="raftkv:2")
    await world.settle(operator)
    world.apply_cluster(storage={"size": "1Gi"}, image="raftkv:dev", replicas=4)
    await world.settle(operator)
    assert_settled(world, 4)
    assert images(world) == {"raftkv:dev"}
    assert asked(world) == {"2Gi"}
    assert '"storage": "2Gi"' in json.dumps(world.kubernetes.of("cronjobs")), "the test restore"
    assert world.condition("Ready") == ("True", "AsSpecified")
    assert world.condition("StorageResize") == ("True", "LargerThanSpecified")
    assert "they keep their size, and new ones get 2Gi" in message(world, "StorageResize")


async def test_new_claims_get_the_new_size_although_the_class_cannot_expand(world: World) -> None:
    operator = await formed(world)
    refusal = RefusedError(403, "Forbidden", "only dynamically provisioned claims can be resized")
    for ordinal in range(3):
        world.kubernetes.rejections[f"PATCH persistentvolumeclaims/data-demo-{ordinal}"] = refusal
    world.apply_cluster(storage={"size": "2Gi"}, replicas=4)
    for _ in range(15):
        await world.step(operator)
    delete_claims(world, 1)
    del world.kubernetes.rejections["PATCH persistentvolumeclaims/data-demo-1"]
    world.kubernetes.remove("pods", "demo-1")
    for _ in range(15):
        await world.step(operator)
    sizes = [claim(world, i)["status"]["capacity"]["storage"] for i in range(4)]
    assert sizes == ["1Gi", "2Gi", "1Gi", "2Gi"]
    assert world.nodes.is_well()
    world.apply_cluster(storage={"size": "1Gi"})
    await world.settle(operator)
    assert_settled(world, 4)
    assert template_size(world) == "2Gi"


async def test_unbound_claim_of_a_new_member_is_recreated(world: World) -> None:
    operator = await formed(world, storage={"size": "1Gi"})
    world.kubernetes.stuck_volumes = {f"data-demo-{i}" for i in range(4)}
    world.apply_cluster(storage={"size": "100Gi"})
    await world.settle(operator)
    assert template_size(world) == "100Gi"
    world.nodes.silent.add("demo-3")
    world.apply_cluster(replicas=4)
    await world.settle(operator)
    world.apply_cluster(storage={"size": "2Gi"})
    await age(world, operator)
    await world.settle(operator)
    assert claim(world, 3)["spec"]["resources"]["requests"]["storage"] == "2Gi"
    world.kubernetes.stuck_volumes.clear()
    world.nodes.silent.clear()
    await world.settle(operator)
    assert_settled(world, 4)


def request(world: World, size: str) -> None:
    """Resize the claims as an administrator does. The volumes take their time."""
    world.kubernetes.stuck_volumes = set(claims(world))
    for ordinal in range(3):
        claim(world, ordinal)["spec"]["resources"]["requests"] = {"storage": size}
        world.kubernetes.put("persistentvolumeclaims", claim(world, ordinal))


@pytest.mark.parametrize("own", ["none", "finished", "concurrent"])
async def test_expansion_by_someone_else_is_kept(world: World, own: str) -> None:
    operator = await formed(world)
    if own != "none":
        world.kubernetes.stuck_volumes = set(claims(world)) if own == "concurrent" else set()
        world.apply_cluster(storage={"size": "2Gi"})
        await world.step(operator)
        await (world.settle(operator) if own == "finished" else operator.see())
    request(world, "10Gi")
    await operator.reconcile()  # with the claims as they were
    await world.settle(operator)
    assert asked(world) == {"10Gi"}
    world.kubernetes.stuck_volumes.clear()
    world.apply_cluster(replicas=4)
    await world.settle(operator)
    assert_settled(world, 4)
    assert asked(world) == {"10Gi"}


async def test_own_request_without_an_annotation_is_lowered(world: World) -> None:
    operator = await formed(world)
    request(world, "100Gi")
    fields = {"f:spec": {"f:resources": {"f:requests": {"f:storage": {}}}}}
    for ordinal in range(3):
        claim(world, ordinal)["metadata"]["managedFields"] = [
            {"manager": "raftkv-operator", "fieldsV1": fields}
        ]
    world.apply_cluster(storage={"size": "2Gi"})
    await world.settle(operator)
    assert asked(world) == {"2Gi"}


POLICY = RefusedError(400, "", "admission webhook denied the request: the label team is required")


def quota(used: int) -> RefusedError:
    count = "count/statefulsets.apps"
    text = f"exceeded quota: q, requested: {count}=1, used: {count}={used}, limited: {count}=1"
    return RefusedError(403, "Forbidden", text)


@pytest.mark.parametrize(
    "refusal", [POLICY, quota(2), RefusedError(500, "", "failed calling webhook")]
)
async def test_stateful_set_stays_if_it_could_not_be_created_again(world: World, refusal) -> None:
    operator = await formed(world)
    world.kubernetes.policy = refusal
    world.apply_cluster(storage={"size": "2Gi"}, replicas=4, image="raftkv:2")
    await world.settle(operator)
    assert "DELETE statefulsets/demo" not in world.kubernetes.requests
    assert str(refusal) in message(world, "Degraded")
    assert (asked(world), images(world), len(world.nodes.voters())) == ({"2Gi"}, {"raftkv:2"}, 4)
    world.kubernetes.policy = None
    await world.settle(operator)
    assert_settled(world, 4)
    assert template_size(world) == "2Gi"


async def test_quota_that_the_stateful_set_itself_uses_up_is_no_obstacle(world: World) -> None:
    operator = await formed(world)
    world.kubernetes.policy = quota(1)
    world.apply_cluster(storage={"size": "2Gi"})
    await world.step(operator)
    assert "DELETE statefulsets/demo" in world.kubernetes.requests


async def test_stateful_set_that_is_refused_after_the_check_is_reported(world: World) -> None:
    operator = await formed(world)
    world.apply_cluster(storage={"size": "2Gi"})
    await world.step(operator)
    world.kubernetes.policy = POLICY
    await world.step(operator)
    assert world.condition("Ready") == ("False", "StatefulSetMissing")
    assert "pods that stop will not be replaced" in message(world, "Degraded")
    assert "the label team" in message(world, "Degraded")
    world.kubernetes.policy = None
    await world.settle(operator)
    assert_settled(world, 3)
