"""Virtual time: a clock, a queue of scheduled actions, and a single source of randomness.

Everything in a simulated run is a scheduled action. Actions with equal times run in the order they
were scheduled, so a run depends only on its seed, not on the machine or the hash seed.
"""

import hashlib
import heapq
from collections.abc import Callable
from random import Random


class World:
    """The clock, random generator and trace of one run."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.rng = Random(seed)
        self.now = 0.0  # seconds
        self.events = 0
        self._agenda: list[tuple[float, int, Callable[[], None]]] = []
        self._scheduled = 0
        self._digest = hashlib.blake2b(digest_size=16)
        # The end of the trace, shown on failure.
        self.recent: list[str] = []

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        """Schedule ``action`` to run after ``seconds``."""
        self._scheduled += 1
        heapq.heappush(self._agenda, (self.now + seconds, self._scheduled, action))

    def step(self) -> bool:
        """Run the next action. Return False if there is none."""
        if not self._agenda:
            return False
        self.now, _, action = heapq.heappop(self._agenda)
        self.events += 1
        action()
        return True

    def run_until(self, time: float) -> None:
        """Run all actions before ``time``, and the first one at or after it."""
        agenda, pop = self._agenda, heapq.heappop
        while self.now < time and agenda:
            self.now, _, action = pop(agenda)
            self.events += 1
            action()

    def trace(self, line: str) -> None:
        """Add a line to the trace. Two runs of one seed have identical traces."""
        stamped = f"{self.now:12.6f} {line}"
        self._digest.update(stamped.encode())
        self.recent.append(stamped)
        if len(self.recent) > 400:
            del self.recent[:200]

    def digest(self) -> str:
        """Return a fingerprint of the whole trace so far."""
        return self._digest.hexdigest()

    def chance(self, probability: float) -> bool:
        """Return True with the given probability."""
        return self.rng.random() < probability
