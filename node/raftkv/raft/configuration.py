"""Configuration changes, their validation, and quorum arithmetic, as pure functions.

`raftkv.raft.membership` decides when a leader may start a change. All changes but one affect a
single member, so that any old majority overlaps any new one (thesis 4.1). The exception,
`ReplaceMember`, swaps a voter by joint consensus (paper 6): while it is in progress, decisions need
a majority of both the old and the new voters.

A node joins as a learner, and is promoted or replaces a voter only after it has caught up (thesis
4.2.1). A quorum therefore never depends on an empty disk.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Self, assert_never

import msgspec

from raftkv.raft.errors import ConfigChangeRefused, RefusalReason
from raftkv.raft.messages import ConfState, Index, Member, NodeId, Reservation

VOTERS_MAX = 9
LEARNERS_MAX = 9
REMOVED_MAX = 1024


class AddLearner(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Add a non-voting member.

    It may share the name and address of another member only if that member is unresponsive. This is
    how an empty node joins in order to replace a lost one.
    """

    member: Member
    promote_when_caught_up: bool = False  # done by the host, see `RawNode.learners_to_promote`
    # Whether a removed member is returning with its original disk (docs/internals/design.md).
    rejoins: bool = False
    # The current addresses of a cluster's only member. Its disk may have been moved without any
    # peer noticing, and the new member accepts connections only from the configured address.
    only_member: Member | None = None


