"""Which writes the leader accepts when the store is nearly full.

To keep replicas identical, the store enforces only limits carried in the entries. The quota is
therefore enforced here, before proposing. It is measured by the store's replicated byte count plus
unapplied proposals. Commands that free space (deletes, revocations, compaction) are always
admitted, and so are keepalives and releases. Commands are not decoded while there is space.

A write that does not fit waits if compaction can free enough space (`raftkv.node.retention`).
"""

from typing import Final

from raftkv.kv import idempotency
from raftkv.kv.commands import (
    AcquireLock,
    Append,
    Command,
    EtcdBranch,
    EtcdGrant,
    EtcdGrantNegative,
    EtcdPut,
    EtcdTxn,
    Fenced,
    GrantLease,
    Increment,
    Once,
    Put,
    ReturnPrevious,
    Txn,
    decode_command,
    is_once,
)
from raftkv.kv.store import Store
from raftkv.node.messages import FailureCode
from raftkv.node.settings import NodeSettings

_SMALL_WRITE_BYTES: Final = 256


class Quota:
    """The limits on the store's size and on its idempotency records."""

    def __init__(self, settings: NodeSettings) -> None:
        #: The largest `Store.logical_bytes` that writes may cause. It may change at any time.
        self.limit_bytes = settings.quota_bytes
        #: Whether a volume lacks free space for now. Writes then wait, and nothing is compacted.
        self.is_short = False
        self._refused_bytes = _SMALL_WRITE_BYTES  # the size of the last write that did not fit
        self._compacts_for_space = settings.compacts_for_space
        self._once_count_max = settings.once_count_max
        self._once_bytes_max = settings.once_bytes_max

    def is_open(self, store: Store, proposed_bytes: int) -> bool:
        """Return whether every command is admitted. ``proposed_bytes`` includes the new one."""
        return (
            store.logical_bytes + proposed_bytes <= self.limit_bytes
            and not (store.alarms or self.is_short)
            and store.once_count < self._once_count_max
            and store.once_bytes < self._once_bytes_max
        )

    def refuse(self, store: Store, proposed_bytes: int, data: bytes) -> FailureCode | None:
        """Return why a command is rejected, or None. Needed only if `is_open` returns False."""
        has_space = self.fits(store, proposed_bytes) and not (store.alarms or self.is_short)
        if has_space and not is_once(data):
            return None
        command = decode_command(data)
        if isinstance(command, Once) and self._is_once_refused(store, command):
            return FailureCode.IDEMPOTENCY_FULL
        if has_space or not _needs_space(command):
            return None
        # A write that is larger than all the stored data says nothing about the others.
        if not self.fits(store, len(data)) and len(data) < store.logical_bytes:
            self._refused_bytes = max(_SMALL_WRITE_BYTES, len(data))
        return FailureCode.QUOTA

    def is_exhausted(self, store: Store) -> bool:
        """Return whether writes like the last refused one fail until a client frees space."""
        size_bytes = self._refused_bytes
        return not (self.fits(store, size_bytes) or self.may_fit_later(store, size_bytes))

    def fits(self, store: Store, size_bytes: int) -> bool:
        return store.logical_bytes + size_bytes <= self.limit_bytes

    def may_fit_later(self, store: Store, size_bytes: int) -> bool:
        """Return whether a refused command may fit soon, without any client freeing space."""
        if store.alarms or size_bytes > self.limit_bytes:
            return False
        if self.fits(store, size_bytes):
            # The obstacle is a volume, or proposed writes that may turn values into history.
            return True
        can_compact = self._compacts_for_space or store.swept_revision < store.compacted_revision
        return can_compact and store.has_old_values

    def _is_once_refused(self, store: Store, once: Once) -> bool:
        """Return whether a new record would exceed the limits. Retries are always admitted."""
        if store.once_count < self._once_count_max and store.once_bytes < self._once_bytes_max:
            return False
        with store.engine.read() as reader:
            return idempotency.find(reader.get, once)[1] is None


def _needs_space(command: Command) -> bool:
    match command:
        case Put() | Append() | Increment() | GrantLease() | AcquireLock():
            return True
        case EtcdGrant() | EtcdGrantNegative():
            return True
        case EtcdTxn():
            return _puts_any(command.branch)
        case Once() | Fenced() | ReturnPrevious():
            return _needs_space(command.command)
        case Txn():
            ops = (*command.success, *command.failure)
            return any(isinstance(op, Put | Append | Increment) for op in ops)
        case _:
            return False


def _puts_any(branch: EtcdBranch) -> bool:
    return any(
        isinstance(op, EtcdPut) or (isinstance(op, EtcdBranch) and _puts_any(op))
        for op in (*branch.success, *branch.failure)
    )
