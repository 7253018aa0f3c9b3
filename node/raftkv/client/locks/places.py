"""Decides which of a client's waiters may queue on a node, and how the others wait.

A waiter keeps its place in a lock's queue only while its request is open, so each place costs a
connection. A client has a bounded number of those, which all of its locks share.

Many waiters may want the same lock. That lock gets at most half of the connections that the others
leave. Its remaining waiters queue in the client, and send nothing. A few places keep a lock busy,
so it normally gets only `_PLACES_PER_NAME`. But a waiter's timeout could pass while other clients
overtake it, so a lock with such a waiter gets the full half.

Waiters for many different locks may use up the connections. A waiter that has none reads its lock
regularly, and takes it if it is free. A lock that keeps changing hands is never free, so the client
has spare connections for such locks. To keep quiet locks from occupying them all, a lock may at
first compete for none of them, or for half if one of its waiters has a timeout. It may compete for
more each time it changes hands while our waiter has no connection, and each time a waiter returns
a spare one. The limits of the previous paragraph apply to spare connections too.

If the program has named the owner, another caller may acquire the lock for that same owner. Our
waiter then holds it too, and must return promptly. So such a waiter reads the lock regularly even
while it queues in the client.
"""

from collections.abc import Awaitable, Callable
from math import inf
from typing import Final

from raftkv.client.errors import ClientError
from raftkv.client.model import LockInfo
from raftkv.client.transport.base import Transport
from raftkv.client.transport.pool import Permits, Places

# With a single place, the lock could be released before our next waiter's request has arrived.
_PLACES_PER_NAME: Final = 4
_READ_SECONDS_MIN: Final = 0.2
_READS_PER_SECOND_MAX: Final = 250  # of all waiters together


class Place:
    """The right of one acquisition to wait on a node. It must `leave` at the end."""

    def __init__(
        self,
        transport: Transport,
        name: str,
        owner: str,
        read_lock: Callable[[float], Awaitable[LockInfo | None]],
        *,
        is_owner_unique: bool,
        wait_seconds: float = inf,
    ) -> None:
        """``read_lock`` returns the lock's state. It takes the seconds left to wait."""
        self._transport = transport
        self._waits = transport.lock_waits
        self._of_name = self._waits.by_name.setdefault(name, Places())
        if 0 < wait_seconds < inf:
            self._of_name.spare_max = max(self._of_name.spare_max, self._waits.spare.size // 2)
            self._of_name.has_timeouts = True
        self._update_share()
        self._owner = owner
        self._is_owner_unique = is_owner_unique
        self._read_lock = read_lock
        self._connections = self._waits.connections
        self._read_at = -inf
        self._token: int | None = None  # of the holder at the last read

    def take_if_free(self) -> bool:
        if not self._of_name.enter(self):
            return False
        if self._waits.connections.enter(self):
            self._of_name.connected.add(self)
            self._of_name.on_spare.discard(self)
            self._move_to(self._waits.connections)
        elif self._waits.spare.running_count < self._of_name.spare_max:
            self._of_name.on_spare.add(self)
            self._move_to(self._waits.spare)
        return self._connections.enter(self)

    async def take(self, seconds: float) -> bool:
        """Wait for a place, and return True once this waiter has one.

        If the lock seems to be available before that, or ``seconds`` have passed, return False. The
        caller then sends a request that does not wait.
        """
        transport = self._transport
        deadline = transport.now() + seconds
        while (now := transport.now()) < deadline:
            transport.at_home()
            if self.take_if_free():
                self._waits.reading.discard(self)
                return True
            permits = self._connections if self._of_name.is_running(self) else self._of_name
            if permits is self._of_name and self._is_owner_unique:
                await transport.wait_for_permit(permits, self, deadline)
            elif now < self._read_at:
                await transport.wait_for_permit(permits, self, min(self._read_at, deadline))
            elif await self._seems_available(deadline - now):
                return False
        return False

    def leave(self) -> None:
        try:
            self._waits.reading.discard(self)
            self._connections.leave(self)
        finally:
            self._update_share()

    def _update_share(self) -> None:
        """Give up this waiter's place, recompute the lock's share, and let in those who fit."""
        of_name, connections, spare = self._of_name, self._waits.connections, self._waits.spare
        try:
            of_name.connected.discard(self)
            if self in of_name.on_spare:
                # A lock gets half of those that it competes for, so two more make one more place.
                of_name.spare_max += 2
            of_name.on_spare.discard(self)
            left = connections.size - connections.running_count + len(of_name.connected)
            if of_name.has_timeouts:
                of_others = spare.running_count - len(of_name.on_spare)
                spare_left = min(of_name.spare_max, spare.size) - of_others
                of_name.size = max(1, left // 2, spare_left // 2)
            else:
                of_name.size = max(1, min(left // 2, _PLACES_PER_NAME))
        finally:
            of_name.leave(self)

    def _move_to(self, connections: Permits) -> None:
        if connections is not self._connections:
            self._connections.leave(self)
            self._connections = connections

    async def _seems_available(self, seconds: float) -> bool:
        is_first, reading = self._read_at == -inf, self._waits.reading
        deadline = self._transport.now() + seconds
        reading.add(self)
        try:
            # A request that does not wait would remove another waiter with the same owner from the
            # queue. A unique owner has no such waiter, so its first attempt needs no read.
            if is_first and self._is_owner_unique:
                return True
            if not is_first:
                await self._transport.wait_for_permit(self._waits.reads, self, deadline)
            lock = await self._read_lock(deadline - self._transport.now())
        except ClientError as error:
            # If the error is permanent, the caller's request will fail too, and report it.
            return not error.is_transient
        finally:
            self._waits.reads.leave(self)
            pause_seconds = max(_READ_SECONDS_MIN, len(reading) / _READS_PER_SECOND_MAX)
            self._read_at = self._transport.now() + pause_seconds
        if lock is None or lock.owner == self._owner:
            return True
        lacks_connection = self._of_name.is_running(self) and not self._connections.is_running(self)
        if lacks_connection and self._token not in (None, lock.token):
            self._of_name.spare_max += 1
        self._token = lock.token
        return False
