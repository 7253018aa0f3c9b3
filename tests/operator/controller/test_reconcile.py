"""Complete reconcile passes against a fake API server, with crashes and concurrent changes."""

from collections.abc import Callable
from datetime import timedelta
from functools import partial

import pytest

from raftkv_operator.controller import execute
from raftkv_operator.controller.failpoints import crash_points
from raftkv_operator.controller.reconcile import STALE_SECONDS
from raftkv_operator.model.errors import KubeError
from raftkv_operator.resources import CRON_JOB, DEPLOYMENT, OWNED_KINDS, POD_MONITOR
from tests.operator.fake_kubernetes import RefusedError
from tests.operator.scenarios import (
    DISABLED,
    assert_settled,
    formed,
    machine_lost,
    message,
    reasons,
)
from tests.operator.world import KEY, CrashError, Operator, World

OPTIONAL = (POD_MONITOR, CRON_JOB, DEPLOYMENT)  # created only if the spec enables them


def healthy(world: World) -> None:
    """Assert that exactly one cluster exists and is Available."""
    status = world.status()
    assert world.nodes.clusters() == {status["clusterID"]}
    assert status["bootstrap"]["clusterID"] == status["clusterID"]
    assert world.condition("Available") == ("True", "Serving")
    assert status["readyReplicas"] == 3


async def test_create(world: World) -> None:
    world.apply_cluster()
    await world.settle(world.operator())
    healthy(world)
    assert len(world.nodes.bootstraps) == 1
    assert world.kubernetes.get("services", "demo") is not None
    reasons = [item["reason"] for item in world.kubernetes.of("events")]
    assert sorted(reasons) == ["Bootstrapping", "LeaderElected", "Serving", "WaitingForPods"]


async def test_events_name_the_version_that_kubectl_selects(world: World) -> None:
    world.apply_cluster()
    await world.settle(world.operator())
    subjects = [item["involvedObject"] for item in world.kubernetes.of("events")]
    assert {each["apiVersion"] for each in subjects} == {"raftkv.io/v1"}


async def test_settled_cluster_causes_no_write_at_all(world: World) -> None:
    world.apply_cluster()
    await world.settle(world.operator())
    del world.kubernetes.requests[:]
    restarted = world.operator()
    await restarted.see()
    assert await restarted.reconcile() is None
    assert world.kubernetes.requests == []


def points_of_a_creation() -> list[str]:
    """Return the crash points of a creation. A test below checks that the list is complete."""
    result = {"record-bootstrap", "bootstrap", "post-event", "write-status"}
    result |= {"create-authority", "record-tls", "own-claim"}
    result |= {f"apply-{kind.name.lower()}" for kind in OWNED_KINDS if kind not in OPTIONAL}
    return [point for point in crash_points() if point.split(":")[1] in result]


@pytest.mark.long
@pytest.mark.parametrize("point", points_of_a_creation())
async def test_crash_anywhere_forms_one_cluster(world: World, point: str) -> None:
    world.apply_cluster()
    dying = world.operator()
    dying.crash_at(point)
    with pytest.raises(CrashError):
        await world.settle(dying)
    await world.settle(world.operator())
    healthy(world)
    assert len({cluster_id for _, cluster_id in world.nodes.bootstraps}) == 1


async def test_crash_point_list_covers_a_creation(world: World) -> None:
    world.apply_cluster()
    operator = world.operator()
    await world.settle(operator)
    assert set(operator.failpoints.reached) == set(points_of_a_creation())


async def test_two_operators_cannot_form_two_clusters(world: World) -> None:
    """Both believe that they hold the Lease, and both observed the same empty volumes."""
    world.apply_cluster()
    one, two = world.operator(), world.operator()
    await world.settle(one, two)
    healthy(world)
    assert len({cluster_id for _, cluster_id in world.nodes.bootstraps}) == 1


