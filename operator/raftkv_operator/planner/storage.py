"""Resize volume claims and delete unused ones.

A claim is deleted only after its member has been removed and its pod is gone. Hibernation never
deletes claims.
"""

import json
from collections.abc import Collection, Iterator
from contextlib import suppress
from decimal import Decimal

from msgspec import structs

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import (
    JsonObject,
    annotations_of,
    is_deleting,
    labels_of,
    quantity,
)
from raftkv_operator.model.observed import UNINITIALISED, Observed
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.spec import Retention
from raftkv_operator.planner.actions import (
    Action,
    DeleteClaim,
    GrowClaim,
    OrphanStatefulSet,
    OwnClaim,
    StopPod,
)
from raftkv_operator.planner.bootstrap import is_quorum
from raftkv_operator.planner.claims import capacity_of, created_for, is_own_request, request_of
from raftkv_operator.planner.encryption import ca_annotations
from raftkv_operator.planner.led_cluster import LedCluster
from raftkv_operator.planner.scaling import desired_pods
from raftkv_operator.planner.step import Fault
from raftkv_operator.resources import Targets, fallback, with_pods
from raftkv_operator.resources.stateful_set import (
    inherited_record,
    live_template_hash,
    template_hash,
)

_MEBIBYTE = 1 << 20


def resizes(cluster: Cluster, observed: Observed, led: LedCluster | None) -> tuple[GrowClaim, ...]:
    """Resize the members' claims that request a different size than the spec."""
    changes = []
    for name, claim in _used(cluster, observed, led):
        size = _next_size(claim, cluster.spec.storage.size)
        if size is not None and not is_deleting(claim):
            uid, version = claim["metadata"]["uid"], claim["metadata"].get("resourceVersion")
            changes.append(GrowClaim(name=name, uid=uid, size=size, version=version))
    return tuple(changes)


def _next_size(claim: JsonObject, size: str) -> str | None:
    """Return the size that a bound claim should request, or None to leave it.

    The operator's own unfinished expansion is reverted as far as Kubernetes allows: the request
    must stay above the current capacity.
    """
    desired, requested, capacity = quantity(size), quantity(request_of(claim)), capacity_of(claim)
    if desired is None or requested is None or capacity is None or desired == requested:
        return None
    if desired > requested:
        return size
    if requested <= capacity or not is_own_request(claim):
        return None
    lowest = capacity + _MEBIBYTE
    return size if desired >= lowest else str(lowest) if lowest < requested else None


def unfinished(cluster: Cluster, observed: Observed, led: LedCluster | None) -> str | None:
    """Describe the volumes that are still smaller than the spec, if any."""
    desired = quantity(cluster.spec.storage.size)
    assert desired is not None
    texts = []
    for name, claim in _used(cluster, observed, led):
        capacity = capacity_of(claim)
        # The last step of a resize needs a pod, so it follows when the cluster wakes up.
        is_deferred = cluster.spec.replicas == 0 and any(
            item["type"] == "FileSystemResizePending" for item in _resize_conditions(claim)
        )
        if capacity is not None and capacity < desired and not is_deferred:
            text = f"{name} has {claim['status']['capacity']['storage']}"
            messages = [
                item["message"] for item in _resize_conditions(claim) if item.get("message")
            ]
            texts.append(f"{text} ({'; '.join(messages)})" if messages else text)
    if not texts and has_old_template(cluster, observed):
        return "the StatefulSet's claim template is not updated yet"
    return ", ".join(texts) or None


def resize_problems(cluster: Cluster, observed: Observed, led: LedCluster | None) -> list[Fault]:
    """Report resizes that failed after Kubernetes accepted them."""
    return [
        Fault(Reason.STORAGE_RESIZE, f"{name} cannot grow: {item.get('message') or item['type']}")
        for name, claim in _used(cluster, observed, led)
        for item in _resize_conditions(claim)
        if item["type"].endswith("ResizeError")
    ]


def _resize_conditions(claim: JsonObject) -> list[JsonObject]:
    conditions = claim["status"].get("conditions") or ()
    return [item for item in conditions if "Resiz" in item["type"] and item["status"] == "True"]


def reached_size(observed: Observed) -> str:
    """Return the largest size that was both requested and provisioned, or "0"."""
    sizes = []
    for claim in observed.claims.values():
        capacity, requested = capacity_of(claim), quantity(request_of(claim))
        if capacity is not None and requested is not None:
            text = (
                request_of(claim)
                if requested <= capacity
                else claim["status"]["capacity"]["storage"]
            )
            sizes.append((min(requested, capacity), str(text)))
    return max(sizes)[1] if sizes else "0"


