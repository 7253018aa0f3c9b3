"""Drift, API server outages, multiple operators and a lost quorum."""

from tests.e2e.environment import api_commands
from tests.e2e.kubectl import E2EError, JsonObject, NotYetError, hold, wait_until
from tests.e2e.operator_install import NAMESPACE as OPERATOR_NAMESPACE
from tests.e2e.raft_cluster import RaftCluster, is_ready
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.steps import (
    CHANGE_SECONDS,
    WRITES_BETWEEN,
    lose_majority,
    member_ids,
    no_failed_request,
    pod_uids,
    require_same_members,
    scale_to,
    wait_changed,
    wait_value,
)
from tests.e2e.suite import LOST_NAMESPACE, SECOND_NAMESPACE, Suite

_AWAY_SECONDS = 60.0
_GONE_SECONDS = 120.0
_REPAIR_SECONDS = 30.0

# A merge patch that introduces drift, for each object.
_EDITS: tuple[tuple[str, str, JsonObject], ...] = (
    ("configmap", "demo-ca", {"data": {"ca.crt": "edited"}}),
    ("serviceaccount", "demo-node", {"automountServiceAccountToken": True}),
    ("service", "demo-peers", {"spec": {"publishNotReadyAddresses": False}}),
    ("service", "demo", {"metadata": {"labels": {"app.kubernetes.io/component": "mine"}}}),
    ("networkpolicy", "demo", {"spec": {"ingress": [{}]}}),
    ("poddisruptionbudget", "demo", {"spec": {"maxUnavailable": 3, "minAvailable": None}}),
    ("statefulset", "demo", {"spec": {"replicas": 4, "updateStrategy": {"type": "RollingUpdate"}}}),
)
#: The cluster's objects, except pods, claims and the client Service. They are deleted under load;
#: deleting the Service would remove the address that the clients use.
OWNED_OBJECTS = (
    ("configmap", "demo-ca"),
    ("serviceaccount", "demo-node"),
    ("service", "demo-peers"),
    ("networkpolicy", "demo"),
    ("poddisruptionbudget", "demo"),
    ("statefulset", "demo"),
)


def drift(suite: Suite) -> None:
    """Each object is restored after it is edited or deleted under load."""
    demo = suite.need_demo()
    pods, members = pod_uids(demo), member_ids(demo)
    with no_failed_request(suite, demo):
        for kind, name, change in _EDITS:
            before = _essence(suite, demo, kind, name)
            suite.kubectl.patch(kind, name, demo.namespace, change)
            _wait_essence(suite, demo, kind, name, before)
        wait_value("three pods are left", lambda: len(demo.pods()), 3, CHANGE_SECONDS)
        for kind, name in OWNED_OBJECTS:  # the StatefulSet leaves its pods
            before = _essence(suite, demo, kind, name)
            where = ("-n", demo.namespace, "--cascade=orphan")
            suite.kubectl("delete", kind, name, *where)
            _wait_essence(suite, demo, kind, name, before)
        wait_changed(demo)
        suite.client.wait_for_writes(WRITES_BETWEEN)
    before = _essence(suite, demo, "service", demo.name)
    suite.kubectl("delete", "service", demo.name, "-n", demo.namespace)
    _wait_essence(suite, demo, "service", demo.name, before)
    demo.wait_settled()
    if pod_uids(demo) != pods:
        raise E2EError("a repair restarted pods")
    require_same_members(demo, members)


def api_away(suite: Suite) -> None:
    """Clients do not notice a one-minute API server outage, and the operator resumes afterwards."""
    commands = api_commands()
    if commands is None:
        suite.row.notes.append("skipped: E2E_API_STOP and E2E_API_START are not set")
        return
    demo = suite.need_demo()
    pods, members = pod_uids(demo), member_ids(demo)
    stop, start = commands
    with no_failed_request(suite, demo):
        stop()
        try:
            hold(_AWAY_SECONDS)
        finally:
            start()
        wait_until("the API server answers", lambda: suite.kubectl("get", "nodes"), seconds=60)
        scale_to(demo, 4)
        scale_to(demo, 3)
    if not pods <= pod_uids(demo):
        raise E2EError("pods were restarted")
    require_same_members(demo, members)


def two_replicas(suite: Suite) -> None:
    """With two operator replicas, only the Lease holder acts."""
    demo = suite.need_demo()
    cluster_id, members = demo.cluster_id(), member_ids(demo)
    suite.operator.scale(2)
    try:
        wait_value("two run", lambda: sum(map(is_ready, suite.operator.pods())), 2)
        with no_failed_request(suite, demo, is_term_bound=False):
            scale_to(demo, 4)
            scale_to(demo, 3)
    finally:
        suite.operator.scale(1)
        suite.operator.wait_running()
    _require_unharmed(demo, cluster_id, members)


