"""Resources that the scenarios share: namespaces, the operator, clients and the cluster `demo`.

Each is created on first use, so that any scenario can run alone, and removed by `close`. The suite
refuses to run on a Kubernetes that has its own RaftKV installation.
"""

from collections.abc import Collection
from functools import cached_property
from pathlib import Path

import msgspec

from tests.e2e import admission
from tests.e2e.admission import Admission
from tests.e2e.client import Client
from tests.e2e.kubectl import E2EError, JsonObject, Kubectl
from tests.e2e.load import RATE_OFFERED, Load, verify
from tests.e2e.node_agent import NodeAgent
from tests.e2e.operator_install import CRD, OperatorInstall
from tests.e2e.operator_install import NAMESPACE as OPERATOR_NAMESPACE
from tests.e2e.raft_cluster import OPEN, RaftCluster
from tests.e2e.report import Row

_BUILD = Path(__file__).parents[2] / "build"
CLUSTERS_NAMESPACE = "raftkv-e2e"
CLIENT_NAMESPACE = "raftkv-e2e-client"
AGENT_NAMESPACE = "raftkv-e2e-agent"
LOST_NAMESPACE = "raftkv-e2e-lost"  # deleted by a scenario
SECOND_NAMESPACE = "raftkv-e2e-second"  # holds a second operator
COPY_NAMESPACE = "raftkv-e2e-copy"  # receives the copied volumes
CLOSED_NAMESPACE = "raftkv-e2e-closed"  # denies all traffic
REWRITTEN_NAMESPACE = "raftkv-e2e-rewritten"  # mutated by a webhook
OPENSHIFT_NAMESPACE = "raftkv-e2e-openshift"  # has its own user ID range
QUOTA_NAMESPACE = "raftkv-e2e-quota"  # has a small pod quota
HOSTED_NAMESPACE = "raftkv-e2e-hosted"  # holds a kube-apiserver pod
PRODUCTION_NAMESPACE = "raftkv-e2e-shop"  # holds the cluster of docs/production.md
DISASTER_NAMESPACE = "raftkv-e2e-disaster"  # holds another one, which suffers failures
APPLICATION_NAMESPACE = "raftkv-e2e-web"  # holds the application of docs/connect.md
_NAMESPACES = {
    CLUSTERS_NAMESPACE: "restricted",
    CLIENT_NAMESPACE: "restricted",
    LOST_NAMESPACE: "restricted",
    SECOND_NAMESPACE: "restricted",
    COPY_NAMESPACE: "restricted",
    CLOSED_NAMESPACE: "restricted",
    REWRITTEN_NAMESPACE: "restricted",
    QUOTA_NAMESPACE: "restricted",
    HOSTED_NAMESPACE: "restricted",
    OPENSHIFT_NAMESPACE: "restricted",
    PRODUCTION_NAMESPACE: "restricted",
    DISASTER_NAMESPACE: "restricted",
    APPLICATION_NAMESPACE: "restricted",
    AGENT_NAMESPACE: "privileged",
    OPERATOR_NAMESPACE: "restricted",
}
MARK = "raftkv.io/e2e"
_SETTLE_SECONDS = 120.0
_SHARED_SPEC: JsonObject = {
    "replicas": 3,
    "paused": False,
    "imagePullPolicy": "IfNotPresent",
    "storage": {"whenScaled": "Retain", "whenDeleted": "Retain"},
    "nodeFailure": {"replaceAfter": None},
    **OPEN,
    "networkPolicy": {**OPEN["networkPolicy"], "enabled": True, "metricsFrom": []},
    "podDisruptionBudget": {"enabled": True},
    "monitoring": {"podMonitor": False},
}


