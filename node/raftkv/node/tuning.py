"""The times that the parts of a node must agree on. Most of them are derived from the first two.

Sizes that depend on the volume are in `raftkv.node.space.budget`, and whatever an administrator can
change is in `raftkv.node.settings`.
"""

from typing import Final

#: The period of all work that is neither consensus nor a deadline.
SLOW_TICK_SECONDS: Final = 0.2
#: How long an idle leader may sleep. Log time takes a longer gap for a stall.
IDLE_SECONDS: Final = 0.08
#: A request's usual timeout. A member that is further behind than this cannot serve its clients.
REQUEST_SECONDS: Final = 5.0

#: How long a follower's local read may wait for a write that the follower has acknowledged.
ACKNOWLEDGED_SECONDS: Final = 1.0

#: How long a member may lag, or writes may wait for space, before that is reported as an error.
UNHEALTHY_SECONDS: Final = REQUEST_SECONDS
#: How long a leader may fail to commit, or be without space, before it hands over.
HAND_OVER_SECONDS: Final = 0.6 * REQUEST_SECONDS

#: How often members repeat what they have to tell each other, because a message may be lost.
REPORT_SECONDS: Final = 1.0
#: After this long without a repetition, a member's report no longer counts.
STALE_SECONDS: Final = 3 * REPORT_SECONDS

#: How long a node waits before it repeats expensive work that has failed.
RETRY_SECONDS: Final = 30.0

assert SLOW_TICK_SECONDS < REPORT_SECONDS < STALE_SECONDS - REPORT_SECONDS, "one may be lost"
assert HAND_OVER_SECONDS < REQUEST_SECONDS, "a waiting write must outlast the change of leader"
