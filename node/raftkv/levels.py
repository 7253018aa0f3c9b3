"""The command levels: what each release added to the data that members store and exchange.

Two releases apply the same log during an upgrade, so a new one behaves like the release of its
store's level until every member runs it (`raftkv.node.cluster.versions`). Code that depends on the
level asks one of the predicates below, and does not compare numbers:

    if store.command_level.has_slots:
        ...

A member serves only from `FLOOR_LEVEL` on (`raftkv.node.cluster.floor`). The lower levels exist so
that `raftkv.kv` replays old logs to the same state.

A level is stored and sent as its number. A member may report one that is not in the table, because
it runs a later release.
"""

from functools import cached_property
from typing import Final

import msgspec


class CommandLevel(msgspec.Struct, frozen=True, order=True, dict=True):
    """One row of the table. The predicates are cached, because every write asks some of them."""

    number: int
    #: The oldest supported release that can read the data.
    first_release: str
    #: The format that a snapshot's header names. Formats 5 and 6 have the layout of format 4, and
    #: only make earlier releases refuse the snapshot.
    snapshot_format: int

    @cached_property
    def has_key_limits(self) -> bool:
        """Whether keys must be short, and a delete, lease or revision may have only so many.

        The chain hash then takes the effects of an entry in full, instead of their checksums.
        """
        return self.number < 2

    @cached_property
    def has_slots(self) -> bool:
        """Whether an idempotency key may name a slot (`raftkv.kv.slots`)."""
        return self.number >= 4

    @cached_property
    def is_below_floor(self) -> bool:
        return self < FLOOR_LEVEL


#: The levels by number. No release had level 1.
LEVELS: Final = {
    level.number: level
    for level in (
        CommandLevel(0, first_release="2.0", snapshot_format=4),
        CommandLevel(2, first_release="2.0", snapshot_format=4),
        CommandLevel(3, first_release="2.0", snapshot_format=5),
        CommandLevel(4, first_release="2.0", snapshot_format=6),
    )
}
#: The level of every store until it is first raised, even in a new cluster.
FIRST_LEVEL: Final = min(LEVELS.values())
#: The lowest level at which a member serves.
FLOOR_LEVEL: Final = LEVELS[4]
#: The level of this release.
LATEST_LEVEL: Final = max(LEVELS.values())
#: The formats of the snapshots that this release can read. The oldest headers name none, and
#: format 3 is only read.
SNAPSHOT_FORMATS: Final = frozenset({0, 3, *(level.snapshot_format for level in LEVELS.values())})
