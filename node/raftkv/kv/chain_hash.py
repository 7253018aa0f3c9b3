"""The chain hash, which covers every applied entry with its outcomes and its effects.

Replicas at the same index must have the same hash, whatever their version, and however they split
the work into slices and steps. See docs/state-machine.md for the formula.
"""

import struct
from hashlib import blake2b
from typing import Final

from google_crc32c import extend as crc32c

from raftkv.kv.engine import Table
from raftkv.kv.records import CHAIN_HASH_BYTES
from raftkv.raft.messages import Entry

# An entry's index, term and type, and the sizes of its data and outcomes.
_LINK: Final = struct.Struct(">QQBII")
_MUTATION: Final = struct.Struct(">BHI")  # table, key length, value length (or deleted)
_DELETED: Final = 0xFFFFFFFF
_CHECKSUMS: Final = struct.Struct(">II")

Mark = tuple[int, int, int, int]


class Effects:
    """The effects of the entry that is being applied.

    Below command level 2 they are hashed in full, after the outcomes, and so must be kept until the
    entry ends. From then on they are unbounded, and are folded into two checksums as they occur.
    """

    __slots__ = ("_checksums", "is_folded", "mutations", "records")

    def __init__(self) -> None:
        self.is_folded = False
        self.records: list[bytes] = []  # the key and value of each new record of REV
        self.mutations: list[bytes] = []  # all other changes
        self._checksums = (0, 0)

    def note(self, table: Table, key: bytes, value: bytes | None) -> None:
        """Add a change other than a new record of REV."""
        size = _DELETED if value is None else len(value)
        self.mutations.append(_MUTATION.pack(table, len(key), size) + key + (value or b""))

    def fold(self) -> None:
        """Free the effects so far, if the command level allows it."""
        if self.is_folded:
            of_records, of_mutations = self._checksums
            self._checksums = (
                crc32c(of_records, b"".join(self.records)),
                crc32c(of_mutations, b"".join(self.mutations)),
            )
            self.records.clear()
            self.mutations.clear()

    def mark(self) -> Mark:
        """Return a point to `rewind` to."""
        self.fold()
        return len(self.records), len(self.mutations), *self._checksums

    def rewind(self, mark: Mark) -> None:
        del self.records[mark[0] :], self.mutations[mark[1] :]
        self._checksums = mark[2:]

    def link(self, chain_hash: bytes, entry: Entry, outcomes: bytes) -> bytes:
        """Return the chain hash after ``entry``, and start over for the next one."""
        header = _LINK.pack(entry.index, entry.term, entry.type, len(entry.data), len(outcomes))
        if self.is_folded:
            self.fold()
            self.records.append(_CHECKSUMS.pack(*self._checksums))
            self._checksums = (0, 0)
        data = b"".join((chain_hash, header, entry.data, outcomes, *self.records, *self.mutations))
        self.records.clear()
        self.mutations.clear()
        return blake2b(data, digest_size=CHAIN_HASH_BYTES).digest()
