"""Gives the store's free pages back to the volume, by rewriting the store (`raftkv.kv.rewrite`).

    prepare the directory -> copy in steps -> switch engines -> remove the old file

The first and the last stage wait for the disk, so they run in the bulk queue.
`raftkv.node.space.housekeeping` decides when to start.
"""

from collections.abc import Callable

from raftkv.kv.environment import EngineFactory
from raftkv.kv.rewrite import Rewrite
from raftkv.kv.store import Store
from raftkv.node.replica.disk_tasks import DiskTasks


class Reclaiming:
    """At most one rewrite of this node's store."""

    def __init__(self, disk: DiskTasks, engines: EngineFactory) -> None:
        self.is_running = False
        self.count = 0  # completed since the process started
        self._disk = disk
        self._engines = engines
        self._is_canceled = False
        self._done: Callable[[bool], None] = lambda _: None

    def start(self, store: Store, done: Callable[[bool], None]) -> None:
        """Start a rewrite. ``done`` receives True if it was completed."""

        def prepared() -> None:
            if self._is_canceled:
                # The directory is left to the snapshot that is being installed in it.
                self._end(is_complete=False)
            else:
                store.rewrite = Rewrite(store.engine, self._engines.open_rewrite())

        self.is_running, self._is_canceled, self._done = True, False, done
        self._disk.run_in_bulk(self._engines.prepare_rewrite, prepared)

    def step(self, store: Store) -> None:
        """Copy the next records, or switch to the new engine if none are left."""
        assert store.rewrite is not None
        if not store.rewrite.is_complete:
            store.rewrite.step()
        elif not store.is_paused:
            store.rewrite, store.engine = None, self._engines.finish_rewrite()
            self._clean_up(is_complete=True)

    def cancel(self, store: Store) -> None:
        """Abandon the rewrite, if any. Later tasks in the bulk queue may use its directory."""
        self._is_canceled = True
        if store.rewrite is not None:
            store.rewrite = None
            self._engines.abort_rewrite()
            self._clean_up(is_complete=False)

    def _clean_up(self, *, is_complete: bool) -> None:
        self._disk.run_in_bulk(
            self._engines.clean_up_rewrite, lambda: self._end(is_complete=is_complete)
        )

    def _end(self, *, is_complete: bool) -> None:
        self.is_running = False
        self.count += is_complete
        self._done(is_complete)
