"""Nodes and PersistentVolumes, as storage drivers and the scheduler write them."""

import pytest

from raftkv_operator.model import machines
from raftkv_operator.model.objects import seconds_of


def machine(ready="True", **spec):
    condition = {"type": "Ready", "status": ready, "lastTransitionTime": "2026-11-21T10:00:00Z"}
    return {
        "metadata": {"name": "m", "labels": {"pool": "a", "cores": "8"}},
        "spec": spec,
        "status": {
            "conditions": [condition],
            "allocatable": {"cpu": "1", "memory": "1Gi", "pods": "3"},
        },
    }


def volume(key, operator="In", values=("m",), source="csi"):
    section = "matchFields" if key == "metadata.name" else "matchExpressions"
    term = {section: [{"key": key, "operator": operator, "values": values}]}
    return {"spec": {source: {}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}}


@pytest.mark.parametrize(
    ("key", "source", "is_local"),
    [
        ("kubernetes.io/hostname", "local", True),
        ("metadata.name", "hostPath", True),
        ("topology.topolvm.io/node", "csi", True),
        ("openebs.io/nodename", "csi", True),
        ("example.com/disk", "local", True),
        ("topology.ebs.csi.aws.com/zone", "csi", False),
        ("example.com/nodepool", "csi", False),
        ("topology.kubernetes.io/zone", "local", False),
    ],
)
def test_volume_is_local_if_its_affinity_names_machines(key, source, is_local):
    assert machines.is_local(volume(key, source=source)) is is_local


@pytest.mark.parametrize(
    ("met", "unmet"),
    [
        (("pool", "In", ["a", "b"]), ("pool", "In", ["b"])),
        (("absent", "NotIn", ["a"]), ("pool", "NotIn", ["a"])),
        (("pool", "Exists"), ("absent", "Exists")),
        (("absent", "DoesNotExist"), ("pool", "DoesNotExist")),
        (("cores", "Gt", ["7"]), ("cores", "Gt", ["10"])),
        (("cores", "Lt", ["10"]), ("pool", "Lt", ["10"])),
        (("metadata.name", "In", ["m"]), ("metadata.name", "In", ["n"])),
    ],
)
def test_operators_of_a_node_affinity(met, unmet):
    assert machines.can_mount(volume(*met), machine())
    assert not machines.can_mount(volume(*unmet), machine())


@pytest.mark.parametrize(
    ("toleration", "is_taken"),
    [
        ({"operator": "Exists"}, True),
        ({"key": "team", "value": "a"}, True),
        ({"key": "team", "value": "b"}, False),
        ({"key": "other", "operator": "Exists"}, False),
        ({"key": "team", "operator": "Exists", "effect": "NoExecute"}, False),
    ],
)
def test_tolerations(toleration, is_taken):
    taints = [
        {"key": "team", "value": "a", "effect": "NoSchedule"},
        {"key": "x", "effect": "PreferNoSchedule"},
    ]
    assert machines.takes(machine(taints=taints), {"tolerations": [toleration]}) is is_taken


def test_capacity_is_limited_by_the_pods_that_cannot_be_preempted():
    def pod(priority=0, **requests):
        return {
            "spec": {"priority": priority, "containers": [{"resources": {"requests": requests}}]}
        }

    member = pod(cpu="400m", memory="256Mi")
    assert machines.has_capacity(machine(), member, [pod(cpu="600m"), pod(-1, cpu="400m")])
    for running in ([pod(cpu="601m")], [pod(memory="800Mi")], [pod()] * 3):
        assert not machines.has_capacity(machine(), member, running)


def test_machine_is_out_of_service_from_its_first_reason_on():
    taint = {"key": "node.kubernetes.io/unschedulable", "timeAdded": "2026-11-21T11:00:00Z"}
    for ready, hour in (("True", 11), ("Unknown", 10)):
        since = machines.out_of_service_since(machine(ready, taints=[taint]))
        assert since == seconds_of(f"2026-11-21T{hour}:00:00Z")
