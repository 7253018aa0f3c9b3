"""Try a new pod template on one pod, the canary, before any other pod can get it.

Kubernetes recreates any deleted pod from the StatefulSet's current template. So the
StatefulSet holds the last working template, which `status.template` records, except as follows:

    pods with the new template    the StatefulSet has
    none                          the new one, while one pod can be spared to try it
    some, and none works          the working one; the canary stays, so that it can be examined
    at least one works            the new one, and the rolling restart continues
    all, and one works            the new one, which is recorded as working

The update is withdrawn if Kubernetes refuses to create the canary, or if the canary fails and the
cluster needs it back. It is tried again when the spec's pod settings change.
"""

import hashlib
from contextlib import suppress

import msgspec
from msgspec import Struct, structs

from raftkv_operator.model.cluster import Cluster, to_json
from raftkv_operator.model.objects import quantity
from raftkv_operator.model.observed import Observed, PodView
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.spec import Override, Spec
from raftkv_operator.model.status import TemplateStatus
from raftkv_operator.planner.led_cluster import Fault, LedCluster
from raftkv_operator.resources import override
from raftkv_operator.resources.stateful_set import (
    certificate_secret,
    live_template_hash,
    pull_hash,
    template_hash,
)

# A pod has failed if it is unready for this long: with an error from Kubernetes, and without one.
_ERROR_SECONDS = 30.0
_SILENT_SECONDS = 180.0
# A starting node reads its whole store before it is ready, at least this fast.
_WARMING_BYTES_PER_SECOND = 50e6
_DEFAULT_QUOTA_MAX = "2Gi"
# What this release, and the earlier ones, say when they exit on data that is too new.
_DATA_TOO_NEW = ("DataTooNew", "-or-later.do-not-remove")


class Rollout(Struct, frozen=True, kw_only=True):
    """How far the spec's pod template may spread in this pass."""

    working: Cluster  # the cluster with the pod settings that last worked
    is_proven: bool = False  # any pod may get the new template
    may_try: bool = False  # one pod may get it
    candidate: PodView | None = None  # a pod that is down anyway, and should be that one
    canaries: tuple[PodView, ...] = ()  # pods that have it and do not work, oldest first
    is_stopped: bool = False  # it was withdrawn, or is invalid


def assess_rollout(cluster: Cluster, observed: Observed, led: LedCluster | None) -> Rollout:
    working = _working_cluster(cluster)
    updated = [pod for pod in observed.pods if is_current(cluster, pod) and not pod.is_deleting]
    if template_hash(working) == template_hash(cluster):
        return Rollout(working=cluster, is_proven=True)
    if any(_works(cluster, observed, led, pod) for pod in updated):
        return Rollout(working=working, is_proven=True)
    voters = _voters(cluster, led)
    # A new member that finds no machine says little about the template, and may wait for ever.
    canaries = sorted(
        (pod for pod in updated if pod.name in voters or not pod.is_unschedulable),
        key=lambda pod: -pod.unready_seconds,
    )
    is_stopped = _is_withdrawn(cluster) or "StatefulSet" in override.errors(cluster)
    if canaries or is_stopped:
        return Rollout(working=working, canaries=tuple(canaries), is_stopped=is_stopped)
    restarting = _restarting(observed, voters)
    if len(restarting) == 1 and _is_offered(cluster, observed):
        return Rollout(working=working, may_try=True)  # the canary is on its way
    candidate = None if restarting else _candidate(cluster, working, observed, led)
    # If Kubernetes refuses the working template, the new one may be the correction.
    is_refused = any(name in observed.refused for name in voters)
    may_try = candidate is not None or is_refused or (led is not None and _can_spare_a_voter(led))
    return Rollout(working=working, may_try=may_try, candidate=candidate)


def is_current(cluster: Cluster, pod: PodView) -> bool:
    """Return whether the pod has the spec's template.

    New pull settings restart only the pods that cannot pull their image.
    """
    cannot_pull = (pod.down_reason or "").startswith(("ErrImage", "ImagePull"))
    has_old_pull = cannot_pull and pod.pull_hash != pull_hash(cluster)
    return pod.template_hash == template_hash(cluster) and not has_old_pull


