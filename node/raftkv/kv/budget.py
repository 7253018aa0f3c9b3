"""How long a job may hold the event loop in one turn: applying, reading, a rewrite or the scrub.

A job works in small steps, and checks the budget between them:

    is_spent       Start no further entry or query.
    is_overdrawn   Also interrupt the one that is running. This comes later, because it has a
                   price: a short page needs another request, and a crash during a paused entry
                   causes a rebuild.

The budget decides only where a turn ends and never a result, so replicas may differ in it.
"""

from math import inf
from typing import Final

#: A job is overdrawn once it has used this many budgets.
OVERDRAFT: Final = 4


class Budget:
    """Counts steps, for the simulation and offline tools. A server measures time instead.

    Each job runs in a ``with`` block, and there is no limit outside of one. The server's subclass
    is `raftkv.lmdb_store.page_cache.ClockBudget`.
    """

    def __init__(self, steps: int = 512, overdraft: int = OVERDRAFT) -> None:
        self._steps, self._overdraft = steps, overdraft
        self._taken = -inf

    def __enter__(self) -> None:
        self._taken = 0

    def __exit__(self, *_: object) -> None:
        self._taken = -inf

    def is_spent(self) -> bool:
        self._taken += 1
        return self._taken > self._steps

    def is_overdrawn(self) -> bool:
        self._taken += 1
        return self._taken > self._overdraft * self._steps

    def has_waited_for_disk(self) -> bool:
        """Return whether a recent job needed pages of the store that were not in memory."""
        return False
