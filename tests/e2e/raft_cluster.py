"""A RaftKVCluster under test, accessed through kubectl and the client pod."""

import json
from collections.abc import Sequence
from typing import Any

from tests.e2e.client import Client, Response
from tests.e2e.kubectl import E2EError, JsonObject, Kubectl, NotYetError, wait_until

CLIENT_PORT = 7400
METRICS_PORT = 7402
CONTAINER = "raftkv"
#: Most scenarios are not about access, so their clusters serve the clients of all namespaces.
OPEN: JsonObject = {
    "allowAnonymous": True,
    "networkPolicy": {"clientFrom": [{"namespaceSelector": {}}]},
}


class RaftCluster:
    """A handle for the cluster ``name`` in ``namespace``, which need not exist."""

    def __init__(
        self,
        kubectl: Kubectl,
        client: Client,
        namespace: str,
        name: str,
        image: str,
        *,
        scheme: str = "http",
    ) -> None:
        self.kubectl = kubectl
        self.client = client
        self.namespace = namespace
        self.name = name
        self.image = image
        self._scheme = scheme
        self.endpoint = f"{scheme}://{name}.{namespace}.svc:{CLIENT_PORT}"

    # ---- the custom resource ----------------------------------------------------------------

    def manifest(self, *, is_open: bool = True, **spec: Any) -> JsonObject:
        """Build the resource, with three small replicas unless ``spec`` overrides them."""
        if is_open and "access" not in spec:
            policy = OPEN["networkPolicy"] | spec.get("networkPolicy", {})
            spec = OPEN | spec | {"networkPolicy": policy}
        return {
            "apiVersion": "raftkv.io/v1alpha1",
            "kind": "RaftKVCluster",
            "metadata": {"name": self.name, "namespace": self.namespace},
            "spec": {
                "replicas": 3,
                "image": self.image,
                "storage": {"size": "64Mi"},
                "resources": {"requests": {"cpu": "50m", "memory": "64Mi"}},
                **spec,
            },
        }

    def apply(self, **spec: Any) -> None:
        self.kubectl.apply(self.manifest(**spec))

    def patch_spec(self, **spec: Any) -> None:
        """Change some fields of the spec."""
        self.kubectl.patch("raftkvcluster", self.name, self.namespace, {"spec": spec})

    def delete(self, seconds: float = 60) -> None:
        """Delete the cluster and wait for its pods to terminate. Claims are kept."""
        self.kubectl.delete("raftkvcluster", self.name, "-n", self.namespace, seconds=seconds)
        wait_until("the pods are gone", self._require_no_pods, seconds=seconds)

    def discard(self) -> None:
        """Delete the cluster, its claims and its CA without waiting."""
        where = ("-n", self.namespace, "--wait=false")
        self.kubectl("delete", "raftkvcluster", self.name, *where)
        self.kubectl("delete", "pvc,secret", "-l", self.selector, *where)

    def object(self) -> JsonObject:
        return self.kubectl.get("raftkvcluster", self.name, "-n", self.namespace)

    def status(self) -> JsonObject:
        """Return the status, which is empty until the first reconcile."""
        status: JsonObject = self.object().get("status", {})
        return status

    def cluster_id(self) -> str:
        """Return the cluster ID. Raise E2EError if there is none yet."""
        cluster_id = self.status().get("clusterID")
        if not isinstance(cluster_id, str):
            raise E2EError(f"{self.name} has no status.clusterID")
        return cluster_id

    def wait_condition(
        self, kind: str, status: str, reason: str | None = None, *, seconds: float
    ) -> JsonObject:
        """Wait for a condition that reflects the current generation."""
        expected = f"{self.name} {kind}={status}" + (f" ({reason})" if reason else "")

        def require_condition() -> JsonObject:
            item = self.object()
            conditions = item.get("status", {}).get("conditions", [])
            found = next((entry for entry in conditions if entry["type"] == kind), None)
            if item.get("status", {}).get("observedGeneration") != item["metadata"]["generation"]:
                raise NotYetError("the operator has not seen this spec")
            if found is None:
                raise NotYetError(f"no condition {kind}")
            if found["status"] != status or reason not in (None, found["reason"]):
                raise NotYetError(f"{found['status']} ({found['reason']}): {found['message']}")
            entry: JsonObject = found
            return entry

        return wait_until(expected, require_condition, seconds=seconds)

    # ---- pods and nodes ---------------------------------------------------------------------

    @property
    def selector(self) -> str:
        """The label selector of the members' pods and claims."""
        labels = {"name": "raftkv", "instance": self.name, "component": "node"}
        return ",".join(f"app.kubernetes.io/{key}={value}" for key, value in labels.items())

    def pods(self) -> list[JsonObject]:
        """Return the cluster's pods by name."""
        items = self.kubectl.items("pods", "-n", self.namespace, "-l", self.selector)
        return sorted(items, key=lambda pod: str(pod["metadata"]["name"]))

    def archivers(self) -> list[JsonObject]:
        """Return the pods that archive changes, including terminating ones."""
        selector = self.selector.replace("component=node", "component=archive")
        return self.kubectl.items("pods", "-n", self.namespace, "-l", selector)

    def budget(self) -> JsonObject:
        return self.kubectl.get("poddisruptionbudget", self.name, "-n", self.namespace)

    def pod(self, name: str) -> JsonObject:
        return self.kubectl.get("pod", name, "-n", self.namespace)

    def stateful_set(self) -> JsonObject:
        return self.kubectl.get("statefulset", self.name, "-n", self.namespace)

    def pod_url(self, pod: str, port: int = CLIENT_PORT) -> str:
        return f"{self._scheme}://{pod}.{self.name}-peers.{self.namespace}.svc:{port}"

    def node_status(self, pod: str) -> JsonObject:
        """Return a node's status. Raise NotYetError if it does not respond."""
        response = self.client.request("GET", f"{self.pod_url(pod)}/v1/status", timeout_seconds=2)
        if response.status != 200:
            raise NotYetError(f"{pod} answers {response.status} {response.body[:100]}")
        status: JsonObject = json.loads(response.body)
        return status

    def node_cluster(self, pod: str) -> JsonObject:
        """Return a node's configuration. Raise NotYetError if it does not respond."""
        response = self.client.request("GET", f"{self.pod_url(pod)}/v1/cluster", timeout_seconds=2)
        if response.status != 200:
            raise NotYetError(f"{pod} answers {response.status} {response.body[:100]}")
        found: JsonObject = json.loads(response.body)
        return found

    def leader(self) -> str:
        """Return the leader that most nodes report."""

        def require_leader() -> str:
            statuses = [self.node_status(pod["metadata"]["name"]) for pod in self.pods()]
            return _agreed_leader(statuses)

        return wait_until(f"{self.name} has a leader", require_leader, seconds=20)

    def wait_settled(self, *, seconds: float = 60) -> None:
        """Wait until all pods are Ready members under one leader, and the status reports it."""

        def require_settled() -> None:
            pods = self.pods()
            expected = int(self.object()["spec"]["replicas"])
            ready = [pod["metadata"]["name"] for pod in pods if is_ready(pod)]
            if len(ready) != expected or len(pods) != expected:
                raise NotYetError(f"{len(ready)} of {expected} pods are ready")
            statuses = [self.node_status(name) for name in ready]
            leader = _agreed_leader(statuses, expected)
            cluster_ids = {status["cluster_id"] for status in statuses}
            if len(cluster_ids) != 1 or None in cluster_ids:
                raise E2EError(f"the nodes of {self.name} know the clusters {cluster_ids}")
            if any(status["state"] != "running" for status in statuses):
                raise NotYetError(f"states {[status['state'] for status in statuses]}")
            reported = self.status()
            seen = (reported.get("leader"), reported.get("readyReplicas"))
            if seen != (leader, expected):
                raise NotYetError(f"the status says leader and ready {seen}, the nodes {leader}")

        wait_until(f"{self.name} is settled", require_settled, seconds=seconds)
        self.wait_condition("Available", "True", seconds=20)

    def lose_volume(self, pod: str) -> None:
        """Delete a pod and its claim. Both are recreated empty."""
        claim = f"data-{pod}"
        old = self.kubectl.get("pvc", claim, "-n", self.namespace)["metadata"]["uid"]
        self.kubectl("delete", "pvc", claim, "-n", self.namespace, "--wait=false")
        self.kubectl.delete("pod", pod, "-n", self.namespace, seconds=90)

        def require_new_claim() -> None:
            found = self.kubectl.find("pvc", claim, "-n", self.namespace)
            if found is None or found["metadata"]["uid"] == old:
                raise NotYetError("the old claim is still there" if found else "no claim")

        wait_until(f"a new claim for {pod}", require_new_claim, seconds=60)

    def _require_no_pods(self) -> None:
        names = [pod["metadata"]["name"] for pod in self.pods()]
        if names:
            raise NotYetError(", ".join(names))

    # ---- data -------------------------------------------------------------------------------

    def put(self, key: str, value: str) -> None:
        """Write through the client Service, from the client pod."""
        response = self.request("PUT", key, value)
        if response.status not in (200, 201):
            raise E2EError(f"PUT {key}: {response.status} {response.body}")

    def get(self, key: str) -> str | None:
        """Read a key through the client Service. Return None if it does not exist."""
        response = self.request("GET", key)
        if response.status == 404 and "x-raftkv-revision" in response.headers:
            return None
        if response.status != 200:
            raise E2EError(f"GET {key}: {response.status} {response.body}")
        return response.body

    def request(self, method: str, key: str, body: str = "") -> Response:
        """Send a request to the Service, retrying until its endpoints have propagated."""

        def require_connection() -> Response:
            response = self.client.request(method, f"{self.endpoint}/v1/kv/{key}", body)
            # A Service without endpoints causes "connection refused" or "no route".
            if response.status == 0 and "ClientConnectorError" in response.body:
                raise NotYetError(response.body)
            return response

        return wait_until(f"{self.endpoint} accepts connections", require_connection, seconds=5)


def is_ready(pod: JsonObject) -> bool:
    """Return whether the pod is Ready and not terminating."""
    conditions = pod["status"].get("conditions", [])
    return "deletionTimestamp" not in pod["metadata"] and any(
        entry["type"] == "Ready" and entry["status"] == "True" for entry in conditions
    )


def restart_count(pod: JsonObject) -> int:
    return sum(status["restartCount"] for status in pod["status"].get("containerStatuses", []))


def _agreed_leader(statuses: Sequence[JsonObject], expected: int | None = None) -> str:
    """Return the leader that the given number of nodes, or a majority, agree on."""
    leaders = [status["name"] for status in statuses if status["role"] == "leader"]
    names = [status["leader_name"] for status in statuses]
    for leader in leaders:
        if names.count(leader) >= (expected or len(statuses) // 2 + 1):
            return str(leader)
    raise NotYetError(f"roles {[status['role'] for status in statuses]}, leaders named {names}")
