"""The clusters that this operator repairs, but does not change.

It cannot tell what a change would do to them. Its objects would undo the effect of a field that it
does not know. And a member of an unsupported release may read them differently, so that an access
file which closes a cluster opens this one.
"""

from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import JsonObject, key_of
from raftkv_operator.model.observed import Observed
from raftkv_operator.model.reasons import Reason
from raftkv_operator.planner.pod_settings import working_cluster
from raftkv_operator.planner.step import Fault
from raftkv_operator.planner.upgrades import OLDEST_RELEASE, is_unsupported
from raftkv_operator.resources.stateful_set import template_hash


def find_refusal(cluster: Cluster, observed: Observed) -> Fault | None:
    if cluster.unknown_fields:
        text = (
            f"this operator does not know {', '.join(cluster.unknown_fields)}. It replaces lost "
            "members, and changes nothing else until you remove these fields or upgrade it"
        )
        return Fault(Reason.UNKNOWN_FIELDS, text)
    if members := unsupported_members(cluster, observed):
        found = ", ".join(f"{name} ({version})" for name, version in members.items())
        text = (
            f"this operator does not support the release of {found}, so it only repairs the "
            f"cluster. First upgrade to {OLDEST_RELEASE}.0, with the operator of that release. If "
            "you have just changed spec.image to an unsupported release, correct that instead"
        )
        return Fault(Reason.UNSUPPORTED_RELEASE, text)
    return None


def unsupported_members(cluster: Cluster, observed: Observed) -> dict[str, str]:
    """Return the version of each member that stops the operator, by the name of its pod."""
    found = {member.name: member.version or "" for member in cluster.status.members}
    in_use = template_hash(cluster), template_hash(working_cluster(cluster))
    for pod in observed.pods:  # the status speaks for those that are down
        if pod.template_hash not in in_use:
            found.pop(pod.name, None)  # from an update that has been corrected, so it must restart
        elif pod.node is not None:
            found[pod.name] = pod.node.version
    return {name: version for name, version in found.items() if is_unsupported(version)}


def allowed_repairs(
    cluster: Cluster, observed: Observed, due: list[JsonObject]
) -> list[JsonObject]:
    """Return the objects that are missing, and the StatefulSet of a cluster that is to wake.

    To correct an object that exists could also be to change it.
    """
    is_waking = bool(cluster.status.hibernated) and cluster.spec.replicas > 0
    return [
        item
        for item in due
        if key_of(item) not in observed.objects or (is_waking and item["kind"] == "StatefulSet")
    ]
