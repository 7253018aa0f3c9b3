"""Explain from Warning Events why a pod is not created or does not start.

Rejections by a quota, LimitRange or admission webhook, and volumes that are never provisioned or
attached, appear only in Events. Events are read only while a pod is missing or waiting.
"""

import re
from collections.abc import Collection, Iterable, Iterator
from datetime import datetime

from msgspec import Struct

from raftkv_operator.kube.rest import Kube
from raftkv_operator.model import pod_status
from raftkv_operator.model.errors import KubeError
from raftkv_operator.model.machines import AUTOSCALER_SECONDS
from raftkv_operator.model.objects import JsonObject, is_deleting, true_condition
from raftkv_operator.model.pod_status import STARTING_SECONDS
from raftkv_operator.resources import EVENT
from raftkv_operator.resources.stateful_set import live_template_hash

# "create Pod demo-0 in StatefulSet demo failed error: ...", possibly after "Claim data-demo-0".
_FAILED_CREATE = re.compile(r"Pod (\S+) in StatefulSet \S+ failed error: (.*)", re.DOTALL)
_CACHE_SECONDS = 5.0
# The Events of a waiting pod are read again after this share of its age.
_AGE_SHARE = 0.1
_CACHE_SECONDS_MAX = 120.0
# A restarting pod is briefly missing, and old Events would give a wrong explanation.
_MISSING_SECONDS = 1.0
_EXPIRE_SECONDS = 60.0
_TEXT_MAX = 400
# The status explains why a backup, restore or archiver pod has not started after this long.
_STALLED_SECONDS = 15.0


class _Missing(Struct):
    since: datetime
    seen: datetime
    template: str | None  # the hash of the template that the pod is created from


class _Cached(Struct, frozen=True):
    at: datetime
    seconds: float  # how long it stays valid
    events: list[JsonObject]  # newest first