def new_template(
    cluster: Cluster, observed: Observed, targets: Targets
) -> OrphanStatefulSet | None:
    """Recreate the StatefulSet to change its immutable claim template.

    This waits for pending claims to be bound, unless a pod is stuck, possibly because of the old
    template.
    """
    if not has_old_template(cluster, observed) and not _has_old_metadata(cluster, observed):
        return None
    for pod in observed.pods:
        claim = observed.claim_of(pod.name)
        if (claim is None or capacity_of(claim) is None) and not pod.is_stuck:
            return None
    live = observed.stateful_set(cluster.name)
    assert live is not None
    new = structs.replace(targets, live_stateful_set=None)
    successors = (with_pods(cluster, new, new.replicas), fallback(cluster, new, new.replicas))
    return OrphanStatefulSet(
        name=live["metadata"]["name"],
        uid=live["metadata"]["uid"],
        successors=tuple(filter(None, successors)),
    )


def empty_claims(cluster: Cluster, observed: Observed) -> Iterator[Action]:
    """Recreate unbound claims that have an outdated size or class.

    The claim is deleted before the pod, because the new pod would otherwise reuse it.
    """
    if has_old_template(cluster, observed):
        return
    for name, claim in sorted(observed.claims.items()):
        is_ours = names.ANNOTATION_STORAGE in annotations_of(claim)
        if (
            not is_ours
            or claim["spec"].get("volumeName")
            or created_for(claim) == _desired(cluster)
        ):
            continue
        if not is_deleting(claim):
            why = "it has an outdated size or class and was never bound"
            yield DeleteClaim.of(claim, why)
        pod = observed.pod(names.claimant(cluster.name, name) or "")
        if pod is not None and not pod.is_deleting:
            yield StopPod(name=pod.name, uid=pod.uid)


def has_old_template(cluster: Cluster, observed: Observed) -> bool:
    live = observed.stateful_set(cluster.name)
    if live is None or is_deleting(live):
        return False
    return created_for(live["spec"]["volumeClaimTemplates"][0]) != _desired(cluster)


def _has_old_metadata(cluster: Cluster, observed: Observed) -> bool:
    """Return whether the claim template has outdated metadata. The pod template goes first."""
    live = observed.stateful_set(cluster.name)
    if live is None or is_deleting(live) or live_template_hash(live) != template_hash(cluster):
        return False
    template = live["spec"]["volumeClaimTemplates"][0]
    recorded = annotations_of(template).get(names.ANNOTATION_INHERITED)
    if recorded is not None:
        return recorded != inherited_record(cluster)
    inherited = cluster.claim_metadata  # a claim template is immutable, so it may lack the record
    return bool(inherited.labels or inherited.annotations or _inherited_keys(template, "labels"))


def _inherited_keys(item: JsonObject, section: str) -> set[str]:
    """Return the labels or annotations that a claim template has inherited."""
    if names.ANNOTATION_INHERITED in annotations_of(item):
        return _recorded_keys(item, section)
    own = {*names.labels(""), *names.ARGO_ANNOTATIONS, names.ANNOTATION_STORAGE}
    return set(item["metadata"].get(section) or ()) - own


def _recorded_keys(item: JsonObject, section: str) -> set[str]:
    with suppress(KeyError, ValueError, TypeError):  # absent or edited
        return set(json.loads(annotations_of(item)[names.ANNOTATION_INHERITED])[section])
    return set()


def _desired(cluster: Cluster) -> tuple[Decimal | None, str | None]:
    return quantity(cluster.volume_size), cluster.spec.storage.storage_class_name or None


def _used(
    cluster: Cluster, observed: Observed, led: LedCluster | None
) -> list[tuple[str, JsonObject]]:
    """Return the members' bound claims."""
    pods = [names.pod(cluster.name, i) for i in range(desired_pods(cluster, observed, led))]
    used = {names.claim(pod) for pod in (*pods, *(item.pod for item in cluster.status.hibernated))}
    claims = sorted(observed.claims.items())
    return [(name, item) for name, item in claims if name in used and capacity_of(item) is not None]


