"""Backups and restores, using only the spec and kubectl."""

from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cache
from pathlib import Path
from time import gmtime, strftime, time

from tests.e2e.environment import build_image
from tests.e2e.kubectl import (
    HELPER_RESOURCES,
    E2EError,
    JsonObject,
    Kubectl,
    NotYetError,
    restricted_pod,
    timeout_flag,
    wait_until,
)
from tests.e2e.raft_cluster import RaftCluster
from tests.e2e.scenario import Scenario, crash_scenarios
from tests.e2e.scenarios.steps import require_event, require_in, wait_value
from tests.e2e.suite import CLUSTERS_NAMESPACE, Suite

RESTORE_ACTIONS = ("start-backup", "start-restore")
STORE = "raftkv-e2e-store"  # an S3 server
_STORE_PORT = 9000
_OK = (200, 201)


def operator_killed(suite: Suite, *, action: str) -> None:
    """The operator crashes at ``action``, and exactly one cluster is backed up and restored."""
    suite.need_operator()
    source = suite.cluster("archived")
    claim = f"backups-{action}"
    suite.kubectl.apply(_claim(claim))
    source.apply(replicas=1)
    source.wait_settled()
    source.put("key", action)

    def crashing_at(point: str) -> AbstractContextManager[object]:
        return suite.operator.crashing_at(action) if action == point else nullcontext()

    with crashing_at("start-backup"):
        source.patch_spec(backup={"to": f"pvc://{claim}"})
    source.wait_condition("BackedUp", "True", "Verified", seconds=120)
    cluster = suite.cluster(f"fire-{action}")
    with crashing_at("start-restore"):
        cluster.apply(restore={"from": f"pvc://{claim}/{source.namespace}/{source.name}"})
    cluster.wait_settled(seconds=120)
    require_restored(cluster, source, {"key": action})
    for used in (source, cluster):
        used.discard()
    suite.kubectl("delete", "pvc", claim, "-n", CLUSTERS_NAMESPACE, "--wait=false")


def backed_up_and_restored(suite: Suite) -> None:
    """Back up to S3 at once, on schedule and on demand. Restore under a new and the old name."""
    suite.need_operator()
    cluster, copy = suite.cluster("saved"), suite.cluster("saved-copy")
    if not start_store(suite):
        suite.row.notes.append("skipped: E2E_BUILD is not set, and an S3 server is to be built")
        return
    access = {"secretName": STORE}
    backup = {"to": "s3://backups/raftkv", "keep": 2, **access}
    restore = {"from": f"s3://backups/raftkv/{cluster.namespace}/{cluster.name}", **access}
    cluster.apply(replicas=1, backup={**backup, "schedule": "* * * * *"})
    cluster.wait_settled()
    cluster.put("first", "1")
    cluster.wait_condition("BackedUp", "True", "Verified", seconds=180)
    require_event(cluster, "BackupVerified")
    jobs = ("get", "cronjob", f"{cluster.name}-backup", "-n", cluster.namespace)
    times = ("-o", "jsonpath={.status.lastSuccessfulTime}{.status.lastScheduleTime}")
    wait_value("the schedule runs", lambda: suite.kubectl(*jobs, *times).count("Z"), 2, 180)
    cluster.patch_spec(backup={"schedule": None})
    cluster.put("second", "2")
    back_up_now(cluster)

    copy.apply(replicas=1, restore=restore)
    copy.wait_settled(seconds=120)
    require_restored(copy, cluster, {"first": "1", "second": "2"})

    before, url = cluster.cluster_id(), cluster.status()["backup"]["lastVerified"]["url"]
    cluster.delete()
    # Delete the claims as docs/backups.md says, or their data would take precedence.
    suite.kubectl("delete", "pvc", "-l", cluster.selector, "-n", cluster.namespace)
    cluster.apply(replicas=1, restore={}, backup=backup)
    cluster.wait_settled(seconds=120)
    require_restored(cluster, copy, {"first": "1", "second": "2"})
    back_up_now(cluster, "after-restore")
    if before in cluster.status()["backup"]["lastVerified"]["url"] or before not in url:
        raise E2EError("the new cluster's backups are among those of the old one")
    for used in (cluster, copy):
        used.discard()
    stop_store(suite)


def any_moment_restored(suite: Suite) -> None:
    """Point-in-time recovery from continuous archiving."""
    suite.need_operator()
    cluster, copy = suite.cluster("followed"), suite.cluster("followed-copy")
    claim = "backups-followed"  # its own, because an earlier scenario's may still be terminating
    suite.kubectl.apply(_claim(claim))
    backup = {"to": f"pvc://{claim}", "continuous": True}
    cluster.apply(replicas=1, backup=backup)
    cluster.wait_settled()
    cluster.wait_condition("BackedUp", "True", "Verified", seconds=180)
    cluster.put("key", "good")
    moment = time() + 2.0  # the archiver shares this machine's clock
    wait_until("the moment is over", lambda: _require_later(moment + 2.0), seconds=10)
    cluster.put("key", "bad")
    cluster.patch_spec(backup={"continuous": False})
    archive = cluster.selector.replace("component=node", "component=archive")
    gone = ("wait", "--for=delete", "pod", "-l", archive, "-n", cluster.namespace)
    suite.kubectl(*gone, timeout_flag(60), seconds=70)

    folder = f"pvc://{claim}/{cluster.namespace}/{cluster.name}"
    before = strftime("%Y-%m-%dT%H:%M:%SZ", gmtime(moment))
    copy.apply(replicas=1, restore={"from": folder, "before": before})
    copy.wait_settled(seconds=120)
    require_restored(copy, cluster, {"key": "good"})
    for used in (cluster, copy):
        used.discard()
    suite.kubectl("delete", "pvc", claim, "-n", CLUSTERS_NAMESPACE, "--wait=false")