class PromoteLearner(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Promote a learner that has caught up to a voter."""

    id: NodeId


class RemoveMember(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Remove a member. Its id is never reused, unless its own disk returns (`rejoins`)."""

    id: NodeId


class ReplaceMember(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Promote the learner ``new`` and remove the voter ``old`` in one joint change."""

    old: NodeId
    new: NodeId


class LeaveJoint(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Complete a joint change. The leader proposes this automatically."""


class UpdateMember(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Change the address at which the other members reach a member, or its URL for clients."""

    id: NodeId
    peer_url: str
    client_url: str | None = None  # None keeps it


class ReserveMember(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Reserve an id for the empty node that will start at an address.

    Once that node runs, the host proposes an `AddLearner` with this id and the node's `disk_id`.
    That ends the reservation, so the id never passes to a second disk. Until then, `UpdateMember`
    and `RemoveMember` apply to the reservation.
    """

    reservation: Reservation


ConfigChange = (
    AddLearner
    | PromoteLearner
    | RemoveMember
    | ReplaceMember
    | LeaveJoint
    | UpdateMember
    | ReserveMember
)

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[ConfigChange] = msgspec.msgpack.Decoder(ConfigChange)


def encode_config_change(change: ConfigChange) -> bytes:
    return _encoder.encode(change)


def decode_config_change(data: bytes) -> ConfigChange:
    """Decode a change. Raise ValueError if ``data`` is malformed."""
    return _decoder.decode(data)


# ---- applying a change ----------------------------------------------------------------------


def initial_configuration(members: tuple[Member, ...]) -> ConfState:
    """Return a cluster's initial configuration, in which all ``members`` are voters."""
    bootstrap_index = 1  # a member's session is the index of the entry that added it
    voters = tuple(sorted(member.id for member in members))
    return ConfState(
        voters=voters,
        members=tuple(sorted(members, key=lambda member: member.id)),
        sessions=tuple((voter, bootstrap_index) for voter in voters),
    )


def next_conf_state(conf: ConfState, change: ConfigChange, index: Index) -> ConfState:
    """Return the configuration that results from ``change``, to be stored at ``index``.

    The change must have passed `check_change`.
    """
    assert conf.is_joint is isinstance(change, LeaveJoint), "one change at a time"
    match change:
        case AddLearner(member=member, promote_when_caught_up=is_auto, only_member=only):
            assert member.id not in conf.ids
            assert only is None or conf.ids == (only.id,)
            members = conf.members if only is None else (only,)
            return msgspec.structs.replace(
                conf,
                learners=_with(conf.learners, member.id),
                members=tuple(sorted((*members, member), key=lambda known: known.id)),
                sessions=tuple(sorted((*conf.sessions, (member.id, index)))),
                auto_promote=_with(conf.auto_promote, member.id) if is_auto else conf.auto_promote,
                removed=_without(conf.removed, member.id),
                reservations=_other_reservations(conf, member.id),
            )
        case ReserveMember(reservation=reservation):
            return msgspec.structs.replace(conf, reservations=(*conf.reservations, reservation))
        case PromoteLearner(id=node_id):
            assert node_id in conf.learners
            return msgspec.structs.replace(
                conf,
                voters=_with(conf.voters, node_id),
                learners=_without(conf.learners, node_id),
                auto_promote=_without(conf.auto_promote, node_id),
            )
        case RemoveMember(id=node_id) if conf.reservation(node_id):
            return msgspec.structs.replace(conf, reservations=_other_reservations(conf, node_id))
        case RemoveMember(id=node_id):
            assert node_id in conf.ids
            return _prune_removed(
                msgspec.structs.replace(
                    conf,
                    voters=_without(conf.voters, node_id),
                    learners=_without(conf.learners, node_id),
                )
            )
        case UpdateMember(id=node_id, peer_url=peer_url, client_url=client_url):
            members = tuple(
                msgspec.structs.replace(
                    known, peer_url=peer_url, client_url=client_url or known.client_url
                )
                if known.id == node_id
                else known
                for known in conf.members
            )
            reservations = tuple(
                msgspec.structs.replace(known, peer_url=peer_url) if known.id == node_id else known
                for known in conf.reservations
            )
            return msgspec.structs.replace(conf, members=members, reservations=reservations)
        case ReplaceMember(old=old, new=new):
            assert old in conf.voters
            assert new in conf.learners
            return msgspec.structs.replace(
                conf,
                voters=_with(_without(conf.voters, old), new),
                learners=_without(conf.learners, new),
                voters_outgoing=conf.voters,
                auto_leave=True,
                auto_promote=_without(conf.auto_promote, new),
            )
        case LeaveJoint():
            return _prune_removed(
                msgspec.structs.replace(
                    conf,
                    learners=tuple(sorted({*conf.learners, *conf.learners_next})),
                    voters_outgoing=(),
                    learners_next=(),
                    auto_leave=False,
                )
            )
        case _:
            assert_never(change)


def _with(ids: Iterable[NodeId], node_id: NodeId) -> tuple[NodeId, ...]:
    return tuple(sorted({*ids, node_id}))


def _without(ids: Iterable[NodeId], node_id: NodeId) -> tuple[NodeId, ...]:
    return tuple(known for known in ids if known != node_id)


def _other_reservations(conf: ConfState, node_id: NodeId) -> tuple[Reservation, ...]:
    return tuple(known for known in conf.reservations if known.id != node_id)


def _prune_removed(conf: ConfState) -> ConfState:
    """Drop the records of members that are no longer in any set, and remember their ids."""
    ids = set(conf.ids)
    known = {member for member, _ in conf.sessions} | {member.id for member in conf.members}
    gone = tuple(sorted(known - ids))
    return msgspec.structs.replace(
        conf,
        members=tuple(member for member in conf.members if member.id in ids),
        sessions=tuple(session for session in conf.sessions if session[0] in ids),
        auto_promote=tuple(learner for learner in conf.auto_promote if learner in ids),
        removed=(*conf.removed, *gone)[-REMOVED_MAX:],
    )


# ---- validating a change --------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class MemberHealth:
    """The leader's current view of its members."""

    leader: NodeId
    # Heard from within an election timeout and holding part of this log. Includes the leader.
    healthy: frozenset[NodeId]
    silent: frozenset[NodeId]  # not heard from for an election timeout
    caught_up: frozenset[NodeId]  # healthy, and close to the end of the log


def check_change(conf: ConfState, change: ConfigChange, health: MemberHealth) -> None:
    """Raise `ConfigChangeRefused` unless ``change`` may follow ``conf``.

    This checks only the members. `raftkv.raft.membership` checks that the leader is ready.
    """
    match change:
        case LeaveJoint():
            if not conf.is_joint:
                raise _refused(RefusalReason.NOT_JOINT, "no replacement is in progress")
            return
        case AddLearner(member=member):
            _check_not_removed(conf, change)
            _check_new(conf, member, health)
        case ReserveMember(reservation=reservation):
            _check_reservation(conf, reservation, health)
        case PromoteLearner(id=node_id):
            _check_learner(conf, node_id, health)
            _check_name_is_free(conf, node_id)
            if len(conf.voters) >= VOTERS_MAX:
                detail = f"a cluster has at most {VOTERS_MAX} voters"
                raise _refused(RefusalReason.TOO_MANY_MEMBERS, detail)
            _check_quorum((_with(conf.voters, node_id),), health)
        case RemoveMember(id=node_id):
            _check_removal(conf, node_id, health)
        case UpdateMember():
            _check_update(conf, change, health)
        case ReplaceMember(old=old, new=new):
            _check_member(conf, old)
            if old not in conf.voters:
                detail = f"{_name(conf, old)} is a learner: remove it and promote the other one"
                raise _refused(RefusalReason.NOT_A_VOTER, detail)
            _check_learner(conf, new, health)
            _check_quorum((conf.voters, _with(_without(conf.voters, old), new)), health)
            _check_not_leader(conf, old, health)
        case _:
            assert_never(change)


def _refused(reason: RefusalReason, detail: str) -> ConfigChangeRefused:
    return ConfigChangeRefused(reason, detail)


def _name(conf: ConfState, node_id: NodeId) -> str:
    name = next((member.name for member in conf.members if member.id == node_id), "")
    return f"member {name} ({node_id:016x})" if name else f"member {node_id:016x}"


def _check_new(conf: ConfState, member: Member, health: MemberHealth) -> None:
    if not 0 < member.id < 1 << 64 or not member.name or not member.peer_url:
        detail = "a member needs a non-zero id, a name and a peer address"
        raise _refused(RefusalReason.INVALID_MEMBER, detail)
    if member.id in conf.ids:
        detail = f"{_name(conf, member.id)} is already in the cluster"
        raise _refused(RefusalReason.ALREADY_MEMBER, detail)
    for known in conf.members:
        is_same_place = known.name == member.name or known.peer_url == member.peer_url
        if is_same_place and known.id not in health.silent:
            detail = f"{_name(conf, known.id)} at {known.peer_url} has this name or address"
            raise _refused(RefusalReason.ALREADY_MEMBER, detail)
    _check_not_reserved(conf, member.id, member.peer_url)
    reserved = conf.reservation(member.id)
    if (reserved and reserved.peer_url) != (member.peer_url if member.disk_id else None):
        detail = f"the id {member.id:016x} does not match a reservation for {member.peer_url}"
        raise _refused(RefusalReason.INVALID_MEMBER, detail)
    _check_learner_count(conf, member.id)


def _check_reservation(conf: ConfState, reservation: Reservation, health: MemberHealth) -> None:
    node_id, address = reservation.id, reservation.peer_url
    if not 0 < node_id < 1 << 64 or not address:
        detail = "a member needs a non-zero id and a peer address"
        raise _refused(RefusalReason.INVALID_MEMBER, detail)
    if node_id in (*conf.ids, *conf.removed) or conf.reservation(node_id):
        raise _refused(RefusalReason.ID_REUSED, f"the id {node_id:016x} has been used before")
    if any(known.peer_url == address for known in conf.members):
        raise _refused(RefusalReason.ALREADY_MEMBER, f"a member already has the address {address}")
    _check_not_reserved(conf, node_id, address)
    _check_learner_count(conf, node_id)
    # As in etcd, a future voter counts as down, except when it is the second.
    if reservation.promote_when_caught_up and len(conf.voters) > 1:
        _check_quorum((_with(conf.voters, node_id),), health)


def _check_not_reserved(conf: ConfState, node_id: NodeId, address: str) -> None:
    for other in _other_reservations(conf, node_id):
        if other.peer_url == address:
            detail = f"the address {address} is reserved for member {other.id:016x}"
            raise _refused(RefusalReason.ALREADY_MEMBER, detail)


def _check_learner_count(conf: ConfState, node_id: NodeId) -> None:
    if len(conf.learners) + len(_other_reservations(conf, node_id)) >= LEARNERS_MAX:
        detail = f"a cluster has at most {LEARNERS_MAX} learners"
        raise _refused(RefusalReason.TOO_MANY_MEMBERS, detail)


def _check_removal(conf: ConfState, node_id: NodeId, health: MemberHealth) -> None:
    if conf.reservation(node_id):
        return
    _check_member(conf, node_id)
    if node_id in conf.voters:
        _check_quorum((_without(conf.voters, node_id),), health)
    _check_not_leader(conf, node_id, health)


def _check_update(conf: ConfState, change: UpdateMember, health: MemberHealth) -> None:
    """Validate an address change, treating the member as down until it restarts there."""
    if not conf.reservation(change.id):
        _check_member(conf, change.id)
    if not change.peer_url:
        raise _refused(RefusalReason.INVALID_MEMBER, "a member needs a peer address")
    _check_not_reserved(conf, change.id, change.peer_url)
    holder = next((known.id for known in conf.members if known.peer_url == change.peer_url), None)
    if holder == change.id or conf.ids == (change.id,):
        return
    if holder is not None:
        detail = f"{_name(conf, holder)} already has the address {change.peer_url}"
        raise _refused(RefusalReason.ALREADY_MEMBER, detail)
    _check_not_leader(conf, change.id, health)
    _check_quorum((conf.voters,), replace(health, healthy=health.healthy - {change.id}))


def _check_not_removed(conf: ConfState, change: AddLearner) -> None:
    """Refuse a removed id: a different disk would be credited with entries it does not have."""
    if change.member.id in conf.removed and not change.rejoins:
        detail = (
            f"member {change.member.id:016x} was removed, and ids are never reused: "
            "start the node with an empty data directory to give it a new id, "
            "or add it as rejoining if it still has its original data directory"
        )
        raise _refused(RefusalReason.ID_REUSED, detail)


def _check_member(conf: ConfState, node_id: NodeId) -> None:
    if node_id not in conf.ids:
        raise _refused(RefusalReason.UNKNOWN_MEMBER, f"no member has the id {node_id:016x}")


def _check_learner(conf: ConfState, node_id: NodeId, health: MemberHealth) -> None:
    if conf.reservation(node_id):
        raise _refused(RefusalReason.LEARNER_LAGS, f"{_name(conf, node_id)} has not started")
    _check_member(conf, node_id)
    if node_id not in conf.learners:
        detail = f"{_name(conf, node_id)} is already a voter"
        raise _refused(RefusalReason.NOT_A_LEARNER, detail)
    if node_id not in health.caught_up:
        detail = f"{_name(conf, node_id)} has not caught up with the log, or is unresponsive"
        raise _refused(RefusalReason.LEARNER_LAGS, detail)


def _check_name_is_free(conf: ConfState, node_id: NodeId) -> None:
    """Reject the promotion of a learner that has the same name as a voter it should replace."""
    own = next((member for member in conf.members if member.id == node_id), None)
    for known in conf.members:
        if own and known.id in conf.voters and own.name == known.name:
            detail = f"{_name(conf, known.id)} is a voter of the same name: replace it"
            raise _refused(RefusalReason.ALREADY_MEMBER, detail)


def _check_quorum(halves: tuple[tuple[NodeId, ...], ...], health: MemberHealth) -> None:
    if not all(halves):
        detail = "the last voter cannot be removed"
        raise _refused(RefusalReason.WOULD_LOSE_QUORUM, detail)
    if not Quorum(halves).is_reached(lambda voter: voter in health.healthy):
        silent = sorted({v for half in halves for v in half if v not in health.healthy})
        detail = (
            "the healthy voters would no longer be a majority; unresponsive or without data: "
            f"{', '.join(f'{voter:016x}' for voter in silent)}"
        )
        raise _refused(RefusalReason.WOULD_LOSE_QUORUM, detail)


def _check_not_leader(conf: ConfState, node_id: NodeId, health: MemberHealth) -> None:
    if node_id == health.leader:
        detail = f"{_name(conf, node_id)} is the leader: transfer leadership first"
        raise _refused(RefusalReason.LEADER_ITSELF, detail)


class VoteResult(StrEnum):
    WON = "won"
    PENDING = "pending"
    LOST = "lost"  # the outstanding votes cannot change the result


def majority(count: int) -> int:
    return count // 2 + 1


@dataclass(frozen=True, slots=True)
class Quorum:
    """Majorities of one or two sets of voters.

    A simple configuration has one half. A joint one has two, and every decision needs a majority of
    each (paper 6, thesis 4.3). An empty configuration never reaches a quorum.
    """

    halves: tuple[tuple[NodeId, ...], ...]

    @classmethod
    def of(cls, conf: ConfState) -> Self:
        """Return the quorum of a configuration. Learners do not count."""
        return cls(tuple(filter(None, (conf.voters, conf.voters_outgoing))))

    @property
    def voters(self) -> tuple[NodeId, ...]:
        """All ids of both halves, sorted."""
        return tuple(sorted({voter for half in self.halves for voter in half}))

    def is_reached(self, agrees: Callable[[NodeId], bool]) -> bool:
        """Return whether the voters that satisfy ``agrees`` are a majority of every half."""
        return bool(self.halves) and all(
            sum(map(agrees, half)) >= majority(len(half)) for half in self.halves
        )

    def agreed_value(self, value_of: Callable[[NodeId], int]) -> int:
        """Return the highest value that a majority of every half has reached, or 0 without voters.

        For match indexes this is the commit index (paper 5.3). For heartbeat rounds it is the last
        round that proves leadership (thesis 6.4).
        """
        values = [sorted(map(value_of, half))[-majority(len(half))] for half in self.halves]
        return min(values) if values else 0

    def vote_result(self, votes: Mapping[NodeId, bool]) -> VoteResult:
        """Tally the votes received so far. Outstanding votes may still go either way."""
        if self.is_reached(lambda voter: votes.get(voter, False)):
            return VoteResult.WON
        if self.is_reached(lambda voter: votes.get(voter, True)):
            return VoteResult.PENDING
        return VoteResult.LOST
