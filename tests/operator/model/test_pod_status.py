"""Interpretation of pod status, including machine failures."""

from datetime import UTC, datetime
from typing import Any

import pytest

from raftkv_operator.model.objects import JsonObject, seconds_of
from raftkv_operator.model.pod_status import (
    down_reason,
    is_ready,
    lost_since,
    recent_exits,
    sidecars,
)

NOW = datetime(2026, 11, 21, 10, 0, 0, tzinfo=UTC)
TEN_MINUTES_AGO = "2026-11-21T09:50:00Z"
NINE_MINUTES_AGO = "2026-11-21T09:51:00Z"
SOON = "2026-11-21T10:00:30Z"
RUNNING: JsonObject = {"state": {"running": {}}, "started": True, "ready": True}
UNREADY: JsonObject = {**RUNNING, "ready": False}
AFFINITY = "0/3 nodes are available: 2 node(s) didn't match PersistentVolume's node affinity."
# The message does not say whether the machine is cordoned or deleted.
CORDONED = (
    "0/3 nodes are available: 1 node(s) were unschedulable, "
    "2 node(s) didn't match PersistentVolume's node affinity."
)
AFFINITY_BEFORE = "0/3 nodes are available: 3 node(s) had volume node affinity conflict."


def pod(
    *containers: JsonObject,
    ready: str | None = "False",
    since: str | None = TEN_MINUTES_AGO,
    scheduled: JsonObject | None = None,
    deleted: str | None = None,
) -> JsonObject:
    conditions: list[JsonObject] = []
    if ready is not None:
        conditions.append({"type": "Ready", "status": ready, "lastTransitionTime": since})
    if scheduled is not None:
        conditions.append({"type": "PodScheduled", "lastTransitionTime": since, **scheduled})
    metadata: dict[str, Any] = {"name": "demo-2", "uid": "u"}
    if deleted is not None:
        metadata["deletionTimestamp"] = deleted
    return {
        "metadata": metadata,
        "status": {"conditions": conditions, "containerStatuses": list(containers)},
    }


UNSCHEDULED = {"status": "False", "reason": "Unschedulable"}


def evicted(reason: str = "DeletionByTaintManager", phase: str = "Running") -> JsonObject:
    seen = pod(UNREADY, deleted=NINE_MINUTES_AGO)
    seen["status"]["phase"] = phase
    seen["status"]["conditions"].append(
        {"type": "DisruptionTarget", "status": "True", "reason": reason}
    )
    return seen


UNKNOWN = "1970-01-01T00:00:00Z"


@pytest.mark.parametrize(
    ("seen", "since"),
    [
        (pod(RUNNING, ready="True"), None),
        (pod(RUNNING), TEN_MINUTES_AGO),  # marked unready because its kubelet stopped reporting
        (pod(RUNNING, since=None), None),
        (pod(UNREADY), None),
        (pod({"state": {"waiting": {"reason": "CrashLoopBackOff"}}}), None),
        (pod({"state": {"terminated": {"exitCode": 3}}}), None),
        (pod({**UNREADY, "started": False}), None),
        (pod(UNREADY, deleted=SOON), None),
        (pod(UNREADY, deleted=NINE_MINUTES_AGO), None),  # a slow deletion
        (pod(RUNNING, deleted=NINE_MINUTES_AGO), TEN_MINUTES_AGO),
        (evicted(), NINE_MINUTES_AGO),
        (evicted("EvictionByEvictionAPI"), None),
        (evicted(phase="Failed"), None),  # a kubelet has stopped it
        (pod(ready=None, scheduled={**UNSCHEDULED, "message": AFFINITY}), UNKNOWN),
        (pod(ready=None, scheduled={**UNSCHEDULED, "message": CORDONED}), UNKNOWN),
        (pod(ready=None, scheduled={**UNSCHEDULED, "message": AFFINITY_BEFORE}), UNKNOWN),
        (pod(ready=None, scheduled={**UNSCHEDULED, "message": "3 Insufficient cpu."}), None),
        (pod(ready=None, scheduled={"status": "True"}), NINE_MINUTES_AGO),
        ({"metadata": {"name": "demo-2"}}, None),
    ],
)
def test_machine_failure_is_inferred_from_pod_status(seen: JsonObject, since: str | None) -> None:
    assert lost_since(seen) == (since and seconds_of(since))


