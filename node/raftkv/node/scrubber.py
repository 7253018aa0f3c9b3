"""The background scrub, which finds damage in records and snapshots that are rarely read."""

from collections.abc import Callable
from typing import Final

from raftkv.kv.scrub import Scrub
from raftkv.kv.store import Store

# Up to 2,500 records or 2 MB a second. Steps are small, because each record may need a disk read.
_STEP_SECONDS: Final = 0.1
_STEP_RECORDS: Final = 256
_PAUSE_SECONDS: Final = 30.0  # between two passes
_SNAPSHOT_SECONDS: Final = 3600.0


class Scrubber:
    """Paces the scrub by counting ticks. A damaged record raises `DamagedError`."""

    def __init__(self, tick_seconds: float, verify_snapshot: Callable[[], None]) -> None:
        self._tick_seconds = tick_seconds
        self._verify_snapshot = verify_snapshot
        self._scrub = Scrub()
        self._step_in_seconds = 0.0
        self._snapshot_in_seconds = _PAUSE_SECONDS

    def tick(self, store: Store) -> None:
        self._step_in_seconds -= self._tick_seconds
        if self._step_in_seconds <= 0:
            self._step_in_seconds = _STEP_SECONDS
            with store.engine.read() as reader:
                if self._scrub.step(reader, _STEP_RECORDS):
                    self._scrub, self._step_in_seconds = Scrub(), _PAUSE_SECONDS
        self._snapshot_in_seconds -= self._tick_seconds
        if self._snapshot_in_seconds <= 0:
            self._snapshot_in_seconds = _SNAPSHOT_SECONDS
            self._verify_snapshot()