def ownership(cluster: Cluster, observed: Observed) -> Iterator[OwnClaim]:
    """Keep the claims' owner (`whenDeleted`), labels and annotations up to date."""
    ours = {
        "apiVersion": names.CLUSTER_KIND.api_version,
        "kind": names.CLUSTER_KIND.name,
        "name": cluster.name,
        "uid": cluster.uid,
    }
    is_deleted_too = not cluster.retains_data
    inherited = cluster.claim_metadata
    labels = {k: v for k, v in inherited.labels.items() if k not in names.labels(cluster.name)}
    annotations = {**inherited.annotations, **ca_annotations(cluster)}
    live = observed.stateful_set(cluster.name)
    template = None if live is None else live["spec"]["volumeClaimTemplates"][0]

    def removed(claim: JsonObject, section: str, kept: Collection[str]) -> dict[str, None]:
        """Return the labels or annotations that the claim no longer inherits."""
        keys = _recorded_keys(claim, section)
        if template is not None and names.ANNOTATION_INHERITED not in annotations_of(claim):
            keys = _inherited_keys(template, section)
        present = claim["metadata"].get(section) or ()
        return {key: None for key in sorted(keys) if key in present and key not in kept}

    for name, claim in sorted(observed.claims.items()):
        owners = [dict(item) for item in claim["metadata"].get("ownerReferences") or ()]
        others = [item for item in owners if item.get("uid") != cluster.uid]
        is_owned = len(others) < len(owners)
        present = annotations_of(claim)
        wanted = {**names.ARGO_ANNOTATIONS, **present, **annotations}
        if inherited.labels or inherited.annotations or names.ANNOTATION_INHERITED in present:
            wanted[names.ANNOTATION_INHERITED] = inherited_record(cluster)
        new_annotations = {
            **{key: text for key, text in wanted.items() if present.get(key) != text},
            **removed(claim, "annotations", {*annotations, *names.ARGO_ANNOTATIONS}),
        }
        new_labels = {
            **{key: text for key, text in labels.items() if labels_of(claim).get(key) != text},
            **removed(claim, "labels", {*labels, *names.labels(cluster.name)}),
        }
        if (is_owned != is_deleted_too or new_annotations or new_labels) and not is_deleting(claim):
            yield OwnClaim(
                name=name,
                uid=claim["metadata"]["uid"],
                owners=(*others, ours) if is_deleted_too else tuple(others),
                annotations=new_annotations,
                labels=new_labels,
            )


def leftover(led: LedCluster) -> DeleteClaim | None:
    """Apply `whenScaled: Delete` to one claim whose member and pod are gone."""
    cluster, observed = led.cluster, led.observed
    if cluster.spec.storage.when_scaled is not Retention.DELETE:
        return None
    count = desired_pods(cluster, observed, led)
    live = observed.stateful_set(cluster.name)
    if led.learners or led.view.voters_outgoing or live is None:
        return None
    if len(led.voters) != cluster.spec.replicas or live["spec"].get("replicas") != count:
        return None
    members = {member.name for member in led.view.members}
    for name, claim in sorted(observed.claims.items(), reverse=True):
        pod = names.claimant(cluster.name, name)
        assert pod is not None
        ordinal = names.ordinal_of(cluster.name, pod) or 0
        if ordinal < count or pod in members or observed.pod(pod) is not None:
            continue
        if not is_deleting(claim):
            why = "its member was removed by a scale-down"
            return DeleteClaim.of(claim, why)
    return None


def claim_problems(cluster: Cluster, observed: Observed, led: LedCluster | None) -> list[Fault]:
    """Report volumes that are lost or about to be."""
    status = cluster.status
    if led is not None:
        members = {member.name: member.id for member in led.view.members}
    elif status.hibernated:
        members = {member.pod: member.member_id for member in status.hibernated}
    else:
        members = {member.name: member.id for member in status.members if member.voter}
    problems = []
    replaced = {item.claim_uid for item in status.replacements}
    terminating = [
        names.claim(pod)
        for pod in members
        if observed.is_claim_terminating(pod)
        and observed.claims[names.claim(pod)]["metadata"]["uid"] not in replaced
    ]
    if terminating:
        remedy = "" if len(members) > 2 else "scale up to 3, then "
        text = (
            f"volume claims are being deleted: {', '.join(terminating)}. Their data is lost when "
            f"their pods stop. To replace them one by one, {remedy}set spec.restartAt to the "
            "current time"
        )
        problems.append(Fault(Reason.CLAIMS_TERMINATING, text))
    missing = [names.claim(pod) for pod in members if names.claim(pod) not in observed.claims]
    if missing and status.hibernated and not observed.pods:
        text = f"the claims {', '.join(missing)} no longer exist, and their data is lost"
        problems.append(Fault(Reason.CLAIMS_MISSING, text))
    lost = {
        name: member_id
        for name, member_id in members.items()
        if (pod := observed.pod(name)) is not None
        and pod.node is not None
        and pod.node.state == UNINITIALISED
        and pod.node.member_id != member_id
    }
    left = set(members.values()) - set(lost.values())
    if led is None and lost and not is_quorum(left, tuple(members.values())):
        remedy = _restore_steps(cluster)
        if left:
            remedy = "within a minute, status.recovery will show how to recover"
        text = (
            f"the volumes of {', '.join(lost)} are empty, and no majority holds the data: {remedy}"
        )
        problems.append(Fault(Reason.VOLUMES_LOST, text))
    return problems


def _restore_steps(cluster: Cluster) -> str:
    """Explain how to replace a cluster whose volumes are all empty."""
    name, namespace = cluster.name, cluster.namespace
    source = "restore.from set to URL" if cluster.spec.backup is None else "restore set to {}"
    setting = "" if cluster.spec.restore else f", with spec.{source}"
    return (
        f"to restore a backup into a new cluster, run `kubectl -n {namespace} delete rkv {name} "
        f"--cascade=foreground` and apply the manifest again{setting}"
    )
