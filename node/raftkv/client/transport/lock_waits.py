"""Which of a client's waiters for locks may wait on a node, and what the others do meanwhile.

A waiter keeps its place in a lock's queue only while its request is open, so each place costs a
connection. Two limits keep their number small:

- Only a few waiters for one name have a place. The others queue here, and send nothing. They join
  the end of the node's queue, so they overtake no other client. A wait with a timeout could fail
  here while other clients overtake it, so it raises this limit to the next one. The waiters that
  this lets in get a head start, so that newcomers do not reach the node before them.
- Only so many waiters have a connection. The others read their lock regularly, and take it if it
  is free. One that sees it change hands is *passed over*, because that lock may never be free. It
  borrows a connection from a reserve: briefly, and for twice as long each time that was too short.
  Most waits are short, so a new waiter also borrows one if it is free immediately. If its
  timeout is short, it keeps the connection, because it could not afford to lose its place.

An explicit owner can come to hold the lock through another caller, and must then join that caller
at once. Such a waiter therefore reads the lock in both cases.
"""

from collections.abc import Awaitable, Callable
from math import inf
from typing import Final

from raftkv.client.errors import ClientError
from raftkv.client.model import LockInfo
from raftkv.client.transport.base import Transport
from raftkv.client.transport.pool import Permits

# More than one, so that a lock passes on without waiting for the next request to arrive.
_PLACES_PER_NAME: Final = 4
_HEAD_START_SECONDS: Final = 0.001  # enough for them to take their connections first
_FIRST_LOAN_SECONDS: Final = 2.0
_SHORT_WAIT_SECONDS: Final = 30.0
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
        self._of_name = self._waits.by_name.setdefault(name, Permits(_PLACES_PER_NAME))
        if 0 < wait_seconds < inf:
            self._of_name.widen(self._waits.connections.size, transport.now())
        self._starts_at = self._of_name.widened_at + _HEAD_START_SECONDS
        self._is_short = wait_seconds <= _SHORT_WAIT_SECONDS
        self._is_new = True  # until it first asks for a connection
        self._owner = owner
        self._is_owner_unique = is_owner_unique
        self._read_lock = read_lock
        self._connections = self._waits.connections  # or the reserve, once it is passed over
        self._loan_seconds, self._loan_ends_at = _FIRST_LOAN_SECONDS, inf
        self._read_at = -inf
        self._token: int | None = None  # of the holder at the last read

    @property
    def seconds_left(self) -> float:
        """For how long a request may wait, once the place is taken."""
        return self._loan_ends_at - self._transport.now()

    def take_if_free(self) -> bool:
        if self._transport.now() < self._starts_at or not self._of_name.enter(self):
            return False
        # A burst of long waits must leave some of the reserve to the short ones.
        reserve = self._waits.reserve
        may_borrow = self._is_new and (self._is_short or reserve.running_count < reserve.size / 2)
        self._is_new = False
        for connections in (self._connections, reserve if may_borrow else self._waits.connections):
            if connections.enter(self):
                self._move_to(connections)
                if connections is reserve and self._loan_ends_at == inf and not self._is_short:
                    self._loan_ends_at = self._transport.now() + self._loan_seconds
                return True
        return False

    async def take(self, seconds: float) -> bool:
        """Return True once a request may wait, or False if one that does not wait is due.

        That is when the lock seems to be available, or after ``seconds``.
        """
        transport = self._transport
        deadline = transport.now() + seconds
        await transport.sleep(min(self._starts_at, deadline) - transport.now())
        if self.seconds_left <= 0:
            self._move_to(self._waits.connections)
            self._loan_seconds, self._loan_ends_at, self._token = 2 * self._loan_seconds, inf, None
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
            self._of_name.leave(self)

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
            self._move_to(self._waits.reserve)
        self._token = lock.token
        return False
