"""Common mistakes and restrictions: denied traffic, deleted claims, quotas and typos."""

import json
import re
from datetime import UTC, datetime
from pathlib import Path

from tests.e2e.kubectl import E2EError, JsonObject, NotYetError, hold, wait_until
from tests.e2e.raft_cluster import RaftCluster, is_ready
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.steps import pod_uids, wait_changed
from tests.e2e.suite import CLOSED_NAMESPACE, CLUSTERS_NAMESPACE, QUOTA_NAMESPACE, Suite

_KUBERNETES_PAGE = Path(__file__).parents[3] / "docs" / "kubernetes.md"
_MEMBERS_POLICY = re.compile(r"```yaml\n([^`]*name: raftkv-members[^`]*)```")
# Several reconcile passes, enough for an unwanted step to happen.
_WATCH_SECONDS = 5.0


def traffic_denied(suite: Suite) -> None:
    """A default-deny namespace is reported with members and port, and fixed as documented."""
    suite.need_operator()
    cluster = suite.cluster("closed", CLOSED_NAMESPACE)
    deny_all: JsonObject = {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "deny-all", "namespace": CLOSED_NAMESPACE},
        "spec": {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]},
    }
    suite.kubectl.apply(deny_all)
    cluster.apply()
    output = cluster.wait_condition("Available", "False", "PeersUnreachable", seconds=60)["message"]
    _require_words(output, "closed-", "7401")
    policy = _MEMBERS_POLICY.search(_KUBERNETES_PAGE.read_text())
    if policy is None:
        raise E2EError("docs/kubernetes.md has no policy for the members")
    suite.kubectl("apply", "-n", CLOSED_NAMESPACE, "-f", "-", stdin=policy[1])
    cluster.wait_settled()
    cluster.discard()


def claims_deleted(suite: Suite) -> None:
    """Deleting the only claim never stops its pod, and the documented remedy saves the data."""
    suite.need_operator()
    cluster = suite.cluster("doomed")
    cluster.apply(replicas=1)
    cluster.wait_settled()
    cluster.put("kept", "1")
    pods, claims = pod_uids(cluster), _claim_uids(cluster)
    where = ("-n", cluster.namespace)
    suite.kubectl("delete", "pvc", "-l", cluster.selector, *where, "--wait=false")
    output = cluster.wait_condition("Degraded", "True", "ClaimsTerminating", seconds=20)["message"]
    _require_words(output, *claims)
    cluster.patch_spec(replicas=0)
    cluster.wait_condition("Degraded", "True", "ClaimsTerminating", seconds=20)  # for the new spec
    hold(_WATCH_SECONDS)
    if pod_uids(cluster) != pods:
        raise E2EError("the pod was stopped, and its data went with it")
    # The operator waits for three voters before it restarts the affected pod.
    cluster.patch_spec(replicas=3, restartAt=datetime.now(UTC).isoformat())
    wait_changed(cluster)
    cluster.wait_condition("Degraded", "False", seconds=20)
    left = set(claims.values()) & set(_claim_uids(cluster).values())
    if left:
        raise E2EError("the deleted claim is still in use")
    if cluster.get("kept") != "1":
        raise E2EError("the data is gone")
    cluster.discard()


def storage_corrected(suite: Suite) -> None:
    """A size that a LimitRange rejects and a missing class are reported and can be corrected."""
    suite.need_operator()
    sized, classed = suite.cluster("mis-sized"), suite.cluster("mis-classed")
    limits: JsonObject = {
        "apiVersion": "v1",
        "kind": "LimitRange",
        "metadata": {"name": "claims", "namespace": CLUSTERS_NAMESPACE},
        "spec": {"limits": [{"type": "PersistentVolumeClaim", "max": {"storage": "100Gi"}}]},
    }
    suite.kubectl.apply(limits)
    sized.apply(replicas=1, storage={"size": "64Ti"})
    classed.apply(replicas=1, storage={"size": "64Mi", "storageClassName": "stndard"})
    output = sized.wait_condition("Degraded", "True", "PodRefused", seconds=30)["message"]
    _require_words(output, "100Gi")
    output = classed.wait_condition("Degraded", "True", "PodNotRunning", seconds=30)["message"]
    _require_words(output, "stndard")
    sized.patch_spec(storage={"size": "64Mi"})
    classed.patch_spec(storage={"storageClassName": None})
    for cluster in (sized, classed):
        cluster.wait_condition("Ready", "True", seconds=60)
        cluster.discard()
    suite.kubectl.delete("limitrange", "claims", "-n", CLUSTERS_NAMESPACE)


def quota_reached(suite: Suite) -> None:
    """A quota that rejects a new pod is reported, and does not block a restart."""
    suite.need_operator()
    cluster = suite.cluster("counted", QUOTA_NAMESPACE)
    quota: JsonObject = {
        "apiVersion": "v1",
        "kind": "ResourceQuota",
        "metadata": {"name": "pods", "namespace": QUOTA_NAMESPACE},
        "spec": {"hard": {"pods": "1"}},
    }
    suite.kubectl.apply(quota)
    cluster.apply(replicas=1)
    cluster.wait_condition("Ready", "True", seconds=60)
    before = pod_uids(cluster)
    cluster.patch_spec(replicas=2)
    output = cluster.wait_condition("Degraded", "True", "PodRefused", seconds=20)["message"]
    _require_words(output, "counted-1", "exceeded quota: pods")
    cluster.patch_spec(restartAt="2026-11-21T10:00:00Z")

    def require_others() -> None:
        if before & pod_uids(cluster):
            raise NotYetError(str(cluster.status().get("blockedBy")))

    wait_until("the pod is restarted", require_others, seconds=60)
    suite.kubectl.delete("resourcequota", "pods", "-n", QUOTA_NAMESPACE)
    cluster.wait_condition("Ready", "True", seconds=90)
    if len(cluster.pods()) != 2:
        raise E2EError("it was not scaled when the quota was gone")
    cluster.discard()


