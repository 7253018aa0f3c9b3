"""The basic workflow: install the chart, apply the example, read, write and inspect."""

import json
import re
import subprocess
import time
from collections.abc import Mapping
from os import environ

from tests.e2e.kubectl import E2EError, JsonObject, run_command
from tests.e2e.operator_install import EXAMPLE, NAMESPACE
from tests.e2e.raft_cluster import METRICS_PORT, OPEN, RaftCluster
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.steps import require_equal, require_in, wait_changed
from tests.e2e.suite import CLUSTERS_NAMESPACE, Suite

_AVAILABLE_SECONDS = 60.0
_COLUMNS = ("NAME", "REPLICAS", "READY", "LEADER", "TERM", "TOLERANCE", "IMAGE", "STATUS", "AGE")
_METRICS = (
    "raftkv_has_leader",
    "raftkv_is_leader",
    "raftkv_term",
    "raftkv_commit_index",
    "raftkv_applied_index",
    "raftkv_leader_changes_total",
    "raftkv_proposals_committed_total",
    "raftkv_wal_fsync_seconds_count",
    "raftkv_http_requests_total",
    "raftkv_db_bytes",
    "raftkv_revision",
    "process_resident_memory_bytes",
)


def install(suite: Suite) -> None:
    """Install the chart and the example, write and read a key, and check every object."""
    suite.create_namespace(NAMESPACE)
    suite.uninstall_operator()
    suite.need_operator()
    demo = suite.cluster("demo")
    began = time.monotonic()
    apply_example(suite, is_open=False)
    demo.wait_condition("Available", "True", seconds=_AVAILABLE_SECONDS)
    suite.row.notes.append(f"Available in {time.monotonic() - began:.1f} s")
    _follow_readme(demo)
    demo.patch_spec(**OPEN)  # for this scenario's clients, and for the later scenarios
    wait_changed(demo)
    write_and_read(demo)
    _check_objects(demo)
    _check_columns(demo)
    _check_events(demo)


def _follow_readme(demo: RaftCluster) -> None:
    """The example serves a port-forward, including the console, but no other pod."""
    command = ["kubectl", "port-forward", "-n", demo.namespace, "service/demo", ":7400"]
    environment = environ | demo.kubectl.environment
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as forward:
        try:
            (port,) = re.findall(r":(\d+) ->", forward.stdout.readline())
            url, curl = f"http://localhost:{port}", ("curl", "-fsS", "--noproxy", "*")
            run_command(*curl, "-X", "PUT", "--data-binary", "hello", f"{url}/v1/kv/greeting")
            require_equal("the value", run_command(*curl, f"{url}/v1/kv/greeting"), "hello")
            require_in("<title>", run_command(*curl, f"{url}/"))
            require_in("demo-0", run_command(*curl, f"{url}/v1/cluster"))
        finally:
            forward.kill()
    demo.wait_condition("Open", "False", "LocalOnly", seconds=20)
    require_in("local_only", demo.request("GET", "greeting").body)


def apply_example(suite: Suite, *, is_open: bool = True) -> None:
    """Apply the project's own example, with the image under test."""
    text = EXAMPLE.read_text().replace("raftkv:dev", suite.image)
    if is_open:
        text += "".join(f"  {name}: {json.dumps(value)}\n" for name, value in OPEN.items())
    suite.kubectl("apply", "-n", CLUSTERS_NAMESPACE, "-f", "-", stdin=text)


def write_and_read(cluster: RaftCluster) -> None:
    """Write through the Service, then read the value on every node."""
    cluster.put("greeting", "hello")
    for pod in cluster.pods():
        url = cluster.pod_url(pod["metadata"]["name"])
        response = cluster.client.request("GET", f"{url}/v1/kv/greeting")
        if (response.status, response.body) != (200, "hello"):
            raise E2EError(f"{url} answers {response.status} {response.body!r}")


