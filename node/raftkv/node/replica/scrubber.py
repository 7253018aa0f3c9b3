"""The background scrub, which finds damage in records and snapshots that are rarely read."""

from collections.abc import Callable, Iterable
from copy import copy
from functools import partial
from typing import Final, override

from raftkv.kv.budget import Budget
from raftkv.kv.engine import EngineReader
from raftkv.kv.prefetch import Fetch, Residency, Urgency
from raftkv.kv.scrub import Scrub
from raftkv.kv.slice import CHUNK_KEYS, FIRST_CHUNK_KEYS
from raftkv.kv.store import Store
from raftkv.node.core import Core
from raftkv.node.events import Tick
from raftkv.node.part import Part
from raftkv.node.replica.prefetches import Prefetches

# A step verifies one chunk: 2,500 records a second, or 160 if each may need a disk read.
_STEP_SECONDS: Final = 0.1
_PAUSE_SECONDS: Final = 30.0  # between two passes
_SNAPSHOT_SECONDS: Final = 3600.0


class Scrubber(Part):
    """Paces the scrub by counting ticks. A damaged record raises `DamagedError`."""

    def __init__(
        self, tick_seconds: float, verify_snapshot: Callable[[], None], prefetches: Prefetches
    ) -> None:
        self._prefetches = prefetches
        self._is_prefetching = False
        self._is_prefetched = False  # whether the next step finds its pages in memory
        self._tick_seconds = tick_seconds
        self._verify_snapshot = verify_snapshot
        self._scrub = Scrub()
        self._step_in_seconds = 0.0
        self._snapshot_in_seconds = _PAUSE_SECONDS

    @override
    def on_tick(self, core: Core, tick: Tick, now: float) -> None:
        self._step_in_seconds -= tick.count * self._tick_seconds
        if self._step_in_seconds <= 0 and not self._is_prefetching:
            if self._is_prefetched:
                self._step(core.store, FIRST_CHUNK_KEYS)
            elif self._prefetches.residency is Residency.WARM:
                self._step(core.store, CHUNK_KEYS)
            else:
                self._is_prefetching = True
                fetch = partial(_step_ahead, copy(self._scrub))
                self._prefetches.start(fetch, Urgency.SCRUB, self._on_prefetched)
        self._snapshot_in_seconds -= tick.count * self._tick_seconds
        if self._snapshot_in_seconds <= 0:
            self._snapshot_in_seconds = _SNAPSHOT_SECONDS
            self._verify_snapshot()

    def _on_prefetched(self) -> None:
        self._is_prefetching, self._is_prefetched = False, True

    def _step(self, store: Store, records_max: int) -> None:
        self._step_in_seconds, self._is_prefetched = _STEP_SECONDS, False
        with store.engine.budget, store.engine.read() as reader:
            if self._scrub.step(reader, records_max, store.engine.budget):
                self._scrub, self._step_in_seconds = Scrub(), _PAUSE_SECONDS


def _step_ahead(scrub: Scrub, reader: EngineReader) -> Iterable[Fetch]:
    scrub.step(reader, FIRST_CHUNK_KEYS + 1, Budget())  # a step ends by looking at the next record
    return ()
