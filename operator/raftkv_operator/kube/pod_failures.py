"""Why a pod does not come to life, where neither the pod nor its StatefulSet says so.

Asked by `observe`. A pod that a quota, a LimitRange or an admission webhook refuses is never made,
a volume that nobody provisions or attaches leaves its pod waiting: only Warning Events tell. They
are read while something is missing, and no more often than every few seconds.
"""

import re
from collections.abc import Iterable
from datetime import datetime

from msgspec import Struct

from raftkv_operator.kube.rest import Kube
from raftkv_operator.model.errors import KubeError
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.model.pod_status import STARTING_SECONDS
from raftkv_operator.resources import EVENT

# "create Pod demo-0 in StatefulSet demo failed error: ...", and with "Claim data-demo-0" before it.
_FAILED_CREATE = re.compile(r"Pod (\S+) in StatefulSet \S+ failed error: (.*)", re.DOTALL)
_ASK_SECONDS = 5.0
# A pod that is restarted is missing for a moment, and old Events would explain it wrongly.
_MISSING_SECONDS = 1.0
_FORGET_SECONDS = 60.0
_TEXT_MAX = 400


class _Missing(Struct):
    since: datetime
    seen: datetime


class _Asked(Struct, frozen=True):
    at: datetime
    events: list[JsonObject]  # newest first


class Refusals:
    """What Events told lately, by the uid of the object that they are about."""

    def __init__(self, kube: Kube) -> None:
        self._kube = kube
        self._asked: dict[str, _Asked] = {}
        self._missing: dict[tuple[str, str], _Missing] = {}  # by the StatefulSet's uid and the pod

    async def of_missing(
        self, stateful_set: JsonObject, missing: Iterable[str], now: datetime
    ) -> dict[str, str]:
        """For each pod that ``stateful_set`` does not make the reason, as far as it is told."""
        metadata = stateful_set["metadata"]
        self._missing = {
            key: item
            for key, item in self._missing.items()
            if (now - item.seen).total_seconds() < _FORGET_SECONDS
        }
        seconds: dict[str, float] = {}
        for name in missing:
            item = self._missing.setdefault((metadata["uid"], name), _Missing(now, now))
            item.seen = now
            seconds[name] = (now - item.since).total_seconds()
        found = {
            name: f"Kubernetes makes no pod: see kubectl describe statefulset {metadata['name']}"
            for name in seconds
            if seconds[name] >= STARTING_SECONDS
        }
        if max(seconds.values(), default=0.0) < _MISSING_SECONDS:
            return found
        for event in reversed(await self._warnings(stateful_set, now)):  # the newest has the word
            matched = _FAILED_CREATE.search(str(event.get("message", "")))
            if matched is not None and seconds.get(matched[1], 0.0) >= _MISSING_SECONDS:
                found[matched[1]] = matched[2][:_TEXT_MAX]
        return found

    async def of_waiting(
        self, pod: JsonObject, claim: JsonObject | None, now: datetime
    ) -> str | None:
        """Why a pod that exists waits for its volume or its sandbox; None: nothing is told."""
        if claim is not None and claim.get("status", {}).get("phase") == "Pending":
            events = await self._warnings(claim, now)
        elif _age_seconds(pod, now) > STARTING_SECONDS:
            events = await self._warnings(pod, now)
        else:
            events = []
        return str(events[0].get("message", ""))[:_TEXT_MAX] if events else None

    async def _warnings(self, item: JsonObject, now: datetime) -> list[JsonObject]:
        """The Warning Events about ``item``; none when they may not be read."""
        uid, namespace = item["metadata"]["uid"], item["metadata"]["namespace"]
        self._asked = {
            key: asked
            for key, asked in self._asked.items()
            if (now - asked.at).total_seconds() < _ASK_SECONDS
        }
        if uid not in self._asked:
            try:
                events, _ = await self._kube.list(
                    EVENT, namespace, fields=f"involvedObject.uid={uid},type=Warning"
                )
            except KubeError:
                events = []
            events.sort(key=_last_time, reverse=True)
            self._asked[uid] = _Asked(now, events)
        return self._asked[uid].events


def _last_time(event: JsonObject) -> str:
    created = event["metadata"].get("creationTimestamp")
    return str(event.get("lastTimestamp") or event.get("eventTime") or created or "")


def _age_seconds(item: JsonObject, now: datetime) -> float:
    created = item["metadata"].get("creationTimestamp")
    return 0.0 if created is None else (now - datetime.fromisoformat(created)).total_seconds()
