"""Crash the operator at every crash point under load.

A new action without a trigger here fails `test_every_crash_point_is_provoked`. `make e2e` runs a
sample and `make e2e-long` all points. No request may fail.
"""

from collections.abc import Callable, Iterable
from functools import partial

from tests.e2e.kubectl import E2EError, JsonObject, wait_until
from tests.e2e.raft_cluster import RaftCluster
from tests.e2e.scenario import crash_scenarios
from tests.e2e.scenarios.backups import RESTORE_ACTIONS
from tests.e2e.scenarios.bootstrap import FOUNDING_ACTIONS
from tests.e2e.scenarios.network import install_monitoring_crd
from tests.e2e.scenarios.operators import OWNED_OBJECTS
from tests.e2e.scenarios.recovery import RECOVERY_ACTIONS
from tests.e2e.scenarios.steps import (
    CHANGE_SECONDS,
    a_follower,
    member_ids,
    no_failed_request,
    scale_to,
    wait_changed,
    wait_value,
)
from tests.e2e.suite import Suite

Provoke = Callable[[Suite, RaftCluster], None]

# Kinds that are never deleted while their cluster exists.
_KEPT_KINDS = ("serviceaccount", "configmap", "service", "statefulset")
# Bootstrap has its own scenarios, and replacing a machine needs one to be powered off.
_FOUNDING = frozenset((*FOUNDING_ACTIONS, *RESTORE_ACTIONS, *RECOVERY_ACTIONS))
_NEEDS_A_DEAD_MACHINE = frozenset({"record-replacement", "discard-pod"})
# These need an earlier command level or other disks. `make test-operator` covers them.
_SIMULATED = frozenset({"control-upgrade", "record-class-change", "record-spreading"})
_NEVER = frozenset(f"delete-{kind}" for kind in _KEPT_KINDS)

_IN_CI = ("promote-learner",)


def _up(_: Suite, demo: RaftCluster) -> None:
    demo.patch_spec(replicas=4)


def _down(_: Suite, demo: RaftCluster) -> None:
    demo.patch_spec(replicas=3)


def _roll(_: Suite, demo: RaftCluster) -> None:
    # The generation makes the timestamp unique.
    seconds = int(demo.object()["metadata"]["generation"])
    minute, second = divmod(seconds, 60)
    demo.patch_spec(restartAt=f"2026-11-21T12:{minute % 60:02}:{second:02}Z")


def _grow(_: Suite, demo: RaftCluster) -> None:
    size = demo.object()["spec"]["storage"]["size"].removesuffix("Mi")
    grown = int(size) + 1 if size.isdecimal() else 1200
    demo.patch_spec(storage={"size": f"{grown}Mi"})


def _lose_volume(_: Suite, demo: RaftCluster) -> None:
    demo.lose_volume(a_follower(demo))


def _own(_: Suite, demo: RaftCluster) -> None:
    expected = "Retain" if demo.object()["spec"]["storage"]["whenDeleted"] == "Delete" else "Delete"
    demo.patch_spec(storage={"whenDeleted": expected})


def _switch(field: str, key: str, suite: Suite, demo: RaftCluster) -> None:
    """Toggle a setting, which creates or deletes its object."""
    if field == "monitoring":
        install_monitoring_crd(suite)
    demo.patch_spec(**{field: {key: not demo.object()["spec"][field][key]}})


def _back_up(_: Suite, demo: RaftCluster) -> None:
    """Toggle backups. The claim is not needed until one is due."""
    is_on = demo.object()["spec"].get("backup") is not None
    demo.patch_spec(backup=None if is_on else {"to": "pvc://backups", "continuous": True})


def _stall_backup(suite: Suite, demo: RaftCluster) -> None:
    """Start a backup to a missing claim, then change the spec."""
    where = ("-n", demo.namespace)
    suffix = demo.object()["metadata"]["generation"]
    demo.patch_spec(backup={"to": f"pvc://missing-{suffix}"})
    create = ("create", "job", "--from=cronjob/demo-backup", f"stalled-{suffix}", *where)
    wait_until("the Job is created", lambda: suite.kubectl(*create), seconds=30)
    demo.patch_spec(backup={"to": "pvc://backups"})


def _delete(kind: str, name: str, suite: Suite, demo: RaftCluster) -> None:
    suite.kubectl("delete", kind, name, "-n", demo.namespace, "--cascade=orphan", "--wait=false")


def _sleep(_: Suite, demo: RaftCluster) -> None:
    demo.patch_spec(replicas=0)


def _return(_: Suite, demo: RaftCluster) -> None:
    manifest = demo.object()
    demo.delete()
    spec: JsonObject = manifest["spec"]
    demo.apply(**spec)


def _bad_image(_: Suite, demo: RaftCluster) -> None:
    """A pod that cannot start blocks the update until a corrected spec replaces it."""
    before = {pod["metadata"]["uid"] for pod in demo.pods()}
    image = demo.object()["spec"]["image"]
    demo.patch_spec(image="raftkv:there-is-none", imagePullPolicy="Never")

    def left() -> int:
        return len(before & {pod["metadata"]["uid"] for pod in demo.pods()})

    wait_value("one pod is held", left, len(before) - 1, CHANGE_SECONDS)
    demo.patch_spec(image=image, imagePullPolicy="IfNotPresent")


