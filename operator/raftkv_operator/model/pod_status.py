"""Interpret a pod's status: whether it runs, why not, and whether its machine has failed.

Whether a machine is lost is a fact about its Node: see `kube/machines.py`. `lost_since` infers it
from the pod only for an operator that may not read Nodes.
"""

import json
import math
import re
from contextlib import suppress

from raftkv_operator.model import names
from raftkv_operator.model.objects import JsonObject, is_deleting, seconds_of, true_condition

# Kubernetes gives up on a kubelet that has been silent for about this long.
_KUBELET_SECONDS = 60.0
# The scheduler gives one reason for each machine that it has ruled out:
#   0/3 nodes are available: 1 Insufficient cpu, 2 node(s) had volume node affinity conflict. ...
_RULED_OUT = re.compile(r"(?:^|: |, )\d+ (.+?)(?=, \d+ |\. |\.?$)")
_BOUND_ELSEWHERE = re.compile(r"volume('s)? node affinity", re.IGNORECASE)
_CORDONED_OR_DOWN = re.compile(
    r"were unschedulable|taint \{(node\.kubernetes\.io/(unreachable|not-ready|out-of-service)"
    r"|node\.cloudprovider\.kubernetes\.io/shutdown):"
)
_CONTROL_PLANE = "taint {node-role.kubernetes.io/control-plane:"

# Provisioning and scheduling normally finish within this time.
STARTING_SECONDS = 10.0
# Waiting reasons of a pod that is starting normally.
_STARTING_REASONS = ("ContainerCreating", "PodInitializing")
_JOB_CONTAINERS = ("backup", "restore")
# The exit code after a signal is 128 plus its number.
_SIGNALS = {137: "killed", 143: "terminated"}
_MESSAGE_MAX = 500
# A container or a pod has stayed up once it has run for this long.
LASTING_SECONDS = 60.0
# The kubelet forgets a container's crashes after this time.
_CRASHES_KEPT_SECONDS = 600.0


def is_pending(pod: JsonObject) -> bool:
    """Return whether the pod is still waiting for scheduling, volumes or its network."""
    waiting = [container.get("state", {}).get("waiting") for container in _containers(pod)]
    return all(item is not None and item.get("reason") in _STARTING_REASONS for item in waiting)


def is_unschedulable(pod: JsonObject) -> bool:
    condition = _condition(pod, "PodScheduled")
    return condition is not None and condition["status"] == "False"


def unscheduled_seconds(pod: JsonObject, now_seconds: float) -> float:
    condition = _condition(pod, "PodScheduled") if is_unschedulable(pod) else None
    return 0.0 if condition is None else _seconds_since(condition, now_seconds)


def is_stuck(pod: JsonObject, now_seconds: float) -> bool:
    """Return whether the pod has been failing to start for longer than `STARTING_SECONDS`."""
    created = pod["metadata"].get("creationTimestamp")
    age = 0.0 if created is None else now_seconds - seconds_of(created)
    return age > STARTING_SECONDS and down_reason(pod) not in (None, *_STARTING_REASONS)


def is_ready(pod: JsonObject) -> bool:
    condition = _condition(pod, "Ready")
    return condition is not None and condition["status"] == "True"


def down_reason(pod: JsonObject) -> str | None:
    """Return Kubernetes' reason why the pod is not running, or None if it is.

    Among several containers, an error comes before a normal start, and the node before a sidecar.
    """
    containers = sorted(_containers(pod), key=lambda item: item.get("name") != names.CONTAINER)
    reasons = list(filter(None, map(_why_down, (*_failing_init_containers(pod), *containers))))
    if reasons:
        return min(reasons, key=lambda reason: reason in _STARTING_REASONS)
    condition = _condition(pod, "PodScheduled")
    if condition is not None and condition["status"] == "False":
        return _describe(condition)
    return None


def _why_down(container: JsonObject) -> str | None:
    state = container.get("state", {})
    if (waiting := state.get("waiting")) is not None:
        last = container.get("lastState", {}).get("terminated")
        if last is not None and waiting.get("reason") == "CrashLoopBackOff":
            return f"CrashLoopBackOff: {_explain_exit(container, last)}"
        return _describe(waiting)
    ended = state.get("terminated")
    return None if ended is None else _explain_exit(container, ended)


def unready_seconds(pod: JsonObject, now_seconds: float) -> float:
    if is_ready(pod):
        return 0.0
    created = {"lastTransitionTime": pod["metadata"].get("creationTimestamp")}
    return _seconds_since(_condition(pod, "Ready") or created, now_seconds)


def ready_seconds(pod: JsonObject, now_seconds: float) -> float:
    condition = _condition(pod, "Ready")
    if condition is None or not is_ready(pod):
        return 0.0
    is_dated = condition.get("lastTransitionTime")
    return _seconds_since(condition, now_seconds) if is_dated else math.inf


