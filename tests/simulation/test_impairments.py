"""Each impairment in each role, and a deliberately injected bug for each rule."""

from functools import partial
from itertools import product
from math import inf
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from raftkv.node import status
from raftkv.node.requests.log_time import LogClock
from raftkv.node.snapshots.lifecycle import Snapshots
from raftkv.node.space.retention import Retention
from raftkv.raft import RawNode
from raftkv.server.api import serving
from tests.simulation.impairments import IMPAIRMENTS, ROLES, TTL_SECONDS, check_impairment
from tests.simulation.mutants import assert_broken

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

CASES = list(product(IMPAIRMENTS, ROLES))


@pytest.mark.parametrize(("seed", "case"), list(enumerate(CASES, 1)), ids=str)
def test_majority_serves_and_reports_are_true(seed, case):
    check_impairment(seed, *case)


def follower_waits_for_its_leader():
    original = RawNode._tick_election
    return patch.object(RawNode, "_tick_election", lambda self: self.leader_id or original(self))


def election_uses_up_the_leases():
    original = LogClock.lead

    def lead(self, term, now):
        is_new = original(self, term, now)
        self.unstamped_seconds += TTL_SECONDS * is_new
        return is_new

    return patch.object(LogClock, "lead", lead)


def history_has_no_retention():
    return patch.object(Retention, "_expired_revision", lambda _, store, _now: store.revision)


def ready_without_a_leader():
    return patch.object(serving, "LEADERLESS_SECONDS_MAX", inf)


def leader_reports(*, is_healthy):
    original = status._member
    return patch.object(status, "_member", lambda *a: replace(original(*a), healthy=is_healthy))


def member_gets_no_snapshot():
    return patch.object(Snapshots, "on_needed", lambda *_: None)


@pytest.mark.parametrize(
    ("mutant", "impairment", "role", "violation"),
    [
        (follower_waits_for_its_leader, "frozen process", "leader", "writes"),
        (election_uses_up_the_leases, "silent machine", "leader", "leases"),
        (history_has_no_retention, "frozen process", "follower", "history"),
        (ready_without_a_leader, "silent machine", "follower", "its probe says .* is healthy"),
        (partial(leader_reports, is_healthy=True), "frozen process", "follower", "is healthy"),
        (partial(leader_reports, is_healthy=False), "slow DNS", "follower", "is unhealthy"),
        (member_gets_no_snapshot, "silent machine", "follower", "recovery"),
    ],
)
def test_mutant_breaks_its_rule(mutant, impairment, role, violation):
    with mutant():
        assert_broken(partial(check_impairment, impairment=impairment, role=role), violation)
