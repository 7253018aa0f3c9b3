"""The byte layout of every record in the store's tables (see docs/internals/state-machine.md).

All integers are big-endian, so that byte order equals numeric order. Changing a layout requires
incrementing `FORMAT`: an environment of another format is rebuilt from the snapshot and the log.

Fixed layouts use struct, which packs twice as fast as msgpack and gives each field a fixed offset.
"""

import struct
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from raftkv.kv.outcomes import Item

FORMAT: Final = 4
#: An earlier format, which is only read (`raftkv.lmdb_store.compat.format3`).
OLD_FORMAT: Final = 3

META_KEY: Final = b"state"
HASHES_KEY: Final = b"hashes"
#: Present once etcd's API has been enabled (`raftkv.kv.commands.EnableEtcd`).
ETCD_KEY: Final = b"etcd"
#: The users, roles and permissions of that API (`raftkv.kv.users`), if any were ever created.
USERS_KEY: Final = b"users"
#: The IDs of the members with a raised NOSPACE alarm, ascending, 8 bytes each.
ALARMS_KEY: Final = b"alarms"
#: The command level (`raftkv.kv.commands.RaiseLevel`) as one byte, if it was ever raised.
LEVEL_KEY: Final = b"level"
#: Present after a migration from etcd (`raftkv.kv.history.skipped_revisions`).
SKIPPED_KEY: Final = b"skipped"
#: Present while an entry is only partly applied, so that the tables hold an incomplete revision.
PAUSED_KEY: Final = b"paused"

CHAIN_HASH_BYTES: Final = 32

REV_KEY_BYTES: Final = 10
AFTER_ALL: Final = b"\xff"  # greater than every position
_REV_KEY: Final = struct.Struct(">QH")
# Later sub-revisions sort between the last short one and `rev_key_last`. In a record with a fixed
# layout, their four additional bytes come at the end.
_SHORT_SUB_REVISION_MAX: Final = 0xFFFE
_LONG_REV_KEY: Final = struct.Struct(">QHI")
_META: Final = struct.Struct(f">QQQQ{CHAIN_HASH_BYTES}sQQ{REV_KEY_BYTES}sQQQQ")
_CUR: Final = struct.Struct(f">{REV_KEY_BYTES}sQQQ")
_CUR_BYTES: Final = _CUR.size
_CUR_NUMBERS: Final = struct.Struct(">Q2xQQQ")  # the same, without the sub-revision
_REV: Final = struct.Struct(">BQQQH")
REV_HEADER_BYTES: Final = _REV.size  # followed by the key and the value
_LEASE: Final = struct.Struct(">QQHHB")
_ONCE: Final = struct.Struct(">Q16s")
_SENDER: Final = struct.Struct(">B16s16s")
_HAS_SENDER: Final = 0xC1  # msgpack never uses this byte, so no outcome starts with it
_HASH: Final = struct.Struct(f">Q{CHAIN_HASH_BYTES}s")

_TOMBSTONE: Final = 0
_STORED: Final = 1
_FIRST_VERSION: Final = (1).to_bytes(8, "big")
_TOMBSTONE_START: Final = bytes(_REV.size - 2)

_IS_PRIVATE: Final = 1
_HAS_LONG_COUNT: Final = 2  # the key count does not fit in 16 bits, and follows in eight bytes


class Meta(msgspec.Struct, frozen=True, gc=False):
    """The ``state`` record in META, which summarizes the state and is equal on all replicas."""

    applied_index: int = 0  # the last entry whose effects are in the tables
    revision: int = 0  # assigned to the last command that changed something
    key_count: int = 0  # keys that exist now: the entries of CUR
    # Size of REV, leases, locks and idempotency records. The quota is measured against this.
    logical_bytes: int = 0
    chain_hash: bytes = bytes(CHAIN_HASH_BYTES)  # over everything applied so far
    log_time_ms: int = 0  # advanced by entries only
    compacted_revision: int = 0  # the oldest readable revision, or 0 if never compacted
    swept: bytes = bytes(REV_KEY_BYTES)  # the sweep has processed REV up to this key
    lease_count: int = 0  # including those of locks and of single keys
    lock_count: int = 0  # locks that are held
    once_count: int = 0  # idempotency records
    once_bytes: int = 0  # their size, which is included in logical_bytes