@pytest.mark.parametrize(
    ("seen", "reason"),
    [
        (pod(RUNNING), None),
        (
            pod({"state": {"waiting": {"reason": "CrashLoopBackOff", "message": "back-off 10s"}}}),
            "CrashLoopBackOff",
        ),
        (
            pod({"state": {"waiting": {"reason": "ErrImagePull", "message": "no such image"}}}),
            "ErrImagePull: no such image",
        ),
        (pod({"state": {"terminated": {"exitCode": 3}}}), "exited with code 3"),
        (pod({"state": {"terminated": {"exitCode": 137}}}), "exited with code 137: killed"),
        (pod({"state": {"terminated": {"exitCode": 143}}}), "exited with code 143: terminated"),
        (
            pod({"state": {"terminated": {"exitCode": 137, "reason": "OOMKilled"}}}),
            "exited with code 137: out of memory",
        ),
        (
            pod(
                {
                    "state": {"waiting": {"reason": "CrashLoopBackOff"}},
                    "lastState": {"terminated": {"exitCode": 137, "reason": "OOMKilled"}},
                }
            ),
            "CrashLoopBackOff: exited with code 137: out of memory",
        ),
        (
            pod(ready=None, scheduled={**UNSCHEDULED, "message": "no room"}),
            "Unschedulable: no room",
        ),
    ],
)
def test_down_reason_uses_kubernetes_messages(seen: JsonObject, reason: str | None) -> None:
    assert down_reason(seen) == reason
    assert not is_ready(seen)


@pytest.mark.parametrize(
    ("reason", "is_lost"),
    [
        ("node(s) were unschedulable", True),
        ("node(s) had untolerated taint {node.kubernetes.io/unreachable: }", True),
        ("node(s) had untolerated taint {node-role.kubernetes.io/control-plane: }", True),
        ("Insufficient cpu", False),
        ("Insufficient cpu, 1 Insufficient memory", False),
        ("Insufficient example.com/device", False),
        ("Too many pods", False),
        ("node(s) had untolerated taint {node.kubernetes.io/disk-pressure: }", False),
        ("node(s) had untolerated taint(s)", False),
        ("node(s) didn't match Pod's node affinity/selector", False),
        ("node(s) didn't match pod anti-affinity rules", False),
    ],
)
@pytest.mark.parametrize("is_first", [True, False])
def test_volume_is_lost_only_if_no_running_machine_can_hold_it(reason, is_lost, is_first) -> None:
    reasons = [f"1 {reason}", "2 node(s) didn't match PersistentVolume's node affinity"]
    text = (
        f"0/3 nodes are available: {', '.join(reasons if is_first else reasons[::-1])}. no new "
        "claims to deallocate, preemption: 0/3 nodes are available: 3 Preemption is not helpful."
    )
    seen = pod(ready=None, scheduled={**UNSCHEDULED, "message": text})
    assert (lost_since(seen) is not None) == is_lost


@pytest.mark.parametrize("policy", ["Always", "OnFailure", "Never", None])
def test_only_an_init_container_that_always_restarts_is_a_sidecar(policy) -> None:
    seen = pod(RUNNING, ready="True")
    seen["spec"] = {"initContainers": [{"name": "setup", "restartPolicy": policy}]}
    ended = {"name": "setup", "state": {"terminated": {"exitCode": 0}}}
    seen["status"]["initContainerStatuses"] = [ended]
    is_sidecar = policy == "Always"
    assert (bool(sidecars(seen)), recent_exits(seen, NOW.timestamp())[0]) == (is_sidecar,) * 2
