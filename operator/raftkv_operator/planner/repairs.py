"""Create missing objects, repair drift, and delete objects that the spec has disabled.

Drift is detected from the watch cache, because applying every object would cost one request per
object and pass. The API server adds defaults, so extra fields in a live object are not drift;
missing fields, different values and longer lists are. So is anything that another field manager has
added to the StatefulSet's pod template. Defaults and the changes of webhooks have no manager.
"""

import msgspec

from raftkv_operator.model import names
from raftkv_operator.model.cluster import Cluster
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
from raftkv_operator.model.reasons import Reason
from raftkv_operator.planner.actions import Apply, Delete
from raftkv_operator.planner.step import Fault, Wait
from raftkv_operator.resources import SWITCHED_KINDS, network_policy

_SWITCHED_KINDS = frozenset(kind.name for kind in SWITCHED_KINDS)
_DELETION_SECONDS = 1.0

# Maps that server-side apply replaces atomically, so an added key is drift.
_ATOMIC_MAPS = frozenset({"selector", "matchLabels"})
# Maps in which the API server normalizes quantities ("1024Mi" becomes "1Gi").
_QUANTITY_MAPS = frozenset({"requests", "limits"})
# Paths in `metadata.managedFields`.
_TEMPLATE = ("f:spec", "f:template")
_RESTARTED_AT = (*_TEMPLATE, "f:metadata", "f:annotations", f"f:{names.ANNOTATION_RESTARTED_AT}")


def name_conflict(
    cluster: Cluster, observed: Observed, desired: list[JsonObject]
) -> Fault | Wait | None:
    """Detect names that are taken by foreign objects or by a deleted cluster's objects.

    Nothing is changed in that case: a forced apply would take over a user's object, and garbage
    collection would eventually delete it.
    """
    leaving: list[str] = []
    taken: list[str] = []
    for key in map(key_of, desired):
        live = observed.objects.get(key)
        if live is None or (_belongs_to(cluster, live) and not is_deleting(live)):
            continue
        owner = controller_of(live) or {}
        is_predecessor = (
            owner.get("kind") == names.CLUSTER_KIND.name and owner.get("name") == cluster.name
        )
        # A deleted cluster's objects are about to be garbage-collected.
        (leaving if is_deleting(live) or is_predecessor else taken).append(f"{key.kind} {key.name}")
    if taken:
        return Fault(
            Reason.NAME_CONFLICT,
            f"{', '.join(taken)} exists and does not belong to this cluster; nothing was changed. "
            "Delete it, or give the cluster another name",
        )
    if leaving:
        return Wait(_DELETION_SECONDS, f"waiting for the deletion of {', '.join(leaving)}")
    return None


def _belongs_to(cluster: Cluster, live: JsonObject) -> bool:
    return is_controlled_by(live, cluster.uid) or network_policy.is_isolation_of(cluster.name, live)


def repairs(observed: Observed, due: list[JsonObject]) -> list[Apply]:
    """Create the missing objects and reapply those that have drifted, in order."""
    found: list[Apply] = []
    for item in due:
        live = observed.objects.get(key_of(item))
        if live is None:
            found.append(Apply(item, None))
            continue
        takeover = _takeover(item["kind"], live)
        if takeover or has_drifted(item, live, observed.applied.get(key_of(item))):
            found.append(Apply(item, live["metadata"]["uid"], takeover=takeover))
    return found


def _takeover(kind: str, live: JsonObject) -> JsonObject | None:
    """Return a merge patch for what an apply alone may be unable to remove."""
    if kind == "PodDisruptionBudget" and "maxUnavailable" in live["spec"]:
        # It excludes minAvailable. Once it is ours alone, the apply swaps them in one step, so the
        # old budget stays whole if an admission policy refuses the new one.
        entry = {
            "manager": names.FIELD_MANAGER,
            "operation": "Apply",
            "apiVersion": "policy/v1",
            "fieldsType": "FieldsV1",
            "fieldsV1": {"f:spec": {"f:maxUnavailable": {}}},
        }
        return {"metadata": {"managedFields": [entry]}}
    metadata = _template_takeover(live) if kind == "StatefulSet" else None
    return None if metadata is None else {"metadata": metadata}


