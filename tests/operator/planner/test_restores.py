"""Bootstrapping from a backup: a Job restores the first member, and the others join."""

import json
from datetime import timedelta
from typing import Any

import pytest

from raftkv_operator.model.objects import JsonObject
from raftkv_operator.nodes.client import BootstrapTarget
from tests.operator.planner.backup_pods import backup_pod
from tests.operator.scenarios import DISABLED, OPTIONAL, TEN_MINUTES, encrypted
from tests.operator.scenarios import message as message_of
from tests.operator.world import CrashError, Operator, World

pytestmark = pytest.mark.long

SPEC: dict[str, Any] = {"restore": {"from": "s3://backups/default/demo", "secretName": "store"}}


def job(world: World) -> JsonObject | None:
    return world.kubernetes.get("jobs", "demo-restore")


def end_pod(world: World, **ended: Any) -> None:
    """The Job's pod ends."""
    pod = world.kubernetes.get("pods", "demo-restore-x7k2p")
    assert pod is not None
    status = backup_pod("", "2026-11-21T09:00:00Z", **ended)["status"]
    world.kubernetes.put("pods", {**pod, "status": status})


async def send(world: World, scheme: str = "https") -> None:
    """Act as the Job's pod: start the recorded cluster on the first member."""
    found = job(world)
    assert found is not None
    (container,) = found["spec"]["template"]["spec"]["containers"]
    cluster_id = container["args"][1].removeprefix("--cluster-id=")
    assert container["env"][0]["value"] == f"{scheme}://demo-0.demo-peers.default.svc:7403"
    founder = BootstrapTarget(
        id=world.nodes.volumes["demo-0"].member_id, name="demo-0", peer_url="", client_url=""
    )
    await world.nodes.bootstrap("10.0.0.1", cluster_id, [founder])


async def run_job(world: World, scheme: str = "https") -> None:
    """Run the restore Job to completion."""
    await send(world, scheme)
    end_pod(world, message="{}")


def access(world: World) -> JsonObject:
    """Return the contents of the access file."""
    found = world.kubernetes.get("configmaps", "demo-access")
    assert found is not None
    return dict(json.loads(found["data"]["access.json"]))


def restored(world: World) -> None:
    assert world.status()["bootstrap"]["restored"]
    assert world.nodes.voters() == ["demo-0", "demo-1", "demo-2"]
    assert world.condition("Ready") == ("True", "AsSpecified")
    assert len(world.nodes.clusters()) == 1


async def waits(world: World, operator: Operator) -> None:
    await world.settle(operator)
    assert world.condition("Available") == ("False", "Restoring")
    assert world.kubernetes.get("services", "demo") is None, "nobody reads what is not there yet"


async def test_cluster_is_restored_from_a_backup(world: World) -> None:
    world.apply_cluster(**SPEC)
    operator = world.operator()
    await waits(world, operator)
    policy = world.kubernetes.get("networkpolicies", "demo")
    assert policy is not None
    assert "restore" in json.dumps(policy)
    await send(world)
    world.kubernetes.get("pods", "demo-restore-x7k2p")["status"]["phase"] = "Running"
    await world.settle(operator)
    assert world.condition("Ready") == ("False", "Waiting")
    policy = world.kubernetes.get("networkpolicies", "demo")
    assert "restore" in json.dumps(policy), "it still looks whether the member serves"
    end_pod(world, message="{}")
    await world.settle(operator)
    restored(world)
    policy = world.kubernetes.get("networkpolicies", "demo")
    assert "restore" not in json.dumps(policy), "the admin port is the operator's again"
    assert len(world.nodes.bootstraps) == 1


async def test_restore_job_authenticates_to_an_encrypted_cluster(world: World) -> None:
    world.apply_cluster(**SPEC, **OPTIONAL)
    operator = world.operator()
    await waits(world, operator)
    state = world.tls.status_of("demo-0")
    assert state is not None
    assert state.step == 3, "new clusters take TLS alone from the first pod on"
    assert access(world)["restorer"] == "system:serviceaccount:default:demo-node"
    assert access(world)["grants"] is None, "clients need no token, then or later"
    found = job(world)
    assert found is not None
    pod = found["spec"]["template"]["spec"]
    assert pod["serviceAccountName"] == "demo-node"
    (identity,) = [item for item in pod["volumes"] if item["name"] == "identity"]
    token, ca = identity["projected"]["sources"]
    assert token["serviceAccountToken"]["audience"] == access(world)["tokens"]["audience"]
    assert ca == {"configMap": {"name": "demo-ca"}}
    mounted = {item["name"]: item["mountPath"] for item in pod["containers"][0]["volumeMounts"]}
    assert mounted["identity"] == "/var/run/raftkv"
    await run_job(world)
    await world.settle(operator)
    restored(world)
    assert "restorer" not in access(world)


async def test_tls_change_waits_for_the_restore(world: World) -> None:
    world.idle = TEN_MINUTES
    world.apply_cluster(**SPEC, **DISABLED)
    operator = world.operator()
    await waits(world, operator)
    world.apply_cluster(**OPTIONAL)
    await waits(world, operator)
    await run_job(world, "http")
    await world.settle(operator)
    restored(world)
    world.kubernetes.remove("jobs", "demo-restore")
    assert encrypted(world)


