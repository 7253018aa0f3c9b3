"""Which writes the leader accepts when the store is nearly full.

To keep replicas identical, the store enforces only limits carried in the entries. The verdict on
space (`raftkv.node.space.verdict`) is therefore enforced here, before proposing. Its limit applies
to the store's replicated byte count plus the unapplied proposals. It does not apply to renewals,
releases and the commands that free space, but those must fit the headroom of full volumes.
Commands are not decoded while there is space.

Idempotency records have a limit of their own. Clients that choose their keys can reach it, so the
slots of other clients (`raftkv.kv.slots`) may continue to twice the limit.
"""

from typing import Final, NamedTuple

from raftkv.kv import commands, idempotency, slots
from raftkv.kv.engine import Table
from raftkv.kv.store import Store
from raftkv.node.messages import FailureCode, Level, Verdict, Volume
from raftkv.node.problems import ProblemCode
from raftkv.node.settings import NodeSettings
from raftkv.node.space.deletes import cost_of
from raftkv.node.space.retention import Retention
from raftkv.node.space.verdict import (
    DELETE_KEYS,
    UNLIMITED_HEADROOM,
    Usage,
    capacity_of,
    headroom_of,
    verdict_of,
)
from raftkv.quantities import format_bytes
from raftkv.raft import ConfState, NodeId
from raftkv.raft.configuration import Quorum

_SMALL_WRITE_BYTES: Final = 256
_SLOT_LIMIT_FACTOR: Final = 2


class Shortage(NamedTuple):
    reason: str
    may_wait: bool


