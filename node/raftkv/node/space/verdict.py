"""The one decision about space: whether writes that need it are accepted and, if not, why.

Each member assesses its own volume (`volume_of`), by how much its files may still grow before its
next snapshot would not fit. That is measured in margins (`raftkv.node.space.budget`):

    pressure  may grow by       the member
    NONE      a margin or more  takes turns with the others for snapshots and rewrites
    TIGHT     less than one     starts them immediately, and keeps no log for lagging followers
    SHORT     less than half    no longer counts as having space
    FULL      nothing           takes no more entries and hands over leadership: it has failed

The leader combines the voters' volumes with the quota (`verdict_of`). What a majority can hold
counts, so a minority never stops the others:

    level     writes that need space
    OPEN      are accepted up to `Verdict.limit_bytes`
    WAITING   wait, because a compaction, a snapshot or a rewrite is freeing space
    REFUSED   fail; the problem in the status, etcd's alarm and the 507 all give the reason

Renewals and deletes are accepted at every level. They need a majority too, so if no majority has
space, FULL members keep taking the entries that fit. But a delete needs space before it frees any,
and an entry that is committed and cannot be applied would stop all reads. So each FULL member
reports the headroom that it has left, and a delete must fit that of a majority (`headroom_of`).
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from raftkv.node.messages import Level, Pressure, Verdict, Volume
from raftkv.node.problems import ProblemCode
from raftkv.node.tuning import UNHEALTHY_SECONDS
from raftkv.quantities import format_bytes
from raftkv.raft import ConfState, NodeId
from raftkv.raft.configuration import Quorum


class Usage(NamedTuple):
    """The state of the store, which is the same on all members."""

    quota_bytes: int
    logical_bytes: int
    write_bytes: int = 0  # the size of a write that is to fit
    can_compact: bool = False  # whether history may take the space that this write lacks
    has_alarm: bool = False
    waited_seconds: float = 0.0  # since the level was last OPEN


UNLIMITED_HEADROOM: Final = 1 << 62
DELETE_KEYS: Final = ", or delete keys"
_ALARM: Final = "the NOSPACE alarm is raised: clear it with `raftkv alarm disarm`"


def volume_of(spare_bytes: float, margin_bytes: int, capacity_bytes: int, usage: Usage) -> Volume:
    """Assess a volume on which the files may grow by ``spare_bytes``."""
    if spare_bytes < 0:
        pressure = Pressure.FULL
    elif spare_bytes < margin_bytes // 2:
        pressure = Pressure.SHORT
    elif spare_bytes < margin_bytes:
        pressure = Pressure.TIGHT
    else:
        pressure = Pressure.NONE
    is_near = capacity_bytes < min(usage.quota_bytes, 2 * (usage.logical_bytes + margin_bytes))
    return Volume(pressure, capacity_bytes if is_near else None)


def verdict_of(
    usage: Usage, conf: ConfState, leader: NodeId, volumes: Mapping[NodeId, Volume]
) -> Verdict:
    """Assess the cluster. ``volumes`` has the voters that respond to ``leader``."""
    limit_bytes, members = _limit(usage.quota_bytes, Quorum.of(conf), leader, volumes)
    is_short = any(volumes[member].pressure >= Pressure.SHORT for member in members)
    is_freeing_space = is_short or any(volumes[member].chore for member in members)
    if usage.has_alarm:
        return Verdict(Level.REFUSED, 0, ProblemCode.NO_SPACE_ALARM, _ALARM, members)
    if usage.logical_bytes + usage.write_bytes <= limit_bytes:
        level = Level.OPEN
    elif (is_freeing_space or usage.can_compact) and usage.waited_seconds < UNHEALTHY_SECONDS:
        level = Level.WAITING
    else:
        level = Level.REFUSED
    if not members:
        reason = (
            f"the store has reached its quota of {limit_bytes} bytes: "
            "delete keys, compact the history, or raise the quota and enlarge the volumes"
        )
        return Verdict(level, limit_bytes, ProblemCode.QUOTA_EXCEEDED, reason)
    names = {member.id: member.name for member in conf.members}
    reason = describe_shortage({names[member]: volumes[member] for member in members})
    has_headroom = headroom_of(Quorum.of(conf), leader, volumes) > 0
    if has_headroom and any(volumes[member].capacity_bytes != 0 for member in members):
        reason += DELETE_KEYS
    return Verdict(level, limit_bytes, ProblemCode.DISK_FULL, reason, members, is_freeing_space)


def describe_shortage(volumes: Mapping[str, Volume]) -> str:
    """Say what the volumes of the named members have, what they need and why, and what helps."""
    figures = [
        f"the volume of {name} has {format_bytes(volume.free_bytes)} free "
        f"and needs more than {format_bytes(volume.needed_bytes)}"
        for name, volume in sorted(volumes.items())
    ]
    return (
        f"{', and '.join(figures)}, for snapshots, the log and a margin for deletes: "
        "enlarge it, or remove other files from it"
    )


def headroom_of(quorum: Quorum, leader: NodeId, volumes: Mapping[NodeId, Volume]) -> int:
    """Return by how much the store may grow on the leader and on a majority that responds."""
    headrooms = {
        member: UNLIMITED_HEADROOM if volume.headroom_bytes is None else volume.headroom_bytes
        for member, volume in volumes.items()
    }
    if not quorum.is_reached(lambda voter: voter in headrooms):
        # Too few voters respond. That is no shortage of space, so only the leader's headroom
        # counts.
        return headrooms.get(leader, UNLIMITED_HEADROOM)
    of_majority = quorum.agreed_value(lambda voter: headrooms.get(voter, -1))
    return min(of_majority, headrooms.get(leader, UNLIMITED_HEADROOM))


def _limit(
    quota_bytes: int, quorum: Quorum, leader: NodeId, volumes: Mapping[NodeId, Volume]
) -> tuple[int, tuple[NodeId, ...]]:
    """Return the limit on the store's size, and the members whose volumes cause it."""
    short = tuple(member for member, volume in volumes.items() if volume.pressure >= Pressure.SHORT)
    if short and not quorum.is_reached(lambda voter: voter in volumes and voter not in short):
        return 0, short
    if volumes.get(leader, Volume()).pressure is Pressure.FULL:
        return 0, (leader,)  # the leader's own volume is full, so writes wait for its successor
    return capacity_of(quota_bytes, quorum, volumes)


def capacity_of(
    quota_bytes: int, quorum: Quorum, volumes: Mapping[NodeId, Volume]
) -> tuple[int, tuple[NodeId, ...]]:
    """Return what a majority can hold within the quota, and the members whose volumes set that."""
    capacities = {
        member: volume.capacity_bytes
        for member, volume in volumes.items()
        if volume.capacity_bytes is not None
    }
    # Assume that a voter that does not respond can hold the quota. Otherwise its restart would
    # lower the limit to a smaller volume, and the history would be compacted to fit that.
    limit_bytes = quorum.agreed_value(lambda voter: capacities.get(voter, quota_bytes))
    if not capacities or limit_bytes >= quota_bytes:
        return quota_bytes, ()
    return limit_bytes, tuple(member for member, size in capacities.items() if size <= limit_bytes)