def has_failed(cluster: Cluster, led: LedCluster | None, pod: PodView) -> bool:
    """Return whether the pod should have been ready by now, and its machine is not to blame."""
    if pod.is_ready or pod.is_deleting or _is_lost(pod):
        return False
    if pod.node is not None and led is None:
        return False  # no pod is ready without a leader
    # A failure withdraws a small cluster's update, so an autoscaler gets time to add a machine.
    may_get_machine = pod.is_unschedulable and cluster.spec.replicas < 3
    if (pod.is_stuck and not may_get_machine) or pod.restarts > 1:
        return pod.unready_seconds >= _ERROR_SECONDS
    store_bytes = float(quantity(cluster.spec.storage.quota or _DEFAULT_QUOTA_MAX) or 0)
    limit = _SILENT_SECONDS + store_bytes / _WARMING_BYTES_PER_SECOND
    return pod.down_reason != "starting" and pod.unready_seconds >= limit


def why_failed(pod: PodView) -> str:
    # Between two crashes, Kubernetes reports nothing wrong.
    if pod.last_exit is not None and pod.down_reason in (None, "starting"):
        return pod.last_exit
    return pod.down_reason or "it does not become ready"


def _works(cluster: Cluster, observed: Observed, led: LedCluster | None, pod: PodView) -> bool:
    is_up = pod.node is not None and (pod.is_ready or led is None)  # ready needs a leader
    return is_up and not _new_errors(cluster, observed, pod)


def _new_errors(cluster: Cluster, observed: Observed, pod: PodView) -> list[str]:
    """Return the node's errors that came with the template, unlike a quota that was full before."""
    others = [each for each in observed.pods if not is_current(cluster, each)]
    if pod.node is None or not others:
        return []
    known = {item.code for each in others if each.node for item in each.node.errors}
    return [item.message for item in pod.node.errors if item.code not in known]


def _is_lost(pod: PodView) -> bool:
    """Return whether the pod's machine is down, so that the pod cannot be replaced."""
    return pod.node is None and pod.lost_seconds > 0 and not pod.is_stuck


def _voters(cluster: Cluster, led: LedCluster | None) -> list[str]:
    if led is not None:
        return [member.name for member in led.voters]
    return [member.name for member in cluster.status.members if member.voter]


# ---- starting a trial -----------------------------------------------------------------------


def _candidate(
    cluster: Cluster, working: Cluster, observed: Observed, led: LedCluster | None
) -> PodView | None:
    """Return a pod on which the trial costs no working voter, or none more than a restart would."""
    voters, down = _voters(cluster, led), None if led is None else _down(led)
    for pod in observed.pods:
        if pod.is_ready or pod.is_deleting or _is_lost(pod) or is_current(cluster, pod):
            continue
        if observed.is_claim_terminating(pod.name) and led is None:
            continue  # its data goes with it
        is_expendable = pod.name not in voters or pod.template_hash != template_hash(working)
        if has_failed(cluster, led, pod) or (pod.is_stuck and is_expendable):
            return pod
        if pod.node is None and down == [pod.name]:
            return pod
    return None


def _restarting(observed: Observed, voters: list[str]) -> list[str]:
    """Return the voters whose pods are about to be created from the StatefulSet's template."""
    return [
        name
        for name in voters
        if name not in observed.refused
        and (
            (pod := observed.pod(name)) is None
            or ((pod.is_deleting or pod.is_draining) and not _is_lost(pod))
        )
    ]


def _can_spare_a_voter(led: LedCluster) -> bool:
    down = _down(led)
    # The rolling restart starts with a member that runs but does not serve.
    running = [member.name for member in led.voters if led.pod_of(member) is not None]
    return not down or (len(down) == 1 and down[0] in running)


def _down(led: LedCluster) -> list[str]:
    return [
        member.name
        for member in led.voters
        if (pod := led.pod_of(member)) is None
        or not (pod.is_ready and led.is_healthy(member))
        or pod.is_deleting
    ]


def _is_offered(cluster: Cluster, observed: Observed) -> bool:
    """Return whether the StatefulSet has the spec's template."""
    live = observed.stateful_set(cluster.name)
    return live is not None and live_template_hash(live) == template_hash(cluster)


# ---- the record -----------------------------------------------------------------------------


def template_status(
    cluster: Cluster, observed: Observed, led: LedCluster | None
) -> TemplateStatus | None:
    """Record a template that works on all pods, or one that has to be withdrawn."""
    known, voters = cluster.status.template, _voters(cluster, led)
    is_complete = all(is_current(cluster, pod) for pod in observed.pods) and all(
        observed.pod(name) is not None for name in voters
    )
    is_valid = not cluster.unknown_fields and "StatefulSet" not in override.errors(cluster)
    if led is not None and is_valid and is_complete and any(pod.is_ready for pod in observed.pods):
        return TemplateStatus(working=_encode(cluster))
    if known is None:
        return None
    rollout = assess_rollout(cluster, observed, led)
    if not rollout.is_proven and _is_withdrawn(cluster):
        return known
    failure = None if rollout.is_proven else _reason_to_withdraw(cluster, observed, led, rollout)
    withdrawn = None if failure is None else _digest(cluster)
    return TemplateStatus(working=known.working, withdrawn=withdrawn, failure=failure)


