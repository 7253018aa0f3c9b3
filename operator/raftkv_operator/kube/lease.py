"""Leader election with Kubernetes Leases: one active operator per release.

Leases keep operators from working against each other, but data safety does not depend on them,
since a paused process can act on an expired Lease. Each action has its own preconditions for that.

A renewal has a short deadline, so that a hung one is repeated in time. If the API server is slow,
the deadline and the Lease's duration grow with it: a slow failover is better than no operator.
"""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

from raftkv_operator.kube.rest import Kube
from raftkv_operator.model.errors import ConflictError, KubeError, NotFoundError, describe_error
from raftkv_operator.model.objects import JsonObject, ResourceKind, time_text

logger = logging.getLogger(__name__)

LEASE = ResourceKind("coordination.k8s.io/v1", "Lease", "leases")
LEASE_NAME = "raftkv-operator"
DURATION_SECONDS = 15
RETRY_SECONDS = 3.0
# Stop acting this long before the Lease expires, to allow for requests in flight.
_MARGIN_SECONDS = 5.0
_DEADLINE_MIN_SECONDS = 5.0
_CHECK_SECONDS = 0.5  # well within the margin

# The identity under which all per-release operators hold the common Lease.
JOINT_HOLDER = "each-release-has-its-own-lease"
_JOINT_DURATION_SECONDS = 30


class Gate(Protocol):
    """Controls whether the operator may perform actions."""

    @property
    def is_open(self) -> bool:
        """Whether actions are allowed now."""

    @property
    def is_standby(self) -> bool:
        """Whether another operator is known to be active."""


