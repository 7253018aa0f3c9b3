"""Read volume claims: their size, their class, and which of them have the wrong class."""

from decimal import Decimal

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject, annotations_of, quantity
from raftkv_operator.model.observed import Observed


def request_of(claim: JsonObject) -> str:
    return str(claim["spec"]["resources"]["requests"]["storage"])


def is_own_request(claim: JsonObject) -> bool:
    """Return whether the operator set the claim's size, and not an administrator or a resizer."""
    if (recorded := annotations_of(claim).get(names.ANNOTATION_REQUESTED)) is not None:
        return quantity(recorded) == quantity(request_of(claim))
    return any(  # claims outlive upgrades, and may lack the annotation
        item["manager"] == names.FIELD_MANAGER
        and "f:resources" in item.get("fieldsV1", {}).get("f:spec", {})
        for item in claim["metadata"].get("managedFields") or ()
    )


def capacity_of(claim: JsonObject) -> Decimal | None:
    """Return the volume's capacity, or None if the claim is unbound."""
    return quantity(str((claim.get("status", {}).get("capacity") or {}).get("storage", "")))


def class_of(claim: JsonObject) -> str | None:
    """Return the claim's class. Kubernetes fills in the default one."""
    name: str | None = claim["spec"].get("storageClassName")
    return name or None


def created_for(item: JsonObject) -> tuple[Decimal | None, str | None]:
    """Return the size and class that a claim or claim template was created for.

    They are read from an annotation, because a webhook or the default class may alter the spec.
    """
    size, _, storage_class = annotations_of(item).get(names.ANNOTATION_STORAGE, "").partition(" ")
    if not size:  # claims and their templates outlive upgrades, and may lack it
        return quantity(request_of(item)), class_of(item)
    return quantity(size), storage_class or None


def has_wrong_class(cluster: Cluster, observed: Observed, pod: str) -> bool:
    """Return whether the pod's claim is bound, and a new claim would get another class.

    The operator cannot read StorageClasses. It knows the default one only from a claim that has it.
    """
    claim, wanted = observed.claim_of(pod), cluster.spec.storage.storage_class_name or None
    if claim is None or capacity_of(claim) is None:
        return False
    alike = [item for item in observed.claims.values() if created_for(item)[1] == wanted]
    right = {class_of(item) for item in alike if capacity_of(item) is not None}
    if wanted is not None:
        right.add(wanted)
    return bool(right) and class_of(claim) not in right


def is_being_moved(cluster: Cluster, observed: Observed, pod: str) -> bool:
    """Return whether a change of the storage class has yet to replace the pod's volume."""
    is_changing = cluster.status.storage_class_change is not None
    return is_changing and has_wrong_class(cluster, observed, pod)


def is_stranded(cluster: Cluster, observed: Observed, name: str) -> bool:
    """Return whether the pod finds no machine with a volume that is about to be replaced."""
    pod = observed.pod(name)
    return pod is not None and pod.is_unschedulable and is_being_moved(cluster, observed, name)


def with_wrong_class(cluster: Cluster, observed: Observed) -> list[str]:
    """Return the pods of `spec.replicas` whose claims have the wrong class."""
    pods = (names.pod(cluster.name, ordinal) for ordinal in range(cluster.spec.replicas))
    return [pod for pod in pods if has_wrong_class(cluster, observed, pod)]


def needs_extra_member(cluster: Cluster, observed: Observed) -> bool:
    """Return whether the recorded extra member is of use for a change of the storage class."""
    extra = names.pod(cluster.name, cluster.spec.replicas)
    return (
        cluster.extra_member == extra
        and not has_wrong_class(cluster, observed, extra)
        and bool(with_wrong_class(cluster, observed))
    )
