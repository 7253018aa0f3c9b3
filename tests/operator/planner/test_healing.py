"""Replacement of broken pods, lost volumes and lost machines."""

from datetime import timedelta

import pytest

from tests.operator.scenarios import (
    assert_settled,
    claims,
    delete_claims,
    formed,
    machine_lost,
    message,
    uids,
)
from tests.operator.world import Operator, World

pytestmark = pytest.mark.long


def crash_loop(world: World, *names: str) -> None:
    """The pods have been crashing for an hour."""
    world.may_lose_quorum = True
    world.nodes.silent |= set(names)
    for name in names:
        pod = world.kubernetes.objects["pods", "default", name]
        pod["metadata"]["creationTimestamp"] = since = "2026-11-21T09:00:00Z"
        pod["status"]["conditions"][0]["lastTransitionTime"] = since
        pod["status"]["containerStatuses"] = [
            {"state": {"waiting": {"reason": "CrashLoopBackOff"}}}
        ]


async def test_only_a_bad_template_is_repaired_without_a_quorum(
    world: World,
) -> None:
    operator = await formed(world)
    crash_loop(world, "demo-1", "demo-2")
    await world.settle(operator)
    before = uids(world)
    world.apply_cluster(image="raftkv:2", replicas=5)
    await world.settle(operator)
    after = uids(world)
    assert {name for name in before if before[name] != after[name]} == {"demo-1"}, "one at first"
    assert world.nodes.calls == []
    assert claims(world) == ["data-demo-0", "data-demo-1", "data-demo-2"]
    assert world.condition("Available") == ("False", "QuorumLost")
    world.nodes.silent.clear()
    await world.settle(operator)
    assert_settled(world, 5)


async def test_machine_is_only_reported_by_default(world: World) -> None:
    operator = await formed(world)
    machine_lost(world)
    await world.settle(operator)
    assert world.nodes.calls == []
    assert world.condition("Degraded") == ("True", "MembersUnhealthy")


async def test_machine_replacements_are_rate_limited(world: World) -> None:
    operator = await formed(world, replicas=5, nodeFailure={"replaceAfter": "10m"})
    machine_lost(world)
    await world.settle(operator)
    assert_settled(world, 5)
    assert len(world.status()["replacements"]) == 1
    machine_lost(world)
    await world.settle(operator)
    assert "maxPerHour" in world.status()["blockedBy"]
    world.now += timedelta(hours=1)
    await world.settle(operator)
    assert_settled(world, 5)


async def test_no_replacement_while_another_voter_is_unhealthy(world: World) -> None:
    operator = await formed(world, replicas=5, nodeFailure={"replaceAfter": "10m"})
    machine_lost(world)
    world.nodes.silent.add("demo-1")
    await world.settle(operator)
    assert world.nodes.calls == []
    assert len(claims(world)) == 5


async def came_back_before_the_deletion(world: World) -> Operator:
    """Record a replacement, then bring the machine back before anything is deleted."""
    operator = await formed(world, nodeFailure={"replaceAfter": "10m"})
    machine_lost(world)
    while "after:record-replacement" not in operator.failpoints.reached:
        await world.step(operator)
    world.nodes.silent.clear()
    world.kubernetes.put_machine("m2")
    await world.settle(operator)
    return operator


async def test_machine_that_comes_back_before_the_deletion_stays(world: World) -> None:
    await came_back_before_the_deletion(world)
    assert_settled(world, 3)
    assert world.nodes.calls == []


@pytest.mark.parametrize("after", ["10m", None])
async def test_restart_after_a_machine_returned_deletes_no_claim(
    world: World, after: str | None
) -> None:
    """An old record must not cause the deletion of a claim whose pod has recovered."""
    operator = await came_back_before_the_deletion(world)
    world.apply_cluster(nodeFailure={"replaceAfter": after})
    world.nodes.silent.add("demo-2")  # briefly, while its container restarts
    pod = world.kubernetes.get("pods", "demo-2")
    assert pod is not None
    now = world.now.strftime("%Y-%m-%dT%H:%M:%SZ")
    pod["status"]["conditions"] = [{"type": "Ready", "status": "False", "lastTransitionTime": now}]
    world.kubernetes.put("pods", pod, is_spec_changed=False)
    for _ in range(3):
        await world.step(operator)
    assert not {"before:delete-claim", "before:discard-pod"} & operator.failpoints.ever
    world.nodes.silent.clear()
    await world.settle(operator)
    assert_settled(world, 3)
    assert world.nodes.calls == []


async def test_pod_whose_volume_is_on_a_machine_that_is_gone(world: World) -> None:
    """The machine was deleted, so the recreated pod cannot be scheduled."""
    operator = await formed(world, nodeFailure={"replaceAfter": "10m"})
    machine_lost(world)
    pod = world.kubernetes.get("pods", "demo-2")
    assert pod is not None
    pod["metadata"]["uid"] = "made-anew"
    pod["status"]["conditions"] = [
        {"type": "Ready", "status": "False"},
        {
            "type": "PodScheduled",
            "status": "False",
            "reason": "Unschedulable",
            "message": "2 node(s) didn't match PersistentVolume's node affinity.",
            "lastTransitionTime": "2026-11-21T09:00:00Z",
        },
    ]
    world.kubernetes.put("pods", pod, is_spec_changed=False)
    await world.settle(operator)
    assert_settled(world, 3)
    assert world.nodes.calls == ["add demo-2", "replace demo-2"]


