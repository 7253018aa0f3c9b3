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
    is_formed: bool  # the members have formed the cluster that the bootstrap record describes
    led: LedCluster | None  # None if no leader was observed
    is_refused: bool  # only repairs are allowed; see `refusals.py`
    targets: Targets
    rollout: Rollout  # the progress of updating the pods to the spec's template
    # Some of the cluster's objects are missing or have drifted, so this pass applies them.
    has_repairs: bool
    # The StatefulSet needs a repair other than a new pod template, so operations wait.
    awaits_stateful_set: bool
    # A step that records a new cluster or CA needs random values. The planner is deterministic, so
    # its caller provides them.
    new_cluster_id: str
    new_ca: CreateCa | None
