"""Graceful shutdown, in two phases.

    serving    The node reports not ready and closes each connection after its response, but
               keeps listening, because load balancers need time to remove it. A leader
               transfers leadership. Ends once the drain time has passed and the node no longer
               leads (or no successor was found).
    finishing  The listeners are closed, so new connections go elsewhere, while open ones are
               still served. Ends when nothing is in flight, and archivers have all writes.

Both phases end before Kubernetes would kill the pod.
"""

import asyncio
import logging
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final, Protocol

from raftkv.server.api.watches import ArchiverWatch
from raftkv.server.driver.driver import Driver

_LOG: Final = logging.getLogger(__name__)

# Kubernetes kills the pod after 60 s (terminationGracePeriodSeconds), so always finish earlier.
DRAIN_SECONDS_LIMIT: Final = 50.0
# How long a leader keeps looking for a successor after the drain time has passed.
HAND_OVER_SECONDS_MAX: Final = 3.0
# How long to wait for requests in flight after a second signal.
FORCED_SECONDS_MAX: Final = 2.0
# Time for a client that connected just before the listeners closed to send its request.
FINISH_SECONDS_MIN: Final = 0.1
# How long an archiver that has stopped reading delays the exit.
ARCHIVER_SECONDS_MAX: Final = 10.0
# If all members stop together, their leader takes writes for longer than the others. The follower
# that an archiver watches outlasts it, even if the leader got its signal two seconds later.
_OUTLAST_LEADER_SECONDS: Final = HAND_OVER_SECONDS_MAX + 2.0
POLL_SECONDS: Final = 0.05


@dataclass(frozen=True, slots=True)
class DrainProgress:
    """The state of a drain, which determines whether it can enter the next phase."""

    signal_seconds: float  # time since the first signal
    # Time since the drain started. An administrator may have started it before the signal.
    drained_seconds: float
    finishing_seconds: float | None  # time since the listeners closed; None while they are open
    forced_seconds: float | None  # time since the second signal, if any
    in_flight: int  # unfinished requests and unsent responses
    is_leader: bool
    has_peers: bool  # whether other voters exist that could take over
    has_archiver: bool = False
    is_archiver_behind: bool = False


def may_stop_listening(progress: DrainProgress, drain_seconds: float) -> bool:
    """Return whether the listeners can be closed."""
    if progress.forced_seconds is not None or progress.signal_seconds >= DRAIN_SECONDS_LIMIT:
        return True
    if progress.drained_seconds < drain_seconds:
        return False
    leads_others = progress.is_leader and progress.has_peers
    return not leads_others or progress.drained_seconds >= drain_seconds + HAND_OVER_SECONDS_MAX


def may_end(progress: DrainProgress) -> bool:
    """Return whether the remaining connections can be closed."""
    if progress.finishing_seconds is None:
        return False
    if progress.signal_seconds >= DRAIN_SECONDS_LIMIT:
        return True
    if progress.forced_seconds is not None and progress.forced_seconds >= FORCED_SECONDS_MAX:
        return True
    seconds = FINISH_SECONDS_MIN
    if progress.is_archiver_behind:
        seconds = ARCHIVER_SECONDS_MAX
    elif progress.has_archiver and progress.has_peers and not progress.is_leader:
        seconds = _OUTLAST_LEADER_SECONDS
    return progress.in_flight == 0 and progress.finishing_seconds >= seconds


class ForcedExit:
    """Records when a second signal forced a faster shutdown."""

    def __init__(self) -> None:
        self.since: float | None = None

    def record(self) -> None:
        if self.since is None:
            self.since = asyncio.get_running_loop().time()


class Listeners(Protocol):
    """The interface through which a drain controls the listeners."""

    def in_flight(self) -> int:
        """Return the number of unfinished requests and unsent responses."""
        ...

    def close(self) -> None:
        """Stop accepting connections, and keep serving the open ones."""
        ...


async def drain(
    node: Driver,
    listeners: Listeners,
    drain_seconds: float,
    force: ForcedExit,
    archivers: Collection[ArchiverWatch] = (),
) -> None:
    """Take the node out of service, and return when its connections can be closed.

    If an administrator already started a drain, ``drain_seconds`` counts from then. A node that was
    never ready does not wait, because no traffic was routed to it.
    """
    clock = asyncio.get_running_loop().time
    signalled_at = clock()
    finishing_at: float | None = None
    if not node.view.status().caught_up:
        drain_seconds = 0.0
    _LOG.info("draining for %g s", drain_seconds)
    while not node.stopped.done():
        if node.draining_since is None:  # also if the drain was canceled meanwhile
            await node.drain(draining=True)
        now = clock()
        progress = DrainProgress(
            signal_seconds=now - signalled_at,
            drained_seconds=0.0 if node.draining_since is None else now - node.draining_since,
            finishing_seconds=None if finishing_at is None else now - finishing_at,
            forced_seconds=None if force.since is None else now - force.since,
            in_flight=max(0, listeners.in_flight() - len(archivers)) + node.pending_count,
            is_leader=node.view.status().role == "leader",
            has_peers=len(node.view.cluster().voters) > 1,
            has_archiver=bool(archivers),
            is_archiver_behind=any(each.is_behind for each in archivers),
        )
        if finishing_at is None and may_stop_listening(progress, drain_seconds):
            listeners.close()
            finishing_at = now
            if archivers:
                _LOG.info("sending the last writes to the archiver")
        elif may_end(progress):
            for archiver in archivers:
                archiver.leave()
            return
        await asyncio.sleep(POLL_SECONDS)
