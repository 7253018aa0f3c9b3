"""Members report their status on request, so any node can show the whole cluster."""

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import msgspec

from raftkv.node.cluster.reports import ROLE_CHANGES_MAX, Reports
from raftkv.node.events import PollMembers
from raftkv.node.messages import PeerMessage, Report, ReportRequest
from raftkv.node.status import cluster_of
from raftkv.node.tuning import SLOW_TICK_SECONDS
from raftkv.raft import Role
from tests.node.single_nodes import Alone

LEADER, FOLLOWER, SLOW = 1, 2, 3
STORE: Any = SimpleNamespace(revision=7)


def raft_of(number: int, progress: Mapping[int, int] | None = None, last: int = 90) -> Any:
    """The parts of a core that `Reports` reads. With ``progress``, it is the leader."""
    return SimpleNamespace(
        id=number,
        role=SimpleNamespace(kind=Role.FOLLOWER if progress is None else Role.LEADER),
        is_learner=False,
        term=4,
        leader_id=LEADER,
        last_index=last,
        durable_index=last - 1,
        commit_index=last - 2,
        applied_index=last - 3,
        conf_state=SimpleNamespace(ids=(LEADER, FOLLOWER, SLOW)),
        progress={each: SimpleNamespace(match=match) for each, match in (progress or {}).items()},
    )


class Members:
    """Three members with instant message delivery."""

    def __init__(self) -> None:
        self.sent: list[tuple[int, int, PeerMessage]] = []
        self.now = 100.0
        self.rafts = {
            LEADER: raft_of(LEADER, {LEADER: 90, FOLLOWER: 80, SLOW: 50}),
            FOLLOWER: raft_of(FOLLOWER, last=80),
            SLOW: raft_of(SLOW, last=50),
        }
        self.silent = 0
        self.reports = {number: self._make(number) for number in self.rafts}

    def _make(self, number: int) -> Reports:
        def send(peer: int, message: PeerMessage) -> None:
            self.sent.append((number, peer, message))
            if peer == self.silent:
                return
            if isinstance(message, ReportRequest | Report):
                self.reports[peer].received(number, message, self.rafts[peer], STORE, self.now)

        return Reports(send, lambda: None, lambda: 0)

    def seen_by(self, number: int, member: int) -> dict[str, Any] | None:
        found = self.reports[number].of(member, self.rafts[number], STORE, self.now)
        return None if found is None else msgspec.structs.asdict(found)

    def poll(self, number: int) -> None:
        self.reports[number].poll(self.rafts[number], self.now)


def test_nothing_is_sent_without_a_poll() -> None:
    alone = Alone()
    alone.handle()
    members = Members()
    assert members.seen_by(FOLLOWER, LEADER) is None
    own = members.seen_by(FOLLOWER, FOLLOWER)
    assert own is not None
    assert (own["last_log_index"], own["match_index"], own["age_seconds"]) == (80, None, 0.0)
    assert not members.sent


def test_a_follower_shows_what_the_leader_knows() -> None:
    members = Members()
    members.poll(FOLLOWER)
    leader, slow = members.seen_by(FOLLOWER, LEADER), members.seen_by(FOLLOWER, SLOW)
    assert leader == {
        "role": "leader",
        "term": 4,
        "last_log_index": 90,
        "durable_index": 89,
        "commit_index": 88,
        "applied_index": 87,
        "revision": 7,
        "match_index": 89,  # its own durable index
        "age_seconds": 0.0,
    }
    assert slow is not None
    assert (slow["role"], slow["last_log_index"], slow["match_index"]) == ("follower", 50, 50)


def test_a_node_shows_itself_as_of_the_moment_of_the_others() -> None:
    """Otherwise a follower would appear to be ahead of its leader."""
    for shows, match in ((FOLLOWER, 80), (LEADER, 89)):
        members = Members()
        members.poll(shows)
        raft = members.rafts[shows]
        before = raft.last_index
        members.now += 0.5
        raft.last_index = raft.durable_index = before + 10
        own = members.seen_by(shows, shows)
        assert own is not None
        assert (own["last_log_index"], own["match_index"]) == (before, match)
        assert own["age_seconds"] == 0.5
        # If the others have gone silent or its role has changed, its current state is shown.
        raft.term += 1
        assert (members.seen_by(shows, shows) or {})["last_log_index"] == before + 10
        raft.term -= 1
        members.now += 0.6
        assert (members.seen_by(shows, shows) or {})["last_log_index"] == before + 10


def test_concurrent_polls_send_one_request() -> None:
    members = Members()
    for _ in range(10):
        members.poll(SLOW)
    assert len(members.sent) == 4  # two requests, two reports
    members.now += SLOW_TICK_SECONDS
    members.poll(SLOW)
    assert len(members.sent) == 8


def test_silent_member_ages_and_a_removed_one_is_dropped() -> None:
    members = Members()
    members.poll(FOLLOWER)
    members.silent = SLOW
    for _ in range(5):
        members.now += 1.0
        members.poll(FOLLOWER)
    slow = members.seen_by(FOLLOWER, SLOW)
    assert slow is not None
    assert slow["age_seconds"] == 5.0
    assert members.reports[FOLLOWER].unanswered_seconds(SLOW, members.now) == 4.0
    assert members.reports[FOLLOWER].unanswered_seconds(LEADER, members.now) == 0.0
    raft = members.rafts[FOLLOWER]
    raft.conf_state.ids = (LEADER, FOLLOWER)
    members.now += 1.0
    members.poll(FOLLOWER)
    assert members.seen_by(FOLLOWER, SLOW) is None
    report = Report("follower", 4, 1, 1, 1, 1, 1)
    members.reports[FOLLOWER].received(SLOW, report, raft, STORE, members.now)
    assert members.seen_by(FOLLOWER, SLOW) is None


def test_pause_in_polling_is_not_mistaken_for_silence() -> None:
    members = Members()
    members.poll(FOLLOWER)
    assert members.seen_by(FOLLOWER, SLOW) is not None
    members.now += 60.0
    assert members.seen_by(FOLLOWER, SLOW) is None
    members.silent = SLOW
    members.poll(FOLLOWER)
    assert members.seen_by(FOLLOWER, SLOW) is None
    assert members.seen_by(FOLLOWER, LEADER) is not None


def test_matches_of_a_leader_of_another_term_are_not_shown() -> None:
    members = Members()
    members.poll(FOLLOWER)
    members.rafts[FOLLOWER].term = 5
    slow = members.seen_by(FOLLOWER, SLOW)
    assert slow is not None
    assert slow["match_index"] is None


def test_a_node_remembers_its_last_elections() -> None:
    alone = Alone()
    changes = cluster_of(alone.node, alone.now).role_changes
    assert [change.role for change in changes][-1] == "leader"
    assert changes[-1].leader_name == "n1"
    assert changes[-1].seconds_ago >= 0
    alone.handle(PollMembers())
    report = cluster_of(alone.node, alone.now).members[0].report
    assert report is not None
    assert (report.role, report.term) == ("leader", changes[-1].term)

    reports = Reports(lambda *_: None, lambda: None, lambda: 0)
    raft = raft_of(FOLLOWER)
    for term in range(ROLE_CHANGES_MAX + 5):
        raft.term = term
        reports.role_changed(raft, float(term))
    kept = reports.role_changes({LEADER: "n1"}.get, 100.0)
    assert len(kept) == ROLE_CHANGES_MAX
    assert (kept[0].number, kept[0].term, kept[0].seconds_ago) == (6, 5, 95.0)
    assert kept[-1].leader_name == "n1"
