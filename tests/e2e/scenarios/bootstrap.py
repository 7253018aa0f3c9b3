"""Bootstrap with operator crashes and lost volumes. Only the recorded cluster may ever form."""

from functools import partial

from tests.e2e.kubectl import E2EError, NotYetError, wait_until
from tests.e2e.raft_cluster import RaftCluster
from tests.e2e.scenario import Scenario, crash_scenarios
from tests.e2e.suite import Suite

FOUNDING_ACTIONS = ("create-authority", "record-tls", "record-bootstrap", "bootstrap")
# Long enough for a faulty operator, which polls every second, to bootstrap a second cluster.
_WATCH_SECONDS = 6.0


def operator_killed(suite: Suite, *, action: str) -> None:
    suite.need_operator()
    cluster = suite.cluster(f"fire-{action}")
    with suite.operator.crashing_at(action):
        cluster.apply()
    cluster.wait_settled()
    _check_one_cluster(cluster)
    cluster.put("key", action)
    if cluster.get("key") != action:
        raise E2EError("what was written is not read")
    cluster.discard()


def target_lost(suite: Suite) -> None:
    """The first member loses its volume before the bootstrap request, and is not replaced."""
    suite.need_operator()
    cluster = suite.cluster("lost-target")
    suite.operator.arm("before:bootstrap")
    try:
        cluster.apply()
        suite.operator.wait_crashed("before:bootstrap")
        suite.operator.stop()
        recorded = cluster.status()["bootstrap"]
        cluster.lose_volume(recorded["members"][0]["pod"])
    finally:
        suite.operator.disarm()
    cluster.wait_condition("Available", "False", "BootstrapTargetLost", seconds=60)
    _require_steady(cluster, {None}, recorded["clusterID"])
    # Follow the condition's instructions: delete and apply again.
    cluster.delete()
    cluster.apply()
    cluster.wait_settled()
    _check_one_cluster(cluster)
    cluster.discard()


def founder_lost(suite: Suite) -> None:
    """The first member loses its volume just after the bootstrap, and the others continue."""
    suite.need_operator()
    cluster = suite.cluster("lost-founder")
    suite.operator.arm("after:bootstrap")
    try:
        cluster.apply()
        suite.operator.wait_crashed("after:bootstrap")
        suite.operator.stop()
        recorded = cluster.status()["bootstrap"]
        founder = recorded["members"][0]["pod"]
        _wait_known(cluster, recorded["clusterID"], [m["pod"] for m in recorded["members"][1:]])
        cluster.lose_volume(founder)
    finally:
        suite.operator.disarm()
    cluster.wait_condition("Available", "True", seconds=60)
    cluster.wait_condition("Progressing", "False", "Settled", seconds=90)
    _require_steady(cluster, {None, recorded["clusterID"]}, recorded["clusterID"])
    cluster.wait_settled()  # the first pod is now a new member
    cluster.put("key", "value")
    cluster.discard()


def _wait_known(cluster: RaftCluster, cluster_id: str, pods: list[str]) -> None:
    def require_known() -> None:
        for pod in pods:
            if cluster.node_status(pod)["cluster_id"] != cluster_id:
                raise NotYetError(f"{pod} knows no cluster")

    wait_until("the others know the cluster", require_known, seconds=30)


def _check_one_cluster(cluster: RaftCluster) -> None:
    """Assert that the status and all members have the same cluster ID."""
    status = cluster.status()
    known = {cluster.node_status(pod["metadata"]["name"])["cluster_id"] for pod in cluster.pods()}
    recorded = status["bootstrap"]["clusterID"]
    if known != {recorded} or status.get("clusterID") != recorded:
        raise E2EError(
            f"recorded {recorded}, reported {status.get('clusterID')}, known to nodes {known}"
        )
    members = {member["memberID"] for member in status["bootstrap"]["members"]}
    reported = {member["id"] for member in status["members"]}
    if members != reported:
        raise E2EError(f"the members {reported} are not those recorded, {members}")


def _require_steady(cluster: RaftCluster, allowed: set[str | None], recorded: str) -> None:
    """Assert for a while that no other cluster appears and the record does not change."""
    looks = int(_WATCH_SECONDS)

    def look() -> None:
        nonlocal looks
        for pod in cluster.pods():
            known = cluster.node_status(pod["metadata"]["name"])["cluster_id"]
            if known not in allowed:
                raise E2EError(f"{pod['metadata']['name']} knows the cluster {known}")
        if cluster.status()["bootstrap"]["clusterID"] != recorded:
            raise E2EError("another cluster was recorded")
        looks -= 1
        if looks:
            raise NotYetError(f"{looks} more looks")

    wait_until("no second cluster forms", look, seconds=60, interval_seconds=1)


LONG_SCENARIOS = (
    *crash_scenarios(operator_killed, FOUNDING_ACTIONS),
    Scenario(
        "crash-create-statefulset",
        "the operator is killed before and after it creates the StatefulSet",
        partial(operator_killed, action="apply-statefulset"),
    ),
    Scenario("founder-lost", "the founder's volume goes after the call", founder_lost),
    Scenario("target-lost", "the founder's volume goes before the call", target_lost),
)
