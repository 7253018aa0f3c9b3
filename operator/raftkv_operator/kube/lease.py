"""Leases let one operator of a release act at a time.

Run by `operate`; asked by `execute` before every action. They keep two operators from working
against each other; they are not what keeps the data safe, since a paused process may believe in an
expired Lease: that is done by the preconditions of the actions themselves.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Protocol

from raftkv_operator.kube.rest import Kube
from raftkv_operator.model.errors import ConflictError, KubeError, NotFoundError
from raftkv_operator.model.objects import JsonObject, Kind

logger = logging.getLogger(__name__)

LEASE = Kind("coordination.k8s.io/v1", "Lease", "leases")
LEASE_NAME = "raftkv-operator"
DURATION_SECONDS = 15
RETRY_SECONDS = 3.0
# Stop acting before the others may start: a renewal that is in flight must not count.
_MARGIN_SECONDS = 5.0

# The holder that all operators with a Lease of their own share.
JOINT_HOLDER = "each-release-has-its-own-lease"
_JOINT_DURATION_SECONDS = 30


class Gate(Protocol):
    """Whether actions may be performed now."""

    @property
    def is_open(self) -> bool:
        """True while they may."""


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
        """``identity`` names the pod: a restarted container takes its own Lease over at once."""
        self._kube = kube
        self._namespace = namespace
        self._name = name
        self._identity = identity
        self._duration_seconds = duration_seconds
        self._monotonic = monotonic
        self._held_until = float("-inf")
        # As this process wrote it last: renewed without another look, unless somebody changed it.
        self._own: JsonObject | None = None
        # Another holder's renewal as last seen, and when: its clock is not compared with ours.
        self._seen: tuple[object, float] = (None, float("-inf"))
        self._holder = ""  # at the last look

    @property
    def is_open(self) -> bool:
        """True while the Lease is held."""
        return self._monotonic() < self._held_until

    async def run(self) -> None:
        """Take the Lease when it is free and renew it, until cancelled; then give it back."""
        try:
            while True:
                await self._take_or_renew()
                await asyncio.sleep(self._duration_seconds / 5 if self.is_open else RETRY_SECONDS)
        finally:
            await self._release()

    async def _take_or_renew(self) -> None:
        was_open, last_holder = self.is_open, self._holder
        asked_at = self._monotonic()
        try:
            is_taken = await self.try_take()
        except ConflictError:
            return  # someone wrote it at the same time: the next look tells who
        except KubeError as error:
            logger.warning("lease %s: %s", self._name, error)
            return
        if is_taken:
            self._held_until = asked_at + self._duration_seconds - _MARGIN_SECONDS
            if not was_open:
                logger.info("holding the lease %s as %s", self._name, self._identity)
        else:
            self._held_until = float("-inf")
            if self._holder != last_holder:
                logger.warning("waiting for the lease %s: %s holds it", self._name, self._holder)

    async def try_take(self) -> bool:
        """Take or renew the Lease once; False while someone else holds it.

        Raises:
            KubeError: nobody knows.
        """
        own, self._own = self._own, None
        if own is not None:
            with suppress(ConflictError, NotFoundError):  # touched or deleted: looked at again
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
        """Whether the holder was seen not to renew for the duration that it promised."""
        now = self._monotonic()
        renewal = (spec.get("holderIdentity"), spec.get("renewTime"))
        if renewal != self._seen[0]:
            self._seen = (renewal, now)
        duration_seconds = float(spec.get("leaseDurationSeconds", DURATION_SECONDS))
        return now - self._seen[1] > duration_seconds

    async def _write(
        self,
        write: Callable[[Kind, JsonObject], Awaitable[JsonObject]],
        live: JsonObject,
        holder: str | None = None,
    ) -> None:
        spec = {
            "holderIdentity": self._identity if holder is None else holder,
            "leaseDurationSeconds": self._duration_seconds,
            "renewTime": datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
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
        """Let a successor start at once instead of after the duration."""
        if not self.is_open or self._identity == JOINT_HOLDER:
            return
        self._held_until = float("-inf")
        self._own = None
        try:
            live = await self._kube.get(LEASE, self._namespace, self._name)
            if (live.get("spec") or {}).get("holderIdentity") == self._identity:
                await self._write(self._kube.replace, live, holder="")
        except KubeError as error:
            logger.info("lease %s was not given back: %s", self._name, error)


class Leases:
    """A `Gate` that is open while all of several Leases are held."""

    def __init__(self, leases: Sequence[Lease]) -> None:
        self.all = leases

    @property
    def is_open(self) -> bool:
        """True while all are held."""
        return all(lease.is_open for lease in self.all)


def leases_of(
    release: str | None,
    kube: Kube,
    *,
    namespace: str,
    identity: str,
    monotonic: Callable[[], float],
) -> Leases:
    """What an operator must hold to act.

    Operators of several releases in a namespace each serve clusters of their own, so each release
    has a Lease. Older operators, and those that are told of no release, know one Lease for all. The
    others hold that one jointly, so that none of these acts beside them.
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