async def test_stale_operator_cannot_overwrite_the_bootstrap_record(world: World) -> None:
    world.apply_cluster()
    early, late = world.operator(), world.operator()
    await early.reconcile()
    while "record-bootstrap" not in "".join(early.failpoints.reached):
        world.kubernetes.run_stateful_sets()
        world.tls.run(set())
        await early.see()
        await late.see()  # both observe the same state
        await early.reconcile()
    recorded = world.status()["clusterID"]
    await late.reconcile()
    assert world.status()["clusterID"] == recorded


async def run_until(world: World, operator: Operator, point: str) -> None:
    operator.crash_at(point)
    with pytest.raises(CrashError):
        await world.settle(operator)


async def test_first_member_lost_between_record_and_bootstrap(world: World) -> None:
    world.apply_cluster()
    await run_until(world, world.operator(), "before:bootstrap")
    world.nodes.lose_volume("demo-0")
    await world.settle(world.operator())
    assert world.condition("Available") == ("False", "BootstrapTargetLost")
    assert world.nodes.clusters() == set()
    # Follow the instructions in the message.
    world.kubernetes.remove("raftkvclusters", "demo")
    world.apply_cluster()
    await world.settle(world.operator())
    healthy(world)


async def test_first_member_lost_after_bootstrap(world: World) -> None:
    world.apply_cluster()
    await run_until(world, world.operator(), "after:bootstrap")
    world.nodes.lose_volume("demo-0")
    await world.settle(world.operator())
    healthy(world)
    assert world.nodes.calls == ["add demo-0", "replace demo-0"]


async def test_cluster_deleted_and_applied_again_is_adopted(world: World) -> None:
    world.apply_cluster()
    await world.settle(world.operator())
    cluster_id = world.status()["clusterID"]
    world.kubernetes.remove("raftkvclusters", "demo")
    assert world.kubernetes.of("statefulsets") == []
    world.apply_cluster()
    await world.settle(world.operator())
    healthy(world)
    assert world.status()["clusterID"] == cluster_id
    assert world.status()["bootstrap"]["adopted"] is True
    assert len(world.nodes.bootstraps) == 1


@pytest.mark.parametrize("side", ["before", "after"])
async def test_crash_around_the_adoption(world: World, side: str) -> None:
    world.apply_cluster()
    await world.settle(world.operator())
    world.kubernetes.remove("raftkvclusters", "demo")
    world.apply_cluster()
    await run_until(world, world.operator(), f"{side}:record-adoption")
    await world.settle(world.operator())
    healthy(world)
    assert len(world.nodes.bootstraps) == 1


async def test_deletion_needs_no_operator_and_leaves_no_finalizer(world: World) -> None:
    world.apply_cluster()
    await world.settle(world.operator())
    item = world.kubernetes.get("raftkvclusters", "demo")
    assert item is not None
    assert "finalizers" not in item["metadata"]
    world.kubernetes.remove("raftkvclusters", "demo")
    left = {plural for plural, _, _ in world.kubernetes.objects}
    assert left == {"events", "secrets", "persistentvolumeclaims"}


async def test_cluster_deleted_during_a_watch_outage_is_not_recreated(
    world: World,
) -> None:
    world.apply_cluster()
    operator = world.operator()
    await world.settle(operator)
    world.kubernetes.remove("raftkvclusters", "demo")
    for cache in operator.caches.all():
        await cache.list()
    del world.kubernetes.requests[:]
    assert await operator.reconcile() is None
    assert world.kubernetes.requests == []
    assert len(operator.clusters) == 0
    labels = {"namespace": "default", "name": "demo"}
    read = operator.metrics.registry.get_sample_value
    assert read("raftkv_operator_cluster_ready", labels) is None


@pytest.mark.parametrize(
    ("plural", "name"),
    [
        ("services", "demo"),
        ("services", "demo-peers"),
        ("configmaps", "demo-ca"),
        ("serviceaccounts", "demo-node"),
        ("networkpolicies", "demo"),
        ("poddisruptionbudgets", "demo"),
    ],
)
async def test_deleted_object_is_recreated(world: World, plural: str, name: str) -> None:
    world.apply_cluster()
    operator = world.operator()
    await world.settle(operator)
    world.kubernetes.remove(plural, name)
    await world.settle(operator)
    assert world.kubernetes.get(plural, name) is not None
    healthy(world)


