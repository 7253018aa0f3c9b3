"""The state of each request's share, and of the pools and permits that it waits for.

The comments on the counters are invariants, which the model in the tests checks at every tick.
"""

from abc import ABC, abstractmethod
from collections import Counter, OrderedDict
from enum import StrEnum
from math import inf

from raftkv.server.admission.fair_queue import Client, FairQueue


class Refusal(StrEnum):
    DEADLINE = "its timeout passed while it waited for others"
    MEMORY = "the memory for waiting requests is used up, and its client has the most of them"
    STALLED = "its client has stalled, and others need the memory"


class ShareState(ABC):
    """The part of a `Share` that needs neither a clock nor an event loop."""

    # ---- set by its request, like the timeout ----
    #: Whether `Admission.note_progress` is called as its client reads. Only then can it stall.
    reports_progress = False
    #: The size of a compressed write once it has started.
    inflated_bytes = 0
    #: The cursor with which its client can ask for more of the same list.
    next_cursor: str | None = None

    # ---- set by `Admission` ----
    refusal: Refusal | None = None
    queue: Queue | None = None  # never set while it has a permit
    first_progress_at = inf  # when its upload began
    wants_permit = False
    wanted_bytes = 0  # while it waits for memory
    waited_seconds = 0.0  # before its current wait
    has_started = False  # it has had a permit, and so it has a grant
    is_continuation = False  # earlier requests have read a part of its list
    has_overtaken = False  # its list has started out of turn, as the newest
    pages_left = 0.0  # until it counts as a larger list

    # ---- set by `MemoryBudget` ----
    used_bytes = 0  # data that it cannot drop
    cached_bytes = 0  # data that it could read again
    reserved_bytes = 0  # what it may use without asking again
    is_granted = False  # from then on, it stays in its pool
    is_over = False  # from then on, it holds nothing and waits for nothing
    held_bytes = granted_bytes = 0  # as last added to its pool

    def __init__(self, lane: Lane, client: Client, timeout_seconds: float) -> None:
        self.lane, self.permits, self.pool = lane, lane.permits[0], lane.pools[0]
        self.client = client
        self.timeout_seconds = timeout_seconds

    @property
    def left_seconds(self) -> float:
        """The part of its timeout that its earlier waits have not used."""
        return self.timeout_seconds - self.waited_seconds

    @property
    def started_bytes(self) -> int:
        return max(self.used_bytes, self.inflated_bytes)

    @property
    def has_permit(self) -> bool:
        return self in self.permits.running

    @abstractmethod
    def wake(self) -> None:
        """Note that a wait has ended, or that there is a `refusal`. Must not call admission."""

    @abstractmethod
    def evict(self, size_bytes: int) -> int:
        """Drop about this much cached data, and return its size. Must not call admission."""


Queue = FairQueue[ShareState] | OrderedDict[ShareState, None]


class Pool:
    """The memory of one kind of request."""

    def __init__(self, stalled_seconds: float) -> None:
        self.stalled_seconds = stalled_seconds
        self.queue = FairQueue[ShareState]()
        self.held_bytes = self.granted_bytes = 0  # the sums over its shares
        self.granted_by_connection = Counter[object]()  # adds up to `granted_bytes`


class Permits:
    """The permits of one kind of request."""

    def __init__(self, pages_max: float) -> None:
        self.pages_max = pages_max
        self.running: dict[ShareState, float] = {}  # and when each has got a permit
        self.queue = FairQueue[ShareState]()
        self.resuming = OrderedDict[ShareState, None]()  # have started, and come before `queue`
        self.turns_for_newest = 0  # until the rotation continues; only a failed list raises it
        #: The latest request of a list that has started out of turn, and takes several requests.
        self.favored: ShareState | None = None
        self.favored_until = 0.0  # unless it has a permit by then


class Lane:
    """All reads or all writes. A request begins with the first of these permits and pools."""

    def __init__(self, name: str, permits: list[Permits], pools: list[Pool]) -> None:
        self.name, self.permits, self.pools = name, permits, pools
        self.waiting_count = 0  # its shares that are in any queue
        self.refused_count = 0
        self.waited_seconds = 0.0

    @property
    def held_bytes(self) -> int:
        return sum(pool.held_bytes for pool in self.pools)

    @property
    def is_busy(self) -> bool:
        return self.waiting_count > 0 or any(permits.running for permits in self.permits)
