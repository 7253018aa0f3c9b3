"""Measure how long a pod's machine has been lost without a break.

Kubernetes records when a Node went down or was cordoned, but not when it was deleted, or when
another machine got room. Those times are taken from this process's own observations.
"""

from typing import NamedTuple

from raftkv_operator.model import pod_status
from raftkv_operator.model.machines import Fact, Finding
from raftkv_operator.model.objects import JsonObject

_PODS_MAX = 10_000


class _Seen(NamedTuple):
    is_lost: bool
    earliest: float  # the Unix time before which no loss counts


class LossClock:
    def __init__(self) -> None:
        self._seen: dict[str, _Seen] = {}  # by the pod's UID, the most recently seen last

    def lost_seconds(self, pod: JsonObject, is_lost: Fact | None, now_seconds: float) -> float:
        fact = is_lost or Fact(Finding.HIDDEN)
        since = pod_status.lost_since(pod) if fact.finding is Finding.HIDDEN else fact.since_seconds
        if since is None and fact.finding is Finding.UNDECIDED:
            return 0.0  # a failed read neither starts the clock nor resets it
        uid = pod["metadata"]["uid"]
        before = self._seen.pop(uid, _Seen(is_lost=False, earliest=0.0))
        if since is None and not pod_status.is_unschedulable(pod):
            return 0.0
        if since is None or not (since or before.is_lost):
            start = now_seconds
        else:
            start = max(since, before.earliest)
        self._seen[uid] = _Seen(is_lost=since is not None, earliest=start)
        if len(self._seen) > _PODS_MAX:
            del self._seen[next(iter(self._seen))]
        return 0.0 if fact.finding is Finding.UNDECIDED else max(0.0, now_seconds - start)