class Lease:
    """A `Gate` that is open while this process holds the Lease."""

    def __init__(
        self,
        kube: Kube,
        *,
        namespace: str,
        identity: str,
        monotonic: Callable[[], float],
        name: str = LEASE_NAME,
        duration_seconds: int = DURATION_SECONDS,
    ) -> None:
        """``identity`` is the pod name, so a restarted container regains its Lease immediately."""
        self._kube = kube
        self._namespace = namespace
        self._name = name
        self._identity = identity
        self._duration_min_seconds = duration_seconds
        self._attempt_seconds = 0.0  # how long the last attempt took
        self._monotonic = monotonic
        self._held_until = float("-inf")
        # The Lease as last written by this process, which saves a read before each renewal.
        self._own: JsonObject | None = None
        # Another holder's last renewal and when it was observed. Clocks are never compared.
        self._seen: tuple[object, float] = (None, float("-inf"))
        self._holder = ""
        self.is_standby = False  # the last attempt found another holder

    @property
    def is_open(self) -> bool:
        return self._monotonic() < self._held_until

    @property
    def _deadline_seconds(self) -> float:
        return max(_DEADLINE_MIN_SECONDS, 2 * self._attempt_seconds)

    @property
    def _duration_seconds(self) -> int:
        """Long enough for this renewal, the next one and the margin."""
        return max(self._duration_min_seconds, math.ceil(3 * self._deadline_seconds))

    async def run(self) -> None:
        """Acquire and renew the Lease until canceled, then release it."""
        try:
            while True:
                await self._take_or_renew()
                interval_seconds = self._duration_min_seconds / 5 if self.is_open else RETRY_SECONDS
                await asyncio.sleep(max(0.0, interval_seconds - self._attempt_seconds))
        finally:
            await self._release()

    async def _take_or_renew(self) -> None:
        was_open, last_holder = self.is_open, self._holder
        requested_at = self._monotonic()
        held_until = requested_at + self._duration_seconds - _MARGIN_SECONDS
        # A write that shortens the Lease may take effect although its response is lost.
        self._held_until = min(self._held_until, held_until)
        try:
            async with asyncio.timeout(self._deadline_seconds):
                is_taken = await self.try_take()
        except ConflictError:
            return  # a concurrent write; the next attempt shows who won
        except (KubeError, TimeoutError) as error:
            logger.warning("lease %s: %s", self._name, describe_error(error))
            self.is_standby = False
            return
        finally:
            self._attempt_seconds = self._monotonic() - requested_at
        self.is_standby = not is_taken
        if is_taken:
            self._held_until = held_until
            if not was_open:
                logger.info("holding the lease %s as %s", self._name, self._identity)
        else:
            self._held_until = float("-inf")
            if self._holder != last_holder:
                logger.warning("waiting for the lease %s, held by %s", self._name, self._holder)

    async def try_take(self) -> bool:
        """Acquire or renew the Lease. Return False if another process holds it.

        Raises KubeError if the outcome is unknown.
        """
        own, self._own = self._own, None
        if own is not None:
            with suppress(ConflictError, NotFoundError):  # modified or deleted: read it again
                await self._write(self._kube.replace, own)
                return True
        try:
            live = await self._kube.get(LEASE, self._namespace, self._name)
        except NotFoundError:
            await self._write(self._kube.create, {"metadata": {}})
            return True
        spec = live.get("spec") or {}
        self._holder = spec.get("holderIdentity") or ""
        if self._holder not in ("", self._identity) and not self._is_expired(spec):
            return False
        await self._write(self._kube.replace, live)
        return True

    def _is_expired(self, spec: JsonObject) -> bool:
        """Return whether a full lease duration has passed without an observed renewal."""
        now = self._monotonic()
        renewal = (spec.get("holderIdentity"), spec.get("renewTime"))
        if renewal != self._seen[0]:
            self._seen = (renewal, now)
        duration_seconds = float(spec.get("leaseDurationSeconds", DURATION_SECONDS))
        return now - self._seen[1] > duration_seconds

    async def _write(
        self,
        write: Callable[[ResourceKind, JsonObject], Awaitable[JsonObject]],
        live: JsonObject,
        holder: str | None = None,
    ) -> None:
        spec = {
            "holderIdentity": self._identity if holder is None else holder,
            "leaseDurationSeconds": self._duration_seconds,
            "renewTime": time_text(time.time(), "microseconds"),
        }
        metadata = {**live["metadata"], "name": self._name, "namespace": self._namespace}
        item = {
            "apiVersion": LEASE.api_version,
            "kind": LEASE.name,
            "metadata": metadata,
            "spec": spec,
        }
        self._own = await write(LEASE, item)
        self._holder = self._identity

    async def _release(self) -> None:
        """Release the Lease, so that a successor need not wait for it to expire."""
        if not self.is_open or self._identity == JOINT_HOLDER:
            return
        self._held_until = float("-inf")
        self._own = None
        try:
            async with asyncio.timeout(_DEADLINE_MIN_SECONDS):  # within the pod's grace period
                live = await self._kube.get(LEASE, self._namespace, self._name)
                if (live.get("spec") or {}).get("holderIdentity") == self._identity:
                    await self._write(self._kube.replace, live, holder="")
        except (KubeError, TimeoutError) as error:
            logger.info("lease %s was not released: %s", self._name, describe_error(error))


class Leases:
    """A `Gate` that is open while all of several Leases are held."""

    def __init__(self, leases: Sequence[Lease]) -> None:
        self.all = leases

    @property
    def is_open(self) -> bool:
        return all(lease.is_open for lease in self.all)

    @property
    def is_standby(self) -> bool:
        return any(lease.is_standby for lease in self.all)

    async def watch(self, on_lost: Callable[[], None]) -> None:
        """Call ``on_lost`` whenever the gate closes, until canceled."""
        while True:
            was_open = self.is_open
            await asyncio.sleep(_CHECK_SECONDS)
            if was_open and not self.is_open:
                on_lost()


def leases_of(
    release: str | None,
    kube: Kube,
    *,
    namespace: str,
    identity: str,
    monotonic: Callable[[], float],
) -> Leases:
    """Return the Leases that an operator must hold.

    Each release has its own Lease. Operators without a release name use one common Lease.
    Per-release operators hold that one jointly, which keeps the others inactive.
    """
    common = partial(Lease, kube, namespace=namespace, monotonic=monotonic)
    if release is None:
        return Leases([common(identity=identity)])
    return Leases(
        [
            common(identity=identity, name=f"{LEASE_NAME}.{release}"),
            common(identity=JOINT_HOLDER, duration_seconds=_JOINT_DURATION_SECONDS),
        ]
    )