def is_new(pod: JsonObject) -> bool:
    """Return whether the pod has been unready ever since its kubelet first reported on it."""
    began = pod.get("status", {}).get("startTime") or pod["metadata"].get("creationTimestamp")
    if began is None or is_ready(pod):
        return False
    changed = (_condition(pod, "Ready") or {"lastTransitionTime": began}).get("lastTransitionTime")
    return changed is not None and seconds_of(changed) - seconds_of(began) <= 2  # both are rounded


def has_been_ready(pod: JsonObject) -> bool:
    """Return whether the containers that run now have been ready, even if they no longer are."""
    changed = _changed_at(_condition(pod, "Ready") or {})
    starts = [
        item.get("state", {}).get("running", {}).get("startedAt") for item in _containers(pod)
    ]
    if changed is None or not starts or not all(starts):
        return is_ready(pod)
    # The kubelet may restart a container before it reports that the exit made the pod unready.
    return is_ready(pod) or changed - max(map(seconds_of, starts)) > STARTING_SECONDS


def sidecars(pod: JsonObject) -> frozenset[str]:
    """Return the names of the containers that run next to the node."""
    spec = pod.get("spec", {})
    initial = spec.get("initContainers") or ()
    lasting = [item for item in initial if item.get("restartPolicy") == "Always"]
    found = frozenset(item["name"] for item in (*spec.get("containers", ()), *lasting))
    return found - {names.CONTAINER}


def held_by(pod: JsonObject) -> str | None:
    """Name the sidecar or the readiness gate that keeps the pod unready, if there is one."""
    if is_ready(pod):
        return None
    unready = [item["name"] for item in _lasting_containers(pod) if item.get("ready") is False]
    for name in unready:
        if name != names.CONTAINER:
            return f"container {name} is not ready"
    # A gate's controller usually waits for the containers.
    for gate in () if unready else pod.get("spec", {}).get("readinessGates") or ():
        if true_condition(pod, gate["conditionType"]) is None:
            return f"readiness gate {gate['conditionType']} is not met"
    return None


def recent_exits(pod: JsonObject, now_seconds: float) -> tuple[int, str | None]:
    """Return how often a container has ended that has not stayed up since, and its last exit.

    A container that crashes every 90 s is up most of the time, so it must outlast its last run.
    """
    found: list[tuple[int, str | None]] = [(0, None)]
    for container in _lasting_containers(pod):
        state = container.get("state", {})
        last = state.get("terminated") or container.get("lastState", {}).get("terminated")
        if last is None:
            continue
        started = state.get("running", {}).get("startedAt")
        if started is None or now_seconds - seconds_of(started) < _proof_seconds(last):
            count = container.get("restartCount", 0) + (started is None)
            found.append((count, _explain_exit(container, last)))
    return max(found, key=lambda item: item[0])


def _proof_seconds(last_run: JsonObject) -> float:
    began, ended = last_run.get("startedAt"), last_run.get("finishedAt")
    lasted = seconds_of(ended) - seconds_of(began) if began and ended else 0.0
    return min(max(LASTING_SECONDS, 2 * lasted), _CRASHES_KEPT_SECONDS)


def crashes(pod: JsonObject) -> tuple[int, str | None]:
    """Return the restart count and last exit of a container that ended while the pod is unready."""
    since = (_condition(pod, "Ready") or {}).get("lastTransitionTime") or ""
    for container in (*_failing_init_containers(pod), *_containers(pod)):
        last = container.get("lastState", {}).get("terminated")
        # The exit that made the pod unready does not count: the container started before that.
        if last is not None and not is_ready(pod) and (last.get("startedAt") or "") >= since:
            return container.get("restartCount", 0), _explain_exit(container, last)
    return 0, None


def _explain_exit(container: JsonObject, terminated: JsonObject) -> str:
    """Describe an exit with the container's termination message, or the last line of its log."""
    name, text = container.get("name", names.CONTAINER), describe_exit(terminated)
    if name not in (names.CONTAINER, *_JOB_CONTAINERS):
        text = f"container {name} {text}"
    lines = str(terminated.get("message") or "").strip().splitlines()
    if not lines or terminated.get("exitCode") in (0, *_SIGNALS) or name in _JOB_CONTAINERS:
        return text
    line = lines[-1]
    with suppress(ValueError, TypeError, KeyError):
        line = str(json.loads(line)["message"])
    return f"{text}: {line[:_MESSAGE_MAX]}"


def describe_exit(terminated: JsonObject) -> str:
    """Describe a container's exit code, and the signal if it was killed."""
    code = terminated.get("exitCode", 0)
    cause = "out of memory" if terminated.get("reason") == "OOMKilled" else _SIGNALS.get(code)
    return f"exited with code {code}" + (f": {cause}" if cause else "")


