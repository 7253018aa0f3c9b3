"""A page cache that turns cold and warm at random, on some seeds."""

from random import Random

from raftkv.kv.engine import TimeLimit
from raftkv.kv.prefetch import Residency


def loses_pages(seed):
    """Seeds below 60 are recorded in tests, and must not change."""
    return seed > 60 and seed % 5 == 3


class RandomTimeLimit(TimeLimit):
    """Each check finds the limit exceeded with the probability ``chance``."""

    def __init__(self, rng, chance):
        self._rng, self._chance = rng, chance
        self._is_exceeded = False

    def start(self):
        self._is_exceeded = False

    def is_exceeded(self):
        self._is_exceeded = self._is_exceeded or self._rng.random() < self._chance
        return self._is_exceeded


class _WriteTimeLimit(RandomTimeLimit):
    """Limits only the writes of a memory engine, because the checkers read whole ranges at once."""

    def __init__(self, rng, engine):
        super().__init__(rng, 0.2)
        self._engine = engine

    def is_exceeded(self):
        return getattr(self._engine, "is_writing", False) and super().is_exceeded()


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
        """Return the residency for a node's next tick, and limit the time of a cold engine."""
        if not self._loses_pages or node.core is None:
            return Residency.WARM
        if self._rng.random() < 0.05:
            self._residencies[name] = self._rng.choice(list(Residency))
        engine = node.core.store.engine
        engine.time_limit = _WriteTimeLimit(self._rng, engine)
        return self._residencies.get(name, Residency.COLD)

    def prefetch_seconds(self):
        return self._rng.uniform(0.0001, 0.01)