class PodFailures:
    """Reads Warning Events and caches them briefly for each involved object."""

    def __init__(self, kube: Kube) -> None:
        self._kube = kube
        self._cache: dict[str, _Cached] = {}
        self._missing: dict[tuple[str, str], _Missing] = {}  # by the StatefulSet's uid and the pod

    async def of_missing(
        self, stateful_set: JsonObject, missing: Collection[str], now: datetime
    ) -> dict[str, str]:
        """Return the reason why each of the ``missing`` pods was not created, where known."""
        metadata, template = stateful_set["metadata"], live_template_hash(stateful_set)
        self._missing = {
            (uid, name): item
            for (uid, name), item in self._missing.items()
            if (now - item.seen).total_seconds() < _EXPIRE_SECONDS
            and (uid != metadata["uid"] or (name in missing and item.template == template))
        }
        seconds: dict[str, float] = {}
        for name in missing:
            item = self._missing.setdefault((metadata["uid"], name), _Missing(now, now, template))
            item.seen = now
            seconds[name] = (now - item.since).total_seconds()
        found = {
            name: f"the pod was not created: see kubectl describe statefulset {metadata['name']}"
            for name in seconds
            if seconds[name] >= STARTING_SECONDS
        }
        if max(seconds.values(), default=0.0) < _MISSING_SECONDS:
            return found
        for event in reversed(await self._warnings(stateful_set, now)):  # the latest Event wins
            matched = _FAILED_CREATE.search(str(event.get("message", "")))
            if matched is None or matched[1] not in seconds:
                continue
            # An Event from before the pod went missing may be about an earlier template.
            at = _last_time(event)
            age = (now - datetime.fromisoformat(at)).total_seconds() if at else 0.0
            is_recent = age <= seconds[matched[1]] + _MISSING_SECONDS
            if seconds[matched[1]] >= (_MISSING_SECONDS if is_recent else STARTING_SECONDS):
                found[matched[1]] = matched[2][:_TEXT_MAX]
        return found

    async def of_waiting(
        self, pod: JsonObject, claim: JsonObject | None, now: datetime
    ) -> str | None:
        """Return why a pod is waiting for its volume or sandbox, if an Event explains it."""
        age_seconds = _age_seconds(pod, now)
        cache_seconds = min(max(age_seconds * _AGE_SHARE, _CACHE_SECONDS), _CACHE_SECONDS_MAX)
        if claim is not None and claim.get("status", {}).get("phase") == "Pending":
            events = await self._warnings(claim, now, cache_seconds)
        elif age_seconds > STARTING_SECONDS:
            events = await self._warnings(pod, now, cache_seconds)
        else:
            events = []
        return str(events[0].get("message", ""))[:_TEXT_MAX] if events else None

    async def awaits_machine(
        self, pod: JsonObject, claim: JsonObject | None, now: datetime
    ) -> bool:
        """Return whether the pod only lacks a machine, and an autoscaler may still add one."""
        if not pod_status.is_unschedulable(pod) or _age_seconds(pod, now) >= AUTOSCALER_SECONDS:
            return False
        if claim is None or claim.get("status", {}).get("phase") != "Pending":
            return True
        has_class = bool(claim["spec"].get("storageClassName"))
        return has_class and await self.of_waiting(pod, claim, now) is None

    async def of_job(self, job: JsonObject, pods: list[JsonObject], now: datetime) -> str | None:
        """Return why a Job with these ``pods`` makes no progress, if Kubernetes reports it."""
        if true_condition(job, "Complete", "Failed") or _age_seconds(job, now) < _STALLED_SECONDS:
            return None
        active = [pod for pod in pods if pod_status.termination(pod) is None]
        if active:
            return await self.of_stalled(active[0], now)
        # If the Job's pod was rejected, none of its pods is newer than the Event.
        created = max((pod["metadata"].get("creationTimestamp", "") for pod in pods), default="")
        for event in await self._warnings(job, now):
            if event.get("reason") == "FailedCreate" and _last_time(event) >= created:
                return str(event.get("message", ""))[:_TEXT_MAX]
        return None

    async def of_stalled(self, pod: JsonObject, now: datetime) -> str | None:
        """Return why a pod does not start, or None if it is only slow."""
        if is_deleting(pod) or _age_seconds(pod, now) < _STALLED_SECONDS:
            return None
        down_reason = pod_status.down_reason(pod)
        if not pod_status.is_pending(pod):
            return down_reason
        # The pod's own condition has the scheduler's current message; its Events are older.
        events = [
            e for e in await self._warnings(pod, now) if e.get("reason") != "FailedScheduling"
        ]
        if not pod["spec"].get("nodeName"):
            for claim in _claim_names(pod):
                fields = f"involvedObject.kind=PersistentVolumeClaim,involvedObject.name={claim}"
                events += await self._list(pod["metadata"]["namespace"], fields, now)
        if events:
            return f"{down_reason or 'Pending'}: {str(events[0].get('message', ''))[:_TEXT_MAX]}"
        return down_reason if pod_status.is_stuck(pod, now.timestamp()) else None

    async def _warnings(
        self, item: JsonObject, now: datetime, cache_seconds: float = _CACHE_SECONDS
    ) -> list[JsonObject]:
        metadata = item["metadata"]
        fields = f"involvedObject.uid={metadata['uid']}"
        return await self._list(metadata["namespace"], fields, now, cache_seconds)

    async def _list(
        self, namespace: str, fields: str, now: datetime, cache_seconds: float = _CACHE_SECONDS
    ) -> list[JsonObject]:
        """Return the matching Warning Events, newest first, or none if they cannot be read."""
        self._cache = {
            key: cached
            for key, cached in self._cache.items()
            if (now - cached.at).total_seconds() < cached.seconds
        }
        key = f"{namespace}/{fields}"
        known = self._cache.get(key)
        # A pod that replaces an old one must not wait as long for the Events of their claim.
        if known is None or (now - known.at).total_seconds() >= cache_seconds:
            try:
                events, _ = await self._kube.list(EVENT, namespace, fields=f"{fields},type=Warning")
            except KubeError:
                events, cache_seconds = [], _CACHE_SECONDS
            events.sort(key=_last_time, reverse=True)
            known = self._cache[key] = _Cached(now, cache_seconds, events)
        return known.events


def classes_named(classes: Iterable[str], reasons: Collection[str]) -> frozenset[str]:
    """Return the storage classes that the ``reasons`` of stalled pods blame.

    A quota or a policy refuses a claim before it exists, so only an Event names its class.
    """
    return frozenset(name for name in classes if any(name in reason for reason in reasons))


def _claim_names(pod: JsonObject) -> Iterator[str]:
    for volume in pod["spec"].get("volumes") or ():
        if "persistentVolumeClaim" in volume:
            yield volume["persistentVolumeClaim"]["claimName"]
        elif "ephemeral" in volume:
            yield f"{pod['metadata']['name']}-{volume['name']}"


def _last_time(event: JsonObject) -> str:
    created = event["metadata"].get("creationTimestamp")
    return str(event.get("lastTimestamp") or event.get("eventTime") or created or "")


def _age_seconds(item: JsonObject, now: datetime) -> float:
    created = item["metadata"].get("creationTimestamp")
    return 0.0 if created is None else (now - datetime.fromisoformat(created)).total_seconds()