def termination(pod: JsonObject, *earlier: str) -> JsonObject | None:
    """Return how a backup or restore container ended, also checking ``earlier`` states."""
    # An injected sidecar may come first in the list, and its exit status is irrelevant.
    for container in _containers(pod):
        if container.get("name", "backup") not in _JOB_CONTAINERS:
            continue
        for state in ("state", *earlier):
            ended = container.get(state, {}).get("terminated")
            if ended is not None:
                return dict(ended)
    status = pod.get("status", {})
    if status.get("phase") == "Failed":  # evicted or rejected before its container ran
        return {
            "exitCode": 1,
            "reason": status.get("reason"),
            "message": status.get("message"),
            "finishedAt": status.get("startTime") or pod["metadata"].get("creationTimestamp"),
        }
    return None


def is_starting(pod: JsonObject) -> bool:
    """Return whether a container has yet to pass its startup probe."""
    return any(container.get("started") is False for container in _containers(pod))


def is_stuck_terminating(pod: JsonObject, now_seconds: float) -> bool:
    # deletionTimestamp is the end of the grace period, not its start.
    return is_deleting(pod) and now_seconds > seconds_of(pod["metadata"]["deletionTimestamp"])


def lost_since(pod: JsonObject) -> float | None:
    """Return the Unix time from which the pod shows that its machine is lost, or None in doubt.

    Only a status that no working kubelet would leave behind counts. The time is 0 if unknown.
    """
    ready, scheduled = _condition(pod, "Ready"), _condition(pod, "PodScheduled") or {}
    if is_unschedulable(pod):
        # The condition keeps its time when the scheduler's reason changes.
        return 0.0 if _is_volume_out_of_reach(str(scheduled.get("message", ""))) else None
    if is_ready(pod) or pod.get("status", {}).get("phase") in ("Succeeded", "Failed"):
        return None
    if ready is None:  # no kubelet has ever reported on it
        since = _changed_at(scheduled)
        return None if since is None else since + _KUBELET_SECONDS
    if not ready.get("reason") and all(item.get("ready") for item in _containers(pod)):
        return _changed_at(ready)  # the control plane has overruled the kubelet's last report
    # A pod that was unready before shows nothing, until it is evicted and no kubelet stops it.
    eviction = true_condition(pod, "DisruptionTarget") or {}
    if is_deleting(pod) and eviction.get("reason") == "DeletionByTaintManager":
        return max(seconds_of(pod["metadata"]["deletionTimestamp"]), _changed_at(eviction) or 0.0)
    return None


def _is_volume_out_of_reach(scheduler_message: str) -> bool:
    """Return whether no machine that is in use can mount the pod's volume.

    The scheduler checks volumes last. So a machine that it rules out for another reason, such as a
    lack of CPU, may be running and hold the volume.
    """
    reasons = _RULED_OUT.findall(scheduler_message.partition(" preemption:")[0])
    others = [reason for reason in reasons if not _BOUND_ELSEWHERE.search(reason)]
    return len(others) < len(reasons) and all(
        _CORDONED_OR_DOWN.search(reason) or _CONTROL_PLANE in reason for reason in others
    )


def may_await_own_machine(pod: JsonObject) -> bool:
    """Return whether the scheduler has ruled out a machine that may return to service."""
    message = (_condition(pod, "PodScheduled") or {}).get("message", "")
    return _CORDONED_OR_DOWN.search(message) is not None


def _containers(pod: JsonObject) -> list[JsonObject]:
    return pod.get("status", {}).get("containerStatuses") or []


def _lasting_containers(pod: JsonObject) -> list[JsonObject]:
    """Return the statuses of the node and its sidecars, including those among init containers."""
    initial, lasting = pod.get("status", {}).get("initContainerStatuses") or (), sidecars(pod)
    return [*_containers(pod), *(item for item in initial if item.get("name") in lasting)]


def _failing_init_containers(pod: JsonObject) -> list[JsonObject]:
    return [
        container
        for container in pod.get("status", {}).get("initContainerStatuses") or ()
        if container.get("state", {}).get("terminated", {}).get("exitCode")
        or container.get("state", {}).get("waiting", {}).get("reason")
        not in (None, *_STARTING_REASONS)
    ]


def _condition(pod: JsonObject, kind: str) -> JsonObject | None:
    conditions = pod.get("status", {}).get("conditions") or ()
    return next((dict(item) for item in conditions if item["type"] == kind), None)


def _seconds_since(condition: JsonObject, now_seconds: float) -> float:
    """Return the time since the condition's last transition, or 0 if unknown."""
    changed = _changed_at(condition)
    return 0.0 if changed is None else max(0.0, now_seconds - changed)


def _changed_at(condition: JsonObject) -> float | None:
    changed = condition.get("lastTransitionTime")
    return seconds_of(changed) if changed else None


def _describe(state: JsonObject) -> str:
    """Format a reason and message, omitting the parts that change with each attempt."""
    reason = str(state.get("reason", ""))
    # "back-off 5m0s restarting ..." would cause a status write on each attempt.
    if reason in {"CrashLoopBackOff", "ImagePullBackOff"} or not state.get("message"):
        return reason
    return f"{reason}: {state['message']}"
