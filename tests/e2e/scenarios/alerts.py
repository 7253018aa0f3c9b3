"""The commands of docs/alerts.md. `make test-observability` tests that the alerts fire.

In the section of an alert, the first block is the diagnosis, and a second one is the remedy.
"""

from collections.abc import Callable
from functools import partial
from itertools import count

from tests.e2e.kubectl import E2EError, NotYetError, wait_until
from tests.e2e.raft_cluster import RaftCluster
from tests.e2e.runbook import Runbook, admin_token, blocks_of
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.steps import CHANGE_SECONDS, lose_majority, wait_value
from tests.e2e.suite import Suite

_PAGE = "alerts.md"
_VALUE = "x" * 200_000


def alerts_answered(suite: Suite) -> None:
    """Every diagnosis runs on a cluster that requires tokens, and the remedies take effect."""
    suite.need_operator()
    cluster = suite.cluster("alerted")
    where, admin = ("-n", cluster.namespace), f"{cluster.name}-admin"
    claim = {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": cluster.manifest()["metadata"],
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}}},
    }
    suite.kubectl.apply(claim)
    suite.kubectl("create", "serviceaccount", admin, *where)
    cluster.apply(
        tls={"mode": "Required"},
        access=[{"serviceAccount": admin, "role": "admin"}],
        backup={"to": f"pvc://{cluster.name}", "continuous": True},
    )
    cluster.wait_condition("Ready", "True", seconds=CHANGE_SECONDS)
    cluster.wait_condition("BackedUp", "True", "Verified", seconds=180)
    token = admin_token(cluster)
    sections = blocks_of(_PAGE)
    for alert in sections:
        if not _diagnose(cluster, alert, token).strip():
            raise E2EError(f"the diagnosis of {alert} prints nothing")

    def archivers() -> list[str]:
        selector = cluster.selector.replace("component=node", "component=archive")
        return [
            pod["metadata"]["uid"] for pod in suite.kubectl.items("pods", *where, "-l", selector)
        ]

    effects = {
        "RaftKVBackupOverdue": lambda: cluster.status()["backup"].get("lastVerified"),
        "RaftKVArchiveGap": archivers,
        "RaftKVDiskNearlyFull": lambda: cluster.status()["storageSize"],
        "RaftKVLeaderFlapping": lambda: cluster.pods()[0]["spec"]["containers"][0]["env"],
    }
    remedies = {alert for alert, blocks in sections.items() if len(blocks) > 1}
    if untested := remedies - {*effects, "RaftKVQuotaNearlyFull"}:
        raise E2EError(f"no scenario runs the remedies of {untested}")
    for alert, read in effects.items():
        _require_effect(cluster, alert, read)
    cluster.discard()
    suite.kubectl(
        "delete", f"pvc/{cluster.name}", f"serviceaccount/{admin}", *where, "--wait=false"
    )


def outages_diagnosed(suite: Suite) -> None:
    """The commands name a full quota and a lost majority, and a larger quota ends the first."""
    suite.need_operator()
    cluster = suite.cluster("paged")
    cluster.apply(storage={"size": "256Mi", "quota": "1Mi"})
    cluster.wait_settled(seconds=CHANGE_SECONDS)
    token, numbers = admin_token(cluster, has_access=False), count()

    def write() -> int:
        url = f"{cluster.endpoint}/v1/kv/filler/{next(numbers)}"
        return suite.client.request("PUT", url, _VALUE).status

    def require_said(alert: str, text: str) -> None:
        write()  # a refusal is reported only while clients meet it
        if text not in (said := _diagnose(cluster, alert, token)):
            raise NotYetError(said)

    wait_value("writes are refused", write, 507)
    wait_until(
        "the quota is named",
        lambda: require_said("RaftKVNotServing", "reached its quota"),
        seconds=60,
    )
    _remedy(cluster, "RaftKVQuotaNearlyFull")
    cluster.put("resumed", _VALUE)

    lose_majority(cluster, survivor="paged-0")
    for alert in ("RaftKVNoLeader", "RaftKVInsufficientMembers", "RaftKVClusterUnavailable"):
        wait_until(alert, partial(require_said, alert, "paged-1, paged-2"), seconds=60)
    cluster.discard()


def _diagnose(cluster: RaftCluster, alert: str, token: str) -> str:
    return Runbook(alert, cluster, _PAGE).run_next(POD=f"{cluster.name}-0", TOKEN=token)


def _remedy(cluster: RaftCluster, alert: str) -> None:
    runbook = Runbook(alert, cluster, _PAGE, seconds=2 * CHANGE_SECONDS)
    runbook.skip_next()
    runbook.run_last(QUOTA="32Mi", SIZE="512Mi")


def _require_effect(cluster: RaftCluster, alert: str, read: Callable[[], object]) -> None:
    """Check that a remedy changes what ``read`` returns, and leaves the cluster Ready."""
    before = read()
    _remedy(cluster, alert)
    cluster.wait_condition("Ready", "True", seconds=2 * CHANGE_SECONDS)
    wait_value(f"the remedy of {alert} has an effect", lambda: read() != before, True)


LONG_SCENARIOS = (
    Scenario("alerts-answered", "the commands for every alert work with tokens", alerts_answered),
    Scenario("outages-diagnosed", "the commands name the cause of an outage", outages_diagnosed),
)
