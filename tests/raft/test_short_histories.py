"""Every short history is safe and recovers (bounds: docs/internals/testing.md)."""

from collections.abc import Callable

import pytest

from raftkv.raft import Role
from tests.raft import mutants, scopes
from tests.raft.explorer import (
    WRITE_KEPT,
    WRITE_LOST,
    WRITE_TORN,
    Scope,
    ViolationError,
    explore,
)
from tests.raft.frozen_hosts import ExploredHost

# ---- what a scope is for: some member must be in each of these states -----------------------

Subject = Callable[[ExploredHost], bool]


def succeeds_n1(host: ExploredHost) -> bool:
    return host.id != 1 and host.raft.role.kind is Role.LEADER


def leads_term_1(host: ExploredHost) -> bool:
    return host.raft.is_bootstrapping


def is_wiped(host: ExploredHost) -> bool:
    return host.is_wiped


def was_leader_and_is_removed(host: ExploredHost) -> bool:
    return host.id == 1 and host.raft.is_removed


def is_promoted(host: ExploredHost) -> bool:
    return host.id == 3 and host.raft.is_voter


def votes_as_learner(host: ExploredHost) -> bool:
    return host.raft.is_learner and host.raft.vote is not None


def may_campaign_as_non_voter(host: ExploredHost) -> bool:
    return host.raft.may_campaign and not host.raft.is_voter


def campaigns_as_non_voter(host: ExploredHost) -> bool:
    return host.raft.role.kind is Role.CANDIDATE and not host.raft.is_voter


def has_rejoined(host: ExploredHost) -> bool:
    return dict(host.raft.conf_state.sessions).get(host.id, 1) > 1


def leads_after_rejoining(host: ExploredHost) -> bool:
    return has_rejoined(host) and host.raft.role.kind is Role.LEADER


def is_quarantined(host: ExploredHost) -> bool:
    return host.raft.quarantine is not None


# ---- the real core --------------------------------------------------------------------------


def run(name: str, depth: int, *subjects: Subject, crashes: bool = True):
    """Return one row of the table below. ``crashes`` means crashes during a write."""
    return pytest.param(
        getattr(scopes, name.upper()),
        depth,
        crashes,
        subjects,
        id=f"{name}-{depth}{'' if crashes else '-no-crash-in-write'}",
        marks=[pytest.mark.long, pytest.mark.timeout(300)] if depth > 2 else [],
    )


@pytest.mark.parametrize(
    ("scope", "depth", "crashes", "subjects"),
    [
        run("plain", 2, succeeds_n1),
        run("plain", 3, succeeds_n1),
        run("bootstrap", 2, leads_term_1, is_wiped, succeeds_n1),
        run("bootstrap", 3, leads_term_1, is_wiped, succeeds_n1),
        run("bootstrap", 4, leads_term_1, is_wiped, succeeds_n1, crashes=False),
        run("removal", 2, was_leader_and_is_removed, has_rejoined, crashes=False),
        run("removal", 3, was_leader_and_is_removed, has_rejoined),
        run("promotion", 2, is_promoted, votes_as_learner, crashes=False),
        run("promotion", 3, is_promoted, votes_as_learner),
        run("promotion", 4, is_promoted, votes_as_learner, crashes=False),
        run("replacement", 2, may_campaign_as_non_voter),
        run("replacement", 4, campaigns_as_non_voter),
        run("rejoining", 2, has_rejoined),
        run("rejoining", 4, leads_after_rejoining),
        run("reverting", 2, is_quarantined, succeeds_n1, crashes=False),
        run("reverting", 3, is_quarantined, succeeds_n1),
    ],
)
def test_every_history_is_safe_and_recovers(
    scope: Scope, depth: int, crashes: bool, subjects: tuple[Subject, ...]
) -> None:
    coverage = explore(scope, depth, crashes_in_writes=crashes)
    print(f"{coverage.states} states")  # noqa: T201 - for the table in docs/internals/testing.md
    for subject in subjects:
        assert any(map(subject, coverage.hosts)), f"no member {subject.__name__}"
    if crashes:
        assert {WRITE_LOST, WRITE_TORN, WRITE_KEPT} <= coverage.happened
    if depth > 2:
        assert {event.text for event in scope.events} <= coverage.happened


