"""Helpers for Kubernetes objects in their JSON form."""

from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, NamedTuple

from kubernetes.utils import parse_quantity

JsonObject = dict[str, Any]


class ResourceKind(NamedTuple):
    """A Kubernetes resource type, with the parts needed to build its URL."""

    api_version: str  # "apps/v1"; "v1" is the core group
    name: str  # "StatefulSet"
    plural: str  # "statefulsets"


class ObjectKey(NamedTuple):
    """Identifies an object within the cluster's namespace."""

    kind: str
    name: str


def key_of(item: JsonObject) -> ObjectKey:
    return ObjectKey(item["kind"], item["metadata"]["name"])


def labels_of(item: JsonObject) -> dict[str, str]:
    return item["metadata"].get("labels") or {}


def annotations_of(item: JsonObject) -> dict[str, str]:
    return item["metadata"].get("annotations") or {}


def is_deleting(item: JsonObject) -> bool:
    """Return whether the object is terminating."""
    return "deletionTimestamp" in item["metadata"]


def controller_of(item: JsonObject) -> JsonObject | None:
    """Return the owner reference with ``controller: true``, if any."""
    for reference in item["metadata"].get("ownerReferences") or ():
        if reference.get("controller"):
            return dict(reference)
    return None


def is_controlled_by(item: JsonObject, uid: str) -> bool:
    """Check the object's controller by UID, since names can be reused."""
    controller = controller_of(item)
    return controller is not None and controller.get("uid") == uid


def quantity(text: str) -> Decimal | None:
    """Parse a Kubernetes quantity. Return None if it is invalid."""
    try:
        amount: Decimal = parse_quantity(text)
    except ValueError:
        return None
    return amount if amount.is_finite() else None


def seconds_of(time: str) -> float:
    """Convert an RFC 3339 timestamp to Unix time."""
    return datetime.fromisoformat(time).timestamp()


def time_text(seconds: float, precision: str = "seconds") -> str:
    """Convert Unix time to an RFC 3339 timestamp."""
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec=precision).replace("+00:00", "Z")


def true_condition(item: JsonObject, *types: str) -> JsonObject | None:
    """Return a status condition of one of these types that is True."""
    conditions = (item.get("status") or {}).get("conditions") or ()
    return next((c for c in conditions if c["type"] in types and c["status"] == "True"), None)
