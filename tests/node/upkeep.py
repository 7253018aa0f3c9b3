"""The upkeep of a leader, with a store but without a node around it."""

from typing import Any

from raftkv.kv.commands import Command, decode_command, encode_command, join_batch
from raftkv.node.requests.upkeep import Housekeeping, Upkeep
from raftkv.node.settings import NodeSettings
from raftkv.node.space.quota import Quota
from raftkv.raft import Entry, EntryType
from tests.kv.support import store_at_floor

TICK = 0.02


class Leader:
    """A leader whose entries are applied on demand."""

    def __init__(self, history_keep_ms: int = 0, **changes: Any) -> None:
        settings = NodeSettings(
            "n1", "n1:1", "http://n1", "test", history_keep_ms=history_keep_ms, **changes
        )
        self.quota = Quota(settings)
        self.upkeep = Upkeep(settings, self.quota.retention, self.quota.claim_for_upkeep)
        self.store = store_at_floor()
        self.now = 0.0
        self.term = 1
        self.turn()

    def turn(self, seconds: float = 0.0, *, has_batch: bool = False) -> Housekeeping:
        """Advance the time and run a turn with a tick."""
        self.now += seconds
        self.upkeep.tick(self.now)
        raft: Any = self
        return self.upkeep.collect(raft, self.store, self.now, has_batch=has_batch)

    def commands(self, seconds: float = 0.0, *, has_batch: bool = False) -> list[Command]:
        """Return the commands that are due."""
        housekeeping = self.turn(seconds, has_batch=has_batch)
        return [decode_command(command) for command in housekeeping.commands]

    def apply(self, *commands: Command) -> None:
        """Apply these commands as one entry."""
        data = join_batch([encode_command(command) for command in commands])
        index = self.store.applied_index + 1
        while not self.store.apply([Entry(self.term, index, EntryType.NORMAL, data)]):
            pass
        self.upkeep.applied(self.store, self.now)

    def pass_time(self, seconds: float) -> None:
        """Propose and apply the due commands, tick by tick."""
        for _ in range(round(seconds / TICK)):
            housekeeping = self.turn(TICK)
            if housekeeping.commands:
                self.upkeep.proposed(housekeeping, self.store.applied_index + 1)
                self.apply(*[decode_command(command) for command in housekeeping.commands])