def metrics(suite: Suite) -> None:
    """Check that every pod can be scraped, and exactly one reports being the leader."""
    demo = suite.need_demo()
    leaders = 0.0
    for pod in demo.pods():
        url = demo.pod_url(pod["metadata"]["name"], METRICS_PORT)
        response = suite.client.request("GET", f"{url}/metrics")
        if response.status != 200:
            raise E2EError(f"{url}/metrics: {response.status} {response.body[:200]}")
        samples = parse_samples(response.body)
        missing = [name for name in _METRICS if name not in samples]
        if missing:
            raise E2EError(f"{url}/metrics lacks {', '.join(missing)}")
        if samples["raftkv_has_leader"] != 1:
            raise E2EError(f"{url}/metrics says that it knows no leader")
        leaders += samples["raftkv_is_leader"]
    if leaders != 1:
        raise E2EError(f"{leaders:g} nodes say that they lead")


def parse_samples(text: str) -> dict[str, float]:
    """Parse Prometheus text, summing each metric over its labels."""
    samples: dict[str, float] = {}
    for line in text.splitlines():
        if line and not line.startswith("#"):
            series, value = line.rsplit(" ", 1)
            name = series.partition("{")[0]
            samples[name] = samples.get(name, 0.0) + float(value)
    return samples


def _check_objects(demo: RaftCluster) -> None:
    """Assert that all objects exist with their labels and, except for claims, their owner."""
    owner_uid = demo.object()["metadata"]["uid"]
    for kind, name in (
        ("statefulset", "demo"),
        ("service", "demo"),
        ("service", "demo-peers"),
        ("configmap", "demo-ca"),
        ("serviceaccount", "demo-node"),
        ("poddisruptionbudget", "demo"),
        ("networkpolicy", "demo"),
    ):
        item = demo.kubectl.get(kind, name, "-n", demo.namespace)
        _check_labels(item)
        owners = [owner["uid"] for owner in item["metadata"].get("ownerReferences", [])]
        if owners != [owner_uid]:
            raise E2EError(f"{kind} {name} is owned by {owners}, not by the cluster")
    for ordinal in range(3):
        _check_labels(demo.pod(f"demo-{ordinal}"))
        claim = demo.kubectl.get("pvc", f"data-demo-{ordinal}", "-n", demo.namespace)
        _check_labels(claim)
        owners = claim["metadata"].get("ownerReferences", [])
        if owners:
            raise E2EError(f"claim data-demo-{ordinal} is owned by {owners}: data would go with it")
    _check_stateful_set(demo.stateful_set()["spec"])


def _check_stateful_set(spec: JsonObject) -> None:
    seen = {
        "policy": spec["podManagementPolicy"],
        "update": spec["updateStrategy"]["type"],
        "retention": spec["persistentVolumeClaimRetentionPolicy"],
    }
    expected = {
        "policy": "Parallel",
        "update": "OnDelete",
        "retention": {"whenDeleted": "Retain", "whenScaled": "Retain"},
    }
    if seen != expected:
        raise E2EError(f"the StatefulSet has {seen}, not {expected}")


def _check_labels(item: JsonObject) -> None:
    expected = {
        "app.kubernetes.io/name": "raftkv",
        "app.kubernetes.io/instance": "demo",
        "app.kubernetes.io/component": "node",
        "app.kubernetes.io/managed-by": "raftkv-operator",
    }
    labels: Mapping[str, str] = item["metadata"].get("labels") or {}
    if not expected.items() <= labels.items():
        kind, name = item["kind"], item["metadata"]["name"]
        raise E2EError(f"{kind} {name} has the labels {labels}, not {expected}")


def _check_columns(demo: RaftCluster) -> None:
    """Check the columns of `kubectl get rkv`."""
    header, row = demo.kubectl("get", "rkv", "demo", "-n", demo.namespace).splitlines()
    if tuple(header.split()) != _COLUMNS:
        raise E2EError(f"kubectl get rkv prints the columns {header}")
    cells = row.split()
    expected = ["demo", "3", "3", demo.leader(), cells[4], "1", demo.image]
    if cells[:7] != expected or not cells[4].isdecimal():
        raise E2EError(f"kubectl get rkv prints {row!r}, not {expected}")


def _check_events(demo: RaftCluster) -> None:
    """Check the Events in `kubectl describe rkv`."""
    described = demo.kubectl("describe", "rkv", "demo", "-n", demo.namespace)
    events = described.partition("\nEvents:")[2]
    if "raftkv" not in events:
        raise E2EError(f"kubectl describe rkv shows no events of the operator: {events!r}")


SCENARIOS = (
    Scenario("install", "helm install, kubectl apply, read and write", install),
    Scenario("metrics", "every pod's metrics are scraped", metrics),
)
