"""The input of the rules in `priorities.py`."""

from msgspec import Struct

from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.observed import Observed
from raftkv_operator.planner.actions import CreateCa
from raftkv_operator.planner.canary import Rollout
from raftkv_operator.planner.led_cluster import LedCluster
from raftkv_operator.resources import Targets


class State(Struct, frozen=True, kw_only=True):
    cluster: Cluster
    observed: Observed
    is_formed: bool
    led: LedCluster | None  # None without a leader
    targets: Targets
    rollout: Rollout  # how far the spec's pod template has come
    has_repairs: bool  # this pass repairs some of the cluster's objects
    awaits_stateful_set: bool  # that includes the StatefulSet, beyond a new pod template
    # Random values, for a step that records a new cluster or CA.
    new_cluster_id: str
    new_ca: CreateCa | None
