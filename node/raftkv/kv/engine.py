"""The interface of the ordered storage engine under the state machine.

`LmdbEngine` (production) and `MemoryEngine` (simulation) implement it, and a Hypothesis test checks
that they behave alike. Keys are not empty, may have any length, and sort bytewise. An engine knows
nothing about commands or revisions; `raftkv.kv.records` defines what its bytes mean.

Calls are synchronous and short, because entries are applied on the event loop in slices of a few
milliseconds. In a separate thread, each call would wait longer for the GIL than it takes to run.

An engine syncs only when it is closed. The write-ahead log is the source of truth, and the engine's
content is discarded after a power loss. It commits periodically, and only whole writes, so after a
process crash it holds the state after some earlier slice, which may end inside a paused entry. An
`EngineError` during apply stops the node, which would otherwise diverge from its peers.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager
from enum import IntEnum
from typing import BinaryIO, Final, NamedTuple, Protocol

from raftkv.kv.budget import Budget

KEY_BYTES_MAX: Final = 8192  # the limit on clients' keys
APPENDED_KEY_BYTES_MAX: Final = 510

Pair = tuple[bytes, bytes]
#: Yields an offset and a size, and is resumed with those bytes of a copy (fewer at its end).
CopyReads = Generator[tuple[int, int], bytes]


class Table(IntEnum):
    """The tables, each a sorted map. Their names and numbers are stored, and must not change."""

    META = 0  # applied index, revision, chain hash, counts; chain hashes of earlier indexes
    CUR = 1  # key -> position of its latest record, and metadata
    REV = 2  # position (revision + sub-revision) -> key, metadata, value
    LEASE = 3  # id -> ttl, expiry, key count, lock
    ATTACHED = 4  # lease id + the key's position in REV -> key
    DEADLINE = 5  # expiry in log time + lease id -> nothing
    LOCK = 6  # name -> token, owner, queue
    ONCE = 7  # idempotency key or slot -> expiry, fingerprint, outcome
    ONCE_END = 8  # expiry in log time + idempotency key -> nothing
    REPLACED = 9  # key + position of the write that replaced it -> its former record in CUR
    DELETED = 10  # key + position of the deletion -> its former record in CUR
    UNDO = 11  # sequence number -> what a flush overwrote; empty between commands
    # 12 is taken by `raftkv.lmdb_store.tables`.


class StoreError(Exception):
    """The state machine has failed. The node must stop, or it would diverge."""


class EngineError(StoreError):
    """The engine has failed, for a reason unrelated to the command being applied."""


class DamagedError(EngineError):
    """A stored record does not match its checksum. The store must be rebuilt."""


class Chunk(NamedTuple):
    """The first pairs of a range, as two lists."""

    keys: list[bytes]
    values: list[bytes]
    # The ``start`` of the rest of the range (its ``end`` in reverse), or None if nothing is left.
    resume: bytes | None


class Lookup(Protocol):
    def get(self, table: Table, key: bytes) -> bytes | None: ...


class EngineReader(Lookup, Protocol):
    """A view of everything written so far, committed or not. Reads may raise `DamagedError`."""

    def scan(
        self, table: Table, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[Pair]:
        """Iterate over the pairs in [``start``, ``end``), ascending unless ``reverse``.

        An empty ``start`` and an ``end`` of None are unbounded. The next write invalidates the
        iterator.
        """

    def chunk(
        self, table: Table, start: bytes, end: bytes | None, limit: int, *, reverse: bool = False
    ) -> Chunk:
        """Return up to ``limit`` pairs, faster than `scan`. Use it only if the values are small.

        The chunk is shorter if the budget is overdrawn, but it is empty only if the range is.
        """

    def skim(
        self, table: Table, start: bytes, end: bytes | None, limit: int
    ) -> tuple[list[bytes], bytes | None]:
        """Like `chunk`, for counting: without keys, and with values that are not verified.

        The values may have trailing bytes.
        """


class EngineWriter(EngineReader, Protocol):
    """A writer that reads its own writes."""

    def put(self, table: Table, key: bytes, value: bytes) -> None: ...

    def putmulti(self, table: Table, pairs: Sequence[Pair]) -> None:
        """Store pairs with distinct keys in one call."""

    def append(self, table: Table, pairs: Sequence[Pair]) -> None:
        """Store pairs whose keys ascend, and are greater than every key in ``table``.

        Unlike `putmulti`, this fills pages completely. Raise `EngineError` if a key is out of order
        or longer than `APPENDED_KEY_BYTES_MAX`.
        """

    def delete(self, table: Table, keys: Sequence[bytes]) -> None:
        """Remove the ``keys`` that exist."""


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

    def verify(self, size_bytes: int) -> CopyReads:
        """Verify the records in the ``size_bytes`` that were written, or raise `DamagedError`.

        This reads only the file, so close the copy first.
        """

    def close(self) -> None:
        """Release the state. Call this from the engine's thread, and not during `write_to`."""


class Engine(Protocol):
    """An open store. After an `EngineError` it may only be closed."""

    budget: Budget

    def write(self) -> AbstractContextManager[EngineWriter]:
        """Open an atomic write, which is committed when it ends or with a later write.

        No other writer or reader may be open. An exception inside the block rolls the engine back
        to its last commit, and so does an `EngineError` on exit.
        """

    def read(self) -> AbstractContextManager[EngineReader]:
        """Open a view of everything written. It must not outlive one slice."""

    def start_copy(self) -> EngineCopy:
        """Commit and pin the state, to be copied while writes continue.

        The caller must limit the number of open copies.
        """

    def size_bytes(self) -> int:
        """Return the size of the engine's file, which never shrinks."""

    def used_bytes(self) -> int:
        """Return the bytes of the pages that hold records, which is about the size of a copy."""

    def long_key_pages(self) -> int:
        """Return the pages over which the further parts of long keys are scattered."""

    def close(self) -> None:
        """Close the store. Committed data remains for the next process."""


def end_of_prefix(prefix: bytes) -> bytes | None:
    """Return the first key after all keys that start with ``prefix``, or None if there is none."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes((stripped[-1] + 1,)) if stripped else None


def chunk_of(
    pairs: Iterator[Pair], limit: int, *, reverse: bool, is_late: Callable[[], bool] = bool
) -> Chunk:
    """Implement `EngineReader.chunk` with a scan."""
    keys: list[bytes] = []
    values: list[bytes] = []
    for key, value in pairs:
        if len(keys) >= limit or (keys and is_late()):
            return Chunk(keys, values, keys[-1] if reverse else key)
        keys.append(key)
        values.append(value)
    return Chunk(keys, values, None)
