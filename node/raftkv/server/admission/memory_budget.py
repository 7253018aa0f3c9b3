"""The memory that large requests hold, and how much more each may have.

`raftkv.server.admission.rules` decides who waits. This module only counts and compares:

    for what                                     the limit                   at most, of the budget
    uploads without a grant, cache, growth       half of the budget in all   1/2
    the grants of one connection                 a third of what is free     1/4
    the grants of one pool, such as streams      three times what is free    3/4
    waiting requests                             an eighth stays for grants  7/8

A limit that depends on what is free shrinks as the others take more, and always leaves them some.
"""

from collections import Counter
from typing import Final

from raftkv.server.admission.fair_queue import Client, FairQueue
from raftkv.server.admission.state import Pool, ShareState

_SHARE_BYTES: Final = 4 << 10  # the memory of a request besides its data


class MemoryBudget:
    def __init__(self, size_bytes: int) -> None:
        self.size_bytes, self.half_bytes = size_bytes, size_bytes // 2
        #: The sum over all shares, and so over all pools. Only `_count` changes the totals.
        self.held_bytes = 0
        #: The request that may exceed the budget. Its grant does not count against the others.
        self.overdrawn: ShareState | None = None
        #: The requests that hold memory without a grant. Refusing one of them wastes no work.
        self.ungranted = FairQueue[ShareState]()
        self._ungranted_bytes = 0  # the sum of their `held_bytes`
        self._ungranted_by_connection = Counter[object]()  # the same sum, without zero entries
        self._evictable: dict[ShareState, None] = {}  # their cached data is evicted on demand

    # ---- limits -----------------------------------------------------------------------------

    @property
    def _free_bytes(self) -> int:
        return max(0, self.size_bytes - self.held_bytes)

    def has_spare(self, size_bytes: int) -> bool:
        self._reclaim(self.held_bytes + size_bytes - self.half_bytes)
        return self.held_bytes + size_bytes <= self.half_bytes

    def connection_may_have_more(self, share: ShareState) -> bool:
        granted_bytes = share.pool.granted_by_connection[share.client.connection]
        return 3 * granted_bytes <= self._free_bytes

    def is_greedy(self, client: Client) -> bool:
        """Return whether a connection holds more without a grant than it could be granted."""
        return 3 * self._ungranted_by_connection[client.connection] > self._free_bytes

    def pool_may_have(self, share: ShareState, size_bytes: int) -> bool:
        """Return whether a first grant fits. A pool can always have one."""
        granted_bytes = share.pool.granted_bytes
        needed_bytes = size_bytes - share.held_bytes + (granted_bytes + size_bytes) // 3
        self._reclaim(needed_bytes - self._free_bytes)
        return not granted_bytes or needed_bytes <= self._free_bytes

    def is_used_up(self) -> bool:
        self._reclaim(self.held_bytes - self.size_bytes)
        return self.held_bytes > self.size_bytes or self._ungranted_bytes > self.size_bytes * 7 // 8

    # ---- changes ----------------------------------------------------------------------------

    def use(self, share: ShareState, size_bytes: int) -> None:
        """Record the data that a request has, whether or not it fits."""
        share.used_bytes = size_bytes
        self._count(share)

    def grant(self, share: ShareState, size_bytes: int) -> None:
        if not share.is_granted:
            self._count(share, is_leaving=True)
        share.is_granted, share.reserved_bytes = True, size_bytes
        self._count(share)

    def try_to_grow(self, share: ShareState, size_bytes: int) -> bool:
        """Raise a grant to ``size_bytes``, if need be as the one that exceeds the budget."""
        if share is not self.overdrawn and not (
            self.connection_may_have_more(share)
            and self.has_spare(size_bytes - share.granted_bytes)
        ):
            if self.overdrawn is not None:
                return False
            self.overdrawn = share
        self.grant(share, size_bytes)
        return True

    def try_cache(self, share: ShareState, size_bytes: int) -> bool:
        """Return whether a read may cache ``size_bytes`` more, and count them if so."""
        if not self.has_spare(size_bytes):
            return False
        share.cached_bytes += size_bytes
        self._count(share)
        return True

    def release_cached(self, share: ShareState, size_bytes: int) -> None:
        """Record that a read no longer caches ``size_bytes``."""
        if size_bytes:
            share.cached_bytes -= size_bytes
            self._count(share)

    def shrink(self, share: ShareState, used_bytes: int) -> None:
        """Cut a grant down to ``used_bytes``, and let others evict the cached data from now on."""
        share.reserved_bytes = 0
        self._evictable[share] = None
        if share is self.overdrawn and 4 * used_bytes <= self._free_bytes:
            self.overdrawn = None
        self.use(share, used_bytes)

    def transfer(self, share: ShareState, pool: Pool) -> None:
        """Move a request that has no grant to another pool."""
        share.pool.held_bytes -= share.held_bytes
        share.pool = pool
        pool.held_bytes += share.held_bytes

    def release(self, share: ShareState) -> None:
        share.is_over = True
        self._count(share)
        self._evictable.pop(share, None)
        if share is self.overdrawn:
            self.overdrawn = None

    def _reclaim(self, size_bytes: int) -> None:
        while size_bytes > 0 and self._evictable:
            share = next(iter(self._evictable))
            evicted_bytes = share.evict(size_bytes)
            if evicted_bytes < size_bytes:
                del self._evictable[share]
            size_bytes -= evicted_bytes
            self.release_cached(share, evicted_bytes)

    def _count(self, share: ShareState, *, is_leaving: bool = False) -> None:
        """Bring the totals up to date with the share's fields."""
        pool, connection = share.pool, share.client.connection
        needed_bytes = max(share.used_bytes, share.reserved_bytes)
        if share is self.overdrawn:
            needed_bytes = 0
        held_bytes = needed_bytes + share.cached_bytes + _SHARE_BYTES
        if is_leaving or share.is_over:
            needed_bytes = held_bytes = 0
        change = held_bytes - share.held_bytes
        self.held_bytes += change
        pool.held_bytes += change
        if share.is_granted:
            pool.granted_bytes += needed_bytes - share.granted_bytes
            _add(pool.granted_by_connection, connection, needed_bytes - share.granted_bytes)
            share.granted_bytes = needed_bytes
        elif change:
            self._ungranted_bytes += change
            _add(self._ungranted_by_connection, connection, change)
            if not share.held_bytes:
                self.ungranted.add(share)
            elif not held_bytes:
                self.ungranted.remove(share)
        share.held_bytes = held_bytes


def _add(counter: Counter[object], key: object, change: int) -> None:
    counter[key] += change
    if not counter[key]:
        del counter[key]
