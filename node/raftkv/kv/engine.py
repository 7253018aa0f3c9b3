"""The interface of the ordered storage engine under the state machine.

`LmdbEngine` (production) and `MemoryEngine` (simulation) implement it, and a Hypothesis test checks
that they behave alike. Keys are 1 to 511 bytes (LMDB's limit) and sort bytewise. An engine knows
nothing about commands or revisions; `raftkv.kv.records` defines what its bytes mean.

Calls are synchronous and short, because entries are applied on the event loop in slices of about
two milliseconds. In a separate thread, each call would wait longer for the GIL than it takes to
run.

An engine never syncs. The write-ahead log is the source of truth, and the engine's content is
discarded after a power loss. It commits periodically, and only whole writes, so after a process
crash it holds the state as of some earlier entry. An `EngineError` during apply stops the node,
which would otherwise diverge from its peers.
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from enum import IntEnum
from typing import BinaryIO, Final, Protocol

KEY_BYTES_MAX: Final = 511  # LMDB's limit, which also applies to client keys

Pair = tuple[bytes, bytes]


class Table(IntEnum):
    """The tables that store one value per key.

    There is also the *history*, which stores many sorted fixed-size values per key. It has its own
    methods, because a 511-byte key leaves no space to append a revision.
    """

    META = 0  # applied index, revision, chain hash, counts; chain hashes of earlier indexes
    CUR = 1  # key -> position of its latest record, and metadata
    REV = 2  # revision (8 bytes) + sub-revision (2 bytes) -> key, metadata, value
    LEASE = 3  # id -> ttl, expiry, key count, lock
    ATTACHED = 4  # lease id + the key's position in REV -> key
    DEADLINE = 5  # expiry in log time + lease id -> nothing
    LOCK = 6  # name -> token, owner, queue
    ONCE = 7  # idempotency key -> expiry, fingerprint, outcome
    ONCE_END = 8  # expiry in log time + idempotency key -> nothing


class StoreError(Exception):
    """The state machine has failed. The node must stop, or it would diverge."""


class EngineError(StoreError):
    """The engine has failed, for a reason unrelated to the command being applied."""


class EngineReader(Protocol):
    """A view of everything written so far, committed or not."""

    def get(self, table: Table, key: bytes) -> bytes | None: ...

    def scan(
        self, table: Table, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[Pair]:
        """Iterate over the pairs in [``start``, ``end``), ascending unless ``reverse``.

        An empty ``start`` and an ``end`` of None are unbounded. The next write invalidates the
        iterator.
        """
        ...

    def hist_floor(self, key: bytes, value: bytes) -> bytes | None:
        """Return the greatest value in the history of ``key`` that is <= ``value``, or None."""
        ...

    def hist_keys(
        self, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[bytes]:
        """Iterate over the keys that have a history, with the same bounds as `scan`."""
        ...


class EngineWriter(EngineReader, Protocol):
    """A writer that reads its own writes."""

    def put(self, table: Table, key: bytes, value: bytes) -> None: ...

    def putmulti(self, table: Table, pairs: Sequence[Pair]) -> None:
        """Store all pairs in one call. This is fastest when they are sorted."""
        ...

    def append(self, table: Table, pairs: Sequence[Pair]) -> None:
        """Store pairs whose keys ascend and are greater than every key in ``table``.

        Unlike `putmulti`, this fills pages completely. Raise `EngineError` if a key is out of
        order.
        """
        ...

    def delete(self, table: Table, key: bytes) -> bool:
        """Remove ``key``, and return whether it existed."""
        ...

    def hist_add(self, pairs: Sequence[Pair]) -> None:
        """Add a 10-byte value to the history of each key. Duplicates are ignored."""
        ...

    def hist_delete(self, key: bytes, value: bytes) -> bool:
        """Remove one value from the history of ``key``, and return whether it existed."""
        ...


class EngineCopy(Protocol):
    """A point-in-time view for a snapshot, pinned by `Engine.start_copy`.

    This is the only view that may outlive a slice. Its pages are not reused until it is closed, so
    the engine grows with concurrent writes. It stays valid even if the engine is closed or
    replaced.
    """

    def write_to(self, file: BinaryIO) -> None:
        """Write the state at the current position of ``file``. Call it once, from any thread.

        This blocks for a long time. A file that has a descriptor must be unbuffered, because the
        engine writes to the descriptor directly.

        Raises:
            OSError: The file cannot be written.
            EngineError: The state cannot be read.
        """
        ...

    def close(self) -> None:
        """Release the state. Call this from the engine's thread, and not during `write_to`."""
        ...


class Engine(Protocol):
    """An open store. After an `EngineError` it may only be closed."""

    def write(self) -> AbstractContextManager[EngineWriter]:
        """Open an atomic write, which is committed when it ends or with a later write.

        No other writer or reader may be open. An exception inside the block rolls the engine back
        to its last commit, and so does an `EngineError` on exit.
        """
        ...

    def read(self) -> AbstractContextManager[EngineReader]:
        """Open a view of everything written. It must not outlive one slice."""
        ...

    def start_copy(self) -> EngineCopy:
        """Commit and pin the state, to be copied while writes continue.

        The caller must limit the number of open copies.
        """
        ...

    def size_bytes(self) -> int:
        """Return the bytes of storage in use."""
        ...

    def close(self) -> None:
        """Close the store. Committed data remains for the next process."""
        ...
