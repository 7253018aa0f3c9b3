"""What keeps the cluster's objects as they should be: made, put right, deleted when switched off.

Called by the planner. Pure. Judged from the watch cache: applying an object to learn whether it
changed would cost a request per object and pass. The API server adds defaults, so a live object
may hold more than was applied; it may not hold less, something else, or longer lists.
"""

from raftkv_operator.model import names
from raftkv_operator.model.api import Cluster
from raftkv_operator.model.objects import (
    JsonObject,
    annotations_of,
    controller_of,
    is_controlled_by,
    is_deleting,
    key_of,
    quantity,
)
from raftkv_operator.model.observed import Applied, Observed
from raftkv_operator.planner.actions import Apply, Delete
from raftkv_operator.planner.led_cluster import Problem, Wait
from raftkv_operator.resources import SWITCHED_KINDS

_SWITCHED_KINDS = frozenset(kind.name for kind in SWITCHED_KINDS)
_DELETION_SECONDS = 1.0

# Maps that server-side apply replaces as a whole: an added key is drift there.
_ATOMIC_MAPS = frozenset({"selector", "matchLabels"})
# Below these the API server spells quantities its own way ("1024Mi" becomes "1Gi").
_QUANTITY_MAPS = frozenset({"requests", "limits"})


def name_conflict(
    cluster: Cluster, observed: Observed, desired: list[JsonObject]
) -> Problem | Wait | None:
    """Names that are taken, or that an earlier cluster of this name has not left yet.

    Then nothing is touched: a forced apply would take over a user's Service, and garbage
    collection delete it one day.
    """
    leaving: list[str] = []
    taken: list[str] = []
    for key in map(key_of, desired):
        live = observed.objects.get(key)
        if live is None or (is_controlled_by(live, cluster.uid) and not is_deleting(live)):
            continue
        owner = controller_of(live) or {}
        is_predecessor = (
            owner.get("kind") == names.CLUSTER_KIND.name and owner.get("name") == cluster.name
        )
        # An earlier cluster of this name was deleted; Kubernetes collects its objects.
        (leaving if is_deleting(live) or is_predecessor else taken).append(f"{key.kind} {key.name}")
    if taken:
        return Problem(
            "NameConflict",
            f"{', '.join(taken)} exists and does not belong to this cluster; nothing was changed. "
            "Delete it, or give the cluster another name",
        )
    if leaving:
        return Wait(_DELETION_SECONDS, f"waiting for the deletion of {', '.join(leaving)}")
    return None


def repairs(observed: Observed, due: list[JsonObject]) -> list[Apply]:
    """Create what is missing and apply what differs, in order."""
    found: list[Apply] = []
    for item in due:
        live = observed.objects.get(key_of(item))
        if live is None or has_drifted(item, live, observed.applied.get(key_of(item))):
            found.append(Apply(item, None if live is None else live["metadata"]["uid"]))
    return found


def removals(cluster: Cluster, observed: Observed, desired: list[JsonObject]) -> list[Delete]:
    """Delete what a setting switched off."""
    wanted = {key_of(item) for item in desired}
    return [
        Delete(key.kind, key.name, live["metadata"]["uid"])
        for key, live in sorted(observed.objects.items())
        if key.kind in _SWITCHED_KINDS
        and key not in wanted
        and is_controlled_by(live, cluster.uid)
        and not is_deleting(live)
    ]


def has_drifted(desired: JsonObject, live: JsonObject, last: Applied | None = None) -> bool:
    """Whether applying ``desired`` would change ``live``.

    ``last`` is what was applied last: a webhook that made something else of it would do so again.
    """
    if _is_covered(desired, live, within=""):
        return False
    if last is None or _hash(last.item) != _hash(desired) or _uid(last.made) != _uid(live):
        return True
    return not _is_covered(_as_made(desired, last.made), live, within="")


def _hash(item: JsonObject) -> str | None:
    return annotations_of(item).get(names.ANNOTATION_APPLIED_HASH)


def _uid(item: JsonObject) -> object:
    return item["metadata"].get("uid")


def _as_made(desired: JsonObject, made: JsonObject) -> JsonObject:
    """What ``made`` has of the fields that were applied."""
    return {
        name: _as_made(value, made[name])
        if isinstance(value, dict) and isinstance(made[name], dict) and name not in _ATOMIC_MAPS
        else made[name]
        for name, value in desired.items()
        if name in made
    }


def _is_covered(desired: object, live: object, *, within: str) -> bool:
    """Whether ``live`` holds ``desired``; ``within`` is the name of the enclosing map."""
    if isinstance(desired, dict):
        if not isinstance(live, dict):
            return False
        if within in _ATOMIC_MAPS and desired.keys() != live.keys():
            return False
        return all(
            name in live
            and (
                _is_same_quantity(value, live[name])
                if within in _QUANTITY_MAPS
                else _is_covered(value, live[name], within=name)
            )
            for name, value in desired.items()
        )
    if isinstance(desired, list):
        return (
            isinstance(live, list)
            and len(desired) == len(live)
            and all(
                _is_covered(item, other, within=within)
                for item, other in zip(desired, live, strict=True)
            )
        )
    return desired == live


def _is_same_quantity(desired: object, live: object) -> bool:
    value = quantity(str(desired))
    return str(desired) == str(live) or (value is not None and value == quantity(str(live)))
