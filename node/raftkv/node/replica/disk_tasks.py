"""Drives disk tasks (`raftkv.storage.disk`): each step becomes an effect, each result an event.

A failed operation is thrown into its task. Whatever the task then raises propagates to the caller
of `complete`, unless the task was started with a handler for refusals.

A node must survive the deletion of its data directory, because its process may have the last copy
of the data. So a task that misses a file is abandoned. From then on, so is any task that needs a
name, because the path may lead to another directory by now.
"""

import errno
from collections import deque
from collections.abc import Callable
from typing import Any, override

import msgspec

from raftkv.node.core import Core
from raftkv.node.events import DiskDone, SubmitDisk
from raftkv.node.part import Part
from raftkv.raft import Quarantine
from raftkv.storage.disk import NAMELESS, DiskError, DiskQueue, DiskResult, DiskTask, Run
from raftkv.storage.errors import SnapshotMissingError, SnapshotRefusedError, StorageError
from raftkv.storage.recovery import Recovered

# Errors that the node may survive. A `DiskError` is fatal, unless a file is missing.
Refusal = SnapshotRefusedError | StorageError


class _Running(msgspec.Struct):
    task: DiskTask[Any]
    done: Callable[[Any], None]
    queue: DiskQueue
    refused: Callable[[Refusal], None] | None


class DiskTasks(Part):
    """The running tasks, keyed by the submission that each is waiting for."""

    def __init__(self, submit: Callable[[SubmitDisk], None]) -> None:
        self._submit = submit
        self._running: dict[int, _Running] = {}
        self._last_submission = 0
        self._core: Core | None = None
        self.is_deleted = False

    def __len__(self) -> int:
        return len(self._running)

    @override
    def is_idle(self, core: Core) -> bool:
        return not self._running

    @override
    def on_recovered(self, core: Core, recovered: Recovered) -> None:
        self._core = core

    def on_deleted(self, core: Core, *_: object) -> None:
        """Stop using the data directory, and stop promising that anything is in it."""
        self.is_deleted = True
        core.raft.enter_quarantine(Quarantine.DELETED)

    def start[T](
        self,
        task: DiskTask[T],
        done: Callable[[T], None] = lambda _: None,
        *,
        queue: DiskQueue = DiskQueue.BULK,
        refused: Callable[[Refusal], None] | None = None,
    ) -> None:
        """Run ``task`` up to its first operation, and call ``done`` with its result when it ends.

        If it raises a `Refusal`, call ``refused`` instead, if given. Any other exception propagates
        from `start` or `complete`.
        """
        self._resume(_Running(task, done, queue, refused), None)

    def run_in_bulk(
        self, function: Callable[[], None], done: Callable[[], None] = lambda: None
    ) -> None:
        """Call a ``function`` that waits for the disk in the bulk queue, and then call ``done``."""

        def task() -> DiskTask[None]:
            yield (Run(function),)

        self.start(task(), lambda _: done())

    def complete(self, event: DiskDone) -> None:
        """Resume the task that waited for this submission.

        The task's exceptions, notably `DiskError`, propagate to the caller, which stops the node.
        """
        self._resume(self._running.pop(event.submission), event.results)

    def _resume(self, running: _Running, results: list[DiskResult] | DiskError | None) -> None:
        try:
            if results is None:
                ops = next(running.task)
            elif isinstance(results, DiskError):
                ops = running.task.throw(results)
            else:
                ops = running.task.send(results)
        except StopIteration as stop:
            running.done(stop.value)
            return
        except (DiskError, SnapshotRefusedError, StorageError) as error:
            if running.refused is not None and not isinstance(error, DiskError):
                running.refused(error)
            elif self._core is not None and _misses_a_file(error):
                self.on_deleted(self._core)
                _abandon(running)
            else:
                raise
            return
        if self.is_deleted and not all(isinstance(op, NAMELESS) for op in ops):
            _abandon(running)
            return
        self._last_submission += 1
        self._running[self._last_submission] = running
        self._submit(SubmitDisk(self._last_submission, ops, running.queue))


def _abandon(running: _Running) -> None:
    """Drop a task. Its owner learns of that only if it can handle a refusal."""
    if running.refused is not None:
        running.refused(StorageError("the data directory was deleted"))


def _misses_a_file(error: Exception) -> bool:
    is_unknown_name = isinstance(error, DiskError) and error.errno == errno.ENOENT
    return is_unknown_name or isinstance(error, SnapshotMissingError)


class WalWrites:
    """Serializes the tasks on the write-ahead log.

    The core has at most one write in flight, but the node may record a snapshot at any time, so
    later tasks queue here. The running task is timed, because a leader with a stalled disk must
    transfer leadership.
    """

    def __init__(self, disk: DiskTasks, clock: Callable[[], float]) -> None:
        self._disk = disk
        self._clock = clock
        #: The tasks that are queued behind the running one.
        self.waiting: deque[tuple[Callable[[], DiskTask[Any]], Callable[[Any], None]]] = deque()
        # When the running task started, or None if the log is idle.
        self.started_at: float | None = None

    def run[T](self, make_task: Callable[[], DiskTask[T]], done: Callable[[T], None]) -> None:
        """Run a task once the log is idle. ``done`` may queue another.

        The task is created only then, because it may depend on where the log ends.
        """
        self.waiting.append((make_task, done))
        self._next()

    def _next(self) -> None:
        if self.started_at is not None or not self.waiting:
            return
        make_task, done = self.waiting.popleft()
        self.started_at = self._clock()

        def ended(result: Any) -> None:  # noqa: ANN401 - the type depends on the task
            self.started_at = None
            done(result)
            self._next()

        self._disk.start(make_task(), ended, queue=DiskQueue.WAL)