class Current(msgspec.Struct, frozen=True, gc=False):
    """A record of CUR: the latest state of a key that exists."""

    rev_key: bytes  # its record in REV
    create_revision: int
    version: int
    lease: int
    encoded: bytes

    @property
    def mod_revision(self) -> int:
        """The revision that last wrote the key."""
        return int.from_bytes(self.rev_key[:8], "big")


def rev_key(revision: int, sub_revision: int) -> bytes:
    """Return a REV key: a revision, and the position of one change within it."""
    if sub_revision > _SHORT_SUB_REVISION_MAX:
        return _LONG_REV_KEY.pack(revision, _SHORT_SUB_REVISION_MAX, sub_revision)
    return _REV_KEY.pack(revision, sub_revision)


def rev_keys(revision: int, sub_revisions: range) -> list[bytes]:
    encode = rev_key if sub_revisions.stop > _SHORT_SUB_REVISION_MAX else _REV_KEY.pack
    return [encode(revision, number) for number in sub_revisions]


def rev_key_last(revision: int) -> bytes:
    """Return the greatest possible REV key of ``revision``."""
    return _REV_KEY.pack(revision, 0xFFFF)


def revision_of(at: bytes) -> int:
    """Return the revision of a REV key."""
    return int.from_bytes(at[:8], "big")


def encode_meta(meta: Meta) -> bytes:
    return _META.pack(*msgspec.structs.astuple(meta)) + meta.swept[REV_KEY_BYTES:]


def decode_meta(data: bytes) -> Meta:
    meta = Meta(*_META.unpack_from(data))
    if len(data) > _META.size:
        return msgspec.structs.replace(meta, swept=meta.swept + data[_META.size :])
    return meta


def encode_current(at: bytes, create_revision: int, version: int, lease: int) -> bytes:
    return _CUR.pack(at, create_revision, version, lease) + at[REV_KEY_BYTES:]


def decode_current(data: bytes) -> Current:
    at, create_revision, version, lease = _CUR.unpack_from(data)
    return Current(at + data[_CUR_BYTES:], create_revision, version, lease, data)


def current_rev_key(data: bytes) -> bytes:
    """Extract `Current.rev_key` from an encoded CUR record. A plain read needs nothing else."""
    return data[:REV_KEY_BYTES] + data[_CUR_BYTES:]


def current_rev_keys(records: list[bytes]) -> list[bytes]:
    """Like `current_rev_key`, without a call for each key of a list."""
    return [data[:REV_KEY_BYTES] + data[_CUR_BYTES:] for data in records]


def current_create_revision(data: bytes) -> int:
    return int.from_bytes(data[REV_KEY_BYTES : REV_KEY_BYTES + 8], "big")


def current_leases(records: list[bytes]) -> list[int]:
    return [numbers[3] for numbers in map(_CUR_NUMBERS.unpack_from, records)]


def current_of_record(at: bytes, record: bytes) -> bytes:
    """Return the encoded CUR record that describes the REV record of a write."""
    return encode_current(at, *_REV.unpack_from(record)[1:4])


def decode_items(
    keys: Sequence[bytes], records: Sequence[bytes], values: Sequence[bytes]
) -> list[Item]:
    """Decode CUR records in bulk. ``values`` is empty if the items are to have none."""
    numbers = map(_CUR_NUMBERS.unpack_from, records)
    return [
        Item(key, value, created, modified, version, lease)
        for key, value, (modified, created, version, lease) in zip(
            keys, values or [b""] * len(keys), numbers, strict=True
        )
    ]


def number_columns(records: Sequence[bytes]) -> tuple[list[bytes], ...] | None:
    """Transpose the create revisions, mod revisions, versions and leases of CUR records in bulk.

    Each of the four becomes eight columns, least significant first, with one byte per record.
    Return None unless all records have the usual size.
    """
    data = b"".join(records)
    if len(data) != len(records) * _CUR_BYTES:
        return None
    modified, created, versions, leases = (
        [data[start + at :: _CUR_BYTES] for at in reversed(range(8))]
        for start in (0, *range(REV_KEY_BYTES, _CUR_BYTES, 8))
    )
    return created, modified, versions, leases


