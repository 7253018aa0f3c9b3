"""The commands of the state machine, and their encoding.

A command is encoded once, by the node that received the request. The same bytes go to the leader,
the write-ahead log, the peers and the store. Applying it may depend only on these bytes and the
state, or replicas would diverge, so every limit that apply enforces is part of the command.

An entry's data is a *batch*: the commands that the leader collected in one turn, in order. Each has
its own outcome and revision; batching only amortizes the cost of an entry.

The limits named ``keys_max`` apply only in old logs, below command level 2 (see `RaiseLevel`).
"""

from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Annotated, Final, get_args

import msgspec

from raftkv.kv.engine import KEY_BYTES_MAX
from raftkv.kv.users import RolePermissions, User

KEYS_MAX: Final = 0xFFFF
KeysMax = Annotated[int, msgspec.Meta(ge=0, le=KEYS_MAX)]
Key = Annotated[bytes, msgspec.Meta(min_length=1, max_length=KEY_BYTES_MAX)]
# A range bound, which may be a key followed by a zero byte.
Bound = Annotated[bytes, msgspec.Meta(max_length=KEY_BYTES_MAX + 1)]
_Start = Annotated[bytes, msgspec.Meta(min_length=1, max_length=KEY_BYTES_MAX + 1)]


class Condition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A precondition on the addressed key, from If-Match and If-None-Match.

    Exactly one of the forms is set: ``revisions`` (the key's mod revision is one of these),
    ``exists`` True (If-Match: *) or ``exists`` False (If-None-Match: *).
    """

    revisions: tuple[int, ...] | None = None
    exists: bool | None = None


class Put(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Store ``value`` under ``key``, detaching it from any previous lease.

    At most one of ``lease`` and ``ttl_ms`` is non-zero. The key is attached to that lease, or to a
    new private lease that ends with the key.
    """

    key: Key
    value: bytes
    condition: Condition | None = None
    lease: int = 0
    ttl_ms: Annotated[int, msgspec.Meta(ge=0)] = 0


class Delete(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Remove ``key``. A missing key is not an error and does not increment the revision."""

    key: Key
    condition: Condition | None = None


class Append(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Append ``suffix`` to the value of ``key``, creating it if needed, or return `TooLarge`."""

    key: Key
    suffix: bytes
    value_bytes_max: int
    condition: Condition | None = None


class Increment(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """Add ``by`` to the decimal number under ``key``, which is 0 if it is absent."""

    key: Key
    by: int
    condition: Condition | None = None


class ReturnPrevious(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """Apply ``command`` and, if it succeeds, return the previous item in `Returned`."""

    command: Put | Delete | Append | Increment


class DeleteRange(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """Remove the keys in [``start``, ``end``) at one revision. None is unbounded."""

    start: Bound
    end: Bound | None
    keys_max: KeysMax = KEYS_MAX


class Target(IntEnum):
    """The attribute of a key that a `Compare` tests. All numbers are 0 for a missing key."""

    VALUE = 0  # bytes; a missing key has no value, so only "!=" holds
    VERSION = 1
    CREATE_REVISION = 2
    MOD_REVISION = 3
    LEASE = 4


class Comparison(IntEnum):
    EQUAL = 0
    NOT_EQUAL = 1
    LESS = 2
    GREATER = 3


class Compare(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One condition of a `Txn`: "the ``target`` of ``key`` is ``comparison`` ``value``"."""

    key: Key
    target: Target
    comparison: Comparison
    value: bytes | int  # bytes for Target.VALUE, otherwise an int


class ReadKey(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """Read ``key`` inside a `Txn`, after the preceding operations. The result is `Got`."""

    key: Key


TxnOp = Put | Delete | Append | Increment | DeleteRange | ReadKey


class Txn(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Atomically run ``success`` if all ``compares`` hold, and ``failure`` otherwise.

    All changes share one revision, and each operation sees the earlier ones. If one fails, nothing
    changes and the outcome is `TxnFailed`. `ReadKey` may return at most ``result_bytes_max`` in
    total (`TooLarge`).
    """

    compares: tuple[Compare, ...]
    success: tuple[TxnOp, ...]
    failure: tuple[TxnOp, ...]
    keys_max: KeysMax
    result_bytes_max: int


class GrantLease(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=12):
    """Create a lease that expires ``ttl_ms`` of log time after its grant or last keepalive."""

    ttl_ms: Annotated[int, msgspec.Meta(ge=1)]
    keys_max: KeysMax = KEYS_MAX


class KeepLeaseAlive(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=13):
    """Renew the lease for its full TTL. This does not increment the revision."""

    lease: int


class RevokeLease(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=14):
    """End the lease: delete its keys and pass its lock to the next waiter.

    If ``prefix`` is set and any attached key lacks it, the outcome is `LeaseForbidden`.
    """

    lease: int
    prefix: bytes = b""


class AcquireLock(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=15):
    """Take the lock ``name`` for ``owner``, or queue for it if ``wait_ms`` is not 0.

    A repeated request by the same owner keeps the lock or the place in the queue, but gets a new
    ticket that replaces the old one. A waiter times out after ``wait_ms`` of log time. With
    ``waiters_max`` waiters queued, the outcome is `LockBusy`.
    """

    name: Key
    owner: Annotated[bytes, msgspec.Meta(min_length=1, max_length=255)]
    ttl_ms: Annotated[int, msgspec.Meta(ge=1)]
    wait_ms: Annotated[int, msgspec.Meta(ge=0)]
    waiters_max: int


class KeepLockAlive(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=16):
    """Renew the lock that is held under the fencing ``token``."""

    name: Key
    token: int


class ReleaseLock(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=17):
    """Release the lock, passing it to the next waiter if there is one."""

    name: Key
    token: int


class LeaveLock(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=18):
    """Remove the waiter with ``ticket`` from the queue, unless its owner has a newer ticket.

    If the waiter has already been granted the lock, it keeps it (`LockHeld`), or releases it if
    ``releases`` is set. For a lock that was granted without waiting, the token is the ticket.
    """

    name: Key
    ticket: int
    releases: bool


# ---- etcd's API -----------------------------------------------------------------------------

#: This bit marks lease ids that clients chose, so that they cannot collide with other lease ids,
#: which are revisions.
ETCD_LEASE: Final = 1 << 63
#: Lease IDs below this are reserved: they equal the revision that created the lease.
NEGATIVE_LEASE_MIN: Final = 1 << 46
#: As the ``end`` of a range, this selects only the key ``start``.
SINGLE_KEY: Final = b""


class SortBy(IntEnum):
    KEY = 0
    VERSION = 1
    CREATE_REVISION = 2
    MOD_REVISION = 3
    VALUE = 4


class EtcdCompare(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One condition of an `EtcdBranch`: a `Compare` that must hold for every key in a range.

    An empty range counts as one missing key, which fails every comparison of its value. Ranges are
    written as in `EtcdRange`.
    """

    start: _Start
    end: Bound | None
    target: Target
    comparison: Comparison
    value: bytes | int  # bytes for Target.VALUE, otherwise an int


class EtcdRange(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=40):
    """Read a range inside an `EtcdTxn`. The result is `Selected`.

    The ``end`` may be `SINGLE_KEY`, or None for no bound. Numeric options are 0 when unset.
    Without a sort order, items are in key order.
    """

    start: _Start
    end: Bound | None = SINGLE_KEY
    revision: int = 0
    limit: Annotated[int, msgspec.Meta(ge=0)] = 0
    sort_by: SortBy = SortBy.KEY
    is_descending: bool | None = None  # None for no sort order
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0
    with_values: bool = True
    count_only: bool = False


class EtcdPut(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=41):
    """Store a value inside an `EtcdTxn`. The result is `Written` or `Returned`."""

    key: Key
    value: bytes | None  # None keeps the current value
    lease: int | None = 0  # None keeps the current lease
    with_previous: bool = False


class EtcdDelete(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=42):
    """Remove a range (given as in `EtcdRange`) inside an `EtcdTxn`. The result is `Removed`."""

    start: _Start
    end: Bound | None = SINGLE_KEY
    with_previous: bool = False


class EtcdBranch(msgspec.Struct, frozen=True, array_like=True, tag=43):
    """Run ``success`` if all ``compares`` hold, else ``failure``. The result is `Branched`."""

    compares: tuple[EtcdCompare, ...] = ()
    success: tuple[EtcdOp, ...] = ()
    failure: tuple[EtcdOp, ...] = ()


EtcdOp = EtcdRange | EtcdPut | EtcdDelete | EtcdBranch


class EtcdTxn(msgspec.Struct, frozen=True, array_like=True, tag=30):
    """Run ``branch`` atomically, with one revision for all changes.

    All compares, including nested ones, see the store as it was before the transaction. Each
    operation sees the earlier ones. If one fails, nothing changes and the outcome is `EtcdRefused`.
    Results are `Deferred` beyond ``scans_max`` keys scanned in ranges, or ``result_bytes_max``.
    """

    branch: EtcdBranch
    keys_max: KeysMax
    scans_max: Annotated[int, msgspec.Meta(ge=0)]
    result_bytes_max: int


class EtcdGrant(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=31):
    """Create the lease ``lease``, which has the `ETCD_LEASE` bit set.

    This does not increment the revision. Nor does renewing the lease, or ending an empty one.
    """

    lease: Annotated[int, msgspec.Meta(ge=0)]
    ttl_ms: Annotated[int, msgspec.Meta(ge=1)]


class EtcdCompact(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=32):
    """Like `Compact`, but an already compacted revision gives `EtcdRefused`."""

    revision: int


class EnableEtcd(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=33):
    """Enable the commands of etcd's API. The leader proposes this for that API's first client.

    An empty store moves to revision 1, because etcd's clients never expect revision 0.
    """


class EtcdSweep(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=34):
    """Like `Sweep`, but keep the changes at the compacted revision itself.

    A watch can then start at that revision, and still see deletions and previous values.
    """

    records_max: int


class ChangeUsers(msgspec.Struct, frozen=True, array_like=True, tag=35):
    """Change users and roles (`raftkv.kv.users`) without incrementing the store's revision.

    None removes a name. The outcome is `EtcdRefused` if the user table is not at ``revision``.
    """

    revision: int
    auth_enabled: bool
    users: dict[str, User | None] = msgspec.field(default_factory=dict)
    roles: dict[str, RolePermissions | None] = msgspec.field(default_factory=dict)


class EtcdGrantNegative(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=36):
    """Like `EtcdGrant`, for an ID that is negative in etcd's API and so lacks `ETCD_LEASE`."""

    lease: Annotated[int, msgspec.Meta(ge=NEGATIVE_LEASE_MIN)]
    ttl_ms: Annotated[int, msgspec.Meta(ge=1)]


class SetAlarm(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=37):
    """Raise or clear a member's NOSPACE alarm. Any raised alarm counts as an exhausted quota."""

    member: int
    is_raised: bool


class RaiseLevel(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=38):
    """Raise the store's command level. Releases that support only lower levels then cannot run."""

    level: int


KeyCommand = Put | Delete | Append | Increment
#: Commands that a `Fenced` may wrap.
Fenceable = (
    KeyCommand | ReturnPrevious | DeleteRange | Txn | GrantLease | KeepLeaseAlive | RevokeLease
)
#: Lock commands, which a `Once` may wrap.
LockCommand = AcquireLock | KeepLockAlive | ReleaseLock


class Fenced(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=19):
    """Apply ``command`` if lock ``name`` is still held under ``token``, else return `LockLost`."""

    name: Key
    token: int
    command: Fenceable


class Compact(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=20):
    """Compact the history before ``revision``. `Sweep` commands free its space later."""

    revision: int


class Sweep(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=21):
    """Remove up to ``records_max`` compacted or expired records. Proposed by the leader."""

    records_max: int


class Expire(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=22):
    """End the lease if it is due by log time. Proposed by the leader."""

    lease: int


class Stamp(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=23):
    """Advance log time by ``elapsed_ms``. The leader puts this first in a batch."""

    elapsed_ms: Annotated[int, msgspec.Meta(ge=0)]


class Once(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=24):
    """Apply ``command`` unless the idempotency ``key`` was used in the last ``keep_ms``.

    If it was used with the same request ``fingerprint``, the outcome is `Replayed`, with the
    earlier outcome minus its values. With another fingerprint it is `IdempotencyMismatch`. Nothing
    changes in either case. From command level 4 on, a key may name a slot (`raftkv.kv.slots`).
    """

    key: Annotated[bytes, msgspec.Meta(min_length=1, max_length=128)]
    fingerprint: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
    keep_ms: int
    command: Fenceable | LockCommand | Fenced


class ScopedOnce(Once, frozen=True, array_like=True, gc=False, tag=65):
    """A `Once` whose key does not conflict with the keys of other callers (level 3).

    ``caller`` and ``scope`` are hashes that `raftkv.kv.idempotency` explains.
    """

    caller: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
    scope: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]


#: Commands from clients of the HTTP API.
ClientCommand = Fenceable | LockCommand | LeaveLock | Fenced | Once | ScopedOnce | Compact
#: Commands from clients of etcd's API, once it is enabled.
EtcdCommand = EtcdTxn | EtcdGrant | EtcdCompact | ChangeUsers | EtcdGrantNegative | SetAlarm
#: Commands that only the leader proposes.
LeaderCommand = Sweep | Expire | Stamp | EnableEtcd | EtcdSweep | RaiseLevel
Command = ClientCommand | EtcdCommand | LeaderCommand


_ENCODER: Final = msgspec.msgpack.Encoder()
# Both raise ``ValueError`` if the data is malformed.
decode_command: Final[Callable[[bytes], Command]] = msgspec.msgpack.Decoder(Command).decode
decode_batch: Final = msgspec.msgpack.Decoder(tuple[Command, ...]).decode


def encode_command(command: Command) -> bytes:
    return _ENCODER.encode(command)


def join_batch(commands: Sequence[bytes]) -> bytes:
    """Build an entry's data from encoded commands, without re-encoding them."""
    count = len(commands)
    if count < 16:
        header = bytes((0x90 | count,))  # msgpack fixarray
    elif count < 1 << 16:
        header = b"\xdc" + count.to_bytes(2, "big")  # msgpack array 16
    else:
        raise ValueError(f"a batch holds at most 65535 commands, not {count}")
    return header + b"".join(commands)


def count_commands(data: bytes) -> int:
    """Return the number of commands in a batch, without decoding them."""
    if data[0] == 0xDC:
        return int.from_bytes(data[1:3], "big")
    return data[0] & 0x0F


_TAG_AT: Final = 1  # in an encoded command, after the one-byte header of a msgpack fixarray
#: The limit on a batch's total effort (`effort_of`). A single command may exceed it.
EFFORT_MAX: Final = 256
# A command that may touch thousands of keys gets its own batch. A short command that may read or
# write a whole value counts as several ordinary ones.
_ALONE: Final = EFFORT_MAX + 1
_LARGE: Final = 16


def _tag(kind: type[msgspec.Struct]) -> int:
    tag = kind.__struct_config__.tag
    assert isinstance(tag, int)
    return tag


def is_once(command: bytes) -> bool:
    """Return whether an encoded command is a `Once`, without decoding it."""
    return command[_TAG_AT] in _ONCE_TAGS


def is_change_of_users(command: bytes) -> bool:
    """Return whether an encoded command is a `ChangeUsers`, without decoding it."""
    return command.startswith(_CHANGE_USERS_START)


def changes_users(batch: bytes) -> bool:
    """Return whether a batch holds a `ChangeUsers`. Most batches need no decoding."""
    return _CHANGE_USERS_START in batch and any(
        type(command) is ChangeUsers for command in decode_batch(batch)
    )


_CHANGE_USERS_START: Final = encode_command(ChangeUsers(0, False))[:2]  # array header and tag
_ONCE_TAGS: Final = (_tag(Once), _tag(ScopedOnce))
_EFFORTS: Final = {
    **{_tag(kind): 1 for kind in get_args(Command)},
    **{_tag(kind): _LARGE for kind in (Append, ReturnPrevious)},
    **{_tag(kind): _ALONE for kind in (DeleteRange, RevokeLease, ChangeUsers)},
}
# The effort of these depends on what they contain.
_CONTAINERS: Final = (_tag(Txn), _tag(EtcdTxn), _tag(Fenced), *_ONCE_TAGS)


_RENEWAL_TAGS: Final = (_tag(KeepLeaseAlive), _tag(KeepLockAlive))


def is_renewal(command: bytes) -> bool:
    """Return whether an encoded command only renews a lease or a lock."""
    return command[_TAG_AT] in _RENEWAL_TAGS


def effort_of(command: bytes) -> int:
    """Estimate the event-loop time that an encoded command needs. Writing one key costs 1.

    Batches are limited by effort, so that small writes do not wait for a large one in their entry.
    """
    tag = command[_TAG_AT]
    if tag not in _CONTAINERS:
        return _EFFORTS.get(tag, _ALONE)
    decoded = decode_command(command)
    while isinstance(decoded, Fenced | Once):
        decoded = decoded.command
    if isinstance(decoded, EtcdTxn):
        return _effort_of_branch(decoded.branch)
    if isinstance(decoded, Txn):
        ops_effort = max(map(_effort_of_txn_ops, (decoded.success, decoded.failure)))
        return (
            1
            + sum(_LARGE if c.target is Target.VALUE else 1 for c in decoded.compares)
            + ops_effort
        )
    return _EFFORTS[_tag(type(decoded))]


def _effort_of_txn_ops(ops: tuple[TxnOp, ...]) -> int:
    return sum(_LARGE if type(op) is ReadKey else _EFFORTS[_tag(type(op))] for op in ops)


def _effort_of_branch(branch: EtcdBranch) -> int:
    """Estimate a branch's effort. Kubernetes' single-key conditional writes must stay batchable."""
    effort = sum(1 if compare.end == SINGLE_KEY else _ALONE for compare in branch.compares)
    return effort + max(_effort_of_ops(branch.success), _effort_of_ops(branch.failure))


def _effort_of_ops(ops: tuple[EtcdOp, ...]) -> int:
    effort = 0
    for op in ops:
        match op:
            case EtcdBranch():
                effort += _effort_of_branch(op)
            case EtcdPut():
                effort += _LARGE if op.with_previous or op.value is None else 1
            case _:
                effort += _LARGE if op.end == SINGLE_KEY else _ALONE
    return effort
