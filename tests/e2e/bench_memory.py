"""Measure the memory of a loaded member, for the sizing guide in docs/sizing.md.

Each load gets a new cluster of three members, with and without a memory limit.
The figures are the kubelet's, which samples about every ten seconds: the working set, which
`kubectl top` shows and evictions go by, and the private memory, which the kernel cannot reclaim.
"""

import argparse
import json
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait

from tests.e2e.environment import open_cluster
from tests.e2e.kubectl import E2EError, JsonObject, hold
from tests.e2e.raft_cluster import RaftCluster, restart_count
from tests.e2e.suite import Suite

_MIB = 1 << 20
_IDLE_SECONDS = 15.0
_SAMPLE_SECONDS = 2.0
# The default size and its quota, which is explicit because a test cluster's volumes have no size.
_STORAGE = {"size": "1Gi", "quota": "206Mi"}
#: The options of `raftkv bench`. Half of the requests are writes.
_LOADS = {
    "small": ("--connections=64", "--keys=10000", "--value-bytes=256"),
    "medium": ("--connections=64", "--keys=1000", "--value-bytes=10000"),
    "large": ("--connections=64", "--keys=64", "--value-bytes=1000000"),
}


def main() -> int:
    """Print the highest figures of any member, for each limit and load."""
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.bench_memory", description=__doc__)
    parser.add_argument("--limits", nargs="+", default=["none", "256Mi"])
    parser.add_argument("--loads", nargs="+", choices=list(_LOADS), default=list(_LOADS))
    parser.add_argument("--seconds", type=float, default=90, help="of each load")
    parser.add_argument("--image", default="raftkv:dev")
    options = parser.parse_args()
    try:
        with open_cluster(options.image, keep=False) as kubectl:
            suite = Suite(kubectl, options.image)
            suite.open()
            try:
                suite.need_operator()
                for limit in options.limits:
                    for load in options.loads:
                        _measure(suite, limit, load, options.seconds)
            finally:
                suite.close()
    except E2EError as error:
        _say(f"cannot measure: {error}")
        return 1
    return 0


def _measure(suite: Suite, limit: str, load: str, seconds: float) -> None:
    cluster = suite.cluster(f"{load}-{limit.lower()}")
    limits = {} if limit == "none" else {"memory": limit}
    cluster.apply(storage=_STORAGE, resources={"requests": {"cpu": "100m"}, "limits": limits})
    cluster.wait_settled(seconds=120)
    hold(_IDLE_SECONDS)
    _say(f"limit {limit}, idle: {_highest(list(_memory(cluster)))}")
    samples: list[JsonObject] = []
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(
            suite.kubectl, "exec", "-n", suite.client.namespace, "daemonset/client", "--",
            "raftkv", "bench", f"--endpoint={cluster.endpoint}", f"--seconds={seconds:g}",
            "--timeout=30s", "--output=json", *_LOADS[load], seconds=seconds + 180,
        )  # fmt: skip
        while wait([running], _SAMPLE_SECONDS).not_done:
            samples += _memory(cluster)
    restarts = sum(map(restart_count, cluster.pods()))
    _say(f"limit {limit}, {load} values: {_highest(samples)}, {restarts} restarts")
    _say(f"  {running.exception() or running.result().strip()}")
    cluster.discard()


def _memory(cluster: RaftCluster) -> Iterator[JsonObject]:
    """Yield the kubelets' latest sample of each member."""
    pods = cluster.pods()
    uids = {pod["metadata"]["uid"] for pod in pods}
    for machine in {pod["spec"]["nodeName"] for pod in pods}:
        summary = cluster.kubectl.raw("GET", f"/api/v1/nodes/{machine}/proxy/stats/summary")
        for pod in json.loads(summary)["pods"]:
            if pod["podRef"]["uid"] in uids:
                yield from (item["memory"] for item in pod["containers"] or () if "memory" in item)


def _highest(samples: list[JsonObject]) -> str:
    working, private = (
        max((sample.get(name, 0) for sample in samples), default=0) // _MIB
        for name in ("workingSetBytes", "rssBytes")
    )
    return f"working set {working} MiB, private {private} MiB"


def _say(text: str) -> None:
    print(text, flush=True)  # noqa: T201 - for the terminal


if __name__ == "__main__":
    sys.exit(main())
