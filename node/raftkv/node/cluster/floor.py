"""Brings a cluster to the lowest command level at which this release serves: the *floor*.

Every log starts below the floor, and an old data directory may have stayed there. Such a member is
not ready and passes on no write. Its leader proposes `RaiseLevel` before anything else. Every
supported release can apply that entry, so it does not ask the members first.
"""

from contextlib import suppress
from typing import override

from raftkv.kv.commands import RaiseLevel, encode_command, join_batch
from raftkv.levels import FLOOR_LEVEL
from raftkv.node.core import Core
from raftkv.node.events import Tick
from raftkv.node.part import Part
from raftkv.raft import ProposalDropped, Role


class Floor(Part):
    @override
    def on_tick(self, core: Core, tick: Tick, now: float) -> None:
        raft, store = core.raft, core.store
        if not store.command_level.is_below_floor or raft.role.kind is not Role.LEADER:
            return
        if store.applied_index >= raft.last_index:  # otherwise the log may already have the entry
            with suppress(ProposalDropped):  # the next tick tries again
                raft.propose(join_batch([encode_command(RaiseLevel(FLOOR_LEVEL.number))]))
