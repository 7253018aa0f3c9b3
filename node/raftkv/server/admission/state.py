"""The records that admission keeps: a ticket for each request, and the queues that it waits in."""

from abc import abstractmethod
from collections import OrderedDict
from enum import StrEnum
from math import inf
from typing import cast

from raftkv.server.admission.fair_queue import Client, FairQueue
from raftkv.server.admission.memory_budget import Account, Holder


class Refusal(StrEnum):
    DEADLINE = "its timeout passed while it waited for others"
    MEMORY = "the memory for waiting requests is used up, and its client has the most of them"
    STALLED = "its client has stalled, and others need the memory"


class Ticket(Holder):
    """One request. Its owner may set the first two fields and the timeout, and nothing else."""

    #: Whether `Admission.hear` is called as its client reads. Only then can it count as stalled.
    reports_progress = False
    #: The size of a compressed write once it has started.
    inflated_bytes = 0
    refusal: Refusal | None = None
    queue: "Queue | None" = None
    first_heard_at = inf
    wants_permit = False
    wanted_bytes = 0  # while it waits for memory
    waited_seconds = 0.0  # before its current wait
    has_started = False  # it has had a permit
    pages_left = 0.0  # until it counts as a larger list

    def __init__(self, lane: "Lane", client: Client, timeout_seconds: float) -> None:
        super().__init__(lane.pools[0], client)
        self.lane, self.permits = lane, lane.permits[0]
        self.timeout_seconds = timeout_seconds

    @property
    def pool(self) -> "Pool":
        return cast("Pool", self.account)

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


Queue = FairQueue[Ticket] | OrderedDict[Ticket, None]


class Pool(Account):
    """The memory of one kind of request."""

    def __init__(self, stalled_seconds: float) -> None:
        super().__init__()
        self.stalled_seconds = stalled_seconds
        self.queue = FairQueue[Ticket]()


class Permits:
    """The permits of one kind of request."""

    def __init__(self, pages_max: float) -> None:
        self.pages_max = pages_max
        self.running: dict[Ticket, float] = {}  # and when each has got a permit
        self.queue = FairQueue[Ticket]()
        self.resuming = OrderedDict[Ticket, None]()  # have started, and come before `queue`


class Lane:
    """All reads or all writes. A request begins with the first of these permits and pools."""

    def __init__(self, name: str, permits: list[Permits], pools: list[Pool]) -> None:
        self.name, self.permits, self.pools = name, permits, pools
        self.waiting_count = self.refused_count = 0
        self.waited_seconds = 0.0

    @property
    def held_bytes(self) -> int:
        return sum(pool.held_bytes for pool in self.pools)

    @property
    def is_busy(self) -> bool:
        return self.waiting_count > 0 or any(permits.running for permits in self.permits)