def _reason_to_withdraw(
    cluster: Cluster, observed: Observed, led: LedCluster | None, rollout: Rollout
) -> str | None:
    for name in _voters(cluster, led):
        if name in observed.refused and _is_offered(cluster, observed):
            return f"{name} could not be created: {observed.refused[name]}"
    for pod in rollout.canaries:
        is_needed = led is None or any(
            member.name != pod.name and not led.is_healthy(member) for member in led.voters
        )
        if is_needed and has_failed(cluster, led, pod):
            return _describe_failure(pod)
    return None


def rollout_problems(cluster: Cluster, observed: Observed, led: LedCluster | None) -> list[Fault]:
    rollout, record = assess_rollout(cluster, observed, led), cluster.status.template
    if record is not None and not rollout.is_proven and _is_withdrawn(cluster):
        text = (
            f"the update was withdrawn, and the pods keep their previous settings: "
            f"{record.failure}. Correct the spec, or change spec.restartAt to try again"
        )
        return [Fault(Reason.UPDATE_STALLED, text)]
    for pod in rollout.canaries:
        errors = _new_errors(cluster, observed, pod)
        if errors or has_failed(cluster, led, pod):
            why = f"{pod.name} reports: {errors[0]}" if errors else _describe_failure(pod)
            text = f"the update is held at one pod until the spec is corrected: {why}"
            return [Fault(Reason.UPDATE_STALLED, text)]
    return []


def _describe_failure(pod: PodView) -> str:
    why = why_failed(pod)
    if any(text in why for text in _DATA_TOO_NEW):
        why += "; spec.image is too old for the data: a finalized upgrade cannot be rolled back"
    return f"{pod.name} does not start: {why}"


def _is_withdrawn(cluster: Cluster) -> bool:
    record = cluster.status.template
    return record is not None and record.withdrawn == _digest(cluster)


def _working_cluster(cluster: Cluster) -> Cluster:
    """Return the cluster with the recorded pod settings, or as it is if there are none."""
    if cluster.status.template is not None:
        with suppress(msgspec.DecodeError):  # written by a later version
            recorded = msgspec.json.decode(cluster.status.template.working, type=Spec)
            return structs.replace(cluster, spec=_with_pod_settings(cluster.spec, recorded))
    return cluster


def _encode(cluster: Cluster) -> str:
    """Encode the pod settings as a spec, such as ``{"audit":"Writes","image":"raftkv:2"}``."""
    spec = _with_pod_settings(Spec(image=""), cluster.spec)
    if not certificate_secret(cluster):  # while TLS is being enabled, no pod has tried it yet
        spec = structs.replace(spec, tls=structs.replace(spec.tls, secret_name=""))
    chosen = _differences(to_json(spec), to_json(Spec(image="")))
    return msgspec.json.encode(chosen, order="sorted").decode()


def _differences(values: dict[str, object], defaults: dict[str, object]) -> dict[str, object]:
    found = {name: value for name, value in values.items() if value != defaults[name]}
    for name in found.keys() & {"storage", "tls"}:  # their empty strings would not be valid
        inner, default = found[name], defaults[name]
        assert isinstance(inner, dict)
        assert isinstance(default, dict)
        found[name] = _differences(inner, default)
    return found


def _digest(cluster: Cluster) -> str:
    return hashlib.sha256(_encode(cluster).encode()).hexdigest()[:16]


def _with_pod_settings(spec: Spec, source: Spec) -> Spec:
    """Return ``spec`` with every field of ``source`` that the pod template depends on."""
    patch = {} if source.override is None else source.override.pod_template
    return structs.replace(
        spec,
        image=source.image,
        image_pull_policy=source.image_pull_policy,
        image_pull_secrets=source.image_pull_secrets,
        resources=source.resources,
        raft=source.raft,
        settings=source.settings,
        audit=source.audit,
        restart_at=source.restart_at,
        inherited_metadata=source.inherited_metadata,
        pod_template=source.pod_template,
        override=Override(pod_template=patch) if patch else None,
        storage=structs.replace(
            spec.storage,
            quota=source.storage.quota,
            history_retention=source.storage.history_retention,
        ),
        tls=structs.replace(
            spec.tls,
            secret_name=source.tls.secret_name,
            secret_for_services=source.tls.secret_for_services,
            client_ca_from=source.tls.client_ca_from,
        ),
    )
