"""The memory that large requests hold, and how much more each may have.

Admission decides who waits (`raftkv.server.admission`). This module only counts and compares:

    for what                                     the limit                   at most, of the budget
    uploads without a grant, kept pages, growth  half of the budget in all   1/2
    the grants of one connection                 a third of what is free     1/4
    the grants of one account, such as streams   three times what is free    3/4
    waiting requests                             an eighth stays for grants  7/8

A limit that depends on what is free shrinks as the others take more, and always leaves them some.
"""

from abc import ABC, abstractmethod
from collections import Counter
from typing import Final

from raftkv.server.admission.fair_queue import Client, FairQueue

_HOLDER_BYTES: Final = 4 << 10  # the memory of a request besides its data


class Account:
    """The memory of one kind of request."""

    def __init__(self) -> None:
        self.held_bytes = self.granted_bytes = 0
        self.granted_by_connection = Counter[object]()


class Holder(ABC):
    """The memory of one request. Only `MemoryBudget` changes these fields."""

    used_bytes = 0  # data that it cannot drop
    kept_bytes = 0  # data that it could read again
    reserved_bytes = 0  # what it may use without asking again
    is_granted = False
    is_over = False
    held_bytes = granted_bytes = 0  # as last added to its account

    def __init__(self, account: Account, client: Client) -> None:
        self.account = account
        self.client = client

    @abstractmethod
    def give_back(self, size_bytes: int) -> int:
        """Drop about this much kept data, and return how much it was. Must not call the budget."""


class MemoryBudget:
    def __init__(self, size_bytes: int) -> None:
        self.size_bytes, self.half_bytes = size_bytes, size_bytes // 2
        self.held_bytes = 0
        #: The request that may exceed the budget. Its grant does not count against the others.
        self.overdrawn: Holder | None = None
        #: The requests that hold memory without a grant. Refusing one of them wastes no work.
        self.ungranted = FairQueue[Holder]()
        self._ungranted_bytes = 0
        self._ungranted_by_connection = Counter[object]()
        self._lenders: dict[Holder, None] = {}  # their kept data is taken back on demand

    # ---- limits -----------------------------------------------------------------------------

    @property
    def _free_bytes(self) -> int:
        return max(0, self.size_bytes - self.held_bytes)

    def has_spare(self, size_bytes: int) -> bool:
        self._reclaim(self.held_bytes + size_bytes - self.half_bytes)
        return self.held_bytes + size_bytes <= self.half_bytes

    def connection_may_have_more(self, holder: Holder) -> bool:
        granted_bytes = holder.account.granted_by_connection[holder.client.connection]
        return 3 * granted_bytes <= self._free_bytes

    def is_greedy(self, client: Client) -> bool:
        """Return whether a connection holds more without a grant than it could be granted."""
        return 3 * self._ungranted_by_connection[client.connection] > self._free_bytes

    def account_may_have(self, holder: Holder, size_bytes: int) -> bool:
        """Return whether a first grant fits. An account can always have one."""
        granted_bytes = holder.account.granted_bytes
        needed_bytes = size_bytes - holder.held_bytes + (granted_bytes + size_bytes) // 3
        self._reclaim(needed_bytes - self._free_bytes)
        return not granted_bytes or needed_bytes <= self._free_bytes

    def is_used_up(self) -> bool:
        self._reclaim(self.held_bytes - self.size_bytes)
        return self.held_bytes > self.size_bytes or self._ungranted_bytes > self.size_bytes * 7 // 8

    # ---- changes ----------------------------------------------------------------------------

    def use(self, holder: Holder, size_bytes: int) -> None:
        """Record the data that a request has, whether or not it fits."""
        holder.used_bytes = size_bytes
        self._count(holder)

    def grant(self, holder: Holder, size_bytes: int) -> None:
        if not holder.is_granted:
            self._count(holder, is_leaving=True)
        holder.is_granted, holder.reserved_bytes = True, size_bytes
        self._count(holder)

    def try_to_grow(self, holder: Holder, size_bytes: int) -> bool:
        """Raise a grant to ``size_bytes``, if need be as the one that exceeds the budget."""
        if holder is not self.overdrawn and not (
            self.connection_may_have_more(holder)
            and self.has_spare(size_bytes - holder.granted_bytes)
        ):
            if self.overdrawn is not None:
                return False
            self.overdrawn = holder
        self.grant(holder, size_bytes)
        return True

    def keep(self, holder: Holder, size_bytes: int) -> bool:
        """Return whether a read may keep ``size_bytes`` more, which it could also read again."""
        if not self.has_spare(size_bytes):
            return False
        holder.kept_bytes += size_bytes
        self._count(holder)
        return True

    def drop(self, holder: Holder, size_bytes: int) -> None:
        """Record that a read no longer keeps ``size_bytes``."""
        if size_bytes:
            holder.kept_bytes -= size_bytes
            self._count(holder)

    def shrink(self, holder: Holder, used_bytes: int) -> None:
        """Cut a grant down to ``used_bytes``, and let others take the kept data from now on."""
        holder.reserved_bytes = 0
        self._lenders[holder] = None
        if holder is self.overdrawn and 4 * used_bytes <= self._free_bytes:
            self.overdrawn = None
        self.use(holder, used_bytes)

    def transfer(self, holder: Holder, account: Account) -> None:
        """Move a request that has no grant to another account."""
        holder.account.held_bytes -= holder.held_bytes
        holder.account = account
        account.held_bytes += holder.held_bytes

    def release(self, holder: Holder) -> None:
        holder.is_over = True
        self._count(holder)
        self._lenders.pop(holder, None)
        if holder is self.overdrawn:
            self.overdrawn = None

    def _reclaim(self, size_bytes: int) -> None:
        while size_bytes > 0 and self._lenders:
            lender = next(iter(self._lenders))
            given_bytes = lender.give_back(size_bytes)
            if given_bytes < size_bytes:
                del self._lenders[lender]
            size_bytes -= given_bytes
            self.drop(lender, given_bytes)

    def _count(self, holder: Holder, *, is_leaving: bool = False) -> None:
        """Bring the totals up to date with the holder's fields."""
        account, connection = holder.account, holder.client.connection
        needed_bytes = max(holder.used_bytes, holder.reserved_bytes)
        if holder is self.overdrawn:
            needed_bytes = 0
        held_bytes = needed_bytes + holder.kept_bytes + _HOLDER_BYTES
        if is_leaving or holder.is_over:
            needed_bytes = held_bytes = 0
        change = held_bytes - holder.held_bytes
        self.held_bytes += change
        account.held_bytes += change
        if holder.is_granted:
            account.granted_bytes += needed_bytes - holder.granted_bytes
            _add(account.granted_by_connection, connection, needed_bytes - holder.granted_bytes)
            holder.granted_bytes = needed_bytes
        elif change:
            self._ungranted_bytes += change
            _add(self._ungranted_by_connection, connection, change)
            if not holder.held_bytes:
                self.ungranted.add(holder)
            elif not held_bytes:
                self.ungranted.remove(holder)
        holder.held_bytes = held_bytes


def _add(counter: Counter[object], key: object, change: int) -> None:
    counter[key] += change
    if not counter[key]:
        del counter[key]
