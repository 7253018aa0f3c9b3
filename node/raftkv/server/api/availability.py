"""The one rule for when a node takes calls of etcd's API.

etcd's clients spread their calls over every address that accepts a gRPC connection, and never look
at a readiness probe. A node that cannot serve must therefore not accept one:

    state                  new gRPC connection   gateway request         open streams
    waiting for a cluster  is held               waits, then no leader   none yet
    starting, catching up  is held               waits, then no leader   continue
    warming its store      is held               waits, then no leader   continue
    serving, draining      is served             is served               continue
    unhealthy follower     is held               is served               end, and are resumed
    removed, stopping      is closed             "server stopped"        end, and are resumed

A held connection gets no HTTP/2 handshake, so its client uses other members, or continues as soon
as this one is ready. A draining node serves until its listeners close, because a load balancer may
still route to it. So does a member without a leader, once it has given up waiting for one: like a
partitioned member of etcd, it still has its status and local reads to offer.

A follower that makes no progress (`raftkv.node.cluster.health`) also closes the gRPC connections
that it has. Its reads would time out and its watches be late, and the leader can do better.

Probes, metrics and the HTTP API are not affected. Their clients understand a 503.
"""

import asyncio
from collections.abc import Callable
from enum import Enum, auto
from typing import Final

from raftkv.node.tuning import SLOW_TICK_SECONDS
from raftkv.server.api.settings import ApiSettings
from raftkv.server.driver.driver import Driver

POLL_SECONDS: Final = 0.05


class Availability(Enum):
    NOT_YET = auto()
    SERVING = auto()
    LAGGING = auto()
    NO_LONGER = auto()


def availability_of(driver: Driver, settings: ApiSettings) -> Availability:
    if driver.view.is_removed or settings.is_unlisted():
        return Availability.NO_LONGER
    if (
        driver.view.identity is None
        or driver.view.identity.cluster_id is None
        or driver.view.is_warming
    ):
        return Availability.NOT_YET
    # Before it has caught up, a node knows its users only once it has stopped waiting for a leader.
    if not (driver.view.is_caught_up or driver.view.knows_users()):
        return Availability.NOT_YET
    return Availability.LAGGING if driver.view.is_lagging else Availability.SERVING


class AvailabilityMonitor:
    """Tracks the availability of a listener, from its first etcd client on."""

    def __init__(
        self, driver: Driver, settings: ApiSettings, on_change: Callable[[Availability], None]
    ) -> None:
        self._driver = driver
        self._settings = settings
        self._on_change = on_change
        self._last: Availability | None = None
        self._is_closed = False
        self._timer: asyncio.TimerHandle | None = None

    def current(self) -> Availability:
        if self._is_closed:
            return Availability.NO_LONGER
        if self._timer is None:
            seconds = SLOW_TICK_SECONDS if self._last is Availability.SERVING else POLL_SECONDS
            self._timer = asyncio.get_running_loop().call_later(seconds, self._poll)
        current = availability_of(self._driver, self._settings)
        if current is not self._last:
            self._last = current
            self._on_change(current)
        return current

    async def wait(self, seconds: float) -> Availability:
        """Return the availability, after waiting up to ``seconds`` while it is `NOT_YET`."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        while (current := self.current()) is Availability.NOT_YET and loop.time() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        return current

    def close(self) -> None:
        """Report `NO_LONGER` from now on, because the node is stopping."""
        if not self._is_closed:
            self._is_closed = True
            self._on_change(Availability.NO_LONGER)

    def _poll(self) -> None:
        self._timer = None
        self.current()
