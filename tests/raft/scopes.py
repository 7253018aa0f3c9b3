"""The explorer's scopes: plain Raft, and the departures from it in docs/internals/design.md.

Each further step multiplies the states by 10 to 25. So a scope has few events, and starts as close
to its subject as it can.
"""

from itertools import permutations

from raftkv.demo.cluster import make_conf, make_config_entry
from raftkv.raft import AppendResp, HardState
from tests.raft.events import (
    IDS,
    adds_again,
    adds_copy,
    arrives_late,
    bootstraps,
    is_reverted,
    is_wiped,
    promotes,
    proposes,
    removes,
    replaces,
    restarts,
    sends_heartbeats,
    times_out,
    transfers,
)
from tests.raft.explorer import Scope

IN_EVERY_SCOPE = [event(i) for event in (times_out, sends_heartbeats, restarts) for i in IDS]

# After either of these, n1 leads term 2, and every member has committed 1@1 and 2@2.
THREE_VOTERS = bootstraps(1, make_conf([1, 2, 3]))
TWO_VOTERS_AND_A_LEARNER = bootstraps(1, make_conf([1, 2], learners=[3]))

PLAIN = Scope(prelude=[THREE_VOTERS], events=[*IN_EVERY_SCOPE, *map(proposes, IDS)])

# ---- the bootstrapping node leads term 1 ----------------------------------------------------

BOOTSTRAP = Scope(
    prelude=[],
    events=[THREE_VOTERS, *IN_EVERY_SCOPE, *map(is_wiped, IDS)],
    resumed=[THREE_VOTERS],  # the node's identity file makes it try again
)

# ---- non-voters may campaign ----------------------------------------------------------------

# A leader refuses to remove itself, so it is removed after a transfer or an election.
REMOVAL = Scope(
    prelude=[THREE_VOTERS],
    events=[
        *IN_EVERY_SCOPE,
        transfers(1, 2),
        *(event(*pair) for event in (removes, adds_again) for pair in permutations(IDS, 2)),
    ],
)

PROMOTION = Scope(
    prelude=[TWO_VOTERS_AND_A_LEARNER],
    events=[*IN_EVERY_SCOPE, promotes(1, 3), promotes(2, 3), proposes(1)],
)

# If n2 is elected during its own replacement, it appends the entry that removes it.
REPLACEMENT = Scope(
    prelude=[TWO_VOTERS_AND_A_LEARNER],
    events=[*IN_EVERY_SCOPE, replaces(1, old=2, new=3), transfers(1, 2)],
)

# ---- a removed member may rejoin with its disk ----------------------------------------------

# What n2 and n3 had on their disks before they voted in term 2.
OLDER_COPY = (HardState(term=1), (make_config_entry(1, 1, make_conf([1, 2, 3])),))
# What n3 then sent about 2@2, which the copy lacks.
OLD_ACK = AppendResp(sender=3, receiver=1, term=2, session=1, match=2)

REJOINING = Scope(
    prelude=[THREE_VOTERS, removes(1, 3)],
    events=[
        *IN_EVERY_SCOPE,
        *(event(leader, 3) for event in (adds_again, promotes) for leader in (1, 2)),
        *(adds_copy(leader, 3, *OLDER_COPY) for leader in (1, 2)),
        arrives_late(OLD_ACK),
        transfers(1, 3),
    ],
)

# Not safe: see the test that uses it.
REJOINING_AFTER_TWO_REMOVALS = Scope(
    prelude=[THREE_VOTERS],
    events=[removes(1, 3), removes(1, 2), adds_copy(1, 2, *OLDER_COPY), times_out(3)],
)

# ---- a member that has lost entries never returns -------------------------------------------

REVERTING = Scope(
    prelude=[THREE_VOTERS],
    events=[*IN_EVERY_SCOPE, proposes(1), is_reverted(3, *OLDER_COPY, heard=True)],
    reverted=[3],
)

# Not safe: see the test that uses it.
REVERTING_UNNOTICED = Scope(
    prelude=[THREE_VOTERS],
    events=[proposes(1), is_reverted(3, *OLDER_COPY, heard=False), times_out(2)],
    reverted=IDS,
)
