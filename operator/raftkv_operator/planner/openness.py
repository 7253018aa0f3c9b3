"""Which callers are served without credentials, and the changes that must not alter that unasked.

A spec with neither `access` nor `allowAnonymous` closes a cluster. But members of release 1, the
*legacy* ones, then serve everyone, and they ignore wildcards in grants. So:

- `spec.image` is held while its change would lock clients out, or let everyone in.
- Legacy members that require credentials keep doing so when `access` is removed.
- An open cluster stays open while it returns to its manifest from before the upgrade.
- Members open only after the NetworkPolicy has narrowed, and close before it widens.

An image's name says nothing about its release, so the status remembers the legacy ones.
"""

from msgspec import structs

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.observed import Anonymous, NodeStatus, Observed
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.status import ConditionType
from raftkv_operator.planner.pod_settings import working_cluster
from raftkv_operator.planner.pods import is_current
from raftkv_operator.planner.step import Fault
from raftkv_operator.resources import access_config_map, network_policy

_LEGACY_IMAGES_MAX = 8
_BY_REASON: dict[str, Anonymous] = {
    Reason.CREDENTIALS_REQUIRED: Anonymous.NONE,
    Reason.LOCAL_ONLY: Anonymous.LOCAL,
}


def anonymous(cluster: Cluster, observed: Observed) -> Anonymous:
    """Return the anonymous callers that the most open member serves, or would if it ran."""
    in_file = _in_file(cluster, observed)

    def of_legacy(*, has_users: bool) -> Anonymous:
        return Anonymous.NONE if has_users or in_file is Anonymous.NONE else Anonymous.ALL

    # A member that is not ready may not know the users yet.
    ready = [pod.node for pod in observed.pods if pod.node is not None and pod.is_ready]
    if found := {node.anonymous or of_legacy(has_users=node.has_users) for node in ready}:
        return max(found, key=list(Anonymous).index)
    if in_file is not Anonymous.LOCAL or cluster.status.bootstrap is None:
        return in_file
    before = cluster.status.condition(ConditionType.OPEN)
    if before is not None and before.reason in _BY_REASON:
        return _BY_REASON[before.reason]
    return of_legacy(has_users=False) if _has_legacy_members(cluster, observed) else in_file


def for_access_file(cluster: Cluster, observed: Observed) -> Anonymous:
    """Return the anonymous callers for the access file to admit, unless the spec has grants."""
    in_file, policy = _in_file(cluster, observed), cluster.spec.network_policy
    if cluster.spec.allow_anonymous:
        live = observed.get("NetworkPolicy", names.network_policy(cluster.name))
        is_too_wide = live is not None and network_policy.admits_all_clients(live)
        return in_file if policy.limits_clients and is_too_wide else Anonymous.ALL
    if in_file is Anonymous.ALL:
        is_returning = cluster.spec.image in cluster.status.legacy_images
        is_kept = is_returning and not _is_rolled_out(cluster, observed)
    else:
        is_kept = _has_legacy_members(cluster, observed)
    return in_file if is_kept and cluster.spec.access is None else Anonymous.LOCAL


def is_closing(cluster: Cluster, observed: Observed) -> bool:
    """Return whether a member still serves everyone, which the spec no longer allows."""
    is_open = any(node.anonymous is Anonymous.ALL for node in _nodes(observed))
    return is_open and not cluster.spec.is_open


def hold_image(cluster: Cluster, observed: Observed) -> tuple[Cluster, Fault | None]:
    """Return the cluster with the image that it may run now, and why that is not the spec's.

    Everything else in the spec applies, and a pod that has the held image is simply outdated.
    """
    status = structs.replace(cluster.status, legacy_images=_legacy_images(cluster, observed))
    cluster = structs.replace(cluster, status=status)
    spec, image = cluster.spec, working_cluster(cluster).spec.image
    if spec.image == image or _is_rolled_out(cluster, observed):
        return cluster, None
    held = structs.replace(cluster, spec=structs.replace(spec, image=image))
    why = None
    if spec.image in status.legacy_images and image not in status.legacy_images:
        why = why_not_legacy(cluster, observed)
    elif anonymous(cluster, observed) is Anonymous.ALL and _has_legacy_members(cluster, observed):
        if _is_undecided(cluster):
            why = f"release 2 would refuse all clients without credentials. {how_to_admit(cluster)}"
        elif _in_file(cluster, observed) is Anonymous.LOCAL:
            return held, None  # until the file has the decision, which may have to wait for TLS
    if why is None:
        return cluster, None
    return held, Fault(Reason.UPDATE_STALLED, f"the change to {spec.image} is held, because {why}")


def why_not_legacy(cluster: Cluster, observed: Observed) -> str | None:
    """Return how a return to a legacy image would change who is served, or None."""
    if cluster.spec.has_wildcard:
        return "it would lock out the accounts that spec.access grants by *. Name each of them"
    if _is_undecided(cluster) and anonymous(cluster, observed) is Anonymous.LOCAL:
        return f"it would serve everyone without credentials. {how_to_admit(cluster)}"
    return None


def wildcard_problem(cluster: Cluster, observed: Observed) -> Fault | None:
    legacy = [node.name for node in _nodes(observed) if node.anonymous is None]
    if not (legacy and cluster.spec.has_wildcard):
        return None
    text = (
        f"the grants with * in spec.access have no effect on {', '.join(legacy)} until spec.image "
        "is release 2 or later"
    )
    return Fault(Reason.WILDCARD_UNSUPPORTED, text)


def how_to_admit(cluster: Cluster) -> str:
    """Return the advice for a spec that does not say who its clients are."""
    has_tls = cluster.spec.tls.mode is not None and cluster.uses_tls
    tls = "" if has_tls else ", which needs TLS in tls.mode"
    return (
        f"Grant access in spec.access{tls}, or set spec.allowAnonymous together with "
        "networkPolicy.clientFrom"
    )


def _is_undecided(cluster: Cluster) -> bool:
    return cluster.spec.access is None and not cluster.spec.allow_anonymous


def _is_rolled_out(cluster: Cluster, observed: Observed) -> bool:
    return bool(observed.pods) and all(is_current(cluster, pod) for pod in observed.pods)


def _in_file(cluster: Cluster, observed: Observed) -> Anonymous:
    return access_config_map.anonymous_in(
        observed.get("ConfigMap", access_config_map.name(cluster))
    )


def _nodes(observed: Observed) -> list[NodeStatus]:
    return [pod.node for pod in observed.pods if pod.node is not None]


def _has_legacy_members(cluster: Cluster, observed: Observed) -> bool:
    if nodes := _nodes(observed):
        return any(node.anonymous is None for node in nodes)
    return working_cluster(cluster).spec.image in cluster.status.legacy_images


def _legacy_images(cluster: Cluster, observed: Observed) -> tuple[str, ...]:
    """Add what the members show about their images. A tag can also move to another release."""
    status, working = cluster.status, working_cluster(cluster)
    is_legacy = dict.fromkeys(status.legacy_images, True)
    is_unseen = status.bootstrap is not None and status.condition(ConditionType.OPEN) is None
    if is_unseen and not _is_rolled_out(cluster, observed):
        is_legacy[working.spec.image] = True  # only an operator of release 1 has seen this cluster
    seen: dict[str, bool] = {}
    for pod in observed.pods:
        for each in (working, cluster):
            if pod.node is not None and is_current(each, pod):
                seen[each.spec.image] = seen.get(each.spec.image) or pod.node.anonymous is None
    images = tuple(image for image, is_so in (is_legacy | seen).items() if is_so)
    return images[-_LEGACY_IMAGES_MAX:]
