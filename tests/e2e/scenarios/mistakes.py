"""A mistake in the spec together with a fault, and the settings that platform teams ask for."""

import json

from tests.e2e.kubectl import CommandError, E2EError, JsonObject, restricted_pod
from tests.e2e.raft_cluster import RaftCluster, is_ready
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.steps import member_ids, wait_replaced, wait_value
from tests.e2e.suite import Suite

_LITTLE_MEMORY = {"requests": {"memory": "24Mi"}, "limits": {"memory": "24Mi"}}


def update_held(suite: Suite) -> None:
    """An update that runs out of memory stays at one pod, also when another pod is deleted."""
    suite.need_operator()
    cluster = suite.cluster("starved")
    cluster.apply()
    cluster.wait_condition("Ready", "True", seconds=90)
    cluster.put("kept", "yes")
    cluster.patch_spec(resources=_LITTLE_MEMORY)
    cluster.wait_condition("Degraded", "True", "UpdateStalled", seconds=120)
    spared = [pod["metadata"]["name"] for pod in cluster.pods() if not _is_limited(pod)]
    if len(spared) != 2:
        raise E2EError(f"the update is not held at one pod: it spared {spared}")
    cluster.kubectl.delete("pod", spared[0], "-n", cluster.namespace, "--grace-period=1")
    wait_value("all members are back", lambda: _working(cluster), 3, 120)
    said = cluster.wait_condition("Ready", "False", "UpdateStalled", seconds=60)["message"]
    if "withdrawn" not in said or cluster.get("kept") != "yes":
        raise E2EError(f"the update was not withdrawn, or data is lost: {said}")
    cluster.discard()


def _is_limited(pod: JsonObject) -> bool:
    return "limits" in pod["spec"]["containers"][0]["resources"]


def _working(cluster: RaftCluster) -> int:
    return sum(is_ready(pod) and not _is_limited(pod) for pod in cluster.pods())


def rejected_spec(suite: Suite) -> None:
    """A lost volume is replaced while Kubernetes rejects the pod template."""
    suite.need_operator()
    cluster = suite.cluster("misspelled")
    cluster.apply()
    cluster.wait_condition("Ready", "True", seconds=90)
    cluster.patch_spec(podTemplate={"tolerations": [{"key": "pool", "operater": "Exists"}]})
    cluster.wait_condition("Ready", "False", "InvalidSpec", seconds=30)
    victim = "misspelled-2"
    old = member_ids(cluster)[victim]
    cluster.lose_volume(victim)
    wait_value("it is replaced", lambda: member_ids(cluster).get(victim) != old, True, 90)
    cluster.patch_spec(podTemplate={"tolerations": None})
    wait_replaced(cluster, victim, old, seconds=60)
    cluster.discard()


def patched(suite: Suite) -> None:
    """`spec.override` adds a sidecar and a fixed node port, and the operator then comes to rest."""
    suite.need_operator()
    cluster = suite.cluster("patched")
    command = ["sh", "-c", "trap exit TERM; test -d /d && sleep 9999 & wait"]
    mounts = [{"name": "data", "mountPath": "/d", "readOnly": True}]
    containers = restricted_pod("mine", suite.image, command=command, volumeMounts=mounts)
    override = {
        "podTemplate": {"spec": {"containers": containers["containers"]}},
        "service": {"spec": {"ports": [{"name": "client", "nodePort": 30740}]}},
    }
    cluster.apply(replicas=1, service={"type": "NodePort"}, override=override)
    cluster.wait_condition("Ready", "True", seconds=90)
    service = cluster.kubectl.get("service", cluster.name, "-n", cluster.namespace)
    found = len(cluster.pods()[0]["spec"]["containers"]), service["spec"]["ports"][0]["nodePort"]
    if found != (2, 30740):
        raise E2EError(f"the containers and the node port are {found}")
    cluster.patch_spec(override={"podTemplate": {"spec": {"hostPID": True}}})
    cluster.wait_condition("Ready", "False", "InvalidSpec", seconds=30)
    cluster.discard()


def misspelled_fields(suite: Suite) -> None:
    """The admission policy rejects unknown fields, which the CRD would keep."""
    suite.need_operator()
    if not suite.kubectl("api-resources", "-o", "name").count("validatingadmissionpolicies"):
        suite.row.notes.append("skipped: this Kubernetes has no admission policies")
        return
    grant = {"serviceAccount": "a", "role": "read", "prefx": "a/"}
    mistakes: dict[str, JsonObject] = {
        "spec.replica": {"replica": 5, "backup": None},
        "spec.storage.sise": {"storage": {"sise": "1Gi"}},
        "spec.access.prefx": {"tls": {"mode": "Required"}, "access": [grant]},
    }
    for path, spec in mistakes.items():
        manifest = json.dumps(suite.cluster("typo").manifest(**spec))
        try:
            suite.kubectl("create", "--dry-run=server", "-f", "-", stdin=manifest)
        except CommandError as error:
            if f"unknown field {path}" not in error.stderr:
                raise
        else:
            raise E2EError(f"{path} was accepted")


def team_roles(suite: Suite) -> None:
    """A namespace's administrator may manage clusters, but not write their status."""
    suite.need_operator()
    where = ("-n", suite.cluster("x").namespace)
    suite.kubectl("create", "rolebinding", "team", "--clusterrole=admin", "--user=ann", *where)
    suite.kubectl("--as=ann", "get", "all", *where)
    suite.kubectl("--as=ann", "auth", "can-i", "create", "raftkvclusters", *where)
    try:
        asked = ("update", "raftkvclusters", "--subresource=status")
        suite.kubectl("--as=ann", "auth", "can-i", *asked, *where)
    except CommandError:
        suite.kubectl.delete("rolebinding", "team", *where)
    else:
        raise E2EError("the role admin may write the status")


LIGHT_SCENARIOS = (
    Scenario("update-held", "a bad update and a deleted pod", update_held),
    Scenario("rejected-spec", "a rejected template and a lost volume", rejected_spec),
    Scenario("patched", "a sidecar and a node port through spec.override", patched),
    Scenario("misspelled-fields", "each refused by name", misspelled_fields),
    Scenario("team-roles", "the built-in role admin includes clusters", team_roles),
)
