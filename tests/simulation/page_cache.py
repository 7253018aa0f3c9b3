"""A page cache that turns cold and warm at random, and the budget for applying entries."""

from functools import partial
from random import Random

from raftkv.kv.budget import Budget
from raftkv.kv.prefetch import Residency
from raftkv.kv.store import Store


def run_fetch(fetch, reader):
    """Run a fetch and all that it yields."""
    for child in list(fetch(reader)):
        run_fetch(child, reader)


class SimulatedPageCache:
    """It has its own random source, so that the other seeds do not depend on it."""

    def __init__(self, seed, *, loses_pages):
        self._rng = Random(seed)
        self._loses_pages = loses_pages
        self._residencies = {}  # by the name of the machine

    def tick(self, name, node):
        """Return the residency for a node's next tick, and give its store a budget."""
        if node.core is not None:
            node.core.store.apply = partial(self._apply, node.core.store)
        if not self._loses_pages or node.core is None:
            return Residency.WARM
        if self._rng.random() < 0.05:
            self._residencies[name] = self._rng.choice(list(Residency))
        return self._residencies.get(name, Residency.COLD)

    def _apply(self, store, entries, **options):
        """Reads keep their larger budget, because the checkers read whole ranges at once."""
        steps = store.chunk_keys
        if self._loses_pages:
            steps = min(steps, self._rng.randrange(10))
        of_reads, store.engine.budget = store.engine.budget, Budget(steps, overdraft=1)
        try:
            return Store.apply(store, entries, **options)
        finally:
            store.engine.budget = of_reads

    def prefetch_seconds(self):
        return self._rng.uniform(0.0001, 0.01)
