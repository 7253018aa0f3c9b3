"""Which of a client's waiters for locks may wait on a node, and what the others do meanwhile.

A waiter keeps its place in a lock's queue only while its request is open, so each place costs a
connection. The locks share a bounded number of those:

- One lock may use half of the connections that the others leave. Four are enough unless a waiter
  has a timeout, which could pass while other clients overtake it. The remaining waiters queue here,
  and send nothing.
- If no connection is left, a waiter reads its lock regularly, and takes it if it is free. A lock
  that keeps changing hands is never free, so there are spare connections. Each time that a lock
  passes a waiter over or gives one of them back, it may compete for more, so quiet locks cannot
  occupy them all. A lock with a timeout starts with half. Locks share them by the first rule.

An explicit owner can come to hold the lock through another caller, and must then join that caller
at once. Such a waiter therefore reads the lock in both cases.
"""

from collections.abc import Awaitable, Callable
from math import inf
from typing import Final

from raftkv.client.errors import ClientError
from raftkv.client.model import LockInfo
from raftkv.client.transport.base import Transport
from raftkv.client.transport.pool import Permits, Places

# More than one, so that a lock passes on without waiting for the next request to arrive.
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
        """``read_lock`` takes the seconds that are left."""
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
        """Return True once a request may wait, or False if one that does not wait is due.

        That is when the lock seems to be available, or after ``seconds``.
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
        """Let in as many waiters for this lock as it may have, once this one takes no place."""
        of_name, connections, spare = self._of_name, self._waits.connections, self._waits.spare
        try:
            of_name.connected.discard(self)
            if self in of_name.on_spare:
                of_name.spare_max += 2  # a lock may use half of them, so this is one more place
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
            # An attempt without a wait takes the place of any other waiter with the same owner.
            if is_first and self._is_owner_unique:
                return True
            if not is_first:
                await self._transport.wait_for_permit(self._waits.reads, self, deadline)
            lock = await self._read_lock(deadline - self._transport.now())
        except ClientError as error:
            return not error.is_transient  # the attempt reports it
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
