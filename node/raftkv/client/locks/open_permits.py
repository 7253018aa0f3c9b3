"""Remembers which permit each open block of a semaphore holds.

The blocks of a shared object end in any order and in any thread, and `__exit__` gets no argument
that identifies one. But a ``with`` statement or an `ExitStack` loads `__exit__` just before it
calls `__enter__`, and keeps what it has loaded. So each load returns a method with a new ticket,
and the next `__enter__` files its permit under that ticket.

A wrapper that calls both methods itself has no ticket. It gets the block that was entered from the
nearest function that is still running, which is the one with the wrapper's own ``with`` statement.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from functools import wraps
from types import FrameType, MethodType
from typing import Concatenate, Final, NamedTuple, Protocol

from raftkv.client.locks.deadlocks import CallSite

_log: Final = logging.getLogger("raftkv.client")
_loaded_ticket: Final[ContextVar[object]] = ContextVar("raftkv_ticket", default=None)


class _Permit(Protocol):
    def locked(self) -> bool: ...


class _Semaphore(Protocol):
    name: str
    limit: int


class _Block(NamedTuple):
    semaphore: _Semaphore
    ticket: object
    site: CallSite
    frames: frozenset[FrameType]
    loop: object  # the running one, if the semaphore blocks it while it waits


class _TicketDescriptor(NamedTuple):
    method: Callable[..., object]

    def __get__(self, instance: object, _owner: type | None = None) -> Callable[..., object]:
        _loaded_ticket.set(ticket := object())

        @wraps(self.method)
        def call(semaphore: object, /, *args: object) -> object:
            return self.method(semaphore, ticket, *args)

        return call if instance is None else MethodType(call, instance)


def with_ticket[Owner, **Arguments, Result](
    method: Callable[Concatenate[Owner, object, Arguments], Result],
) -> Callable[Concatenate[Owner, Arguments], Result]:
    """Decorate an `__exit__` so that it gets the ticket as its first argument."""
    return _TicketDescriptor(method)  # type: ignore[return-value]


class OpenPermits[Permit: _Permit]:
    """The permits of this process. Any thread can use it."""

    def __init__(self, *, is_blocking: bool) -> None:
        self._is_blocking = is_blocking
        self._blocks: dict[Permit, _Block] = {}  # oldest first

    def start(self, semaphore: _Semaphore, site: CallSite, wait_seconds: float | None) -> _Block:
        """Describe a block before its wait, and warn if that wait cannot succeed."""
        loop = asyncio._get_running_loop() if self._is_blocking else None  # noqa: SLF001
        block = _Block(semaphore, _loaded_ticket.get(), site, frozenset(_frames(site)), loop)
        _loaded_ticket.set(None)
        waiting_for_us = [
            permit
            for permit, other in self._blocks.copy().items()
            if other.semaphore.name == semaphore.name
            and (other.site.is_waiting_for_us or (loop is not None and other.loop is loop))
            and permit.locked()
        ]
        if wait_seconds != 0 and len(waiting_for_us) >= semaphore.limit:
            _log.warning(
                "waiting for the semaphore %r is a deadlock: this task or thread holds all permits",
                semaphore.name,
            )
        return block

    def add(self, block: _Block, permit: Permit) -> None:
        self._blocks[permit] = block

    def pop(self, semaphore: _Semaphore, ticket: object, site: CallSite) -> Permit:
        """Remove and return the permit of the block that ``site`` is leaving."""
        blocks = [each for each in self._blocks.copy().items() if each[1].semaphore is semaphore]
        own = [permit for permit, block in blocks if block.ticket is ticket]
        for frame in _frames(site):
            own = own or [permit for permit, block in blocks if frame in block.frames]
        if not own and len(blocks) != 1:
            raise RuntimeError(
                f"it is unknown which permit of the semaphore {semaphore.name!r} to release: use a"
                " with statement, an ExitStack, or one semaphore object for each block"
            )
        permit = own[-1] if own else blocks[0][0]
        del self._blocks[permit]
        return permit


def _frames(site: CallSite) -> Iterator[FrameType]:
    frame = site.frame
    while frame is not None:
        yield frame
        frame = frame.f_back
