"""The client's side of exactly-once writes: the keys that `raftkv.kv.slots` explains.

A write takes a free slot, and gives it back when it ends. The cluster keeps one record per slot, so
a program that writes one key after another costs it one record, however fast it writes.
"""

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

# A session lasts ten minutes. No write starts in its second half, which is left for retries.
_SESSION_USE_SECONDS: Final = 300.0
_SLOT_BYTES: Final = 8
_NONCE_BYTES: Final = 12


class _Session(NamedTuple):
    name: str
    usable_until: float
    free_slots: deque[tuple[str, int]]  # each with the sequence number of its last write


class Slot(NamedTuple):
    """A slot while it carries a write."""

    session: _Session | None
    name: str
    sequence: int
    key: str  # the write's Idempotency-Key


class Slots:
    """The slots of one client. Threads can share them, because a deque's methods are atomic."""

    def __init__(self, random_bytes: Callable[[int], bytes]) -> None:
        """``random_bytes`` must differ in a clone of this process, so it cannot be buffered."""
        self._random_bytes = random_bytes
        self._session: _Session | None = None

    def take(self, now: float) -> Slot:
        """Return a slot for a new write. Without a session, its key asks the cluster for one."""
        session, nonce = self._session, self._random_bytes(_NONCE_BYTES).hex()
        if session is None or now >= session.usable_until:
            return Slot(None, "", 0, f"raftkv:{0:020}:{0:016}:{0:08}:{nonce}")
        try:
            name, sequence = session.free_slots.pop()
        except IndexError:
            name, sequence = self._random_bytes(_SLOT_BYTES).hex(), 0
        sequence += 1
        return Slot(session, name, sequence, f"raftkv:{session.name}:{name}:{sequence:08x}:{nonce}")

    def give_back(self, slot: Slot) -> None:
        """Free the slot, even if the outcome is unknown: the next write makes this one stale."""
        if slot.session is not None:
            slot.session.free_slots.append((slot.name, slot.sequence))

    def refused(self, slot: Slot, offered: str, now: float) -> None:
        """Move to the session that came with a refusal, unless another write has just done so."""
        current = self._session
        if current is None or current is slot.session or now >= current.usable_until:
            self._session = _Session(offered, now + _SESSION_USE_SECONDS, deque())
