"""The choice of a leadership transfer's target."""

from types import SimpleNamespace
from typing import Any

from raftkv.node.events import DrainRequest
from raftkv.node.requests.hand_over import HandOver
from raftkv.raft import ConfState, Role
from raftkv.raft.progress import Inflights, Progress

ELECTION_TICKS = 15


class FakeRaft:
    """A leader of voters 1 to 3 with a given progress of its peers."""

    def __init__(self, **silent_ticks: int) -> None:
        self.id = 1
        self.config = SimpleNamespace(election_ticks=ELECTION_TICKS)
        self.role = SimpleNamespace(kind=Role.LEADER)
        self.transferee: int | None = None
        self.conf_state = ConfState(voters=(1, 2, 3), learners=(4,))
        self.progress = {}
        for peer in (1, 2, 3, 4):
            progress = Progress(next=1, inflights=Inflights(4), session=1, is_learner=peer == 4)
            progress.silent_ticks = silent_ticks.get(f"n{peer}", 0)
            progress.match = 10
            self.progress[peer] = progress

    def transfer_leader(self, target: int) -> None:
        self.transferee = target


def _hand_over(unfit=()) -> HandOver:
    return HandOver(SimpleNamespace(unfit_to_lead=lambda _now: unfit), lambda *_: None)


def _chosen(raft: Any, *avoid: int, unfit=()) -> int | None:
    _hand_over(unfit).on_drain(SimpleNamespace(raft=raft), DrainRequest(1, True, avoid), 0.0)
    target: int | None = raft.transferee
    return target


def test_leadership_does_not_go_to_a_silent_voter() -> None:
    """A node that is down may well have the whole log, and would be chosen forever."""
    assert _chosen(FakeRaft()) == 2
    assert _chosen(FakeRaft(n2=ELECTION_TICKS + 1)) == 3
    # A voter that restarts next is better than one that is down.
    assert _chosen(FakeRaft(n2=ELECTION_TICKS + 1), 3) == 3
    assert _chosen(FakeRaft(n2=99, n3=99)) == 2


def test_no_voter_is_asked_twice_in_quick_succession() -> None:
    """A voter that is also draining declines, and each attempt briefly blocks writes."""
    raft, hand_over, asked = FakeRaft(), _hand_over(), list[int | None]()
    for now in range(6):
        raft.transferee = None  # the transfer was aborted
        hand_over.run(raft, float(now))
        asked.append(raft.transferee)
    assert asked == [2, 3, None, 2, 3, None]


def test_leadership_avoids_an_unhealthy_voter() -> None:
    assert _chosen(FakeRaft(), unfit=(2,)) == 3
