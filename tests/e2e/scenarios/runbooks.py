"""The runbooks for maintenance and troubleshooting. Others are in `losses` and `recipes`."""

import tempfile
from pathlib import Path

from tests.e2e.kubectl import E2EError, JsonObject, NotYetError, hold, wait_until
from tests.e2e.pods import wrong_replica
from tests.e2e.raft_cluster import CONTAINER, METRICS_PORT, RaftCluster
from tests.e2e.runbook import Runbook
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.steps import (
    CHANGE_SECONDS,
    a_follower,
    machines_of,
    member_ids,
    pod_uids,
    require_same_members,
    wait_changed,
    wait_replaced,
    wait_value,
)
from tests.e2e.suite import Suite

_DRAINED_SECONDS = 30.0  # longer than `replaceAfter`
_DIFFERS = "data differs from that of "


def machine_drained(suite: Suite) -> None:
    """The member returns with its data, although `replaceAfter` has passed."""
    demo = suite.need_demo()
    runbook, before, pod = (
        Runbook("Drain a machine", demo, "maintenance.md"),
        member_ids(demo),
        a_follower(demo),
    )
    machine, uid = machines_of(demo)[pod], demo.pod(pod)["metadata"]["uid"]
    demo.patch_spec(nodeFailure={"replaceAfter": "20s"})
    try:
        runbook.run_next(NODE=machine)
        if uid in pod_uids(demo):
            raise E2EError(f"{pod} was not evicted")
        demo.wait_condition("Paused", "True", seconds=60)
        hold(_DRAINED_SECONDS)
    finally:
        runbook.run_last(NODE=machine)
    wait_changed(demo)
    demo.patch_spec(nodeFailure={"replaceAfter": None})
    require_same_members(demo, before)


def claims_replaced(suite: Suite) -> None:
    """All three claims are deleted by mistake, and the data survives."""
    suite.need_operator()
    cluster = suite.cluster("unclaimed")
    cluster.apply()
    cluster.wait_settled()
    cluster.put("kept", "1")
    before = member_ids(cluster)
    suite.kubectl("delete", "pvc", "-l", cluster.selector, "-n", cluster.namespace, "--wait=false")
    cluster.wait_condition("Degraded", "True", "ClaimsTerminating", seconds=20)
    Runbook("Volume claims were deleted", cluster, "troubleshooting.md").run_last()
    for pod, member in before.items():
        wait_replaced(cluster, pod, member, seconds=2 * CHANGE_SECONDS)
    cluster.wait_condition("Ready", "True", seconds=20)
    _require_kept(cluster)
    cluster.discard()


def replicas_differ(suite: Suite) -> None:
    """The leader's state differs. It is identified and replaced, and the alert ends."""
    suite.need_operator()
    cluster = suite.cluster("differing")
    where = ("-n", cluster.namespace)
    source = f"--from-file=sitecustomize.py={wrong_replica.__file__}"
    suite.kubectl("create", "configmap", "wrong-replica", source, *where)
    cluster.apply(override={"podTemplate": _WRONG_REPLICA})
    cluster.wait_settled()
    cluster.put("kept", "1")
    runbook = Runbook("Replicas differ", cluster, "troubleshooting.md")
    before, wrong = member_ids(cluster), cluster.leader()
    others = sorted(before.keys() - {wrong})
    suite.kubectl("exec", wrong, *where, "--", "touch", str(wrong_replica.MARKER))
    wait_value("all members see a mismatch", lambda: _mismatching(cluster), sorted(before))
    said = runbook.run_next()
    if not all(pod in said.partition(_DIFFERS)[2].partition("\n")[0] for pod in others):
        raise E2EError(f"the leader does not name {others}: {said}")
    with tempfile.TemporaryDirectory() as folder:
        runbook.run_next(cwd=Path(folder), POD=wrong, OTHER=others[0])
        for name in (f"{cluster.name}.backup", f"{wrong}/identity", f"{wrong}/store/env/data.mdb"):
            if not Path(folder, name).stat().st_size:
                raise E2EError(f"{name} is empty")
    wait_replaced(cluster, wrong, before[wrong], seconds=CHANGE_SECONDS)
    cluster.wait_condition("Ready", "True", seconds=20)
    pods = pod_uids(cluster)
    runbook.run_last()
    wait_value("all pods restart", lambda: pods & pod_uids(cluster), set(), CHANGE_SECONDS)
    wait_changed(cluster)
    wait_until("the replicas agree", lambda: _require_same_hash(cluster), seconds=30)
    if mismatching := _mismatching(cluster):
        raise E2EError(f"{mismatching} still report a mismatch")
    _require_kept(cluster)
    cluster.discard()
    suite.kubectl.delete("configmap", "wrong-replica", *where)


_WRONG_REPLICA: JsonObject = {
    "spec": {
        "containers": [
            {
                "name": CONTAINER,
                "env": [{"name": "PYTHONPATH", "value": "/fault"}],
                "volumeMounts": [{"name": "fault", "mountPath": "/fault"}],
            }
        ],
        "volumes": [{"name": "fault", "configMap": {"name": "wrong-replica"}}],
    }
}


def _mismatching(cluster: RaftCluster) -> list[str]:
    """Write, so that hashes are compared. Return the members that would raise the alert."""
    cluster.put("compared", "")
    urls = {pod: f"{cluster.pod_url(pod, METRICS_PORT)}/metrics" for pod in member_ids(cluster)}
    return sorted(
        pod
        for pod, url in urls.items()
        if "\nraftkv_hash_mismatch 0.0\n" not in cluster.client.request("GET", url).body
    )


def _require_same_hash(cluster: RaftCluster) -> None:
    hashes = {cluster.node_cluster(pod)["state_hash"] for pod in member_ids(cluster)}
    if len(hashes) != 1:
        raise NotYetError(str(hashes))


def _require_kept(cluster: RaftCluster) -> None:
    if cluster.get("kept") != "1":
        raise E2EError("the data is gone")


LONG_SCENARIOS = (
    Scenario("machine-drained", "the runbook keeps a drained member", machine_drained),
    Scenario("claims-replaced", "the runbook saves the data of deleted claims", claims_replaced),
    Scenario("replicas-differ", "the runbook finds and replaces a wrong replica", replicas_differ),
)