async def test_volume_lost_again_before_its_learner_caught_up(world: World) -> None:
    operator = await formed(world)
    world.nodes.lose_volume("demo-2")
    world.nodes.lagging.add("demo-2")
    await world.settle(operator)
    assert world.nodes.calls == ["add demo-2"]
    world.nodes.lose_volume("demo-2")
    world.nodes.lagging.clear()
    await world.settle(operator)
    assert_settled(world, 3)
    assert world.nodes.calls == ["add demo-2", "remove demo-2", "add demo-2", "replace demo-2"]


async def test_node_that_has_not_read_its_volume_yet_has_not_lost_it(world: World) -> None:
    operator = await formed(world)
    world.nodes.starting.add("demo-2")
    await world.settle(operator)
    assert world.nodes.calls == []
    world.nodes.starting.clear()
    world.nodes.lagging.add("demo-3")
    world.apply_cluster(replicas=4)
    await world.settle(operator)
    world.nodes.starting.add("demo-3")  # a learner's pod was restarted
    await world.settle(operator)
    assert world.nodes.calls == ["add demo-3"]


# ---- deleted claims -------------------------------------------------------------------------


async def test_terminating_claims_are_reported_and_their_pods_keep_running(world: World) -> None:
    operator = await formed(world)
    before = uids(world)
    delete_claims(world, 0, 2)
    await world.settle(operator)
    assert world.condition("Degraded") == ("True", "ClaimsTerminating")
    assert "data-demo-0, data-demo-2" in message(world, "Degraded")
    assert uids(world) == before


@pytest.mark.parametrize(("replicas", "deleted"), [(1, (0,)), (3, (0, 1)), (3, (0, 1, 2))])
async def test_no_hibernation_on_terminating_claims(
    world: World, replicas: int, deleted: tuple[int, ...]
) -> None:
    operator = await formed(world, replicas=replicas)
    before = uids(world)
    delete_claims(world, *deleted)
    world.apply_cluster(replicas=0)
    await world.settle(operator)
    assert uids(world) == before
    assert len(claims(world)) == replicas
    assert world.condition("Degraded") == ("True", "ClaimsTerminating")
    assert world.condition("Available") == ("True", "Serving")


async def test_hibernation_with_one_terminating_claim(
    world: World,
) -> None:
    operator = await formed(world)
    delete_claims(world, 1)
    world.apply_cluster(replicas=0)
    await world.settle(operator)
    assert claims(world) == ["data-demo-0", "data-demo-2"]
    assert world.condition("Available") == ("False", "Hibernated")
    assert world.condition("Degraded") == ("True", "ClaimsMissing")
    assert "data-demo-1" in message(world, "Degraded")
    world.apply_cluster(replicas=3)
    await world.settle(operator)
    assert_settled(world, 3)


async def test_claims_deleted_during_hibernation_are_reported(world: World) -> None:
    operator = await formed(world)
    world.apply_cluster(replicas=0)
    await world.settle(operator)
    for name in claims(world):
        world.kubernetes.remove("persistentvolumeclaims", name)
        world.nodes.lose_volume(name.removeprefix("data-"))
    await world.settle(operator)
    assert world.condition("Degraded") == ("True", "ClaimsMissing")
    assert "the data is kept" not in message(world, "Available")
    world.apply_cluster(replicas=3)
    await world.settle(operator)
    assert world.condition("Available") == ("False", "QuorumLost")
    assert world.condition("Degraded") == ("True", "VolumesLost")
    assert "demo-0, demo-1, demo-2" in message(world, "Degraded")
    assert len(world.nodes.bootstraps) == 1


async def test_claim_without_labels_is_found(world: World) -> None:
    """For example, a claim that was restored manually under the expected name."""
    operator = await formed(world)
    claim = world.kubernetes.get("persistentvolumeclaims", "data-demo-1")
    assert claim is not None
    claim["metadata"]["labels"] = {}
    world.kubernetes.put("persistentvolumeclaims", claim, is_spec_changed=False)
    world.apply_cluster(replicas=0)
    await world.settle(operator)
    assert world.condition("Degraded") == ("False", "Healthy")


async def test_restart_replaces_terminating_claims_one_by_one(
    world: World,
) -> None:
    operator = await formed(world)
    delete_claims(world, 0, 1, 2)
    world.apply_cluster(restartAt="2026-11-21T10:00:00Z")
    await world.settle(operator)
    assert_settled(world, 3)
    assert len([call for call in world.nodes.calls if call.startswith("replace")]) == 3


async def test_last_copy_is_not_restarted_and_a_scale_up_saves_it(world: World) -> None:
    operator = await formed(world, replicas=1)
    before = uids(world)
    delete_claims(world, 0)
    world.apply_cluster(restartAt="2026-11-21T10:00:00Z")
    await world.settle(operator)
    assert uids(world) == before
    assert "data-demo-0" in world.status()["blockedBy"]
    world.apply_cluster(replicas=3)
    await world.settle(operator)
    assert_settled(world, 3)


async def test_scale_down_keeps_the_last_durable_copy(world: World) -> None:
    operator = await formed(world)
    delete_claims(world, 0)
    world.apply_cluster(replicas=1)
    await world.settle(operator)
    assert world.nodes.voters() == ["demo-0", "demo-1", "demo-2"]
    world.apply_cluster(restartAt="2026-11-21T10:00:00Z")
    await world.settle(operator)
    assert_settled(world, 1)


async def test_broken_pod_with_a_terminating_claim_is_kept_without_a_quorum(
    world: World,
) -> None:
    operator = await formed(world)
    crash_loop(world, "demo-1", "demo-2")
    delete_claims(world, 1)
    before = uids(world)
    world.apply_cluster(image="raftkv:2")
    await world.settle(operator)
    after = uids(world)
    assert [name for name in before if before[name] != after[name]] == ["demo-2"]
