"""A sample of the simulation. `make simulate` runs far more seeds."""

import os
import subprocess
import sys

import pytest

from tests.simulation.mutants import MUTANTS, assert_broken, hunt
from tests.simulation.rare import RARE, never_reached
from tests.simulation.run import SEEDS_MAX, SHORT, STANDARD, run, run_until_reached
from tests.simulation.scenarios import SCENARIOS


def sample(values, quick):
    """Mark all values except the ``quick`` ones as long, so that `make test` skips them."""
    return [pytest.param(each, marks=() if each in quick else pytest.mark.long) for each in values]


def run_until_busy(first_seed, length, **chosen):
    """Return the report of the first seed with enough activity. Some allow almost no progress."""
    for seed in range(first_seed, first_seed + 10):
        report = run(seed, length, **chosen)
        assert report.virtual_seconds >= length.seconds
        if report.crashes >= length.crashes and report.operations >= length.operations:
            return report
    raise AssertionError("ten seeds in a row made almost no progress")


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", range(100, 700, 100))
def test_standard_seed_holds_every_invariant(seed: int) -> None:
    report = run_until_busy(seed, STANDARD)
    # A run in which nothing happens proves nothing.
    assert len(RARE) - len(never_reached(report.reached)) >= 12


@pytest.mark.parametrize("seed", sample(range(10, 80, 10), quick=(10,)))
def test_short_seed_holds_every_invariant(seed: int) -> None:
    run_until_busy(seed, SHORT)


FEATURES = {
    "lmdb": ["LMDB"],
    "users": ["read of a user served", "write of a deleted user refused"],
    "etcd": ["write by etcd's API"],
    "cold_store": ["prefetch"],
    "copies": ["copy of a member that is up", "copy of a member that is down"],
    "fills_volumes": ["volume filled"],
    "rewrites": ["store rewritten"],
    "mixes_versions": ["upgraded", "command level raised"],
}


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("feature", sample(FEATURES, quick=("lmdb", "users", "cold_store")))
def test_feature_holds_every_invariant(feature: str) -> None:
    run_until_reached(*FEATURES[feature], **{feature: True}, faults=("kill", "partition"))


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("chunk_keys", [1, 2])
def test_paused_entries_hold_every_invariant(chunk_keys: int) -> None:
    run_until_reached("read amid an entry", "crash amid an entry", chunk_keys=chunk_keys)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_slots_hold_every_invariant() -> None:
    paths = ("client cloned", "late duplicate", "stale write refused", "retry of a forgotten write")
    chosen = {"slots": True, "mixes_versions": False, "size": 3}
    run_until_reached(*paths, **chosen, faults=("kill", "partition"))


@pytest.mark.long
@pytest.mark.timeout(300)
def test_reverted_members_hold_every_invariant() -> None:
    paths = ("restart in quarantine", "damaged disk replaced", "damage mended")
    run_until_reached(*paths, size=3, faults=("revert", "revert", "kill", "partition"))


@pytest.mark.parametrize("name", SCENARIOS)
@pytest.mark.parametrize("seed", sample((1, 2, 3), quick=(1,)))
def test_scenario(name: str, seed: int) -> None:
    SCENARIOS[name](seed)