class Quota:
    """The limits on the store's size and on its idempotency records."""

    def __init__(self, settings: NodeSettings) -> None:
        self.quota_bytes = settings.quota_bytes
        self.retention = Retention(settings)
        #: By how much deletes may grow the store, on the leader and on a majority.
        self.headroom_bytes = UNLIMITED_HEADROOM
        #: Whether this node's volume has space for any entry at all.
        self.can_log = True
        self._once_count_max = settings.once_count_max
        self._once_bytes_max = settings.once_bytes_max
        self._voters: tuple[ConfState, NodeId, dict[NodeId, Volume]] = ConfState(), 0, {}
        self._write_bytes = _SMALL_WRITE_BYTES  # the last write that did not fit, until it would
        self._open_at: float | None = None
        self._now = 0.0
        self.verdict: Verdict = verdict_of(Usage(self.quota_bytes, 0), *self._voters)

    def update(
        self,
        store: Store,
        conf: ConfState,
        leader: NodeId,
        volumes: dict[NodeId, Volume],
        now: float,
    ) -> None:
        """Renew the verdict, given the volumes of the voters that respond to ``leader``."""
        self._voters, self._now = (conf, leader, volumes), now
        self._decide(store)
        if self.verdict.limit_bytes:
            self.headroom_bytes, self.retention.is_headroom_needed = UNLIMITED_HEADROOM, False
        else:
            self.headroom_bytes = headroom_of(Quorum.of(conf), leader, volumes)

    def follow(self, store: Store, announced: Verdict | None) -> None:
        """Adopt the leader's verdict. It announces none while it accepts all writes."""
        self._voters, self._open_at = (ConfState(), 0, {}), None
        self.headroom_bytes = UNLIMITED_HEADROOM
        usage = Usage(self.quota_bytes, 0, has_alarm=bool(store.alarms))
        is_outdated = announced and announced.code == ProblemCode.NO_SPACE_ALARM
        self.verdict = (
            announced if announced and not is_outdated else verdict_of(usage, *self._voters)
        )
        self.retention.limit_bytes = self.verdict.limit_bytes

    def is_open(self, store: Store, proposed_bytes: int) -> bool:
        """Return whether every command is admitted. ``proposed_bytes`` includes the new one."""
        return (
            store.logical_bytes + proposed_bytes <= self.verdict.limit_bytes
            and self.verdict.level is Level.OPEN
            and not store.alarms
            and self.has_space_for_keys(store)
        )

    def has_space_for_keys(self, store: Store, factor: int = 1) -> bool:
        """Return whether the idempotency records are below ``factor`` times their limits."""
        return (
            store.once_count < factor * self._once_count_max
            and store.once_bytes < factor * self._once_bytes_max
        )

    def refuse(self, store: Store, proposed_bytes: int, data: bytes) -> FailureCode | None:
        """Return why a command is rejected, or None. Needed only if `is_open` returns False."""
        verdict = self.verdict
        fits = store.logical_bytes + self._write_bytes <= verdict.limit_bytes
        has_alarm_changed = bool(store.alarms) != (verdict.code == ProblemCode.NO_SPACE_ALARM)
        if has_alarm_changed or (fits and verdict.level is not Level.OPEN):
            self._decide(store)  # a client must not see the alarm after its write was accepted
        has_space = store.logical_bytes + proposed_bytes <= self.verdict.limit_bytes
        has_space = has_space and not store.alarms
        if has_space and not commands.is_once(data):
            return None
        command = commands.decode_command(data)
        if isinstance(command, commands.Once) and self._is_once_refused(store, command):
            return FailureCode.IDEMPOTENCY_FULL
        if has_space or not _needs_space(command):
            return None
        if len(data) <= self.verdict.limit_bytes < store.logical_bytes + len(data):
            self._write_bytes = max(_SMALL_WRITE_BYTES, len(data))
            self._decide(store)
        return FailureCode.QUOTA

    def claim_headroom(self, store: Store, proposed_bytes: int, data: bytes) -> int | Shortage:
        """Return the headroom that a command takes on full volumes, or why it does not fit.

        Call this for the commands that `refuse` has admitted, unless the headroom is unlimited.
        """
        # A leader that is the only full member is about to hand over.
        may_wait = self.verdict.level is Level.WAITING
        without_advice = self.verdict.reason.removesuffix(DELETE_KEYS)
        if commands.is_renewal(data):
            return 0 if self.can_log else Shortage(without_advice, may_wait)
        headroom_bytes = self.headroom_bytes - proposed_bytes
        cost = cost_of(store, commands.decode_command(data))
        if cost.size_bytes <= headroom_bytes:
            if cost.key_count and self.retention.limit_bytes:  # otherwise it would free too little
                self.retention.is_headroom_needed = True
            return cost.size_bytes
        if cost.is_counted and self.headroom_bytes >= 0 and store.has_old_values:
            # The pages of the history can take the records of this delete.
            self.retention.is_headroom_needed = True
            may_wait = may_wait or self.retention.may_free(store, 1)
        key_count = cost.keys_within(
            self.headroom_bytes // 2
        )  # so that the advice holds for a while
        if key_count < 1:
            return Shortage(without_advice, may_wait)
        reason = (
            f"a delete takes space before it frees any: this one may need "
            f"{format_bytes(cost.size_bytes)}, and the volumes have "
            f"{format_bytes(max(0, headroom_bytes))} for that: delete at most {key_count} keys at "
            "a time, enlarge the volumes, or remove other files from them"
        )
        return Shortage(reason, may_wait)

    def claim_for_upkeep(self, store: Store, proposed_bytes: int, command: object) -> int | None:
        """Return the headroom that a command of the leader takes, or None if it does not fit."""
        if self.headroom_bytes == UNLIMITED_HEADROOM:
            return 0
        size_bytes = cost_of(store, command).size_bytes
        return size_bytes if size_bytes <= max(0, self.headroom_bytes - proposed_bytes) else None

    def may_fit_later(self, store: Store, size_bytes: int) -> bool:
        """Return whether a refused write may fit soon, without any client freeing space."""
        verdict = self.verdict
        if verdict.is_freeing_space or size_bytes > verdict.limit_bytes:
            return verdict.is_freeing_space and size_bytes <= self.quota_bytes
        # If it would fit alone, the obstacle is proposed writes. They may turn values into history.
        missing_bytes = store.logical_bytes + size_bytes - verdict.limit_bytes
        return missing_bytes <= 0 or self.retention.may_free(store, missing_bytes)

    def _decide(self, store: Store) -> None:
        retention, logical_bytes = self.retention, store.logical_bytes
        usage = Usage(self.quota_bytes, logical_bytes, self._write_bytes, False, bool(store.alarms))
        verdict = verdict_of(usage, *self._voters)
        missing_bytes = logical_bytes + self._write_bytes - verdict.limit_bytes
        # The verdict's limit is 0 while the volumes are short, even if history is what fills them.
        conf, _, volumes = self._voters
        retention.limit_bytes, _ = capacity_of(self.quota_bytes, Quorum.of(conf), volumes)
        retention.write_bytes = self._write_bytes
        if verdict.level is Level.OPEN or self._open_at is None:
            self._open_at = self._now
        if verdict.level is Level.OPEN:
            self._write_bytes = _SMALL_WRITE_BYTES
        else:
            usage = usage._replace(
                can_compact=store.is_paused or retention.may_free(store, missing_bytes),
                waited_seconds=self._now - self._open_at,
            )
            # A write that is larger than all the stored data says nothing about the others.
            if self._write_bytes > max(logical_bytes, _SMALL_WRITE_BYTES):
                usage = usage._replace(write_bytes=_SMALL_WRITE_BYTES)
            verdict = verdict_of(usage, *self._voters)
        self.verdict = verdict

    def _is_once_refused(self, store: Store, once: commands.Once) -> bool:
        """Return whether a new record would exceed the limits. Retries are always admitted."""
        uses_slot = slots.uses_slot(once, store.command_level)
        if self.has_space_for_keys(store, _SLOT_LIMIT_FACTOR if uses_slot else 1):
            return False
        with store.engine.read() as reader:
            if uses_slot and reader.get(Table.ONCE, slots.record_key(once)) is not None:
                return False
            return idempotency.find(reader, once)[1] is None


def bare_release(data: bytes) -> bytes | None:
    """Return the release or revocation in an encoded `Once`, or None if it holds something else.

    These are admitted without their key if there is no space for its record. Repeating one changes
    nothing, because tokens and lease IDs are never reused. The retry only gets 412 or 404.
    """
    once = commands.decode_command(data)
    assert isinstance(once, commands.Once)
    inner = once.command.command if isinstance(once.command, commands.Fenced) else once.command
    is_release = isinstance(inner, commands.ReleaseLock | commands.RevokeLease)
    return commands.encode_command(once.command) if is_release else None


def _needs_space(part: object) -> bool:
    """Return whether a command, or a part of a transaction, may add data."""
    match part:
        case commands.Txn() | commands.EtcdBranch():
            return any(map(_needs_space, (*part.success, *part.failure)))
        case commands.EtcdTxn():
            return _needs_space(part.branch)
        case commands.Once() | commands.Fenced() | commands.ReturnPrevious():
            return _needs_space(part.command)
        case (
            commands.Put()
            | commands.EtcdPut()
            | commands.Append()
            | commands.Increment()
            | commands.AcquireLock()
        ):
            return True
        case _:
            return isinstance(
                part, commands.GrantLease | commands.EtcdGrant | commands.EtcdGrantNegative
            )
