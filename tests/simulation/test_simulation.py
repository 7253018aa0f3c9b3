"""A fixed sample of the simulation. `make simulate` and `make mutants` run far more seeds."""

import os
import subprocess
import sys

import pytest

from tests.simulation.checkers import InvariantError
from tests.simulation.mutants import MUTANTS, hunt
from tests.simulation.rare import RARE, never_reached
from tests.simulation.run import SHORT, STANDARD, run
from tests.simulation.scenarios import SCENARIOS


def sample(values, quick):
    """Mark all values except the ``quick`` ones as long, so that `make test` skips them."""
    return [pytest.param(each, marks=() if each in quick else pytest.mark.long) for each in values]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", sample(range(2, 8), quick=()))
def test_standard_seed_holds_every_invariant(seed: int) -> None:
    report = run(seed)
    assert report.virtual_seconds >= STANDARD.seconds
    assert report.crashes >= STANDARD.crashes
    assert report.operations >= STANDARD.operations
    # A run in which nothing happens proves nothing.
    assert len(RARE) - len(never_reached(report.reached)) >= 12


# Seed 10 uses LMDB, and seed 14 has users and mixes versions.
@pytest.mark.parametrize("seed", sample(range(10, 20), quick=(10, 11, 14)))
def test_short_seed_holds_every_invariant(seed: int) -> None:
    report = run(seed, SHORT)
    assert report.virtual_seconds >= SHORT.seconds
    assert report.crashes >= SHORT.crashes
    assert report.operations >= SHORT.operations


@pytest.mark.long
@pytest.mark.parametrize("seed", range(20, 26))
def test_duplicated_disk_violates_no_invariant(seed: int) -> None:
    report = run(seed, SHORT, copies=True)
    assert report.crashes >= SHORT.crashes


@pytest.mark.parametrize("seed", sample((63, 68, 73), quick=(63,)))
def test_seed_with_a_cold_store_holds_every_invariant(seed: int) -> None:
    assert run(seed, SHORT).reached["prefetch"] > 0


@pytest.mark.long
@pytest.mark.parametrize("seed", [60, 81, 84, 88])
def test_seed_with_paused_entries_holds_every_invariant(seed: int) -> None:
    reached = run(seed, SHORT).reached
    assert reached["read amid an entry"]
    assert reached["command level raised"]


@pytest.mark.parametrize("name", SCENARIOS)
@pytest.mark.parametrize("seed", sample((1, 2, 3), quick=(1,)))
def test_scenario(name: str, seed: int) -> None:
    SCENARIOS[name](seed)


# A short seed that kills each mutant. Changing the simulation, or the timing of a node's actions,
# can make a seed stale. The failing test then prints the command that finds a new one.
FOUND_BY = {
    "acknowledged_before_fsync": 1,
    "applied_before_it_is_committed": 1,
    "applied_index_outside_the_transaction": 1,
    "copy_is_heard": 51,
    "configuration_applied_twice": 9,
    "damage_cut_as_a_torn_tail": 2,
    "failed_sync_taken_for_done": 20,
    "fence_without_a_lock": 3,
    "follower_authorizes_by_its_own_users": 14,
    "read_authorized_on_arrival": 21,
    "write_overtakes_a_change_of_users": 7,
    "forwarded_write_sent_again": 1,
    "last_change_of_users_wins": 3,
    "late_append_truncates": 3,
    "learner_counts_in_the_quorum": 27,
    "lock_outlives_its_lease": 1,
    "log_time_runs_ahead": 1,
    "read_before_it_is_applied": 3,
    "retry_done_again": 1,
    "snapshot_without_idempotency_records": 1,
    "snapshot_without_the_configuration": 1,
    "stale_read": 5,
    "store_trusted_after_a_failed_sync": 6,
    "tokens_repeat_after_a_snapshot": 1,
    "vote_not_persisted": 1,
    "watch_resumes_one_late": 1,
    "watch_skips_overwritten_versions": 3,
}


# Mutants that short random seeds rarely kill.
FOUND_IN_A_SCENARIO = {
    "change_confirmed_when_appended": "change_that_is_lost",
    "commit_of_old_term": "figure_8",
    "joint_quorum_is_ignored": "two_majorities",
    "etcd_before_all_know_it": "member_of_an_older_version",
    "follower_read_skips_the_round": "paused_minority",
    "lease_ends_early_after_an_election": "lease_across_an_election",
    "lease_read_while_paused": "read_amid_an_entry",
    "level_before_all_support_it": "older_member_holds_the_level",
    "paused_store_reused": "crash_amid_an_entry",
    "range_sees_an_incomplete_revision": "read_amid_an_entry",
    "rollback_keeps_flushed_changes": "rollback_after_a_pause",
    "snapshot_while_paused": "snapshot_amid_an_entry",
    "stale_read": "paused_leader",
}


def test_every_mutant_is_tested() -> None:
    assert {*FOUND_BY, *FOUND_IN_A_SCENARIO} == set(MUTANTS)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", FOUND_BY)
def test_mutant_is_killed(name: str) -> None:
    seed = FOUND_BY[name]
    assert hunt(MUTANTS[name], 1, seed, SHORT) is not None, (
        f"seed {seed} no longer kills {name}. Find a new seed for FOUND_BY with: "
        f"python -m tests.simulation.mutants --length short --only {name}"
    )


@pytest.mark.parametrize(("name", "scenario"), FOUND_IN_A_SCENARIO.items())
def test_mutant_is_killed_by_a_scenario(name: str, scenario: str) -> None:
    """A scripted scenario needs no luck to trigger the bug."""
    with MUTANTS[name](), pytest.raises(InvariantError):
        SCENARIOS[scenario](1)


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