def test_an_older_copy_is_not_safe_if_removed_members_were_a_majority() -> None:
    """A known limit: two nodes that do not know of their removal elect a second leader."""
    with pytest.raises(ViolationError, match=r"^leader completeness") as caught:
        explore(scopes.REJOINING_AFTER_TWO_REMOVALS, 4, crashes_in_writes=False)
    assert caught.value.steps[:3] == [
        "n1 removes n3",
        "n1 removes n2",
        "n1 adds n2 again, with a copy of its disk that has [1@1]",
    ]


def test_an_older_copy_is_not_safe_if_a_candidate_reaches_it_first() -> None:
    """A limit of any Raft: nothing reveals the loss before the member votes."""
    with pytest.raises(ViolationError, match=r"^leader completeness"):
        explore(scopes.REVERTING_UNNOTICED, 3, crashes_in_writes=False)


# ---- mutants --------------------------------------------------------------------------------

NO_LEADER = "no leader commits after the faults end"
MUTANTS = [
    (mutants.empty_node_votes, scopes.BOOTSTRAP, 2, "leader completeness"),
    (mutants.bootstrap_is_not_resumed, scopes.BOOTSTRAP, 1, NO_LEADER),
    (mutants.only_voters_campaign, scopes.REPLACEMENT, 2, NO_LEADER),
    (mutants.old_session_counts, scopes.REJOINING, 2, "needless quarantine"),
    (mutants.lost_entries_are_ignored, scopes.REVERTING, 2, "leader completeness"),
    (mutants.vote_is_sent_before_it_is_durable, scopes.PLAIN, 2, "leader completeness"),
    (mutants.entries_are_acknowledged_before_they_are_durable, scopes.PLAIN, 1, "quorum of disks"),
]


@pytest.mark.parametrize(
    ("mutant", "scope", "depth", "reason"), MUTANTS, ids=[row[0].__name__ for row in MUTANTS]
)
def test_mutant_is_caught(mutant, scope: Scope, depth: int, reason: str) -> None:
    with mutant(), pytest.raises(ViolationError) as caught:
        explore(scope, depth)
    assert reason in caught.value.reason, caught.value
    assert len(caught.value.steps) == depth, caught.value


@pytest.mark.long
def test_an_early_vote_shows_only_with_a_crash_during_a_write() -> None:
    with mutants.vote_is_sent_before_it_is_durable():
        explore(scopes.PLAIN, 3, crashes_in_writes=False)


def test_a_violation_prints_its_history() -> None:
    with mutants.old_session_counts(), pytest.raises(ViolationError) as caught:
        explore(scopes.REJOINING, 2)
    assert str(caught.value).splitlines() == [
        "needless quarantine",
        "The history, with every message that arrives:",
        "  n1 adds n3 again, with a copy of its disk that has [1@1]",
        "  from an old session arrives n3@2 -> n1 AppendResp match=2",
        "    the faults end",
        "  n1 sends heartbeats",
        "      n1@2 -> n2 Heartbeat commit=3 round=1",
        "      n1@2 -> n3 Heartbeat commit=2 round=1",
        "The members:",
        "  n1 leader term=2 vote=n1 commit=3 [1@1 2@2 3@2 4@2] voters=n1,n2 learners=n3",
        "  n2 follower term=2 vote=n1 commit=3 [1@1 2@2 3@2] voters=n1,n2 removed=n3",
        "  n3 follower term=2 vote=none commit=0 [1@1] voters=n1,n2,n3",
    ]
