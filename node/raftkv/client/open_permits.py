"""Remembers which permit each open block of a semaphore holds.

Python does not say which `__enter__` an `__exit__` belongs to, and the blocks of a shared object
end in any order. A ``with`` statement calls both from one frame, even if its generator has moved to
another thread meanwhile. Other callers, such as an `ExitStack`, are recognized by task and thread.
"""

import logging
import threading
from collections.abc import Callable
from typing import Final, Generic, NamedTuple, Protocol, TypeVar

from raftkv.client.deadlocks import CallSite

_log: Final = logging.getLogger("raftkv.client")


class _Permit(Protocol):
    def locked(self) -> bool: ...


class _Semaphore(Protocol):
    name: str
    limit: int


class _Block(NamedTuple):
    semaphore: _Semaphore
    site: CallSite
    thread: int
    runner: object


Permit = TypeVar("Permit", bound=_Permit)


class OpenPermits(Generic[Permit]):
    """The permits of this process. Any thread can use it."""

    def __init__(self, current_runner: Callable[[], object]) -> None:
        """``current_runner`` identifies what a wait suspends: a task, or a whole thread."""
        self._current_runner = current_runner
        self._blocks: dict[Permit, _Block] = {}  # oldest first

    def add(self, permit: Permit, semaphore: _Semaphore, site: CallSite) -> None:
        self._blocks[permit] = _Block(
            semaphore, site, threading.get_ident(), self._current_runner()
        )

    def pop(self, semaphore: _Semaphore, site: CallSite) -> Permit:
        """Remove and return the permit of the block that ``site`` is leaving."""
        blocks = {
            p: block for p, block in self._blocks.copy().items() if block.semaphore is semaphore
        }
        caller = (threading.get_ident(), site.task)
        own = [p for p, block in blocks.items() if block.site.frame is site.frame] or [
            p for p, block in blocks.items() if (block.thread, block.site.task) == caller
        ]
        if not own and len(blocks) != 1:
            raise RuntimeError(
                f"this task or thread holds no permit of the semaphore {semaphore.name!r}. To leave"
                " a block elsewhere, give it a semaphore object of its own"
            )
        permit = (own or list(blocks))[-1]
        del self._blocks[permit]
        return permit

    def warn_of_deadlock(self, semaphore: _Semaphore) -> None:
        """Warn if the caller is about to wait for permits that it holds itself."""
        key = (semaphore.name, self._current_runner())
        blocks = self._blocks.copy().items()
        held = sum((each.semaphore.name, each.runner) == key and p.locked() for p, each in blocks)
        if held >= semaphore.limit:
            _log.warning(
                "this task or thread already holds all permits of the semaphore %r, so waiting for"
                " another is a deadlock unless it has handed one over",
                semaphore.name,
            )
