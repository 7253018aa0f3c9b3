"""A Kubernetes that others use too: tainted and full machines, policies and quotas."""

import json
from contextlib import ExitStack

from tests.e2e.kubectl import (
    CommandError,
    E2EError,
    JsonObject,
    hold,
    restricted_pod,
)
from tests.e2e.raft_cluster import RaftCluster
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.losses import spare_machine, spread_again, wait_machine
from tests.e2e.scenarios.steps import (
    CHANGE_SECONDS,
    WRITES_BETWEEN,
    machines_of,
    member_ids,
    no_failed_request,
    power_controls,
    require_same_members,
    wait_changed,
    wait_degraded,
    wait_replaced,
    wait_value,
)
from tests.e2e.suite import QUOTA_NAMESPACE, Suite

_TAINT = "node-role.kubernetes.io/control-plane:NoSchedule"
_POLICY = "raftkv-e2e-no-new-stateful-sets"


def machine_deleted(suite: Suite) -> None:
    """A machine is drained and deleted, as by an autoscaler, while another one is tainted."""
    if (commands := power_controls(suite)) is None:
        return
    demo = suite.need_demo()
    lost, machine = spare_machine(suite, demo)
    before, tainted = member_ids(demo), machines_of(demo)[demo.leader()]
    with ExitStack() as cleanup:
        suite.kubectl("taint", "node", tainted, _TAINT)
        cleanup.callback(suite.kubectl, "taint", "node", tainted, f"{_TAINT}-")
        with no_failed_request(suite, demo, without=[machine]):
            suite.kubectl("drain", machine, f"--pod-selector={demo.selector}", seconds=90)
            commands.stop(machine)
            cleanup.callback(commands.start, machine)
            suite.kubectl.delete("node", machine)
            demo.patch_spec(nodeFailure={"replaceAfter": "20s", "maxPerHour": 3})
            wait_replaced(demo, lost, before[lost], seconds=CHANGE_SECONDS)
            suite.client.wait_for_writes(WRITES_BETWEEN)
    wait_machine(suite, machine)
    suite.client.wait_back()
    spread_again(suite, demo)


def machine_full(suite: Suite) -> None:
    """Another pod takes a member's place. The member waits, far longer than `replaceAfter`."""
    demo = suite.need_demo()
    pod, machine = spare_machine(suite, demo)
    before, where = member_ids(demo), ("-n", demo.namespace)
    demo.patch_spec(nodeFailure={"replaceAfter": "10s"})
    spec = restricted_pod(
        "other",
        suite.image,
        command=["sleep", "900"],
        resources={"requests": {"cpu": f"{_free_cpu(suite, machine, pod)}m"}},
    )
    spec |= {
        "nodeSelector": {"kubernetes.io/hostname": machine},
        "priorityClassName": "system-cluster-critical",
    }
    metadata = {"name": "other", "namespace": demo.namespace}
    suite.kubectl.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    try:
        wait_degraded(demo, f"{pod} is not replaced for now: {machine} is running", seconds=90)
        hold(40)
        wait_degraded(demo, "Insufficient cpu", seconds=90)
    finally:
        suite.kubectl.delete("pod", "other", *where)
    wait_changed(demo)
    require_same_members(demo, before)


def _free_cpu(suite: Suite, machine: str, without: str) -> int:
    """Return the millicores that the machine has left once the pod ``without`` is gone."""

    def millicores(text: str) -> int:
        return int(text[:-1]) if text.endswith("m") else 1000 * int(text)

    pods = suite.kubectl.items(
        "pods", "-A", f"--field-selector=spec.nodeName={machine},status.phase=Running"
    )
    used = sum(
        millicores(container["resources"].get("requests", {}).get("cpu", "0"))
        for pod in pods
        if pod["metadata"]["name"] != without
        for container in pod["spec"]["containers"]
    )
    return millicores(suite.kubectl.get("node", machine)["status"]["allocatable"]["cpu"]) - used


def creation_refused(suite: Suite) -> None:
    """A policy keeps the StatefulSet from being recreated. A quota of one StatefulSet does not."""
    suite.need_operator()
    cluster, kubectl = suite.cluster("guarded", QUOTA_NAMESPACE), suite.kubectl
    where = ("-n", cluster.namespace)
    with ExitStack() as cleanup:
        cluster.apply(replicas=1, storage={"size": "1Gi"})
        cleanup.callback(cluster.discard)
        wait_changed(cluster)
        kubectl("create", "quota", "one", "--hard=count/statefulsets.apps=1", *where)
        cleanup.callback(kubectl.delete, "quota", "one", *where)
        uid = cluster.stateful_set()["metadata"]["uid"]
        kubectl.apply(*_policy())
        try:
            wait_value("the policy is in force", lambda: _is_refused(cluster), True)
            cluster.patch_spec(storage={"size": "2Gi"})
            wait_degraded(cluster, _POLICY, seconds=90)
            wait_value("the volume's size", lambda: cluster.status()["storageSize"], "2Gi")
            if cluster.stateful_set()["metadata"]["uid"] != uid:
                raise E2EError("the StatefulSet was deleted")
        finally:
            kubectl.delete("validatingadmissionpolicybinding,validatingadmissionpolicy", _POLICY)
        cluster.wait_condition("Ready", "True", seconds=CHANGE_SECONDS)


def _policy() -> list[JsonObject]:
    common = {"apiVersion": "admissionregistration.k8s.io/v1", "metadata": {"name": _POLICY}}
    rule = {
        "apiGroups": ["apps"],
        "apiVersions": ["v1"],
        "operations": ["CREATE"],
        "resources": ["statefulsets"],
    }
    check = {"expression": f"request.namespace != '{QUOTA_NAMESPACE}'"}
    policy = {"matchConstraints": {"resourceRules": [rule]}, "validations": [check]}
    binding = {"policyName": _POLICY, "validationActions": ["Deny"]}
    return [
        {**common, "kind": "ValidatingAdmissionPolicy", "spec": policy},
        {**common, "kind": "ValidatingAdmissionPolicyBinding", "spec": binding},
    ]


def _is_refused(cluster: RaftCluster) -> bool:
    try:
        cluster.kubectl(
            "create", "--dry-run=server", "-f", "-", stdin=json.dumps(cluster.stateful_set())
        )
    except CommandError as error:
        return _POLICY in error.stderr
    return False


LONG_SCENARIOS = (
    Scenario("machine-full", "its member keeps its claim", machine_full),
    Scenario("machine-deleted", "its member is replaced beside a tainted machine", machine_deleted),
    Scenario("creation-refused", "a policy does not cost the StatefulSet", creation_refused),
)