def _change_of_mind(_: Suite, demo: RaftCluster) -> None:
    """Scale down and immediately up again, which undrains the member."""
    demo.patch_spec(replicas=3)
    wait_value("a drain began", lambda: _step(demo), "Drain", 60)
    demo.patch_spec(replicas=4)


def _step(demo: RaftCluster) -> object:
    return (demo.status().get("operation") or {}).get("step")


# The initial replica count and the trigger for each action.
_PROVOKED: dict[str, tuple[int, Provoke]] = {
    "apply-serviceaccount": (3, partial(_delete, "serviceaccount", "demo-node")),
    "apply-configmap": (3, partial(_delete, "configmap", "demo-ca")),
    "apply-service": (3, partial(_delete, "service", "demo-peers")),
    "apply-statefulset": (3, partial(_delete, "statefulset", "demo")),
    "apply-networkpolicy": (3, partial(_delete, "networkpolicy", "demo")),
    "apply-poddisruptionbudget": (3, partial(_delete, "poddisruptionbudget", "demo")),
    "apply-podmonitor": (3, partial(_switch, "monitoring", "podMonitor")),
    "apply-cronjob": (3, _back_up),
    "refresh-pod": (3, _back_up),
    "clean-up": (3, _stall_backup),
    "delete-cronjob": (3, _back_up),
    "apply-deployment": (3, _back_up),
    "delete-deployment": (3, _back_up),
    "delete-podmonitor": (3, partial(_switch, "monitoring", "podMonitor")),
    "delete-networkpolicy": (3, partial(_switch, "networkPolicy", "enabled")),
    "delete-poddisruptionbudget": (3, partial(_switch, "podDisruptionBudget", "enabled")),
    "replace-pod": (3, _bad_image),
    "record-adoption": (3, _return),
    "record-hibernation": (3, _sleep),
    "start-pod": (3, _up),
    "add-learner": (3, _up),
    "promote-learner": (3, _up),
    "replace-member": (3, _lose_volume),
    "remove-member": (4, _down),
    "transfer-leader": (3, _roll),
    "drain": (3, _roll),
    "undrain": (4, _change_of_mind),
    "stop-pod": (3, _roll),
    "delete-claim": (4, _down),
    "grow-claim": (3, _grow),
    "own-claim": (3, _own),
    "orphan-statefulset": (3, _grow),
    "post-event": (3, _up),
    "write-status": (3, _up),
}
_WITHOUT_LOAD = frozenset({"record-adoption", "record-hibernation"})


def unprovoked(points: Iterable[str]) -> set[str]:
    """Return the actions that no scenario triggers."""
    actions = {point.partition(":")[2] for point in points}
    return actions - _PROVOKED.keys() - _FOUNDING - _NEEDS_A_DEAD_MACHINE - _SIMULATED - _NEVER


def operator_killed(suite: Suite, *, action: str) -> None:
    replicas, provoke = _PROVOKED[action]
    demo = suite.need_demo()
    demo.patch_spec(storage={"whenScaled": "Delete" if action == "delete-claim" else "Retain"})
    if len(demo.pods()) != replicas:
        scale_to(demo, replicas)
    cluster_id = demo.cluster_id()
    if action in _WITHOUT_LOAD:
        demo.put("before", action)
        _kill_and_recover(suite, demo, action, provoke)
    else:
        # A killed operator's log does not show which leader changes it planned.
        with no_failed_request(suite, demo, is_term_bound=False):
            _kill_and_recover(suite, demo, action, provoke)
    if demo.cluster_id() != cluster_id:
        raise E2EError(f"the cluster is {demo.cluster_id()}, and was {cluster_id}")
    if action in _WITHOUT_LOAD and demo.get("before") != action:
        raise E2EError("what was written before is not read")
    scale_to(demo, 3)
    if len(member_ids(demo)) != 3:
        raise E2EError(f"the members are {member_ids(demo)}")


def _kill_and_recover(suite: Suite, demo: RaftCluster, action: str, provoke: Provoke) -> None:
    if action == "delete-podmonitor":
        _switch("monitoring", "podMonitor", suite, demo)
        wait_changed(demo)
    if action in {"delete-cronjob", "delete-deployment"}:
        _back_up(suite, demo)
        wait_changed(demo)
    with suite.operator.crashing_at(action, waits_for_lease=action in _IN_CI):
        provoke(suite, demo)
    if action == "record-hibernation":
        demo.wait_condition("Available", "False", "Hibernated", seconds=90)
        demo.patch_spec(replicas=3)
    for field, key in (("networkPolicy", "enabled"), ("podDisruptionBudget", "enabled")):
        demo.patch_spec(**{field: {key: True}})
    demo.patch_spec(monitoring={"podMonitor": False}, backup=None)
    wait_changed(demo)
    # The status may predate the crash if the spec did not change.
    wait_value("objects that are missing", lambda: _missing(suite, demo), [], CHANGE_SECONDS)


def _missing(suite: Suite, demo: RaftCluster) -> list[str]:
    """Return the cluster's objects that are missing or terminating."""
    found = (
        (f"{kind} {name}", suite.kubectl.find(kind, name, "-n", demo.namespace))
        for kind, name in OWNED_OBJECTS
    )
    return [what for what, item in found if item is None or "deletionTimestamp" in item["metadata"]]


SCENARIOS = crash_scenarios(operator_killed, _IN_CI)
LONG_SCENARIOS = crash_scenarios(
    operator_killed, (each for each in _PROVOKED if each not in _IN_CI)
)