@pytest.mark.parametrize("count", [0, 1, 5])
async def test_externally_scaled_stateful_set_is_repaired(world: World, count: int) -> None:
    world.apply_cluster()
    operator = world.operator()
    await world.settle(operator)
    item = world.kubernetes.get("statefulsets", "demo")
    assert item is not None
    world.kubernetes.put("statefulsets", {**item, "spec": {**item["spec"], "replicas": count}})
    await world.settle(operator)
    healthy(world)


async def test_foreign_service_is_left_alone(world: World) -> None:
    foreign = {"apiVersion": "v1", "kind": "Service", "spec": {"selector": {"app": "mine"}}}
    metadata = {"name": "demo", "namespace": "default"}
    stored = world.kubernetes.put("services", {**foreign, "metadata": metadata})
    world.apply_cluster()
    operator = world.operator()
    await world.settle(operator)
    assert world.condition("Degraded") == ("True", "NameConflict")
    assert world.condition("Available") == ("False", "NameConflict")
    assert world.kubernetes.get("services", "demo") == stored
    assert world.kubernetes.of("statefulsets") == []
    world.kubernetes.remove("services", "demo")
    await world.settle(operator)
    healthy(world)


async def test_concurrently_created_service_is_left_alone(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The Service is created between the observation and the apply."""
    metadata = {"name": "demo-peers", "namespace": "default"}
    foreign = {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"ports": []}}
    world.apply_cluster(**DISABLED)
    operator = world.operator()
    reach = operator.failpoints.reach

    def interfere(point: str) -> None:
        reach(point)
        if point == "before:apply-service":
            world.kubernetes.put("services", foreign)

    monkeypatch.setattr(operator.failpoints, "reach", interfere)
    await operator.see()
    await operator.reconcile()
    monkeypatch.undo()
    await world.settle(operator)
    assert world.condition("Degraded") == ("True", "NameConflict")
    stored = world.kubernetes.get("services", "demo-peers")
    assert stored is not None
    assert stored["spec"] == {"ports": []}
    assert "ownerReferences" not in stored["metadata"]


def before_point(
    operator: Operator, point: str, change: Callable[[], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Run ``change`` once, between a pass's observation and the named action."""
    reach = operator.failpoints.reach

    def interfere(name: str) -> None:
        reach(name)
        if name == f"before:{point}":
            monkeypatch.undo()
            change()

    monkeypatch.setattr(operator.failpoints, "reach", interfere)


async def test_object_recreated_or_deleted_during_a_pass_is_observed_again(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.apply_cluster()
    operator = world.operator()
    await world.settle(operator)

    def remake(plural: str, name: str) -> None:
        item = world.kubernetes.get(plural, name)
        assert item is not None
        world.kubernetes.objects.pop((plural, "default", name))
        world.kubernetes.put(plural, {**item, "metadata": {**item["metadata"], "uid": "another"}})

    def lose_claim() -> None:
        world.kubernetes.remove("persistentvolumeclaims", "data-demo-1")

    for spec, point, change in (
        ({"service": {"type": "NodePort"}}, "apply-service", partial(remake, "services", "demo")),
        ({"storage": {"size": "2Gi"}}, "grow-claim", lose_claim),
        (
            {"storage": {"size": "3Gi"}},
            "grow-claim",
            partial(remake, "persistentvolumeclaims", "data-demo-0"),
        ),
    ):
        world.apply_cluster(**spec)
        await operator.see()
        before_point(operator, point, change, monkeypatch)
        assert await operator.reconcile() == STALE_SECONDS
        assert world.condition("Degraded") == ("False", "Healthy")
        await world.settle(operator)
        healthy(world)


async def test_pod_monitor_follows_its_crd_and_the_spec(
    world: World,
) -> None:
    world.apply_cluster(monitoring={"podMonitor": True})
    operator = world.operator()
    await world.settle(operator)
    assert world.condition("Degraded") == ("True", "PodMonitorUnknown")
    world.kubernetes.absent.clear()
    await world.settle(operator)
    result = world.kubernetes.get("podmonitors", "demo")
    assert result is not None
    (endpoint,) = result["spec"]["podMetricsEndpoints"]
    assert (endpoint["port"], endpoint["path"]) == ("metrics", "/metrics")
    assert world.condition("Degraded") == ("False", "Healthy")
    world.apply_cluster(monitoring={"podMonitor": False})
    await world.settle(operator)
    assert world.kubernetes.get("podmonitors", "demo") is None
    healthy(world)


async def test_removed_crd_blocks_nothing(world: World) -> None:
    world.kubernetes.absent.clear()
    world.apply_cluster(monitoring={"podMonitor": True})
    operator = world.operator()
    await world.settle(operator)
    world.kubernetes.remove("podmonitors", "demo")
    world.kubernetes.absent.add("podmonitors")
    world.kubernetes.remove("configmaps", "demo-ca")
    await world.settle(operator)
    assert world.condition("Degraded") == ("True", "PodMonitorUnknown")
    assert world.kubernetes.get("configmaps", "demo-ca") is not None


async def test_paused_cluster_is_observed_only(world: World) -> None:
    world.apply_cluster(paused=True)
    operator = world.operator()
    await world.settle(operator)
    assert world.kubernetes.of("statefulsets") == []
    assert world.condition("Paused") == ("True", "Requested")
    world.apply_cluster(paused=False)
    await world.settle(operator)
    healthy(world)
    assert {"Paused", "Resumed"} <= set(reasons(world))


async def test_rejected_object_is_reported_with_the_api_server_message(world: World) -> None:
    world.apply_cluster(**DISABLED)
    text = "PATCH statefulsets/demo"
    world.kubernetes.rejections[text] = RefusedError(422, "Invalid", "affinity: bad operator")
    operator = world.operator()
    await operator.see()
    await operator.reconcile()
    assert world.condition("Degraded") == ("True", "InvalidSpec")
    assert "affinity: bad operator" in world.status()["blockedBy"]
    del world.kubernetes.rejections[text]
    await world.settle(operator)
    healthy(world)


async def test_rejected_object_does_not_block_other_repairs(world: World) -> None:
    world.apply_cluster()
    operator = world.operator()
    await world.settle(operator)
    refused = RefusedError(403, "Forbidden", "no such right")
    world.kubernetes.rejections["PATCH networkpolicies/demo"] = refused
    world.kubernetes.remove("networkpolicies", "demo")
    world.kubernetes.remove("services", "demo")
    item = world.kubernetes.get("statefulsets", "demo")
    assert item is not None
    world.kubernetes.put("statefulsets", {**item, "spec": {**item["spec"], "replicas": 0}})
    await operator.see()
    await operator.reconcile()
    repaired = world.kubernetes.get("statefulsets", "demo")
    assert repaired is not None
    assert repaired["spec"]["replicas"] == 3
    assert world.kubernetes.get("services", "demo") is not None
    assert world.condition("Degraded") == ("True", "Forbidden")


async def test_pod_creation_failure_is_reported_within_seconds(world: World) -> None:
    refused = 'pods "demo-1" is forbidden: exceeded quota: small'
    world.kubernetes.refused_pods = {"demo-1": refused}
    world.apply_cluster()
    operator = world.operator()
    for _ in range(5):
        world.now += timedelta(seconds=1)
        await world.step(operator)
    assert refused in message(world, "Available")
    assert world.condition("Degraded") == ("True", "PodRefused")
    assert refused in message(world, "Degraded")
    world.kubernetes.refused_pods.clear()
    await world.settle(operator)
    healthy(world)


async def test_pending_volume_is_reported(world: World) -> None:
    world.apply_cluster(**DISABLED)
    operator = world.operator()
    await world.step(operator)
    world.kubernetes.run_stateful_sets()
    claim = world.kubernetes.get("persistentvolumeclaims", "data-demo-0")
    pod = world.kubernetes.get("pods", "demo-0")
    assert claim is not None
    assert pod is not None
    claim["status"] = {"phase": "Pending"}
    world.kubernetes.put("persistentvolumeclaims", claim)
    world.kubernetes.stuck_volumes.add("data-demo-0")
    world.kubernetes.warn(claim, "ProvisioningFailed", 'storageclass "stndard" not found')
    pod["metadata"]["creationTimestamp"] = "2026-11-21T09:59:00Z"
    pod["status"]["conditions"].append({"type": "PodScheduled", "status": "False"})
    world.kubernetes.put("pods", pod)
    world.nodes.silent.add("demo-0")
    await world.step(operator)
    assert 'storageclass "stndard" not found' in message(world, "Available")
    assert world.condition("Degraded") == ("True", "PodNotRunning")


async def test_starting_pod_is_reported_as_starting(world: World) -> None:
    world.apply_cluster(replicas=1, **DISABLED)
    world.nodes.silent.add("demo-0")
    operator = world.operator()
    await world.step(operator)
    world.kubernetes.run_stateful_sets()
    for is_started, state in ((False, "starting"), (True, "does not respond on port 7403")):
        pod = world.kubernetes.get("pods", "demo-0")
        assert pod is not None
        container = {"name": "raftkv", "state": {"running": {}}, "started": is_started}
        pod["status"]["containerStatuses"] = [container]
        world.kubernetes.put("pods", pod, is_spec_changed=False)
        await world.settle(operator)
        assert message(world, "Available") == f"waiting for demo-0 ({state})"


async def test_exited_container_is_not_reported_as_starting(world: World) -> None:
    world.apply_cluster(replicas=3)
    operator = world.operator()
    await world.settle(operator)
    pod = world.kubernetes.get("pods", "demo-2")
    assert pod is not None
    pod["metadata"]["creationTimestamp"] = "2026-11-21T09:59:00Z"
    pod["status"]["containerStatuses"] = [{"state": {"terminated": {"exitCode": 137}}}]
    world.kubernetes.put("pods", pod, is_spec_changed=False)
    world.kubernetes.warn(pod, "Unhealthy", "Readiness probe failed")
    world.nodes.silent.add("demo-2")
    await world.step(operator)
    assert message(world, "Ready") == "waiting for demo-2 (exited with code 137: killed)"
    assert "(exited with code 137: killed)" in message(world, "Degraded")


async def test_config_map_that_only_running_pods_read_is_left_alone(world: World) -> None:
    """A pod may be older than its template, and would then not survive a container restart."""
    operator = await formed(world)
    assert world.kubernetes.get("configmaps", "demo-config") is None
    owned = world.kubernetes.get("configmaps", "demo-ca")
    assert owned is not None
    metadata = {**owned["metadata"], "name": "demo-config", "uid": "settings"}
    world.kubernetes.put("configmaps", {**owned, "metadata": metadata})
    await world.settle(operator)
    assert world.kubernetes.get("configmaps", "demo-config") is not None
    assert world.condition("Ready") == ("True", "AsSpecified")


async def test_no_pod_starts_without_its_access_file(world: World) -> None:
    world.apply_cluster(**DISABLED)
    refused = RefusedError(422, "Invalid", "too long")
    world.kubernetes.rejections["PATCH configmaps/demo-auth"] = refused
    operator = world.operator()
    await operator.see()
    await operator.reconcile()
    assert world.kubernetes.get("statefulsets", "demo") is None
    assert world.kubernetes.get("networkpolicies", "demo") is not None
    del world.kubernetes.rejections["PATCH configmaps/demo-auth"]
    await world.settle(operator)
    healthy(world)


@pytest.mark.long
async def test_two_operators_do_not_enter_a_write_loop(world: World) -> None:
    """Each allows only itself on the admin port, so each sees the other's policy as drift."""
    world.apply_cluster()
    both = world.operator("one"), world.operator("two")
    await world.settle(both[0])
    del world.kubernetes.requests[:]
    for number in range(60):
        for operator in both:
            operator.clock = float(number)
            await operator.see()
            await operator.reconcile()
    assert world.kubernetes.requests.count("PATCH networkpolicies/demo") <= 2 * 6
    assert world.condition("Degraded") == ("True", "Contested")
    for seconds in (60.0, 90.0):
        both[0].clock = seconds
        await world.settle(both[0])
    healthy(world)
    assert world.condition("Degraded") == ("False", "Healthy")


async def test_forbidden_is_reported_not_retried(world: World) -> None:
    world.apply_cluster(**DISABLED)
    text = "PATCH configmaps/demo-auth"
    world.kubernetes.rejections[text] = RefusedError(403, "Forbidden", "no such right")
    operator = world.operator()
    await operator.see()
    await operator.reconcile()
    assert world.condition("Degraded") == ("True", "Forbidden")
    assert world.kubernetes.requests.count(text) == 1


async def test_no_action_while_caches_are_out_of_sync(world: World) -> None:
    world.apply_cluster()
    operator = world.operator()
    await operator.see()
    operator.caches.all()[0].is_current = False
    assert await operator.reconcile() is not None
    assert world.kubernetes.requests == []


async def test_nothing_is_done_without_the_lease(world: World) -> None:
    world.apply_cluster()
    operator = world.operator()
    operator.gate.is_open = False
    await operator.see()
    assert await operator.reconcile() is not None
    assert world.kubernetes.requests == []


async def test_no_action_for_an_outdated_spec(
    world: World,
) -> None:
    """The user paused the cluster, but the watch has not delivered that yet."""
    world.apply_cluster()
    operator = world.operator()
    await world.settle(operator)
    world.apply_cluster(image="raftkv:2")
    await operator.see()
    world.apply_cluster(paused=True)
    requests, calls = len(world.kubernetes.requests), len(world.nodes.calls)
    assert await operator.reconcile() == STALE_SECONDS  # sooner than the next resync
    await operator.reconcile()
    assert world.nodes.calls[calls:] == []
    result = {text.partition(" ")[2] for text in world.kubernetes.requests[requests:]}
    assert {text.partition("/")[0] for text in result} == {"events", "raftkvclusters"}
    assert world.condition("Paused") == ("True", "Requested")


async def test_response_from_another_pod_is_ignored(world: World) -> None:
    world.apply_cluster(**DISABLED)
    operator = world.operator()
    await operator.see()
    await operator.reconcile()
    world.kubernetes.run_stateful_sets()
    pod = world.kubernetes.get("pods", "demo-1")
    assert pod is not None
    world.kubernetes.put("pods", {**pod, "status": {**pod["status"], "podIP": "10.0.0.1"}})
    await world.settle(operator)
    assert world.condition("Available") == ("False", "WaitingForPods")
    assert world.nodes.bootstraps == []


async def test_unreadable_spec_changes_nothing_but_the_condition(world: World) -> None:
    world.apply_cluster()
    operator = world.operator()
    await world.settle(operator)
    del world.kubernetes.requests[:]
    world.apply_cluster(replicas="many")
    await world.settle(operator)
    assert world.condition("Degraded") == ("True", "InvalidSpec")
    assert world.condition("Available") == ("True", "Serving")
    written = {text for text in world.kubernetes.requests if not text.startswith("POST events")}
    assert written == {"PUT raftkvclusters/demo/status"}


async def test_quorum_lost_and_back(world: World) -> None:
    world.apply_cluster()
    operator = world.operator()
    await world.settle(operator)
    world.nodes.silent |= {"demo-1", "demo-2"}
    await world.settle(operator)
    assert world.condition("Available") == ("False", "QuorumLost")
    assert len(world.status()["members"]) == 3
    world.nodes.silent.clear()
    await world.settle(operator)
    healthy(world)


async def test_metrics_show_the_cluster(world: World) -> None:
    world.apply_cluster()
    operator = world.operator()
    await world.settle(operator)
    read = operator.metrics.registry.get_sample_value
    labels = {"namespace": "default", "name": "demo"}
    assert read("raftkv_operator_cluster_ready", labels) == 1
    assert read("raftkv_operator_cluster_members", labels) == 3
    assert read("raftkv_operator_cluster_fault_tolerance", labels) == 1
    assert (read("raftkv_operator_reconcile_total") or 0) > 0


async def test_metrics_show_conditions_and_consecutive_failed_passes(
    world: World,
) -> None:
    world.apply_cluster()
    operator = world.operator()
    await world.settle(operator)
    read = operator.metrics.registry.get_sample_value
    labels = {"namespace": "default", "name": "demo"}
    condition = "raftkv_operator_cluster_condition"
    assert read("raftkv_operator_cluster_replicas", labels) == 3
    assert read(condition, {**labels, "type": "Available"}) == 1
    assert read(condition, {**labels, "type": "Degraded"}) == 0
    assert read("raftkv_operator_cluster_failed_passes", labels) == 0
    refused = RefusedError(403, "Forbidden", "no such right")
    world.kubernetes.rejections["PATCH services/demo"] = refused
    world.kubernetes.remove("services", "demo")
    await world.step(operator)
    await world.step(operator)
    assert read("raftkv_operator_cluster_failed_passes", labels) == 2
    assert read(condition, {**labels, "type": "Degraded"}) == 1
    reason = f"{condition}_reason"
    assert read(reason, {**labels, "type": "Degraded", "reason": "Forbidden"}) == 1
    assert read(reason, {**labels, "type": "Degraded", "reason": "Healthy"}) is None
    assert read("raftkv_operator_member_healthy", {**labels, "member": "demo-2"}) == 1
    world.kubernetes.rejections.clear()
    await world.settle(operator)
    assert read("raftkv_operator_cluster_failed_passes", labels) == 0


async def test_metrics_count_a_pass_that_raised(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.apply_cluster()
    operator = world.operator()
    await operator.see()

    async def fail(*_: object, **__: object) -> None:
        raise KubeError("the API server does not answer")

    monkeypatch.setattr("raftkv_operator.controller.reconcile.observe", fail)
    with pytest.raises(KubeError):
        await operator.reconcile()
    read = operator.metrics.registry.get_sample_value
    labels = {"namespace": "default", "name": "demo"}
    assert read("raftkv_operator_cluster_failed_passes", labels) == 1
    operator.metrics.discard(KEY)
    assert read("raftkv_operator_cluster_failed_passes", labels) is None


async def test_plan_is_dropped_if_the_watch_brings_a_new_spec_during_the_pass(world: World) -> None:
    world.apply_cluster()
    operator = world.operator()
    await operator.see()

    def pause(_verb: str) -> None:
        world.kube.on_request = world.api_requests.append
        world.apply_cluster(paused=True)
        operator.clusters.put(world.kubernetes.get("raftkvclusters", "demo"))

    world.kube.on_request = pause
    await operator.reconcile()
    assert world.kubernetes.requests == []


async def test_no_deletion_follows_slow_writes_in_the_same_pass(world: World, monkeypatch) -> None:
    operator = await formed(world, nodeFailure={"replaceAfter": "10m"})
    monkeypatch.setattr(execute, "_TRUSTED_SECONDS", -1)
    machine_lost(world)
    while "after:delete-claim" not in operator.failpoints.reached:
        await world.step(operator)
    assert "before:discard-pod" not in operator.failpoints.reached
    await world.settle(operator)
    assert_settled(world, 3)
