"""Volumes that have a size and follow their pod, as cloud disks do.

They are loop devices, so this needs root, and machines that share this host's kernel and /dev.
"""

import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from tests.e2e.kubectl import E2EError, JsonObject, run_command
from tests.e2e.raft_cluster import RaftCluster
from tests.e2e.scenario import Scenario
from tests.e2e.scenarios.steps import (
    WRITES_BETWEEN,
    machines_of,
    member_ids,
    no_failed_request,
    require_same_members,
    wait_changed,
    wait_value,
)
from tests.e2e.suite import Suite

_OLD, _NEW = "raftkv-e2e-old-disks", "raftkv-e2e-new-disks"
_SIZE = "1Gi"
_KEYS = 100


@contextmanager
def _disks(suite: Suite, storage_class: str, count: int) -> Iterator[None]:
    labels = {"raftkv.io/e2e-disks": storage_class}
    anywhere = {"key": "kubernetes.io/os", "operator": "In", "values": ["linux"]}
    objects: list[JsonObject] = [
        {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": storage_class, "labels": labels},
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        }
    ]
    with ExitStack() as cleanup:
        for number in range(count):
            with tempfile.NamedTemporaryFile() as file:
                file.truncate(1 << 30)
                run_command("mkfs.ext4", "-q", "-m", "0", file.name)
                device = run_command("losetup", "--find", "--show", file.name).strip()
            # A device that is still mounted is detached when it is unmounted.
            cleanup.callback(run_command, "losetup", "--detach", device)
            spec = {
                "storageClassName": storage_class,
                "capacity": {"storage": _SIZE},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": device, "fsType": "ext4"},
                "nodeAffinity": {
                    "required": {"nodeSelectorTerms": [{"matchExpressions": [anywhere]}]}
                },
            }
            metadata = {"name": f"{storage_class}-{number}", "labels": labels}
            objects.append(
                {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}
            )
        selector = f"--selector=raftkv.io/e2e-disks={storage_class}"
        cleanup.callback(suite.kubectl, "delete", "pv,storageclass", selector, "--wait=false")
        suite.kubectl.apply(*objects)
        yield


def cloud_disks(suite: Suite) -> None:
    """Under load, each machine is drained in turn, and then the storage class changes."""
    if os.geteuid() != 0 or not os.environ.get("KUBECONFIG"):
        suite.row.notes.append("skipped: loop devices need root, and machines on this host")
        return
    suite.need_operator()
    cluster = suite.cluster("movable")
    with _disks(suite, _OLD, 3), _disks(suite, _NEW, 4), ExitStack() as cleanup:
        cluster.apply(storage={"size": _SIZE, "storageClassName": _OLD})
        cleanup.callback(cluster.discard)
        wait_changed(cluster)
        for number in range(_KEYS):
            cluster.put(f"before/{number}", str(number))
        members = member_ids(cluster)
        with no_failed_request(suite, cluster, is_term_bound=False):
            for machine in sorted(set(machines_of(cluster).values())):
                _drain(cluster, machine)
            wait_value("machines in use", lambda: _machine_count(cluster), 3, 300)
            wait_changed(cluster)
            require_same_members(cluster, members)
            cluster.patch_spec(storage={"storageClassName": _NEW})
            wait_changed(cluster, seconds=600)
            suite.client.wait_for_writes(WRITES_BETWEEN)
        wait_value("the claims' classes", lambda: _classes(cluster), [_NEW] * 3)
        if _machine_count(cluster) != 3:
            raise E2EError(f"members share a machine: {machines_of(cluster)}")
        lost = [n for n in range(_KEYS) if cluster.get(f"before/{n}") != str(n)]
        if lost:
            raise E2EError(f"{len(lost)} of {_KEYS} keys are gone")


def _drain(cluster: RaftCluster, machine: str) -> None:
    try:
        selector = f"--pod-selector={cluster.selector}"
        cluster.kubectl("drain", machine, selector, "--timeout=170s", seconds=180)
        wait_changed(cluster)
    finally:
        cluster.kubectl("uncordon", machine)


def _machine_count(cluster: RaftCluster) -> int:
    return len({pod["spec"].get("nodeName") for pod in cluster.pods()} - {None})


def _classes(cluster: RaftCluster) -> list[str]:
    claims = cluster.kubectl.items("pvc", "-n", cluster.namespace, "-l", cluster.selector)
    return [claim["spec"]["storageClassName"] for claim in claims]


LONG_SCENARIOS = (
    Scenario("cloud-disks", "drains and a new storage class fail no request", cloud_disks),
)