# For each mutant, options with which at least every fourth short seed kills it. So the search is
# short, and ends within its bound whatever changes the timing of the nodes.
EVERY_HUNT = {"size": 3, "lmdb": False, "fills_volumes": False, "cold_store": True, "chunk_keys": 2}
EVERY_HUNT |= {"watches": False, "slots": False}
SNAPSHOTS = {"snapshot_bytes_min": 1 << 12, "log_bytes_max": 1 << 8, "faults": ("lose_power",)}
NO_SNAPSHOTS = {"snapshot_bytes_min": 1 << 40, "log_bytes_max": 1 << 40}
MEMBERS = {"changes_members": True, "repairs_only": False}
USERS = {"users": True, "faults": ("kill", "clog", "slow_member")}
FOUND_WITH = {
    "acknowledged_before_fsync": {"faults": ("lose_power", "slow_disk")},
    "applied_before_it_is_committed": {},
    "applied_index_outside_the_transaction": {"faults": ("kill",)},
    "copy_is_heard": {"copies": True, "changes_members": False, "faults": ("kill",)},
    "configuration_applied_twice": MEMBERS
    | NO_SNAPSHOTS
    | {"faults": ("lose_power", "slow_member")},
    "damage_cut_as_a_torn_tail": {"faults": ("rot",)},
    "failed_sync_taken_for_done": NO_SNAPSHOTS
    | {"faults": ("fail_a_sync", "lose_power"), "users": True},
    "fence_without_a_lock": {"faults": ("kill", "pause")},
    "follower_authorizes_by_its_own_users": USERS,
    "read_authorized_on_arrival": USERS,
    "write_overtakes_a_change_of_users": USERS,
    "forwarded_write_sent_again": {"faults": ("kill", "partition")},
    "last_change_of_users_wins": {"etcd": True, "mixes_versions": False, "faults": ("kill",)},
    "late_append_truncates": {"ancient": 0.1, "faults": ("kill", "clog")} | NO_SNAPSHOTS,
    "lock_outlives_its_lease": {"faults": ("kill", "pause")},
    "log_time_runs_ahead": {"faults": ("kill",)},
    "quarantine_not_recorded": {"faults": ("revert", "revert", "kill")},
    "read_before_it_is_applied": {"faults": ("kill", "slow_disk")},
    "retry_done_again": {"faults": ("kill", "partition")},
    "snapshot_without_idempotency_records": SNAPSHOTS,
    "snapshot_without_the_configuration": SNAPSHOTS,
    "stale_read": {"faults": ("sleep_alone", "sleep_alone", "kill")},
    "store_trusted_after_a_failed_sync": {"faults": ("fail_a_sync", "kill")},
    "tokens_repeat_after_a_snapshot": SNAPSHOTS,
    "vote_not_persisted": {"faults": ("kill",)},
    "watch_resumes_one_late": {},
    "watch_skips_overwritten_versions": {"faults": ("kill",)},
}


# Mutants that short random seeds rarely kill.
FOUND_IN_A_SCENARIO = {
    "change_confirmed_when_appended": "change_that_is_lost",
    "commit_of_old_term": "figure_8",
    "joint_quorum_is_ignored": "two_majorities",
    "follower_read_skips_the_round": "paused_minority",
    "learner_counts_in_the_quorum": "leader_with_only_learners",
    "lease_ends_early_after_an_election": "lease_across_an_election",
    "lease_read_while_paused": "read_amid_an_entry",
    "level_before_all_support_it": "older_member_holds_the_level",
    "paused_store_reused": "crash_amid_an_entry",
    "range_sees_an_incomplete_revision": "read_amid_an_entry",
    "rollback_keeps_flushed_changes": "rollback_after_a_pause",
    "snapshot_while_paused": "snapshot_amid_an_entry",
    "stale_read": "paused_leader",
}
FOUND_IN_A_SCENARIO |= dict.fromkeys(
    (
        "clone_taken_for_a_duplicate",
        "session_outlives_a_restore",
        "session_outlives_its_records",
        "stale_retry_sent_as_a_new_write",
    ),
    "slots_across_failovers_and_a_restore",
)


def test_every_mutant_is_tested() -> None:
    assert {*FOUND_WITH, *FOUND_IN_A_SCENARIO} == set(MUTANTS)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", FOUND_WITH)
def test_mutant_is_killed(name: str) -> None:
    assert hunt(MUTANTS[name], SEEDS_MAX, 1, SHORT, **EVERY_HUNT | FOUND_WITH[name])


@pytest.mark.parametrize(("name", "scenario"), FOUND_IN_A_SCENARIO.items())
def test_mutant_is_killed_by_a_scenario(name: str, scenario: str) -> None:
    """A scripted scenario needs no luck to trigger the bug."""
    with MUTANTS[name]():
        assert_broken(SCENARIOS[scenario])


@pytest.mark.long
def test_seed_replays_identically_under_any_hash_seed() -> None:
    program = "from tests.simulation.run import SHORT, run; print(run(7, SHORT).digest)"
    digests = {
        subprocess.run(
            [sys.executable, "-c", program],
            env=os.environ | {"PYTHONHASHSEED": hash_seed},
            capture_output=True,
            check=True,
            text=True,
        ).stdout
        for hash_seed in ("0", "1")
    }
    assert digests == {run(7, SHORT).digest + "\n"}
