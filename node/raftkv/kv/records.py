"""The byte layout of every record in the store's tables (see docs/state-machine.md).

All integers are big-endian, so that byte order equals numeric order. Changing a layout requires
incrementing `FORMAT`: an environment of another format is rebuilt from the snapshot and the log.

Fixed layouts use struct, which packs twice as fast as msgpack and gives each field a fixed offset.
"""

import struct
from typing import Final

import msgspec

from raftkv.kv.outcomes import Item

FORMAT: Final = 3

META_KEY: Final = b"state"
HASHES_KEY: Final = b"hashes"
#: Present once etcd's API has been enabled (`raftkv.kv.commands.EnableEtcd`).
ETCD_KEY: Final = b"etcd"
#: The users, roles and permissions of that API (`raftkv.kv.users`), if any were ever created.
USERS_KEY: Final = b"users"
#: The IDs of the members with a raised NOSPACE alarm, ascending, 8 bytes each.
ALARMS_KEY: Final = b"alarms"

CHAIN_HASH_BYTES: Final = 32

REV_KEY_BYTES: Final = 10
_REV_KEY: Final = struct.Struct(">QH")
_META: Final = struct.Struct(f">QQQQ{CHAIN_HASH_BYTES}sQQ{REV_KEY_BYTES}sQQQQ")
_CUR: Final = struct.Struct(f">{REV_KEY_BYTES}sQQQ")
_REV: Final = struct.Struct(">BQQQH")
_LEASE: Final = struct.Struct(">QQHHB")
_ONCE: Final = struct.Struct(">Q16s")
_HASH: Final = struct.Struct(f">Q{CHAIN_HASH_BYTES}s")
# Eight-byte times and ids, used in the keys of tables that are ordered by them.
_NUMBER: Final = struct.Struct(">Q")
_TWO_NUMBERS: Final = struct.Struct(">QQ")

_TOMBSTONE: Final = 0
_STORED: Final = 1


class Meta(msgspec.Struct, frozen=True, gc=False):
    """The ``state`` record in META, which summarizes the whole state machine."""

    applied_index: int = 0  # the last entry whose effects are in the tables
    revision: int = 0  # assigned to the last command that changed something
    key_count: int = 0  # keys that exist now: the entries of CUR
    # Size of REV, leases, locks and idempotency records. The quota is measured against this.
    logical_bytes: int = 0
    chain_hash: bytes = bytes(CHAIN_HASH_BYTES)  # over everything applied so far
    log_time_ms: int = 0  # advanced by entries only
    compacted_revision: int = 0  # the oldest readable revision, or 0 if never compacted
    swept: bytes = bytes(REV_KEY_BYTES)  # the sweep has processed REV up to this key
    lease_count: int = 0
    lock_count: int = 0  # locks that are held
    once_count: int = 0  # idempotency records
    once_bytes: int = 0  # their size, which is included in logical_bytes


class Current(msgspec.Struct, frozen=True, gc=False):
    """A record of CUR: the latest state of a key that exists."""

    rev_key: bytes  # its record in REV
    create_revision: int
    version: int
    lease: int

    @property
    def mod_revision(self) -> int:
        """The revision that last wrote the key."""
        return int.from_bytes(self.rev_key[:8], "big")


def rev_key(revision: int, sub_revision: int) -> bytes:
    """Return a REV key: a revision, and the position of one change within it."""
    return _REV_KEY.pack(revision, sub_revision)


def rev_key_last(revision: int) -> bytes:
    """Return the greatest possible REV key of ``revision``."""
    return _REV_KEY.pack(revision, 0xFFFF)


def revision_of(at: bytes) -> int:
    """Return the revision of a REV key."""
    return int.from_bytes(at[:8], "big")


def rev_key_before(at: bytes) -> bytes:
    """Return the greatest possible REV key below ``at``, which must not be zero."""
    return (int.from_bytes(at, "big") - 1).to_bytes(REV_KEY_BYTES, "big")


def encode_meta(meta: Meta) -> bytes:
    return _META.pack(*msgspec.structs.astuple(meta))


def decode_meta(data: bytes) -> Meta:
    return Meta(*_META.unpack(data))


def encode_current(current: Current) -> bytes:
    return _CUR.pack(current.rev_key, current.create_revision, current.version, current.lease)


def decode_current(data: bytes) -> Current:
    return Current(*_CUR.unpack(data))


def current_rev_key(data: bytes) -> bytes:
    """Extract `Current.rev_key` from an encoded CUR record. A plain read needs nothing else."""
    return data[:REV_KEY_BYTES]


def encode_stored(
    key: bytes, value: bytes, create_revision: int, version: int, lease: int
) -> bytes:
    """Encode the REV record of a write."""
    return b"".join((_REV.pack(_STORED, create_revision, version, lease, len(key)), key, value))