def _template_takeover(live: JsonObject) -> JsonObject | None:
    """Return metadata that makes the operator the only manager of the pod template, if it is not.

    An apply removes only the fields of its own manager. A manager's fields form a tree, such as
    ``{"f:spec": {"f:template": {"f:spec": {"f:nodeSelector": {}}}}}``.
    """
    managed = live["metadata"].get("managedFields") or []
    entries = msgspec.json.decode(msgspec.json.encode(managed))  # a copy
    ours = [entry for entry in entries if entry["manager"] == names.FIELD_MANAGER]
    applied = next((entry for entry in ours if entry["operation"] == "Apply"), None)
    if applied is None:
        return None
    is_edited = False
    for entry in entries:
        fields = {} if entry in ours else entry.get("fieldsV1") or {}
        template = _cut(fields, _TEMPLATE)
        _graft(fields, _cut(template, _RESTARTED_AT))  # `kubectl rollout restart` is supported
        _graft(applied["fieldsV1"], template)
        is_edited |= bool(template)
    if not is_edited:
        return None
    return {
        "managedFields": [entry for entry in entries if entry.get("fieldsV1")],
        "resourceVersion": live["metadata"]["resourceVersion"],
        # If the operator stops before the apply, the missing annotation shows as drift.
        "annotations": {names.ANNOTATION_APPLIED_HASH: None},
    }


def _cut(tree: JsonObject, path: tuple[str, ...]) -> JsonObject:
    """Remove the branch at ``path``, and return it as a tree with the same root."""
    name, *rest = path
    if name not in tree:
        return {}
    if not rest:
        return {name: tree.pop(name)}
    branch = _cut(tree[name], tuple(rest))
    if branch and not tree[name]:
        del tree[name]
    return {name: branch} if branch else {}


def _graft(tree: JsonObject, other: JsonObject) -> None:
    for name, branch in other.items():
        _graft(tree.setdefault(name, {}), branch)


def removals(cluster: Cluster, observed: Observed, desired: list[JsonObject]) -> list[Delete]:
    """Delete owned objects that the spec has disabled."""
    keys = {key_of(item) for item in desired}
    return [
        Delete(key.kind, key.name, live["metadata"]["uid"])
        for key, live in sorted(observed.objects.items())
        if key.kind in _SWITCHED_KINDS
        and key not in keys
        and _belongs_to(cluster, live)
        and not is_deleting(live)
    ]


def has_drifted(desired: JsonObject, live: JsonObject, last: Applied | None = None) -> bool:
    """Return whether applying ``desired`` would change ``live``.

    ``last`` is the previous apply. Changes that a webhook made to it do not count as drift.
    """
    if _is_covered(desired, live, within=""):
        return False
    if last is None or _hash(last.item) != _hash(desired) or _uid(last.result) != _uid(live):
        return True
    return not _is_covered(_as_stored(desired, last.result), live, within="")


def _hash(item: JsonObject) -> str | None:
    return annotations_of(item).get(names.ANNOTATION_APPLIED_HASH)


def _uid(item: JsonObject) -> object:
    return item["metadata"].get("uid")


def _as_stored(desired: JsonObject, result: JsonObject) -> JsonObject:
    """Return the values that ``result`` has for the fields of ``desired``."""
    return {
        name: _as_stored(value, result[name])
        if isinstance(value, dict) and isinstance(result[name], dict) and name not in _ATOMIC_MAPS
        else result[name]
        for name, value in desired.items()
        if name in result
    }


def _is_covered(desired: object, live: object, *, within: str) -> bool:
    """Return whether ``live`` contains ``desired``. ``within`` names the enclosing map."""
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