def priority_corrected(suite: Suite) -> None:
    """A missing PriorityClass is reported within seconds."""
    suite.need_operator()
    cluster = suite.cluster("important")
    cluster.apply(replicas=1, podTemplate={"priorityClassName": "there-is-none"})
    output = cluster.wait_condition("Degraded", "True", "PodRefused", seconds=15)["message"]
    _require_words(output, "no PriorityClass with name there-is-none was found")
    cluster.patch_spec(podTemplate={"priorityClassName": None})
    cluster.wait_condition("Ready", "True", seconds=60)
    cluster.discard()


def ready_as_read(suite: Suite) -> None:
    """`helm --wait` and Flux must not see Ready prematurely, or with a missing image."""
    suite.need_operator()
    cluster = suite.cluster("awaited")
    manifest = cluster.manifest(replicas=1, image="raftkv:there-is-none", imagePullPolicy="Never")
    created = suite.kubectl("create", "-f", "-", "-o", "json", stdin=json.dumps(manifest))
    if _is_current(json.loads(created)):
        raise E2EError("it counts as ready before the operator has seen it")
    cluster.wait_condition("Degraded", "True", "PodNotRunning", seconds=30)
    if _is_current(cluster.object()):
        raise E2EError("it counts as ready without an image")
    cluster.patch_spec(image=cluster.image, imagePullPolicy="IfNotPresent")

    def require_current() -> None:
        if not _is_current(cluster.object()):
            raise NotYetError(str(cluster.status().get("conditions")))

    wait_until("it counts as ready", require_current, seconds=60)
    cluster.wait_settled(seconds=5)
    cluster.discard()


def rollout_restart(suite: Suite) -> None:
    """`kubectl rollout restart` replaces each pod only after the previous one is ready."""
    suite.need_operator()
    cluster = suite.cluster("rolled")
    cluster.apply(replicas=2)
    cluster.wait_settled()
    before = pod_uids(cluster)
    suite.kubectl("rollout", "restart", "statefulset/rolled", "-n", cluster.namespace)

    # Observed as it happens: with two voters, the first pod is unready again if the second is slow.
    returned: set[str] = set()

    def require_others() -> None:
        pods = {pod["metadata"]["uid"]: pod for pod in cluster.pods()}
        returned.update(uid for uid, pod in pods.items() if uid not in before and is_ready(pod))
        left = [
            uid for uid in before & pods.keys() if "deletionTimestamp" not in pods[uid]["metadata"]
        ]
        if not left and not returned:
            raise E2EError("two pods were away at once")
        if left:
            raise NotYetError(f"{len(left)} pods were not restarted")

    wait_until("all pods are others", require_others, seconds=90)
    wait_changed(cluster)
    _require_evictable(suite, cluster)
    cluster.discard()


def _require_evictable(suite: Suite, cluster: RaftCluster) -> None:
    """`kubectl drain` completes for a cluster of two voters."""
    pod = cluster.pods()[0]["metadata"]
    eviction = {
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"name": pod["name"], "namespace": pod["namespace"]},
    }
    path = f"/api/v1/namespaces/{pod['namespace']}/pods/{pod['name']}/eviction"
    suite.kubectl("create", "--raw", path, "-f", "-", stdin=json.dumps(eviction))


def _claim_uids(cluster: RaftCluster) -> dict[str, str]:
    items = cluster.kubectl.items("pvc", "-n", cluster.namespace, "-l", cluster.selector)
    return {item["metadata"]["name"]: item["metadata"]["uid"] for item in items}


def _is_current(item: JsonObject) -> bool:
    """Return whether kstatus, which Helm and Flux use, considers the object ready."""
    status = item.get("status", {})
    if (
        status.get("observedGeneration", item["metadata"]["generation"])
        != item["metadata"]["generation"]
    ):
        return False
    conditions = {entry["type"]: entry["status"] for entry in status.get("conditions", ())}
    is_busy = "True" in (conditions.get("Reconciling"), conditions.get("Stalled"))
    return not is_busy and conditions.get("Ready", "True") == "True"


def _require_words(message: str, *words: str) -> None:
    missing = [word for word in words if word not in message]
    if missing:
        raise E2EError(f"{', '.join(missing)} is not named: {message!r}")


LIGHT_SCENARIOS = (
    Scenario("traffic-denied", "a namespace that denies all traffic", traffic_denied),
    Scenario("claims-deleted", "the only copy's claim is deleted by mistake", claims_deleted),
    Scenario("storage-corrected", "a refused size, a mistyped class", storage_corrected),
    Scenario("quota-reached", "a quota refuses a pod; a restart goes on", quota_reached),
    Scenario("priority-corrected", "a PriorityClass that does not exist", priority_corrected),
    Scenario("ready-as-read", "what helm --wait and Flux wait for", ready_as_read),
    Scenario("rollout-restart", "kubectl rollout restart, pod by pod", rollout_restart),
)
