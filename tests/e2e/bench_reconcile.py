"""`make bench-reconcile`: measure the cost of many idle clusters.

Creates single-node clusters, and waits until they settle. With `--stalled`, their pods cannot be
scheduled, so they never do. It then measures the operator's CPU time, memory and API requests, and
checks that no resourceVersion changes.

The limits are for 100 clusters. The operator also has a fixed cost, such as renewing its Lease, so
a run with another number first measures a baseline without clusters, and projects its cost to 100.
"""

import argparse
import json
import os
import sys
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from functools import partial

from raftkv_operator.model.machines import AUTOSCALER_SECONDS
from tests.e2e.environment import open_cluster
from tests.e2e.kubectl import E2EError, JsonObject, Kubectl, NotYetError, hold, wait_until
from tests.e2e.operator_install import NAMESPACE
from tests.e2e.scenarios.install import parse_samples
from tests.e2e.suite import CLUSTERS_NAMESPACE, Suite

_KINDS = (
    "raftkvclusters,statefulsets,services,configmaps,serviceaccounts,poddisruptionbudgets,"
    "networkpolicies,persistentvolumeclaims,pods"
)
REQUESTS_MAX = 2.0  # per cluster and minute, excluding watches
CPU_MAX_PERCENT = 0.1  # of one core, per cluster; in all, the 100m that the chart requests
_CLUSTERS = 100
_BASELINE_SECONDS = 30.0
_FORM_SECONDS = 1800.0
_SETTLE_SECONDS = 30.0
BACKOFF_SECONDS = 330.0  # until a stalled cluster is polled at the lowest rate


@dataclass(frozen=True)
class Sample:
    """A sample of the operator's counters."""

    at: float
    cpu_seconds: float
    memory_bytes: float
    passes: float
    requests: Mapping[str, float]  # by verb


@dataclass(frozen=True)
class Result:
    """The measurements of one variant."""

    variant: str
    clusters: int
    seconds: float
    operator_cpu_seconds: float
    operator_cpu_percent_of_core: float
    operator_memory_mib: int
    passes: int
    requests_by_verb: Mapping[str, int]
    requests_beyond_watches_per_cluster_minute: float  # at 100 clusters
    cpu_percent_per_cluster: float  # at 100 clusters
    objects: int
    objects_changed: list[str]
    processors: int
    load_average: float
    at: str


def main() -> int:
    """Run the benchmark. Return 0 if the limits are met."""
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.bench_reconcile")
    parser.add_argument("--clusters", type=int, default=_CLUSTERS)
    parser.add_argument("--seconds", type=float, default=300)
    parser.add_argument("--stalled", action="store_true", help="no pod can be scheduled")
    parser.add_argument("--image", default="raftkv:dev")
    options = parser.parse_args()
    try:
        with open_cluster(options.image, keep=False) as kubectl:
            suite = Suite(kubectl, options.image)
            suite.open()
            try:
                result = _measure(suite, options.clusters, options.seconds, options.stalled)
            finally:
                suite.close()
    except E2EError as error:
        _say(f"cannot measure: {error}")
        return 1
    _say(json.dumps(asdict(result), indent=1))
    is_cheap = (
        result.requests_beyond_watches_per_cluster_minute <= REQUESTS_MAX
        and result.cpu_percent_per_cluster <= CPU_MAX_PERCENT
        and not result.objects_changed
    )
    return 0 if is_cheap else 1


def _measure(suite: Suite, count: int, seconds: float, is_stalled: bool) -> Result:
    suite.need_operator()
    suite.create_namespace(CLUSTERS_NAMESPACE)
    fixed_requests, fixed_cpu = (0.0, 0.0) if count == _CLUSTERS else _baseline(suite)
    for number in range(count):
        suite.kubectl.apply(_cluster(suite, f"idle-{number:02}", is_stalled))
    if not is_stalled:
        for kind, reason in (("Available", "Serving"), ("Progressing", "Settled")):
            require = partial(_require, suite.kubectl, count, kind, reason)
            wait_until(f"all are {reason}", require, seconds=_FORM_SECONDS, interval_seconds=5)
    _say(f"{count} clusters are created")
    if is_stalled:
        # A stalled cluster becomes Degraded once no autoscaler has added a machine, and the
        # backoff then starts again.
        hold(AUTOSCALER_SECONDS + BACKOFF_SECONDS)
    # The members can saturate a small machine. Listing all objects then makes some of them respond
    # late, which the operator rightly reports. So the list precedes the time for settling.
    objects = _versions(suite.kubectl).keys()
    hold(_SETTLE_SECONDS)
    start_version, first = _current_version(suite.kubectl), _sample(suite)
    hold(seconds)
    last, after = _sample(suite), _versions(suite.kubectl)
    written = {key for key, version in after.items() if version > start_version}
    deleted = objects - after.keys()
    elapsed = last.at - first.at
    requests = {
        verb: round(amount - first.requests.get(verb, 0)) for verb, amount in last.requests.items()
    }
    requests_per_minute, cpu_percent = _rates(first, last)
    cpu_seconds = last.cpu_seconds - first.cpu_seconds
    return Result(
        variant="stalled" if is_stalled else "serving",
        clusters=count,
        seconds=round(elapsed, 1),
        operator_cpu_seconds=round(cpu_seconds, 2),
        operator_cpu_percent_of_core=round(cpu_percent, 2),
        operator_memory_mib=round(last.memory_bytes / 2**20),
        passes=round(last.passes - first.passes),
        requests_by_verb=requests,
        requests_beyond_watches_per_cluster_minute=_per_cluster(
            requests_per_minute, fixed_requests, count
        ),
        cpu_percent_per_cluster=_per_cluster(cpu_percent, fixed_cpu, count),
        objects=len(objects),
        objects_changed=sorted(written | deleted),
        processors=os.cpu_count() or 0,
        load_average=round(os.getloadavg()[1], 1),
        at=time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
    )


