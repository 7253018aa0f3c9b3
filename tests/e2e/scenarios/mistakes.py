"""A mistake in the spec together with a fault, and the settings that platform teams ask for."""

import json
import re
from functools import partial
from itertools import product
from pathlib import Path

import yaml

from tests.e2e.kubectl import CommandError, E2EError, JsonObject
from tests.e2e.raft_cluster import RaftCluster, is_ready
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.steps import member_ids, wait_replaced, wait_value
from tests.e2e.suite import Suite

_PAGE = Path(__file__).parents[3] / "docs" / "kubernetes.md"
_EXAMPLE = re.compile(r"```yaml\n(spec:\n  service:.*?)```", re.DOTALL)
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
    """The documented patches work after a plain `kubectl apply`, and edits by hand are undone."""
    suite.need_operator()
    cluster = suite.cluster("patched")
    where = ("-n", cluster.namespace)
    (example,) = _EXAMPLE.findall(_PAGE.read_text())
    override = yaml.safe_load(example)["spec"]["override"]
    _, exporter = override["podTemplate"]["spec"]["containers"]
    port = exporter["ports"][0]["containerPort"]
    serve = f"trap exit TERM; test -d /d && python -m http.server -d /tmp {port} & wait"
    exporter |= {"image": suite.image, "command": ["sh", "-c", serve]}
    exporter["volumeMounts"].append({"name": "data", "mountPath": "/d", "readOnly": True})
    del override["service"]["spec"]["loadBalancerSourceRanges"]  # there is no load balancer here
    manifest = cluster.manifest(replicas=1, service={"type": "NodePort"}, override=override)
    suite.kubectl("apply", "-f", "-", stdin=json.dumps(manifest))
    cluster.wait_condition("Ready", "True", seconds=90)
    (pod,) = cluster.pods()
    service = cluster.kubectl.get("service", cluster.name, *where)
    found = len(pod["spec"]["containers"]), service["spec"]["ports"][0]["nodePort"]
    if found != (2, 30740) or "fsGroupChangePolicy" in pod["spec"]["securityContext"]:
        raise E2EError(f"the patches had no effect: {found}, {pod['spec']['securityContext']}")
    for url in (
        f"http://{pod['status']['podIP']}:{port}/",
        f"http://{cluster.name}.{cluster.namespace}.svc:443/v1/status",
    ):
        wait_value(url, partial(_status_of, suite, url), 200)

    def template() -> JsonObject:
        return dict(cluster.stateful_set()["spec"]["template"])

    before = template()
    node = {"name": "raftkv", "env": [{"name": "BY_HAND", "value": "1"}]}
    edit = {"spec": {"template": {"spec": {"nodeSelector": {"a": "b"}, "containers": [node]}}}}
    suite.kubectl("patch", "statefulset", cluster.name, *where, "-p", json.dumps(edit))
    wait_value("the additions are removed", template, before)
    cluster.patch_spec(override={"podTemplate": {"spec": {"hostPID": True}}})
    cluster.wait_condition("Ready", "False", "InvalidSpec", seconds=30)
    cluster.discard()


def _status_of(suite: Suite, url: str) -> int:
    return suite.client.request("GET", url).status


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
    for (path, spec), version in product(mistakes.items(), ("raftkv.io/v1alpha1", "raftkv.io/v1")):
        manifest = json.dumps(suite.cluster("typo").manifest(**spec) | {"apiVersion": version})
        try:
            suite.kubectl("create", "--dry-run=server", "-f", "-", stdin=manifest)
        except CommandError as error:
            if f"unknown field {path}" not in error.stderr:
                raise
        else:
            raise E2EError(f"{path} was accepted in {version}")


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
    Scenario("patched", "the documented spec.override, and edits by hand", patched),
    Scenario("misspelled-fields", "each refused by name", misspelled_fields),
    Scenario("team-roles", "the built-in role admin includes clusters", team_roles),
)
