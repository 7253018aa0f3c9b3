"""The outcomes of the commands in `raftkv.kv.commands`.

Every outcome carries the store's revision after the command. "Nothing changed" also means that the
revision was not incremented.
"""

from collections.abc import Callable
from enum import IntEnum
from typing import Final

import msgspec


class Written(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """The key was stored. ``revision`` is both the store's and the key's new revision."""

    revision: int
    version: int  # number of writes since the key was created, starting at 1

    @property
    def created(self) -> bool:
        return self.version == 1


class Deleted(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """``count`` keys were removed."""

    revision: int
    count: int


class ConditionFailed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Nothing changed. ``mod_revision`` is the key's current one, or 0 if it does not exist."""

    revision: int
    mod_revision: int


class TooLarge(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """Nothing changed: the resulting value's size, ``value_bytes``, would exceed the limit."""

    revision: int
    value_bytes: int


class Incremented(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=6):
    """The counter was stored with the new ``value``. The other fields are as in `Written`."""

    revision: int
    version: int
    value: int


class NotACounter(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=7):
    """Nothing changed: the value is not a signed 64-bit decimal number."""

    revision: int


class CounterOverflow(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=8):
    """Nothing changed: adding to the current ``value`` would overflow 64 bits."""

    revision: int
    value: int


class TooManyKeys(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """Nothing changed: the range holds more keys than the command may remove."""

    revision: int


class Item(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A key with its value and metadata."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0


class Returned(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=5):
    """The outcome of `ReturnPrevious`. ``previous`` is None if the key did not exist."""

    outcome: Written | Deleted | Incremented
    previous: Item | None


class Got(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=10):
    """The result of `ReadKey`. The item is None for a missing key, and in a replayed outcome."""

    item: Item | None


OpOutcome = Written | Deleted | Incremented | Got


class LeaseNotFound(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=13):
    """Nothing changed: the lease does not exist or has ended."""

    revision: int


class LeaseFull(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=14):
    """Nothing changed: the lease already has its maximum number of keys."""

    revision: int


class TxnDone(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """The results of the branch that ran. ``succeeded`` says whether all compares held."""

    revision: int
    succeeded: bool
    results: tuple[OpOutcome, ...]


#: Why an operation failed, which fails its whole transaction.
TxnReason = (
    TooLarge
    | NotACounter
    | CounterOverflow
    | TooManyKeys
    | LeaseNotFound
    | LeaseFull
    | ConditionFailed  # the operation's own condition failed
)


class TxnFailed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=12):
    """Nothing changed: operation number ``op`` (from 0) of the chosen branch failed."""

    revision: int
    succeeded: bool
    op: int
    reason: TxnReason


class LeaseGranted(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=15):
    """The lease was created or renewed. Its id is the revision that created it."""

    revision: int
    lease: int
    ttl_ms: int


class LeaseRevoked(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=16):
    """The lease ended and ``count`` keys were removed (0 for an `Expire` that was not due)."""

    revision: int
    count: int


class LeaseForbidden(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=17):
    """Nothing changed: some key of the lease lies outside the prefix."""

    revision: int


class LockHeld(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=18):
    """The lock is held under the fencing ``token``, which is also the id of its lease."""

    revision: int
    token: int
    ttl_ms: int


class LockQueued(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=19):
    """The lock is held by another owner, and the requester is queued under ``ticket``."""

    revision: int
    ticket: int


class LockBusy(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=20):
    """Nothing changed: the lock is held, and the requester would not or could not wait."""

    revision: int
    owner: bytes


class LockReleased(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=21):
    """The lock was released, or the waiter left the queue."""

    revision: int


class LockLost(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=22):
    """Nothing changed: the lock is not currently held under that token."""

    revision: int


class Compacted(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=23):
    """Revisions before ``compacted_revision`` can no longer be read."""

    revision: int
    compacted_revision: int


class NotYetReached(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=24):
    """Nothing changed: the revision to compact to is in the future."""

    revision: int


class Applied(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=25):
    """The outcome of a command that changes no key, such as `Stamp` or `ChangeUsers`.

    ``count`` is the number of records that a sweep removed, or 1 if `SetAlarm` changed an alarm.
    """

    revision: int
    count: int


class IdempotencyMismatch(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=26):
    """Nothing changed: the idempotency key belongs to another request."""

    revision: int


class SessionRequired(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=28):
    """Nothing changed, and no other attempt of this write has been or will be applied.

    The client sends it again in a session that ends at ``ends_at_ms`` (`raftkv.kv.slots`).
    """

    revision: int
    ends_at_ms: int


class StaleWrite(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=29):
    """Nothing changed: the write's session has ended, or another write has taken its slot.

    An earlier attempt may have been applied. ``ends_at_ms`` is the end of a new session.
    """

    revision: int
    ends_at_ms: int


# ---- etcd's API -----------------------------------------------------------------------------


class Selected(msgspec.Struct, frozen=True, array_like=True, tag=31):
    """The result of `EtcdRange`. ``count`` covers the whole range, ignoring limit and filters."""

    revision: int
    items: tuple[Item, ...]
    count: int
    is_cut: bool  # more items matched than the limit


class Removed(msgspec.Struct, frozen=True, array_like=True, tag=32):
    """The result of `EtcdDelete`, with the previous items if requested."""

    revision: int
    count: int
    previous: tuple[Item, ...] = ()


class Branched(msgspec.Struct, frozen=True, array_like=True, tag=30):
    """The results of the branch that ran in an `EtcdTxn` or a nested `EtcdBranch`."""

    revision: int
    succeeded: bool
    results: tuple[EtcdOutcome, ...]


class Deferred(msgspec.Struct, frozen=True, array_like=True, tag=34):
    """A result whose items were too many to gather while the transaction was applied.

    The requesting node reads them from the history: the operation saw the store at ``revision``,
    plus the changes of the next one before ``sub_revision``. A deferred `Selected` also lacks its
    count.
    """

    revision: int
    sub_revision: int
    outcome: Written | Selected | Removed


EtcdOutcome = Written | Returned | Selected | Removed | Branched | Deferred


class EtcdReason(IntEnum):
    """The reason for rejecting an etcd command."""

    KEY_NOT_FOUND = 1  # a put that keeps the value or lease needs an existing key
    LEASE_NOT_FOUND = 2
    LEASE_EXISTS = 3
    LEASE_FULL = 4
    FUTURE_REVISION = 5
    COMPACTED = 6
    TOO_MANY_KEYS = 7
    TOO_LARGE = 8
    USERS_CHANGED = 9  # the users changed after the request read them


class EtcdRefused(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=33):
    """Nothing changed."""

    revision: int
    reason: EtcdReason


PlainOutcome = (
    Written
    | Deleted
    | Incremented
    | Returned
    | TxnReason
    | TxnDone
    | TxnFailed
    | LeaseGranted
    | LeaseRevoked
    | LeaseForbidden
    | LockHeld
    | LockQueued
    | LockBusy
    | LockReleased
    | LockLost
    | Compacted
    | NotYetReached
    | Applied
    | IdempotencyMismatch
    | SessionRequired
    | StaleWrite
    | Branched
    | EtcdRefused
)


class Replayed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=27):
    """Nothing changed: this is the outcome of an earlier request with the same idempotency key."""

    revision: int
    outcome: PlainOutcome


Outcome = PlainOutcome | Replayed


class LockGrant(msgspec.Struct, frozen=True, gc=False):
    """An event, not an outcome: another client's command passed the lock to waiter ``ticket``."""

    name: bytes
    ticket: int
    token: int
    ttl_ms: int


encode_outcome: Final[Callable[[Outcome], bytes]] = msgspec.msgpack.Encoder().encode
#: Raises ``ValueError`` if the outcome is malformed.
decode_outcome: Final[Callable[[bytes], Outcome]] = msgspec.msgpack.Decoder(Outcome).decode
