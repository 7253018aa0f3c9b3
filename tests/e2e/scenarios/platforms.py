"""Platforms that mutate pods with webhooks or assign user IDs."""

from tests.e2e.kubectl import E2EError, JsonObject, hold
from tests.e2e.pods.admission_pod import MIRROR, USERS
from tests.e2e.raft_cluster import RaftCluster
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.steps import pod_uids, scale_to, wait_changed
from tests.e2e.suite import OPENSHIFT_NAMESPACE, REWRITTEN_NAMESPACE, Suite

# Contested objects are repaired every 10 s, so this is long enough to see another repair.
_WATCH_SECONDS = 12.0
_CONSTRAINTS = "securitycontextconstraints.security.openshift.io"


def webhook(suite: Suite) -> None:
    """Mutated images and fields cause no repairs and block no operation."""
    suite.need_operator()
    cluster = suite.cluster("rewritten", REWRITTEN_NAMESPACE)
    suite.admission.change("/rewrite", REWRITTEN_NAMESPACE)
    cluster.apply(replicas=1)
    cluster.wait_condition("Ready", "True", seconds=60)
    template = cluster.stateful_set()["spec"]["template"]["spec"]["containers"][0]
    if not template["image"].startswith(MIRROR) and "/" not in cluster.image:
        raise E2EError(f"the webhook was not asked: {template['image']}")
    _require_no_repair(suite, cluster)
    before = pod_uids(cluster)
    cluster.patch_spec(restartAt="2026-11-21T10:00:00Z")
    wait_changed(cluster)
    if before & pod_uids(cluster):
        raise E2EError("the pod was not restarted")
    scale_to(cluster, 2)
    _require_no_repair(suite, cluster)
    cluster.discard()


def _require_no_repair(suite: Suite, cluster: RaftCluster) -> None:
    repair = f"{cluster.namespace}/{cluster.name}: repair "
    before = _count(suite, repair)
    hold(_WATCH_SECONDS)
    repairs = _count(suite, repair) - before
    if repairs:
        raise E2EError(f"{repairs} repairs within {_WATCH_SECONDS:g} s, though nobody did anything")


def _count(suite: Suite, words: str) -> int:
    return sum(words in line for line in suite.operator.log_lines())


def openshift(suite: Suite) -> None:
    """Pods run on a platform that admits only user IDs from the namespace's range."""
    _install_constraints(suite)
    suite.need_operator()
    suite.operator.restart()  # the platform is detected at startup
    try:
        suite.create_namespace(OPENSHIFT_NAMESPACE)
        suite.admission.change("/assign-users", OPENSHIFT_NAMESPACE)
        cluster = suite.cluster("shifted", OPENSHIFT_NAMESPACE)
        cluster.apply(replicas=1)
        cluster.wait_condition("Ready", "True", seconds=60)
        cluster.put("kept", "1")
        user = cluster.kubectl("exec", "shifted-0", "-n", cluster.namespace, "--", "id", "-u")
        if int(user) not in USERS:
            raise E2EError(f"the pod runs as {user}")
        # The same user owns the volume when the pod comes back.
        cluster.patch_spec(restartAt="2026-11-21T10:00:00Z")
        wait_changed(cluster)
        if cluster.get("kept") != "1":
            raise E2EError("the data is gone")
        cluster.discard()
    finally:
        suite.kubectl.delete("crd", _CONSTRAINTS)
        suite.operator.restart()


def _install_constraints(suite: Suite) -> None:
    """Build the CRD by which the operator detects OpenShift."""
    schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
    version = {
        "name": "v1",
        "served": True,
        "storage": True,
        "schema": {"openAPIV3Schema": schema},
    }
    plural, _, group = _CONSTRAINTS.partition(".")
    names = {"kind": "SecurityContextConstraints", "plural": plural, "singular": plural}
    crd: JsonObject = {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": _CONSTRAINTS},
        "spec": {"group": group, "scope": "Cluster", "names": names, "versions": [version]},
    }
    suite.kubectl.apply(crd)
    suite.kubectl("wait", "--for=condition=Established", f"crd/{_CONSTRAINTS}", "--timeout=30s")


SCENARIOS = (Scenario("openshift", "the platform chooses the pods' users", openshift),)
LIGHT_SCENARIOS = (
    Scenario("webhook", "images and fields rewritten: no loop, changes go on", webhook),
)
