"""The clusters that this operator repairs, but does not change.

It cannot tell what a change would do to them. Its objects would undo the effect of a field that it
does not know. And a member of an unsupported release may read them differently, so that an access
file which closes a cluster opens this one.
"""

from raftkv_operator.model.cluster import Cluster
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
            "you have just changed spec.image to an unsupported release, change it back instead"
        )
        return Fault(Reason.UNSUPPORTED_RELEASE, text)
    return None


def unsupported_members(cluster: Cluster, observed: Observed) -> dict[str, str]:
    """Return the version of each member that stops the operator, by the name of its pod."""
    found = {member.name: member.version or "" for member in cluster.status.members}
    for pod in observed.pods:  # the status speaks for those that are down
        if pod.node is not None:
            found[pod.name] = pod.node.version
        if _is_left_over(cluster, pod.template_hash):
            found.pop(pod.name, None)
    return {name: version for name, version in found.items() if is_unsupported(version)}


def _is_left_over(cluster: Cluster, pod_hash: str | None) -> bool:
    """Return whether a pod has settings that the spec has taken back, so that it must restart."""
    return pod_hash != template_hash(cluster) == template_hash(working_cluster(cluster))
