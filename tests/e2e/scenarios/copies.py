"""A cluster's volumes are copied into another namespace, as restores and clones do."""

from functools import partial

from tests.e2e.kubectl import E2EError, JsonObject, NotYetError, hold, wait_until
from tests.e2e.raft_cluster import CONTAINER, RaftCluster
from tests.e2e.scenario import Scenario
from tests.e2e.suite import COPY_NAMESPACE, Suite

PODS = ("copied-0", "copied-1", "copied-2")
# Several election timeouts, so copies that could elect a leader would do so.
_WATCH_SECONDS = 8.0


def volumes_copied(suite: Suite, *, has_policies: bool = False) -> None:
    """Copies never join the original, and start their own cluster only on request."""
    suite.need_operator()
    original = suite.cluster("copied")
    # Without network policies, only the members' own checks separate the two clusters.
    spec = {"networkPolicy": {"enabled": has_policies}}
    original.apply(**spec)
    original.wait_settled()
    original.put("kept", "1")
    suite.create_namespace(COPY_NAMESPACE)
    copy = suite.cluster("copied", COPY_NAMESPACE)
    _copy_volumes(original, copy)
    copy.apply(**spec)
    copy.wait_condition("Available", "False", "ForeignData", seconds=90)
    _require_powerless(copy, "beside")
    # The reverse order: the original is down when the copies start.
    original.patch_spec(replicas=0)
    original.kubectl("delete", "pod", *PODS, "-n", COPY_NAMESPACE, seconds=90)
    copy.wait_condition("Available", "False", "ForeignData", seconds=90)
    _require_powerless(copy, "before")
    original.patch_spec(replicas=3)
    original.wait_settled()
    _require_powerless(copy, "after")
    for when in ("beside", "before", "after"):
        if original.get(when) is not None:
            raise E2EError(f"what was written to the copy {when} the original is in the original")
    # Follow the condition's instructions.
    output = copy.wait_condition("Available", "False", "ForeignData", seconds=30)["message"]
    command = "raftkv new-cluster --from-copy"
    newest = next(pod for pod in PODS if f"exec {pod} -- {command}" in output)
    copy.kubectl("exec", newest, "-n", COPY_NAMESPACE, "--", *command.split())
    copy.kubectl("delete", "pod", newest, "-n", COPY_NAMESPACE, seconds=90)
    others = [pod for pod in PODS if pod != newest]

    def require_way_out() -> None:
        message = copy.wait_condition("Available", "False", "ForeignData", seconds=30)["message"]
        if f"delete pod {' '.join(others)}" not in message:
            raise NotYetError(message)

    wait_until("the copies in the way are named", require_way_out, seconds=60)
    claims = [f"data-{pod}" for pod in others]
    copy.kubectl("delete", "pvc", *claims, "-n", COPY_NAMESPACE, "--wait=false")
    copy.kubectl("delete", "pod", *others, "-n", COPY_NAMESPACE, seconds=90)
    copy.wait_settled(seconds=120)
    copy.put("own", "2")
    if (copy.get("kept"), original.get("own")) != ("1", None):
        raise E2EError("the new cluster lacks what was copied, or shares what it writes")
    if copy.cluster_id() == original.cluster_id():
        raise E2EError("two clusters have one id")
    copy.discard()
    original.discard()


def _copy_volumes(original: RaftCluster, copy: RaftCluster) -> None:
    """Copy the running cluster's volumes into new claims."""
    copy.kubectl.apply(*(_claim(copy, pod) for pod in PODS), *(_loader(copy, pod) for pod in PODS))
    loaders = [f"load-{pod}" for pod in PODS]
    where = ("-n", copy.namespace)
    copy.kubectl("wait", "--for=condition=Ready", "pod", *loaders, *where, "--timeout=90s")
    for pod in PODS:
        # Files may grow during the copy, as in any copy of a live disk.
        pack = "tar -C /data -czf - identity wal snapshots 2>/dev/null | base64"
        content = original.kubectl(
            *("exec", pod, "-c", CONTAINER, "-n", original.namespace, "--", "sh", "-c", pack)
        )
        unpack = "base64 -d | tar -C /data -xzf -"
        copy.kubectl("exec", "-i", f"load-{pod}", *where, "--", "sh", "-c", unpack, stdin=content)
    copy.kubectl("delete", "pod", *loaders, *where, seconds=90)


def _claim(copy: RaftCluster, pod: str) -> JsonObject:
    labels = {
        "app.kubernetes.io/name": "raftkv",
        "app.kubernetes.io/instance": copy.name,
        "app.kubernetes.io/component": "node",
        "app.kubernetes.io/managed-by": "raftkv-operator",
    }
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": f"data-{pod}", "namespace": copy.namespace, "labels": labels},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "64Mi"}},
        },
    }


def _loader(copy: RaftCluster, pod: str) -> JsonObject:
    claim = {"persistentVolumeClaim": {"claimName": f"data-{pod}"}}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": f"load-{pod}", "namespace": copy.namespace},
        "spec": {
            "securityContext": {
                "runAsNonRoot": True,
                "runAsUser": 65532,
                "fsGroup": 65532,
                "seccompProfile": {"type": "RuntimeDefault"},
            },
            "terminationGracePeriodSeconds": 0,
            "containers": [
                {
                    "name": "loader",
                    "image": copy.image,
                    "command": ["sleep", "600"],
                    "securityContext": {
                        "allowPrivilegeEscalation": False,
                        "capabilities": {"drop": ["ALL"]},
                    },
                    "volumeMounts": [{"name": "data", "mountPath": "/data"}],
                }
            ],
            "volumes": [{"name": "data", **claim}],
        },
    }


def _require_powerless(copy: RaftCluster, when: str) -> None:
    """Check that no copy accepts writes, serves linearizable reads, or replicates."""
    for pod in PODS:  # the condition may describe only the first pod that responded
        wait_until(f"{pod} answers", partial(copy.node_status, pod), seconds=60)
    hold(_WATCH_SECONDS)
    for pod in PODS:
        response = copy.client.request(
            "PUT", f"{copy.pod_url(pod)}/v1/kv/{when}?timeout=1s", "1", timeout_seconds=5
        )
        status = copy.node_status(pod)
        if response.status != 503 or status["leader"] is not None:
            raise E2EError(
                f"{pod} takes part: {response.status}, it follows {status['leader_name']}"
            )
        url = f"{copy.pod_url(pod)}/v1/kv/kept?timeout=200ms"
        response = copy.client.request("GET", url, timeout_seconds=5)
        if response.status != 503:
            raise E2EError(f"{pod} answers a linearizable read with {response.status}")


LONG_SCENARIOS = (
    Scenario("volumes-copied", "copies of volumes join nobody", volumes_copied),
    Scenario(
        "volumes-copied-with-policies",
        "copies of volumes join nobody, behind network policies",
        partial(volumes_copied, has_policies=True),
    ),
)