class Suite:
    """The test environment on one Kubernetes cluster."""

    def __init__(self, kubectl: Kubectl, image: str) -> None:
        self.kubectl = kubectl
        self.image = image
        self.operator = OperatorInstall(kubectl, image)
        self.row = Row("", "")  # the running scenario's row
        self._is_operator_installed = False

    # ---- lifecycle ----------------------------------------------------------------------------

    def open(self) -> None:
        """Clean up after an earlier run. Raise E2EError if RaftKV was installed by others."""
        for name in _NAMESPACES:
            found = self.kubectl.find("namespace", name)
            if found is not None and MARK not in (found["metadata"].get("labels") or {}):
                raise E2EError(f"the namespace {name} exists and is not of these tests")
        if self.kubectl.find("crd", CRD) is not None:
            used = {
                item["metadata"]["namespace"]
                for item in self.kubectl.items("raftkvclusters", "--all-namespaces")
            }
            if used - _NAMESPACES.keys():
                raise E2EError(f"this Kubernetes has RaftKVClusters of its own, in {sorted(used)}")
        self.close()

    def close(self) -> None:
        """Remove everything. Raise an error if a namespace is stuck terminating."""
        admission.remove(self.kubectl)
        self.operator.uninstall_chart()
        self.kubectl.delete("namespace", *_NAMESPACES, seconds=180)
        self.kubectl.delete("crd", CRD)
        self.kubectl.delete("crd", "-l", MARK)
        self.kubectl.delete(
            "clusterrole,clusterrolebinding", "-l", "app.kubernetes.io/name=raftkv-operator"
        )
        self._is_operator_installed = False

    # ---- shared resources ---------------------------------------------------------------------

    def create_namespace(self, name: str) -> None:
        """Create or keep a namespace with its Pod Security level."""
        found = self.kubectl.find("namespace", name)
        if found is not None and MARK in found["metadata"]["labels"]:
            return
        level = _NAMESPACES[name]
        labels = {MARK: "true", "pod-security.kubernetes.io/enforce": level}
        namespace: JsonObject = {
            "apiVersion": "v1",
            "kind": "Namespace",
            "metadata": {"name": name, "labels": labels},
        }
        self.kubectl.apply(namespace)

    @cached_property
    def client(self) -> Client:
        """The running client pod."""
        self.create_namespace(CLIENT_NAMESPACE)
        client = Client(self.kubectl, CLIENT_NAMESPACE, self.image)
        client.start()
        return client

    @cached_property
    def agent(self) -> NodeAgent:
        """The running agents."""
        self.create_namespace(AGENT_NAMESPACE)
        agent = NodeAgent(self.kubectl, AGENT_NAMESPACE, self.image)
        agent.start()
        return agent

    @cached_property
    def admission(self) -> Admission:
        """The running webhook, not yet registered for any namespace."""
        self.create_namespace(AGENT_NAMESPACE)
        webhook = Admission(self.kubectl, AGENT_NAMESPACE, self.image)
        webhook.start()
        return webhook

    def cluster(self, name: str, namespace: str = CLUSTERS_NAMESPACE) -> RaftCluster:
        """Return a handle for a cluster, without creating it."""
        self.create_namespace(namespace)
        return RaftCluster(self.kubectl, self.client, namespace, name, self.image)

    def need_operator(self) -> None:
        """Install the chart unless it is installed."""
        if not self._is_operator_installed:
            self.create_namespace(OPERATOR_NAMESPACE)
            self.operator.install_chart()
            self._is_operator_installed = True

    def uninstall_operator(self) -> None:
        """Uninstall the chart; the CRD and the clusters stay."""
        self.operator.uninstall_chart()
        self._is_operator_installed = False

    def need_demo(self) -> RaftCluster:
        """Return the shared, settled cluster `demo`, creating it if needed."""
        self.need_operator()
        demo = self.cluster("demo")
        if self.kubectl.find("raftkvcluster", "demo", "-n", CLUSTERS_NAMESPACE) is None:
            demo.apply()
        else:  # an earlier scenario may have failed half-way
            demo.patch_spec(**_SHARED_SPEC, image=self.image)
        demo.wait_settled(seconds=_SETTLE_SECONDS)
        return demo

    # ---- load ---------------------------------------------------------------------------------

    def start_load(
        self,
        cluster: RaftCluster,
        *,
        is_patient: bool = False,
        is_silence_a_break: bool = False,
        without: Collection[str] = (),
        rate: float = RATE_OFFERED,
        groups: int = 1,
    ) -> None:
        """Start a load on keys private to this scenario. See `Settings` for the options."""
        self.client.start_load(
            cluster.endpoint,
            f"{self.row.name}/{len(self.row.loads)}",
            is_patient=is_patient,
            is_silence_a_break=is_silence_a_break,
            without=without,
            rate=rate,
            groups=groups,
        )

    def stop_load(self) -> Load:
        """Stop the load, record it in the table and check its history."""
        load = self.client.stop_load()
        self.row.loads.append(load)
        try:
            verify(load)
        except E2EError as error:
            path = _BUILD / f"e2e-{self.row.name}.json"
            _BUILD.mkdir(exist_ok=True)
            path.write_bytes(msgspec.json.encode(load.results))
            raise E2EError(f"{error}\nthe whole history is in {path}") from error
        return load
