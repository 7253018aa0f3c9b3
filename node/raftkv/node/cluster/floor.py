"""Brings a cluster to the lowest command level at which this release serves: the *floor*.

Every log starts below the floor, and an old data directory may have stayed there. Such a member is
not ready and passes on no write. Its leader proposes `RaiseLevel` before anything else, which takes
a new cluster one round of reports and one commit.

A release that does not support the floor cannot apply that entry. If someone upgrades such a
cluster one member at a time, the first upgraded member must not strand the others. So it exits
before it has written anything that its former release cannot read:

    a member below the floor hears from                    and then
    a release that does not support the floor              exits
    a member that postpones the floor, for a rollback      exits
    all members, or a majority while others stay silent    raises the level, if it leads
    a leader that waits for a member that is down          asks to lead
"""

from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Final, override

from raftkv.kv.commands import RaiseLevel, encode_command, join_batch
from raftkv.levels import FLOOR_LEVEL
from raftkv.node.cluster.reports import Reports
from raftkv.node.core import Core
from raftkv.node.events import Tick
from raftkv.node.messages import ForwardAdmin, PeerMessage, Report, UpgradeReport
from raftkv.node.part import Part
from raftkv.node.tuning import STALE_SECONDS
from raftkv.raft import NodeId, ProposalDropped, Role

# Often enough to have the reports before an election. `Versions` keeps them fresh.
_ASK_SECONDS: Final = 0.03
# A leader of 1.0.0 waits for every member. One of this release has raised the level by then.
_LEAD_AFTER_SECONDS: Final = 2 * STALE_SECONDS
_STEP: Final = (
    "Start this member with the release that it came from. Then run `raftkv upgrade finalize` "
    "with all members on 1.0.0, or else stop all members before you start this release."
)


class SkippedUpgradeError(Exception):
    """This member has been upgraded too early. Its data directory can still go back."""


class Floor(Part):
    def __init__(self, reports: Reports, send: Callable[[NodeId, PeerMessage], None]) -> None:
        self._reports = reports
        self._send = send
        self._waiting = 0, inf  # a term, and since when its log is known to be below the floor
        self._proposed_term = 0

    @override
    def on_tick(self, core: Core, tick: Tick, now: float) -> None:
        if not core.store.command_level.is_below_floor:
            return
        raft, store, silent = core.raft, core.store, set[NodeId]()
        # Only the leader's whole log shows that the cluster is below the floor too.
        leader = raft if raft.role.kind is Role.LEADER else self._report(raft.leader_id, now)
        is_known = leader is not None and store.applied_index >= leader.last_index
        for member in raft.conf_state.members:
            if member.id == raft.id:
                continue
            if (report := self._report(member.id, now)) is None:
                silent.add(member.id)
                self._reports.ask(member.id, now, _ASK_SECONDS)
            elif report.command_level < FLOOR_LEVEL.number:
                cause = f"the member {member.name} runs a release before 1.0"
                raise SkippedUpgradeError(f"{cause}. {_STEP}")
            elif is_known and _postpones(report.upgrade):
                cause = f"the member {member.name} has not finalized the last upgrade"
                raise SkippedUpgradeError(f"{cause}. {_STEP}")
        if not is_known or raft.leader_id is None:
            return
        if self._waiting[0] != raft.term:
            self._waiting = raft.term, now
        waited_seconds = now - self._waiting[1]
        if leader is raft:
            self._raise_level(core, silent, waited_seconds)
        elif waited_seconds >= _LEAD_AFTER_SECONDS:
            self._waiting = raft.term, now
            self._send(raft.leader_id, ForwardAdmin(0, 0, b"", None, raft.id, store.users.revision))

    def _report(self, member: NodeId | None, now: float) -> Report | None:
        return None if member is None else self._reports.latest(member, now, STALE_SECONDS)

    def _raise_level(self, core: Core, silent: set[NodeId], waited_seconds: float) -> None:
        raft = core.raft
        if self._proposed_term == raft.term:
            return
        # A minority that is down must not keep the others from serving, and a store that was never
        # written has nothing to return to.
        has_waited = waited_seconds >= STALE_SECONDS or core.store.revision == 0
        if silent and not (has_waited and raft.quorum.is_reached(lambda each: each not in silent)):
            return
        with suppress(ProposalDropped):  # the next tick tries again
            raft.propose(join_batch([encode_command(RaiseLevel(FLOOR_LEVEL.number))]))
            self._proposed_term = raft.term


def _postpones(upgrade: UpgradeReport | None) -> bool:
    """Return whether a member wants to wait before the level is raised, as after an upgrade.

    In a new cluster it does not, once it has learned that the cluster is new.
    """
    if upgrade is None or upgrade.progress.waited_seconds is None:
        return False
    return upgrade.remaining_seconds != 0
