"""Which callers are served without credentials.

A spec with neither `access` nor `allowAnonymous` closes a cluster. Members open only after the
NetworkPolicy has narrowed, and close before it widens.
"""

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.observed import Anonymous, Observed
from raftkv_operator.model.reasons import Reason
from raftkv_operator.model.status import ConditionType
from raftkv_operator.resources import access_config_map, network_policy


def anonymous(cluster: Cluster, observed: Observed) -> Anonymous:
    """Return the anonymous callers that the most open member serves, or would if it ran."""
    # A member that is not ready may not know the users yet.
    if found := {pod.node.anonymous for pod in observed.pods if pod.node and pod.is_ready}:
        return max(found, key=list(Anonymous).index)
    in_file, before = _in_file(cluster, observed), cluster.status.condition(ConditionType.OPEN)
    if in_file is not Anonymous.LOCAL or cluster.status.bootstrap is None or before is None:
        return in_file
    return Anonymous.NONE if before.reason == Reason.CREDENTIALS_REQUIRED else in_file


def for_access_file(cluster: Cluster, observed: Observed) -> Anonymous:
    """Return the anonymous callers for the access file to admit, unless the spec has grants."""
    if not cluster.spec.allow_anonymous:
        return Anonymous.LOCAL
    live = observed.get("NetworkPolicy", names.network_policy(cluster.name))
    is_too_wide = live is not None and network_policy.admits_all_clients(live)
    if cluster.spec.network_policy.limits_clients and is_too_wide:
        return _in_file(cluster, observed)
    return Anonymous.ALL


def is_closing(cluster: Cluster, observed: Observed) -> bool:
    """Return whether a member still serves everyone, which the spec no longer allows."""
    is_open = any(pod.node and pod.node.anonymous is Anonymous.ALL for pod in observed.pods)
    return is_open and not cluster.spec.is_open


def _in_file(cluster: Cluster, observed: Observed) -> Anonymous:
    return access_config_map.anonymous_in(
        observed.get("ConfigMap", access_config_map.name(cluster))
    )