def history_key(key: bytes, at: bytes) -> bytes:
    """Return a key of REPLACED or DELETED, which sorts by ``key`` and then by position."""
    return key.replace(b"\0", b"\0\1") + b"\0\0" + at


def split_history_key(entry: bytes) -> tuple[bytes, bytes]:
    """Invert `history_key`."""
    escaped, _, at = entry.partition(b"\0\0")
    return escaped.replace(b"\0\1", b"\0"), at


def history_range(start: bytes, end: bytes | None) -> tuple[bytes, bytes | None]:
    """Return the range of REPLACED or DELETED that holds the keys in [``start``, ``end``)."""
    return history_key(start, b""), None if end is None else history_key(end, b"")


def encode_stored(
    key: bytes, value: bytes, create_revision: int, version: int, lease: int
) -> bytes:
    """Encode the REV record of a write."""
    return b"".join((_REV.pack(_STORED, create_revision, version, lease, len(key)), key, value))


def encode_tombstone(key: bytes) -> bytes:
    """Encode the REV record of a deletion."""
    return _TOMBSTONE_START + len(key).to_bytes(2) + key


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


def is_first_version(data: bytes) -> bool:
    """Return whether the REV record of a write created its key."""
    return data[9:17] == _FIRST_VERSION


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
    # Those of a `ScopedOnce`, or else empty.
    caller: bytes = b""
    scope: bytes = b""


encode_lock: Final[Callable[[Lock], bytes]] = msgspec.msgpack.Encoder().encode
decode_lock: Final = msgspec.msgpack.Decoder(Lock).decode
#: Encodes eight bytes: a LEASE key, or a bound in a table that is ordered by time.
encode_number: Final[Callable[[int], bytes]] = struct.Struct(">Q").pack
#: Returns a DEADLINE key: the expiry and the lease, each in the format of `encode_number`.
deadline_key: Final[Callable[[int, int], bytes]] = struct.Struct(">QQ").pack


def encode_lease(lease: Lease) -> bytes:
    count, flags, long_count = lease.key_count, _IS_PRIVATE * lease.is_private, b""
    if count > 0xFFFF:
        count, flags, long_count = 0, flags | _HAS_LONG_COUNT, encode_number(count)
    fixed = _LEASE.pack(lease.ttl_ms, lease.ends_at_ms, lease.keys_max, count, flags)
    return fixed + long_count + lease.lock


def decode_lease(data: bytes) -> Lease:
    ttl_ms, ends_at_ms, keys_max, count, flags = _LEASE.unpack_from(data)
    tail = data[_LEASE.size :]
    if flags & _HAS_LONG_COUNT:
        count, tail = decode_number(tail), tail[8:]
    return Lease(ttl_ms, ends_at_ms, keys_max, count, bool(flags & _IS_PRIVATE), tail)


def encode_once(record: OnceRecord) -> bytes:
    sender = _SENDER.pack(_HAS_SENDER, record.caller, record.scope) if record.caller else b""
    return _ONCE.pack(record.ends_at_ms, record.fingerprint) + sender + record.outcome


def decode_once(data: bytes) -> OnceRecord:
    ends_at_ms, fingerprint = _ONCE.unpack_from(data)
    rest = data[_ONCE.size :]
    if rest[0] != _HAS_SENDER:
        return OnceRecord(ends_at_ms, fingerprint, rest)
    _, caller, scope = _SENDER.unpack_from(rest)
    return OnceRecord(ends_at_ms, fingerprint, rest[_SENDER.size :], caller, scope)


def attached_range(lease: int) -> tuple[bytes, bytes | None]:
    """Return the half-open range of ATTACHED that holds the keys of a lease."""
    end = lease + 1
    return encode_number(lease), encode_number(end) if end < 1 << 64 else None


def decode_number(data: bytes) -> int:
    """Decode the number in the first eight bytes of ``data``."""
    return int.from_bytes(data[:8], "big")


def encode_hashes(hashes: tuple[tuple[int, bytes], ...]) -> bytes:
    """Encode META's record of (index, chain hash) pairs."""
    return b"".join(_HASH.pack(*pair) for pair in hashes)


def decode_hashes(data: bytes) -> tuple[tuple[int, bytes], ...]:
    return tuple(_HASH.iter_unpack(data))