def two_installs(suite: Suite) -> None:
    """Two active operators in different namespaces do no harm.

    Runs without TLS, because with it nodes accept only one operator at a time.
    """
    suite.need_operator()
    # The cluster `demo` has TLS. If a kubelet mounts the second operator's access file, the member
    # rejects the first operator until that kubelet's next sync, which delays the next scenario.
    suite.cluster("demo").delete()
    plain = {"tls": {"mode": "Disabled"}}
    demo = suite.cluster("shared")
    demo.apply(**plain)
    demo.wait_settled()
    cluster_id, members = demo.cluster_id(), member_ids(demo)
    suite.create_namespace(SECOND_NAMESPACE)
    suite.operator.install_second(SECOND_NAMESPACE)
    try:
        with no_failed_request(suite, demo, is_term_bound=False):
            scale_to(demo, 4)
            scale_to(demo, 3)
        # Concurrent bootstraps still produce one cluster.
        other = suite.cluster("contested")
        other.apply(**plain)
        other.wait_settled()
        known = {other.node_status(pod["metadata"]["name"])["cluster_id"] for pod in other.pods()}
        if known != {other.cluster_id()}:
            raise E2EError(f"the nodes know {known}")
        other.discard()
    finally:
        suite.operator.uninstall_second(SECOND_NAMESPACE)
    wait_changed(demo)
    _require_unharmed(demo, cluster_id, members)
    demo.discard()


def two_releases(suite: Suite) -> None:
    """Two releases in one namespace watch different namespaces, each with its own Lease."""
    suite.need_operator()
    suite.create_namespace(SECOND_NAMESPACE)
    suite.operator.install_second(
        OPERATOR_NAMESPACE, "--set", f"watchNamespaces={{{SECOND_NAMESPACE}}}"
    )
    try:

        def require_holders() -> None:
            leases = suite.kubectl.items("leases", "-n", OPERATOR_NAMESPACE)
            holders = {item["spec"].get("holderIdentity") for item in leases}
            pods = {pod["metadata"]["name"] for pod in suite.operator.pods()}
            if len(pods) != 2 or not pods <= holders:
                raise NotYetError(f"of {pods} the holders are {holders}")

        wait_until("both hold a Lease", require_holders, seconds=30)
    finally:
        suite.operator.uninstall_second(OPERATOR_NAMESPACE)


def quorum_lost(suite: Suite) -> None:
    """After losing two of three volumes, nothing changes, and the namespace can be deleted."""
    suite.need_operator()
    suite.create_namespace(LOST_NAMESPACE)
    cluster = suite.cluster("lost", LOST_NAMESPACE)
    cluster.apply()
    cluster.wait_settled()
    lose_majority(cluster, survivor=cluster.leader())
    suite.kubectl.delete("namespace", LOST_NAMESPACE, seconds=_GONE_SECONDS)


# ---- helpers --------------------------------------------------------------------------------


def _essence(suite: Suite, demo: RaftCluster, kind: str, name: str) -> JsonObject:
    """Return the fields that the operator manages: labels, owner, spec and data."""
    item = suite.kubectl.get(kind, name, "-n", demo.namespace)
    spec = {
        field: value
        for field, value in (item.get("spec") or {}).items()
        if field not in ("clusterIP", "clusterIPs")
    }
    return {
        "labels": item["metadata"].get("labels"),
        "owner": [owner["uid"] for owner in item["metadata"].get("ownerReferences", [])],
        "spec": spec,
        "data": item.get("data"),
        "token": item.get("automountServiceAccountToken"),
    }


def _wait_essence(
    suite: Suite, demo: RaftCluster, kind: str, name: str, expected: JsonObject
) -> None:
    def require_same() -> None:
        found = _essence(suite, demo, kind, name)
        if found != expected:
            fields = [field for field in expected if found[field] != expected[field]]
            raise NotYetError(f"{fields} differ: {[found[field] for field in fields]}")

    wait_until(f"{kind} {name} is as it was", require_same, seconds=_REPAIR_SECONDS)


def _require_unharmed(demo: RaftCluster, cluster_id: str, members: dict[str, str]) -> None:
    if demo.cluster_id() != cluster_id:
        raise E2EError(f"the cluster is {demo.cluster_id()}, and was {cluster_id}")
    require_same_members(demo, members)


SCENARIOS = (Scenario("drift", "every object edited and deleted under load", drift),)
LIGHT_SCENARIOS = (
    Scenario("two-releases", "a second operator in the same namespace", two_releases),
)
LONG_SCENARIOS = (
    Scenario("api-away", "no API server for a minute", api_away),
    Scenario("two-installs", "a second operator in another namespace", two_installs),
    Scenario("two-replicas", "the operator is scaled to two", two_replicas),
    Scenario("quorum-lost", "two volumes of three; the namespace is deleted", quorum_lost),
)
