"""Post Kubernetes Events."""

import logging
from datetime import datetime

from raftkv_operator.kube.rest import Kube
from raftkv_operator.model import names
from raftkv_operator.model.errors import ConflictError, KubeError
from raftkv_operator.model.objects import JsonObject, time_text
from raftkv_operator.planner.actions import PostEvent
from raftkv_operator.resources import EVENT

logger = logging.getLogger(__name__)

# The API server's limits.
_NAME_LENGTH_MAX = 253
_MESSAGE_LENGTH_MAX = 1024


async def post_event(kube: Kube, subject: JsonObject, event: PostEvent, now: datetime) -> None:
    """Post an Event about ``subject``, unless it has one of that name. A failure is only logged."""
    metadata = subject["metadata"]
    prefix = metadata["name"][: _NAME_LENGTH_MAX - len(event.name) - 1].rstrip(".-")
    at = time_text(now.timestamp())
    item = {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": f"{prefix}.{event.name}", "namespace": metadata["namespace"]},
        "involvedObject": {
            "apiVersion": subject["apiVersion"],
            "kind": subject["kind"],
            "namespace": metadata["namespace"],
            "name": metadata["name"],
            "uid": metadata["uid"],
        },
        "type": event.type,
        "reason": event.reason,
        "message": event.message[:_MESSAGE_LENGTH_MAX],
        "source": {"component": names.FIELD_MANAGER},
        "reportingComponent": names.FIELD_MANAGER,
        "firstTimestamp": at,
        "lastTimestamp": at,
        "count": 1,
    }
    try:
        await kube.create(EVENT, item)
    except ConflictError:
        logger.debug("event %s was already posted", event.name)
    except KubeError as error:
        logger.warning("event %s was not posted: %s", event.reason, error)
