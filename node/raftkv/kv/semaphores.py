"""Semaphores, which the store knows only as locks.

    exports/semaphore/0        one lock for each permit, here with a limit of 3
    exports/semaphore/1
    exports/semaphore/2
    exports/semaphore/queue    its holder is the first waiter, and its waiters are the others

These names are a released format. Only the permits enforce the limit, so no fault in the queue can
admit too many holders. Fences, expiry and release need no rules of their own.

The queue decides whose turn it is: the first free permit is for the first waiter, the second for
the second, and so on. Those that remain are for anyone.

`raftkv.node.requests.permit_waits` takes permits on behalf of its clients.
"""

import re
from typing import Final
from zlib import crc32

from raftkv.kv.commands import LeaveLock, ReleaseLock
from raftkv.kv.engine import Table
from raftkv.kv.listing import find_lock
from raftkv.kv.records import decode_lock
from raftkv.kv.store import Store

LIMIT_MAX: Final = 1000

_NUMBER: Final = re.compile(rb"0|[1-9][0-9]{0,2}")


def prefix_of(name: bytes) -> bytes:
    """Return what the names of all locks of the semaphore ``name`` start with."""
    return name + b"/semaphore/"


def queue_of(prefix: bytes) -> bytes:
    return prefix + b"queue"


class Semaphore:
    """The permits and the queue, as they are in a store at one moment."""

    def __init__(self, store: Store, prefix: bytes) -> None:
        self.revision = store.revision
        self._prefix = prefix
        self._held: set[int] = set()
        self._free: dict[int, list[int]] = {}  # by limit, which each caller chooses
        # For each owner, the token and name of its oldest permit.
        self._oldest: dict[bytes, tuple[int, bytes]] = {}
        with store.engine.read() as reader:
            for name, data in reader.scan(Table.LOCK, prefix + b"0", prefix + b":"):
                if number := _NUMBER.fullmatch(name, len(prefix)):
                    lock = decode_lock(data)
                    self._held.add(int(number[0]))
                    permit = lock.token, name
                    self._oldest[lock.owner] = min(permit, self._oldest.get(lock.owner, permit))
        self.queue = queue = find_lock(store, queue_of(prefix))
        #: The waiters in order, with their tickets.
        self.tickets: dict[bytes, int] = {}
        if queue is not None:
            alive = (each for each in queue.waiters if store.log_time_ms < each.until_ms)
            self.tickets = {queue.owner: queue.ticket} | {w.owner: w.ticket for w in alive}
        # An owner leaves the queue a moment after it has got its permit.
        waiting = (owner for owner in self.tickets if owner not in self._oldest)
        self._places = {owner: place for place, owner in enumerate(waiting)}

    def permit_of(self, owner: bytes) -> bytes | None:
        """Return the name of the permit that ``owner`` has held the longest, if any."""
        return self._oldest[owner][1] if owner in self._oldest else None

    def permit_for(self, owner: bytes, limit: int) -> bytes | None:
        """Return the name of a free permit if it is the turn of ``owner``."""
        if limit not in self._free:
            self._free[limit] = [number for number in range(limit) if number not in self._held]
        free, place = self._free[limit], self._places.get(owner, len(self._places))
        if place >= len(free):
            return None
        if owner not in self._places:
            # Callers that arrive together see the same permits, and would all choose the first.
            place += crc32(owner) % (len(free) - place)
        return b"%b%d" % (self._prefix, free[place])

    def leaving(self, owner: bytes) -> LeaveLock | ReleaseLock:
        """Return the command that takes ``owner`` out of the queue. It may change nothing."""
        if self.queue is not None and self.queue.owner == owner:
            return ReleaseLock(queue_of(self._prefix), self.queue.token)
        return LeaveLock(queue_of(self._prefix), self.tickets.get(owner, 0), releases=True)
