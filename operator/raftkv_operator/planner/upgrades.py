"""Hold or finalize an upgrade as `spec.upgrade` requests, and report whether it can be undone.

The nodes finalize an upgrade automatically, a day after the last of them was upgraded. A
release that does not raise the command level has nothing to finalize, so its nodes report a
finalized upgrade from the start, although earlier releases of that level can still read the data.
"""

import re

from msgspec import structs

from raftkv_operator.model.cluster import Cluster
from raftkv_operator.model.objects import seconds_of
from raftkv_operator.model.observed import NodeStatus, NodeUpgrade, Observed, PodView
from raftkv_operator.model.spec import UpgradeSpec
from raftkv_operator.model.status import UpgradeState, UpgradeStatus
from raftkv_operator.planner.actions import ControlUpgrade
from raftkv_operator.planner.led_cluster import LedCluster

# The nodes derive the time from a countdown, so it varies a little with each request.
_JITTER_SECONDS = 60.0
#: The oldest release to return to at each command level. Nodes name it only until they finalize,
#: so this repeats `raftkv.levels`, and a test compares the two.
FIRST_RELEASES = {4: "2.0"}
OLDEST_RELEASE = FIRST_RELEASES[min(FIRST_RELEASES)]


def control_upgrade(led: LedCluster, *, is_settled: bool) -> ControlUpgrade | None:
    """Return the request that is due. Nothing is finalized while pods may be rolling back."""
    found = _reporter(led.cluster, led.observed)
    if found is None or not found[1].rollback_possible:
        return None
    pod, upgrade = found
    spec, known = led.cluster.spec.upgrade or UpgradeSpec(), led.cluster.status.upgrade
    is_requested = upgrade.supported_level <= (spec.finalize_level or 0)
    # A hold that was set with `raftkv upgrade hold` is not the operator's to end.
    is_released = not spec.hold and known is not None and known.held_by_spec
    if is_requested and is_settled and not upgrade.waiting_for:
        request = "finalize"
    elif spec.hold and not upgrade.held:
        request = "hold"
    elif is_released and is_settled and upgrade.held:
        request = "resume"
    else:
        return None
    assert pod.ip is not None
    return ControlUpgrade(ip=pod.ip, cluster_id=led.cluster_id, request=request)


def is_unsupported(version: str) -> bool:
    """Return whether a member's version, which is empty if unknown, is too old."""
    return bool(version) and _numbers(version) < _numbers(OLDEST_RELEASE)


def upgrade_status(cluster: Cluster, observed: Observed) -> UpgradeStatus | None:
    known, found = cluster.status.upgrade, _reporter(cluster, observed)
    if found is None:
        return known
    _, upgrade = found
    is_wanted = bool(cluster.spec.upgrade and cluster.spec.upgrade.hold)
    is_ours = is_wanted or (upgrade.held and known is not None and known.held_by_spec)
    earlier = _earlier_release(cluster, observed, upgrade.level)
    status = UpgradeStatus(
        state=UpgradeState.__members__.get(upgrade.state.upper(), UpgradeState.UPGRADING),
        level=upgrade.level,
        supported_level=upgrade.supported_level,
        rollback_possible=upgrade.rollback_possible or earlier is not None,
        rollback_to=upgrade.rollback_to if upgrade.rollback_possible else earlier,
        rollback_until=upgrade.finalizes_at,
        held_by_spec=is_ours and upgrade.rollback_possible,
    )
    before = None if known is None else known.rollback_until
    if before is not None and status.rollback_until is not None:
        is_same = abs(seconds_of(before) - seconds_of(status.rollback_until)) < _JITTER_SECONDS
        return structs.replace(status, rollback_until=before) if is_same else status
    return status


def _earlier_release(cluster: Cluster, observed: Observed, level: int) -> str | None:
    """Return the oldest release that can read data of ``level``, if a member runs a later one."""
    first = FIRST_RELEASES.get(level)
    newest = max(_numbers(node.version) for _, node in _members(cluster, observed))
    return first if first is not None and _numbers(f"{first}.0") < newest else None


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:3]))


def _reporter(cluster: Cluster, observed: Observed) -> tuple[PodView, NodeUpgrade] | None:
    """Return the report of the newest release among the members, preferably the leader's."""
    reports = [
        (node.upgrade.supported_level, node.role == "leader", pod, node.upgrade)
        for pod, node in _members(cluster, observed)
        if node.upgrade is not None
    ]
    return max(reports, key=lambda report: report[:2])[2:] if reports else None


def _members(cluster: Cluster, observed: Observed) -> list[tuple[PodView, NodeStatus]]:
    return [
        (pod, pod.node)
        for pod in observed.pods
        if pod.node is not None
        and pod.node.cluster_id == cluster.status.cluster_id
        and not pod.is_deleting
    ]
