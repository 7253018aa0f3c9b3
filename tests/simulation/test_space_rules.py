"""The rules of space, and a deliberately injected bug for each of them."""

from unittest.mock import patch

import pytest

from raftkv.node.cluster.health import Health
from raftkv.node.space import verdict
from raftkv.node.space.retention import Retention
from raftkv.raft.configuration import Quorum
from tests.simulation.mutants import assert_broken
from tests.simulation.space_rules import check_space

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


@pytest.mark.parametrize(("seed", "lmdb"), [(2, True), (3, False)])
def test_a_minority_without_space_stops_no_writes(seed, lmdb):
    check_space(seed, lmdb=lmdb)


def every_voter_needs_space():
    original = verdict._limit

    def limit(quota_bytes, quorum, *others):
        return original(quota_bytes, Quorum(tuple((each,) for each in quorum.voters)), *others)

    return patch.object(verdict, "_limit", limit)


def full_leader_stays():
    return patch.object(Health, "must_hand_over", False)


def history_is_never_in_the_way():
    return patch.object(Retention, "_is_history_in_the_way", lambda *_: False)


def history_always_ends_early():
    return patch.multiple(
        Retention, _is_nearly_full=lambda *_: True, _is_history_in_the_way=lambda *_: True
    )


@pytest.mark.parametrize(
    ("mutant", "violation"),
    [
        (every_voter_needs_space, "minority"),
        (full_leader_stays, "minority"),
        (history_is_never_in_the_way, "freeing space"),
        (history_always_ends_early, "history"),
    ],
)
def test_mutant_breaks_its_rule(mutant, violation):
    with mutant():
        assert_broken(check_space, violation)
