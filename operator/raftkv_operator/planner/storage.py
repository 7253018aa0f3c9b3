"""Volume claims: growth, and what becomes of those that are no longer used.

Called by the planner. Pure. A claim is deleted only after the leader's configuration
has no member of its pod's name, and after that pod is gone; never for hibernation.
"""

from collections.abc import Iterator
from decimal import Decimal

from raftkv_operator.model import names
from raftkv_operator.model.api import Cluster, Retention
from raftkv_operator.model.objects import JsonObject, annotations_of, is_deleting, quantity
from raftkv_operator.model.observed import UNINITIALISED, Observed
from raftkv_operator.planner.actions import (
    Action,
    DeleteClaim,
    GrowClaim,
    OrphanStatefulSet,
    OwnClaim,
    StopPod,
)
from raftkv_operator.planner.bootstrap import is_quorum
from raftkv_operator.planner.led_cluster import LedCluster, Problem
from raftkv_operator.planner.scaling import pods_wanted

_MEBIBYTE = 1 << 20


def resizes(cluster: Cluster, observed: Observed, led: LedCluster | None) -> tuple[GrowClaim, ...]:
    """Claims of running members that ask for another size than the spec."""
    changes = []
    for name, claim in _used(cluster, observed, led):
        size = _next_size(claim, cluster.spec.storage.size)
        if size is not None and not is_deleting(claim):
            changes.append(GrowClaim(name=name, uid=claim["metadata"]["uid"], size=size))
    return tuple(changes)


def _next_size(claim: JsonObject, size: str) -> str | None:
    """What a bound claim is to ask for; None: what it does.

    A growth that was not reached is taken back, as far as Kubernetes lets it: a claim must go on
    asking for more than it has.
    """
    wanted, asked, capacity = quantity(size), quantity(_request(claim)), _capacity(claim)
    if wanted is None or asked is None or capacity is None or wanted == asked:
        return None
    if wanted > asked:
        return size
    if asked <= capacity:
        return None
    lowest = capacity + _MEBIBYTE
    return size if wanted >= lowest else str(lowest) if lowest < asked else None


def unfinished(cluster: Cluster, observed: Observed, led: LedCluster | None) -> str | None:
    """What has not the size of the spec yet, in the words of Kubernetes; None: all has."""
    wanted = quantity(cluster.spec.storage.size)
    assert wanted is not None
    texts = []
    for name, claim in _used(cluster, observed, led):
        capacity = _capacity(claim)
        if capacity is not None and capacity < wanted:
            text = f"{name} has {claim['status']['capacity']['storage']}"
            told = [item["message"] for item in _resize_conditions(claim) if item.get("message")]
            texts.append(f"{text} ({'; '.join(told)})" if told else text)
    if not texts and _has_old_template(cluster, observed):
        return "the volumes of new pods are not yet made so"
    return ", ".join(texts) or None


def resize_problems(cluster: Cluster, observed: Observed, led: LedCluster | None) -> list[Problem]:
    """Resizes that failed after Kubernetes accepted them."""
    return [
        Problem("StorageResize", f"{name} cannot grow: {item.get('message') or item['type']}")
        for name, claim in _used(cluster, observed, led)
        for item in _resize_conditions(claim)
        if item["type"].endswith("ResizeError")
    ]


def _resize_conditions(claim: JsonObject) -> list[JsonObject]:
    conditions = claim["status"].get("conditions") or ()
    return [item for item in conditions if "Resiz" in item["type"] and item["status"] == "True"]


def reached_size(observed: Observed) -> str:
    """The size that the largest claim was given as it asked; 0 while no volume is there."""
    sizes = []
    for claim in observed.claims.values():
        capacity, asked = _capacity(claim), quantity(_request(claim))
        if capacity is not None and asked is not None:
            text = _request(claim) if asked <= capacity else claim["status"]["capacity"]["storage"]
            sizes.append((min(asked, capacity), str(text)))
    return max(sizes)[1] if sizes else "0"


def new_template(
    cluster: Cluster, observed: Observed, led: LedCluster | None
) -> OrphanStatefulSet | None:
    """A StatefulSet's claim template cannot be changed: it is made anew around its pods.

    When the present claims ask for the new size. One that is being made from the old template is
    waited for, unless its pod is stuck: perhaps for the old template.
    """
    if resizes(cluster, observed, led) or not _has_old_template(cluster, observed):
        return None
    for pod in observed.pods:
        claim = observed.claims.get(names.claim(pod.name))
        if (claim is None or _capacity(claim) is None) and not pod.is_stuck:
            return None
    live = observed.stateful_set(cluster.name)
    assert live is not None
    return OrphanStatefulSet(name=live["metadata"]["name"], uid=live["metadata"]["uid"])


def empty_claims(cluster: Cluster, observed: Observed) -> Iterator[Action]:
    """Claims that never got a volume, and were made for another size or class: made anew.

    The claim first, then its pod: the other order would bring the old claim back.
    """
    if _has_old_template(cluster, observed):
        return
    for name, claim in sorted(observed.claims.items()):
        is_ours = names.ANNOTATION_STORAGE in annotations_of(claim)
        if not is_ours or claim["spec"].get("volumeName") or _made_for(claim) == _wanted(cluster):
            continue
        if not is_deleting(claim):
            why = "it was made for another size or class, and never had a volume"
            yield DeleteClaim(name=name, uid=claim["metadata"]["uid"], why=why)
        pod = observed.pod(names.claimant(cluster.name, name) or "")
        if pod is not None and not pod.is_deleting:
            yield StopPod(name=pod.name, uid=pod.uid)