async def test_a_corrected_image_reaches_the_pods_that_wait(world: World) -> None:
    """An image without restore support would reject the backup forever."""
    world.apply_cluster(image="raftkv:1", **SPEC)
    operator = world.operator()
    await waits(world, operator)
    world.apply_cluster(image="raftkv:2")
    await waits(world, operator)
    for name in ("demo-0", "demo-1", "demo-2"):
        pod = world.kubernetes.get("pods", name)
        assert pod is not None
        assert pod["spec"]["containers"][0]["image"] == "raftkv:2"
    await run_job(world)
    await world.settle(operator)
    restored(world)


async def test_failed_restore_is_reported_and_retried(world: World) -> None:
    world.apply_cluster(**SPEC)
    operator = world.operator()
    await waits(world, operator)
    error = "there is no verified backup below s3://backups/default/demo"
    message = json.dumps({"error": error})
    end_pod(world, code=1, message=message)
    await world.settle(operator)
    assert world.condition("Degraded") == ("True", "RestoreFailed")
    assert error in world.status()["blockedBy"]
    # Kubernetes deletes the Job after its TTL.
    world.kubernetes.remove("jobs", "demo-restore")
    await waits(world, operator)
    assert job(world) is not None
    assert world.condition("Ready") == ("False", "RestoreFailed"), "also between attempts"
    await run_job(world)
    await world.settle(operator)
    restored(world)


async def test_existing_data_takes_precedence(world: World) -> None:
    world.apply_cluster()
    await world.settle(world.operator())
    found = world.nodes.clusters()
    world.kubernetes.remove("raftkvclusters", "demo")
    world.apply_cluster(**SPEC)
    await world.settle(world.operator())
    assert world.nodes.clusters() == found
    assert job(world) is None


@pytest.mark.parametrize(
    "point",
    [
        f"{when}:{what}"
        for what in ("record-bootstrap", "start-restore")
        for when in ("before", "after")
    ],
)
async def test_crash_around_a_restore(world: World, point: str) -> None:
    world.apply_cluster(**SPEC)
    dying = world.operator()
    dying.crash_at(point)
    with pytest.raises(CrashError):
        await world.settle(dying)
    operator = world.operator()
    await waits(world, operator)
    await run_job(world)
    await world.settle(operator)
    restored(world)


async def test_waiting_for_a_restore_is_not_a_network_problem(world: World) -> None:
    world.nodes.leaderless_seconds = 300.0
    world.apply_cluster(**SPEC)
    await waits(world, world.operator())
    assert world.condition("Degraded") == ("False", "Healthy")


@pytest.mark.parametrize("is_stalled", [True, False])
async def test_corrected_spec_replaces_the_job(world: World, is_stalled: bool) -> None:
    world.apply_cluster(restore={"from": "pvc://typo/kv"})
    operator = world.operator()
    await waits(world, operator)
    if is_stalled:
        pending = {"type": "PodScheduled", "status": "False", "message": 'no claim "typo"'}
        world.kubernetes.get("pods", "demo-restore-x7k2p")["status"]["conditions"].append(pending)
        world.now += timedelta(seconds=20)
    else:
        end_pod(world, code=1, message=json.dumps({"error": "no backup in /backups/kv"}))
    await world.settle(operator)
    assert world.condition("Degraded") == ("True", "RestoreFailed")
    assert "typo" in message_of(world, "Ready")
    world.apply_cluster(restore={"from": "pvc://backups/kv"})
    await waits(world, operator)
    assert world.condition("Degraded") == ("False", "Healthy")
    assert "typo" not in json.dumps(job(world))
    await send(world)
    report = {"restored": True, "url": "/backups/kv/c/1.backup", "source_revision": 7}
    end_pod(world, message=json.dumps(report))
    await world.settle(operator)
    restored(world)
    world.kubernetes.remove("jobs", "demo-restore")
    await world.settle(operator)
    assert world.status()["restore"] == {"url": "pvc://backups/kv/c/1.backup", "sourceRevision": 7}


@pytest.mark.parametrize("is_optional", [True, False])
async def test_cluster_starts_empty_without_a_backup_or_a_restore(
    world: World, is_optional: bool
) -> None:
    world.apply_cluster(restore={**SPEC["restore"], "optional": is_optional})
    operator = world.operator()
    await waits(world, operator)
    assert ("--if-present" in json.dumps(job(world))) is is_optional
    cluster_id = world.status()["clusterID"]
    if is_optional:
        end_pod(world, message=json.dumps({"restored": False}))
    else:
        world.apply_cluster(restore=None)
    await world.settle(operator)
    assert world.condition("Ready") == ("True", "AsSpecified")
    assert world.nodes.clusters() == {cluster_id}
    assert "restored" not in world.status()["bootstrap"]
    assert "restore" not in world.status()


async def test_optional_restore_that_fails_does_not_start_empty(world: World) -> None:
    world.apply_cluster(restore={**SPEC["restore"], "optional": True})
    operator = world.operator()
    await waits(world, operator)
    error = "newer backups exist: set spec.restore.discardNewer"
    end_pod(world, code=1, message=json.dumps({"restored": False, "error": error}))
    await waits(world, operator)
    assert error in message_of(world, "Degraded")
    assert world.nodes.bootstraps == []