def _baseline(suite: Suite) -> tuple[float, float]:
    """Return the rates of an operator without clusters."""
    hold(5)  # it has just started
    first = _sample(suite)
    hold(_BASELINE_SECONDS)
    return _rates(first, _sample(suite))


def _rates(first: Sample, last: Sample) -> tuple[float, float]:
    """Return the requests per minute other than watches, and the percentage of a core."""
    seconds = last.at - first.at
    verbs = last.requests.keys() - {"watch"}
    requests = sum(last.requests[verb] - first.requests.get(verb, 0) for verb in verbs)
    return 60 * requests / seconds, 100 * (last.cpu_seconds - first.cpu_seconds) / seconds


def _per_cluster(total: float, fixed: float, count: int) -> float:
    """Return the cost of one of 100 clusters, including its share of the fixed cost."""
    return round((total - fixed) / count + fixed / _CLUSTERS, 4)


def _cluster(suite: Suite, name: str, is_stalled: bool) -> JsonObject:
    return {
        "apiVersion": "raftkv.io/v1alpha1",
        "kind": "RaftKVCluster",
        "metadata": {"name": name, "namespace": CLUSTERS_NAMESPACE},
        "spec": {
            "replicas": 1,
            "image": suite.image,
            "storage": {"size": "64Mi"},
            "resources": {"requests": {"cpu": "1m", "memory": "16Mi"}},
            "podTemplate": {"nodeSelector": {"no-such-label": "true"} if is_stalled else {}},
        },
    }


def _require(kubectl: Kubectl, count: int, kind: str, reason: str) -> None:
    ready = 0
    for item in kubectl.items("raftkvclusters", "-n", CLUSTERS_NAMESPACE):
        status = item.get("status", {})
        conditions = {entry["type"]: entry["reason"] for entry in status.get("conditions", [])}
        is_current = status.get("observedGeneration") == item["metadata"]["generation"]
        ready += is_current and conditions.get(kind) == reason
    if ready < count:
        raise NotYetError(f"{ready} of {count}")


def _versions(kubectl: Kubectl) -> dict[str, int]:
    """Return the resourceVersion of every object, by kind and name."""
    return {
        f"{item['kind']}/{item['metadata']['name']}": int(item["metadata"]["resourceVersion"])
        for item in kubectl.items(_KINDS, "-n", CLUSTERS_NAMESPACE)
    }


def _current_version(kubectl: Kubectl) -> int:
    """Return the latest resourceVersion. One etcd stores all kinds, so it applies to each."""
    path = f"/api/v1/namespaces/{CLUSTERS_NAMESPACE}/configmaps?limit=1"
    return int(json.loads(kubectl("get", "--raw", path))["metadata"]["resourceVersion"])


def _sample(suite: Suite) -> Sample:
    pod = suite.operator.wait_running()["metadata"]["name"]
    path = f"/api/v1/namespaces/{NAMESPACE}/pods/http:{pod}:8080/proxy/metrics"
    text = suite.kubectl("get", "--raw", path)
    samples = parse_samples(text)
    prefix = "raftkv_operator_api_requests_total{"
    requests = {
        line.partition('verb="')[2].partition('"')[0]: float(line.rsplit(" ", 1)[1])
        for line in text.splitlines()
        if line.startswith(prefix)
    }
    return Sample(
        time.monotonic(),
        samples["process_cpu_seconds_total"],
        samples["process_resident_memory_bytes"],
        samples["raftkv_operator_reconcile_total"],
        requests,
    )


def _say(text: str) -> None:
    print(text, flush=True)  # noqa: T201 - the harness reports to its terminal


if __name__ == "__main__":
    sys.exit(main())
