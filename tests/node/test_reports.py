"""Members report their status on request, so any node can show the whole cluster."""

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import msgspec

from raftkv.node.events import PollMembers, Tick
from raftkv.node.messages import PeerMessage, Report, ReportRequest
from raftkv.node.reports import POLL_SECONDS_MIN, ROLE_CHANGES_MAX, Reports
from raftkv.node.status import cluster_of
from raftkv.raft import Role
from tests.node.test_stalls_and_slices import Alone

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
        conf_state=SimpleNamespace(
            members=[SimpleNamespace(id=each) for each in (LEADER, FOLLOWER, SLOW)]
        ),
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

        return Reports(send)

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
    members.now += POLL_SECONDS_MIN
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
    raft.conf_state.members = [each for each in raft.conf_state.members if each.id != SLOW]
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

    reports = Reports(lambda *_: None)
    raft = raft_of(FOLLOWER)
    for term in range(ROLE_CHANGES_MAX + 5):
        raft.term = term
        reports.role_changed(raft, float(term))
    kept = reports.role_changes({LEADER: "n1"}.get, 100.0)
    assert len(kept) == ROLE_CHANGES_MAX
    assert (kept[0].number, kept[0].term, kept[0].seconds_ago) == (6, 5, 95.0)
    assert kept[-1].leader_name == "n1"


def test_etcd_api_can_be_enabled_once_all_members_report_support() -> None:
    members = Members()
    leader = members.rafts[LEADER]
    reports = members.reports[LEADER]
    assert not reports.can_enable_etcd(leader, members.now), "nobody wants them"
    members.silent = SLOW
    members.reports[FOLLOWER].request_etcd(members.rafts[FOLLOWER], members.now)
    assert not reports.can_enable_etcd(leader, members.now), "one has not answered"
    members.silent = 0
    members.now += POLL_SECONDS_MIN
    members.reports[FOLLOWER].request_etcd(members.rafts[FOLLOWER], members.now)
    assert reports.can_enable_etcd(leader, members.now)
    # One of them is restarted with an older version.
    older = msgspec.structs.replace(reports._received[SLOW][1], poll_id=0)
    reports.received(SLOW, older, leader, STORE, members.now)
    assert not reports.can_enable_etcd(leader, members.now)


def can_enable_without_slow(members: Members) -> bool:
    """Silence SLOW, and return whether a second of requests lets the leader enable etcd's API."""
    leader, reports = members.rafts[LEADER], members.reports[LEADER]
    members.silent = SLOW
    members.now += 60
    reports.request_etcd(leader, members.now)
    assert not reports.can_enable_etcd(leader, members.now), "it gets time to respond"
    members.now += 1
    reports.probe(leader, members.now)
    reports.request_etcd(leader, members.now)
    return reports.can_enable_etcd(leader, members.now)


def test_member_that_is_down_counts_with_its_last_response_to_a_probe() -> None:
    members = Members()
    leader, reports = members.rafts[LEADER], members.reports[LEADER]
    assert not can_enable_without_slow(members), "it has never responded"
    members.silent = 0
    members.now += 60
    reports.probe(leader, members.now)
    assert not reports.can_enable_etcd(leader, members.now), "probes alone enable nothing"
    assert can_enable_without_slow(members)


def test_member_that_was_rolled_back_before_it_went_down_does_not_count() -> None:
    members = Members()
    leader, reports = members.rafts[LEADER], members.reports[LEADER]
    reports.probe(leader, members.now)
    older = Report("follower", 4, 50, 49, 48, 47, 7)  # the first release echoes no poll ID
    reports.received(SLOW, older, leader, STORE, members.now)
    assert not can_enable_without_slow(members)


def test_members_are_probed_once_a_second() -> None:
    members = Members()
    for tick in range(100):
        members.reports[FOLLOWER].probe(members.rafts[FOLLOWER], members.now + tick / 50)
    asked = [peer for sender, peer, _ in members.sent if sender == FOLLOWER]
    assert asked == [LEADER, SLOW] * 2


def test_reported_etcd_support_expires() -> None:
    members = Members()
    leader = members.rafts[LEADER]
    members.reports[LEADER].request_etcd(leader, members.now)
    assert members.reports[LEADER].can_enable_etcd(leader, members.now + 1)
    assert not members.reports[LEADER].can_enable_etcd(leader, members.now + 4)


def test_single_node_enables_the_etcd_api() -> None:
    alone = Alone()
    assert not alone.node.etcd_enabled
    alone.handle(PollMembers(wants_etcd=True))
    alone.handle(Tick())
    alone.settle()
    alone.handle()
    assert alone.node.etcd_enabled


def test_new_commands_need_a_recent_report_from_every_member() -> None:
    members = Members()
    raft, reports = members.rafts[FOLLOWER], members.reports[FOLLOWER]
    assert not reports.all_know_commands(raft, members.now)
    reports.poll(raft, members.now)
    assert reports.all_know_commands(raft, members.now)
    assert not reports.all_know_commands(raft, members.now + 4)
    older = msgspec.structs.replace(reports._received[SLOW][1], command_level=0)
    reports.received(SLOW, older, raft, STORE, members.now)
    assert not reports.all_know_commands(raft, members.now)