def last_writes_archived(suite: Suite) -> None:
    """The only member hibernates under load. Before that, a missing bucket is not BackedUp."""
    suite.need_operator()
    cluster, copy = suite.cluster("stopped"), suite.cluster("stopped-copy")
    if not start_store(suite):
        suite.row.notes.append("skipped: E2E_BUILD is not set, and an S3 server is to be built")
        return
    backup = {"to": "s3://backups/raftkv", "secretName": STORE, "continuous": True}
    folder = f"s3://backups/raftkv/{cluster.namespace}/{cluster.name}"
    cluster.apply(replicas=1, backup=backup)
    cluster.wait_condition("BackedUp", "True", "Verified", seconds=180)
    cluster.patch_spec(backup={"to": "s3://missing/raftkv"})
    stalled = cluster.wait_condition("BackedUp", "False", "Stalled", seconds=120)
    require_in(f"in {folder}", stalled["message"])
    cluster.patch_spec(backup=backup)
    cluster.wait_condition("BackedUp", "True", "Verified", seconds=120)

    # The Service stops routing to a member that is stopping, but its own address still works.
    url = f"http://{cluster.pod(f'{cluster.name}-0')['status']['podIP']}:7400/v1/kv/last"
    cluster.patch_spec(replicas=0)
    count, deadline = 0, time() + 60
    with suppress(E2EError):
        while time() < deadline and suite.client.request("PUT", url, str(count + 1)).status in _OK:
            count += 1
    wait_value("the archiver has stopped", cluster.archivers, [], 120)
    copy.apply(replicas=1, restore={"from": folder, "secretName": STORE})
    copy.wait_settled(seconds=120)
    # The outcome of the write that failed is unknown.
    if not count or copy.get("last") not in (str(count), str(count + 1)):
        raise E2EError(f"{count} writes were acknowledged, but the last is {copy.get('last')}")
    suite.row.notes.append(f"{count} writes during the stop")
    for used in (cluster, copy):
        used.discard()
    stop_store(suite)


def _require_later(seconds: float) -> None:
    if time() < seconds:
        raise NotYetError("not yet")


@cache
def _build_store(kubectl: Kubectl) -> str | None:
    return build_image(f"{STORE}:dev", kubectl, Path(__file__).parents[1] / "store")


def start_store(suite: Suite) -> bool:
    """Start an S3 server with a bucket. Return False if its image cannot be loaded."""
    if _build_store(suite.kubectl) is None:
        return False
    url = f"http://{STORE}.{CLUSTERS_NAMESPACE}.svc:{_STORE_PORT}"
    suite.kubectl.apply(*_store(url))

    def require_bucket() -> None:
        response = suite.client.request("PUT", f"{url}/backups")
        if response.status != 200:
            raise NotYetError(f"{response.status} {response.body[:200]}")

    wait_until("the S3 server answers", require_bucket, seconds=90)
    return True


def stop_store(suite: Suite) -> None:
    where = ("-n", CLUSTERS_NAMESPACE, "--wait=false")
    suite.kubectl("delete", "pod,service,secret", STORE, "--ignore-not-found", *where)


def _store(url: str) -> tuple[JsonObject, ...]:
    metadata = {"name": STORE, "namespace": CLUSTERS_NAMESPACE}
    labels = {"app.kubernetes.io/name": STORE}
    pod = restricted_pod("store", f"{STORE}:dev", resources=HELPER_RESOURCES)
    access = {
        "AWS_ENDPOINT_URL": url,
        "AWS_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": "test",
        "AWS_SECRET_ACCESS_KEY": "testtest",
    }
    service = {"selector": labels, "ports": [{"port": _STORE_PORT}]}
    return (
        {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {**metadata, "labels": labels},
            "spec": pod,
        },
        {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": service},
        {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": access},
    )


def back_up_now(cluster: RaftCluster, job: str = "before-upgrade") -> None:
    """Run a backup as docs/backups.md describes."""
    where = ("-n", cluster.namespace)
    cluster.kubectl("create", "job", f"--from=cronjob/{cluster.name}-backup", job, *where)
    wait = ("wait", "--for=condition=Complete", f"job/{job}", timeout_flag(90))
    cluster.kubectl(*wait, *where, seconds=100)
    cluster.wait_condition("BackedUp", "True", "Verified", seconds=20)


def require_restored(cluster: RaftCluster, source: RaftCluster, expected: dict[str, str]) -> None:
    """Assert that the cluster has the backup's data and a new ID."""
    found = {key: cluster.get(key) for key in expected}
    if found != expected:
        raise E2EError(f"{cluster.name} holds {found}, not {expected}")
    if cluster.cluster_id() == source.cluster_id():
        raise E2EError("two clusters have one id")


def _claim(name: str) -> JsonObject:
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": name, "namespace": CLUSTERS_NAMESPACE},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "64Mi"}},
        },
    }


LIGHT_SCENARIOS = (
    Scenario(
        "backup-and-restore", "to S3 and back, by kubectl", backed_up_and_restored, _build_store
    ),
)
LONG_SCENARIOS = (
    *crash_scenarios(operator_killed, RESTORE_ACTIONS),
    Scenario("any-moment", "a cluster as it was between two backups", any_moment_restored),
    Scenario("last-writes", "archived when the only member stops", last_writes_archived),
)
