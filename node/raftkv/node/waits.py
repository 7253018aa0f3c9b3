"""Why writes wait. A write passes two gates, and each returns one of these reasons, or None.

The first is before the log (`raftkv.node.requests.writes`), and the second before the store
(`raftkv.node.applying`). The node adds up the time by gate and reason, for its metrics.

Before a large request reaches the node, it may also wait for a turn: `raftkv.server.api.admission`.
"""

from enum import StrEnum


class Wait(StrEnum):
    # Before the log:
    LEADER = "leader"  # none is known or reachable, or leadership is being transferred
    REPLICATION = "replication"  # earlier writes use all that the links and disks deliver
    USERS = "users"  # a change of the users must be applied first
    UPGRADE = "upgrade"  # the write has a long key, and the upgrade is not finalized
    # At either gate:
    SPACE = "space"  # a compaction, a snapshot or a rewrite is freeing space
    WATCHERS = "watchers"  # they are behind, or must read history before it is removed
    # Before the store:
    COLD_STORE = "cold_store"  # the pages that the entry needs are being read from the disk
    LARGE_COMMAND = "large_command"  # a command on many keys is being applied in steps
