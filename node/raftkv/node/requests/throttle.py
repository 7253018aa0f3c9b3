"""Decides which held writes may be proposed or forwarded now, so that renewals are never late.

Nothing overtakes an entry in the log, or a write on its way to the leader. So only as many bytes
are in flight as the cluster completes in a short time (`raftkv.node.window`), and the others stay
held. Renewals, small writes and large writes each have that allowance, and wait only for their own
kind.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from enum import IntEnum, auto
from typing import Final

from raftkv.kv.commands import is_renewal
from raftkv.node.requests.pending import PendingWrite, PendingWrites
from raftkv.node.window import WINDOW_BYTES_MIN, Window
from raftkv.raft.messages import Term

_QUEUE_SECONDS: Final = 0.25  # far below the shortest useful TTL


class Kind(IntEnum):
    RENEWAL = auto()
    SMALL = auto()
    LARGE = auto()


def kind_of(command: bytes) -> Kind:
    if len(command) > WINDOW_BYTES_MIN // 8:
        return Kind.LARGE
    return Kind.RENEWAL if is_renewal(command) else Kind.SMALL


class Throttle:
    """The writes in flight to the leader of one term, or from it to a majority."""

    def __init__(self, pending: PendingWrites, term: Term = 0) -> None:
        self.term = term
        #: Whether the last batch has left writes behind for lack of allowance.
        self.is_holding = False
        self._pending = pending
        self._window = Window(_QUEUE_SECONDS)
        self._timed: PendingWrite | None = None
        # An earlier leader may never respond, so what was sent to it does not count.
        self._in_flight: dict[int, PendingWrite] = {}  # by `id`
        self._bytes = 0

    def take_batch(self, commands_max: int, bytes_max: int) -> list[PendingWrite]:
        """Remove the next batch from the held writes. It is empty if all of them must wait."""
        self.is_holding = False
        if self._bytes + self._pending.held_bytes > self._window.limit_bytes:
            count = self._pending.move_to_front(self._allowance())
            self.is_holding = count < self._pending.held_count
            commands_max = min(commands_max, count)
        return self._pending.take_batch(commands_max, bytes_max)

    def _allowance(self) -> Callable[[PendingWrite], bool]:
        used, limit_bytes = Counter[Kind](), self._window.limit_bytes
        for write in self._in_flight.values():
            used[kind_of(write.command)] += len(write.command)
        full: set[Kind] = set()

        def fits(write: PendingWrite) -> bool:
            kind, size = kind_of(write.command), len(write.command)
            if kind in full or (used[kind] and used[kind] + size // 2 > limit_bytes):
                full.add(kind)
                return False
            used[kind] += size
            return True

        return fits

    def sent(self, batch: list[PendingWrite], now: float) -> None:
        for write in batch:
            self._in_flight[id(write)] = write
            self._bytes += len(write.command)
        if self._timed is None and batch:
            self._timed = batch[-1]
            is_alone = self._bytes - len(self._timed.command) < WINDOW_BYTES_MIN
            self._window.start_timing(self._bytes, now, is_alone=is_alone)

    def finished(self, writes: Iterable[PendingWrite], now: float) -> None:
        """Record that these writes are no longer in flight, whatever their outcome."""
        for write in writes:
            if self._in_flight.pop(id(write), None) is not None:
                self._bytes -= len(write.command)
            if write is self._timed:
                self._timed = None
                self._window.delivered(now)