def _has_old_template(cluster: Cluster, observed: Observed) -> bool:
    live = observed.stateful_set(cluster.name)
    if live is None or is_deleting(live):
        return False
    return _made_for(live["spec"]["volumeClaimTemplates"][0]) != _wanted(cluster)


def _wanted(cluster: Cluster) -> tuple[Decimal | None, str | None]:
    return quantity(cluster.spec.storage.size), cluster.spec.storage.storage_class_name


def _made_for(item: JsonObject) -> tuple[Decimal | None, str | None]:
    """The size and class in the spec from which a claim or a template of claims was made.

    It says so itself: a webhook, or the default class, may have made something else of it.
    """
    size, _, storage_class = annotations_of(item).get(names.ANNOTATION_STORAGE, "").partition(" ")
    if not size:  # made by an operator that did not write it down
        size, storage_class = _request(item), item["spec"].get("storageClassName")
    return quantity(size), storage_class or None


def _used(
    cluster: Cluster, observed: Observed, led: LedCluster | None
) -> list[tuple[str, JsonObject]]:
    """The claims of members that have a volume."""
    used = {
        names.claim(names.pod(cluster.name, i)) for i in range(pods_wanted(cluster, observed, led))
    }
    claims = sorted(observed.claims.items())
    return [(name, item) for name, item in claims if name in used and _capacity(item) is not None]


def _capacity(claim: JsonObject) -> Decimal | None:
    """Of the volume; None: there is none yet."""
    return quantity(str((claim.get("status", {}).get("capacity") or {}).get("storage", "")))


def ownership(cluster: Cluster, observed: Observed) -> Iterator[OwnClaim]:
    """`whenDeleted`: claims that go with the cluster are owned by it, the others are not.

    Argo CD is told to keep its hands off any.
    """
    ours = {
        "apiVersion": names.CLUSTER_KIND.api_version,
        "kind": names.CLUSTER_KIND.name,
        "name": cluster.name,
        "uid": cluster.uid,
    }
    is_deleted_too = cluster.spec.storage.when_deleted is Retention.DELETE
    for name, claim in sorted(observed.claims.items()):
        owners = [dict(item) for item in claim["metadata"].get("ownerReferences") or ()]
        others = [item for item in owners if item.get("uid") != cluster.uid]
        is_owned = len(others) < len(owners)
        present = annotations_of(claim)
        missing = {key: text for key, text in names.ARGO_ANNOTATIONS.items() if key not in present}
        if (is_owned != is_deleted_too or missing) and not is_deleting(claim):
            wanted = (*others, ours) if is_deleted_too else tuple(others)
            uid = claim["metadata"]["uid"]
            yield OwnClaim(name=name, uid=uid, owners=wanted, annotations=missing)


def leftover(led: LedCluster) -> DeleteClaim | None:
    """`whenScaled: Delete`: one claim at a time, of a pod that is no member and is gone."""
    cluster, observed = led.cluster, led.observed
    if cluster.spec.storage.when_scaled is not Retention.DELETE:
        return None
    count = pods_wanted(cluster, observed, led)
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
            why = "its member was scaled away"
            return DeleteClaim(name=name, uid=claim["metadata"]["uid"], why=why)
    return None


def claim_problems(cluster: Cluster, observed: Observed, led: LedCluster | None) -> list[Problem]:
    """Copies of the data that are about to go, or that are gone."""
    status = cluster.status
    if led is not None:
        members = {member.name: member.id for member in led.view.members}
    elif status.hibernated:
        members = {member.pod: member.member_id for member in status.hibernated}
    else:
        members = {member.name: member.id for member in status.members if member.voter}
    problems = []
    given_up = {item.claim_uid for item in status.replacements}
    doomed = [
        names.claim(pod)
        for pod in members
        if observed.is_doomed(pod)
        and observed.claims[names.claim(pod)]["metadata"]["uid"] not in given_up
    ]
    if doomed:
        cure = "" if len(members) > 2 else "scale up to 3, then "
        text = (
            f"volume claims are being deleted: {', '.join(doomed)}. Their data goes when their "
            f"pods stop. To renew them one by one, {cure}set spec.restartAt to the present time"
        )
        problems.append(Problem("ClaimsTerminating", text))
    missing = [names.claim(pod) for pod in members if names.claim(pod) not in observed.claims]
    if missing and status.hibernated and not observed.pods:
        text = f"the claims {', '.join(missing)} are gone, and with them what they held"
        problems.append(Problem("ClaimsMissing", text))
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
        cure = "restore a backup into a new cluster"
        if left:
            cure = "status.recovery says within a minute how to go on with what is left"
        text = f"the volumes of {', '.join(lost)} are empty, and no majority holds the data: {cure}"
        problems.append(Problem("VolumesLost", text))
    return problems


def _request(claim: JsonObject) -> str:
    """What the claim asks for."""
    return str(claim["spec"]["resources"]["requests"]["storage"])
