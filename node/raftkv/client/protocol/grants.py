"""The cluster that has granted each of a client's leases and locks.

A lease ID and a fencing token are revisions, so a store that comes back empty issues the same ones
again. Each response therefore names its cluster's *epoch*. A request that uses a grant repeats the
epoch of that grant, and any other cluster refuses it.
"""

from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from raftkv.client.errors import ClientError, ConditionFailedError, NotFoundError

# Grants that expire are never given back, so the oldest are discarded.
_GRANTS_MAX: Final = 10_000

#: The ID of a lease, or the name and the token of a lock.
GrantKey = str | tuple[str, int]


class Grant:
    """A lease or a lock. Its epoch is empty if it is unknown, as when another client got it."""

    __slots__ = ("epoch", "is_given_up", "key")

    def __init__(self, key: GrantKey, epoch: str = "") -> None:
        self.key = key
        self.epoch = epoch
        self.is_given_up = False  # this client has revoked it, so its end is not a loss

    def foreign_error(self) -> ClientError:
        """Return the error for using it on another cluster: the same as if it had expired."""
        why = "was granted by another cluster, such as a store that has since restarted empty"
        if isinstance(self.key, str):
            return NotFoundError(f"the lease {why}", status=404, code="lease_not_found")
        return ConditionFailedError(f"the lock {why}", code="lock_lost")


class Grants:
    """Threads can share this, because the methods of an `OrderedDict` are atomic."""

    def __init__(self) -> None:
        self._by_key: OrderedDict[GrantKey, Grant] = OrderedDict()

    def __bool__(self) -> bool:
        return bool(self._by_key)

    def add(self, key: GrantKey, epoch: str) -> Grant:
        grant = self._by_key[key] = Grant(key, epoch)
        if len(self._by_key) > _GRANTS_MAX:
            self._by_key.popitem(last=False)
        return grant

    def find(self, key: GrantKey) -> Grant:
        """Return the latest grant of this key, or one without an epoch if another client got it."""
        return self._by_key.get(key) or Grant(key)

    @contextmanager
    def giving_back(self, grant: Grant) -> Iterator[None]:
        """Discard ``grant`` if the block releases it, or finds that it is gone."""
        try:
            yield
        except NotFoundError, ConditionFailedError:
            self.discard(grant)
            raise
        self.discard(grant)

    def discard(self, grant: Grant) -> None:
        if self._by_key.get(grant.key) is grant:
            self._by_key.pop(grant.key, None)