def encode_tombstone(key: bytes) -> bytes:
    """Encode the REV record of a deletion."""
    return _REV.pack(_TOMBSTONE, 0, 0, 0, len(key)) + key


def decode_item(rev_key: bytes, data: bytes) -> Item | None:
    """Decode a REV record into an item, or None if it is a tombstone."""
    kind, create_revision, version, lease, key_bytes = _REV.unpack_from(data)
    if kind == _TOMBSTONE:
        return None
    value_at = _REV.size + key_bytes
    return Item(
        data[_REV.size : value_at],
        data[value_at:],
        create_revision,
        int.from_bytes(rev_key[:8], "big"),
        version,
        lease,
    )


def decode_key(data: bytes) -> bytes:
    """Extract the key from any REV record."""
    return data[_REV.size : _REV.size + int.from_bytes(data[_REV.size - 2 : _REV.size], "big")]


def is_tombstone(data: bytes) -> bool:
    return data[0] == _TOMBSTONE


def decode_value(data: bytes) -> bytes:
    """Extract the value from the REV record of a write."""
    return data[_REV.size + int.from_bytes(data[_REV.size - 2 : _REV.size], "big") :]


# ---- leases, locks, idempotency records -----------------------------------------------------


class Lease(msgspec.Struct, frozen=True, gc=False):
    """A record of LEASE."""

    ttl_ms: int
    ends_at_ms: int  # in log time; the lease ends when an `Expire` is applied after that
    keys_max: int
    key_count: int = 0  # the number of its records in ATTACHED
    is_private: bool = False  # created for one key, and ends with it
    lock: bytes = b""  # the name of the lock that it holds, if any


class Waiter(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One place in the queue for a lock."""

    ticket: int  # the revision at which it was queued
    owner: bytes
    ttl_ms: int
    until_ms: int  # in log time


class Lock(msgspec.Struct, frozen=True, array_like=True):
    """A record of LOCK. Only held locks have one."""

    token: int  # the revision of the grant, and the id of its lease
    owner: bytes
    ttl_ms: int
    ticket: int = 0  # the holder's ticket, or 0 if its owner has since repeated the request
    waiters: tuple[Waiter, ...] = ()  # in queue order


class OnceRecord(msgspec.Struct, frozen=True, gc=False):
    """A record of ONCE: the outcome of a request with an idempotency key."""

    ends_at_ms: int  # in log time; it may be swept from then on
    fingerprint: bytes  # a 16-byte hash of the request
    outcome: bytes  # encoded


_LOCK_ENCODER: Final = msgspec.msgpack.Encoder()
_LOCK_DECODER: Final = msgspec.msgpack.Decoder(Lock)


def encode_lease(lease: Lease) -> bytes:
    ttl_ms, ends_at_ms = lease.ttl_ms, lease.ends_at_ms
    fixed = _LEASE.pack(ttl_ms, ends_at_ms, lease.keys_max, lease.key_count, lease.is_private)
    return fixed + lease.lock


def decode_lease(data: bytes) -> Lease:
    ttl_ms, ends_at_ms, keys_max, key_count, is_private = _LEASE.unpack_from(data)
    return Lease(ttl_ms, ends_at_ms, keys_max, key_count, bool(is_private), data[_LEASE.size :])


def encode_lock(lock: Lock) -> bytes:
    return _LOCK_ENCODER.encode(lock)


def decode_lock(data: bytes) -> Lock:
    return _LOCK_DECODER.decode(data)


def encode_once(record: OnceRecord) -> bytes:
    return _ONCE.pack(record.ends_at_ms, record.fingerprint) + record.outcome


def decode_once(data: bytes) -> OnceRecord:
    ends_at_ms, fingerprint = _ONCE.unpack_from(data)
    return OnceRecord(ends_at_ms, fingerprint, data[_ONCE.size :])


def encode_number(number: int) -> bytes:
    """Encode eight bytes: a LEASE key, or a bound in a table that is ordered by time."""
    return _NUMBER.pack(number)


def attached_range(lease: int) -> tuple[bytes, bytes | None]:
    """Return the half-open range of ATTACHED that holds the keys of a lease."""
    end = lease + 1
    return encode_number(lease), encode_number(end) if end < 1 << 64 else None


def decode_number(data: bytes) -> int:
    """Decode the number in the first eight bytes of ``data``."""
    return int.from_bytes(data[:8], "big")


def deadline_key(ends_at_ms: int, lease: int) -> bytes:
    """Return a DEADLINE key: two numbers in the format of `encode_number`."""
    return _TWO_NUMBERS.pack(ends_at_ms, lease)


def encode_hashes(hashes: tuple[tuple[int, bytes], ...]) -> bytes:
    """Encode META's record of (index, chain hash) pairs."""
    return b"".join(_HASH.pack(*pair) for pair in hashes)


def decode_hashes(data: bytes) -> tuple[tuple[int, bytes], ...]:
    return tuple(_HASH.iter_unpack(data))
