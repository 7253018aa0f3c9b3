"""A follower that is behind the leader's memory continues from the log on disk."""

import pytest

from raftkv.node.snapshots import catch_up
from tests.node.snapshots import (
    NEVER,
    TINY,
    applied_of,
    converged,
    files_in,
    leave_behind,
    put,
    snapshots_of,
    wait_for_ticks,
)
from tests.simulation.scenarios import Script

pytestmark = pytest.mark.long

WRITES = 400  # ten times what the leader keeps in memory for a lagging follower


def hang_during_the_install(climate, seed=2):
    """Return a leader that writes much, and takes snapshots, while a follower installs one."""
    script = Script(seed, 3, climate)
    leader, follower = leave_behind(script, writes=100)
    script.only_links(script.cluster.machines)
    script.until(lambda: snapshots_of(follower).is_installing, "the installation")
    script.cluster.hang_disk(follower)
    put(script, leader, WRITES, [])
    wait_for_ticks(script)
    assert script.raft(leader).first_index > script.raft(follower).log.base.index + WRITES / 20
    return script, leader, follower


@pytest.mark.parametrize("climate", [NEVER, TINY], ids=["never", "tiny"])
def test_one_snapshot_is_enough_under_sustained_load(climate):
    script, leader, follower = hang_during_the_install(climate)
    kept = len(files_in(leader, "wal"))
    script.cluster.free_disk(follower)
    for _ in range(20):
        put(script, leader, 50, [])
        if applied_of(script, leader) - applied_of(script, follower) < 20:
            break
    else:
        pytest.fail("the follower did not catch up while the load lasted")
    assert snapshots_of(follower).installed_count == 1
    assert snapshots_of(leader).catch_up.sent_count > 0
    script.until(lambda: not snapshots_of(leader).catch_up.streams, "the end of the stream")
    if climate is TINY:
        script.until(lambda: len(files_in(leader, "wal")) < kept, "the kept segments to go")


def test_the_follower_gets_only_a_window_beyond_what_it_has_applied(monkeypatch):
    monkeypatch.setattr(catch_up, "_WINDOW_BYTES", 20_000)
    script, _, follower = hang_during_the_install(NEVER)
    wait_for_ticks(script, 1.0)
    assert 10_000 < script.raft(follower).log.data_bytes <= 25_000
    script.cluster.free_disk(follower)
    script.until(lambda: converged(script, script.cluster.machines), "all to be alike")


def test_the_log_is_not_kept_at_the_cost_of_the_volume(monkeypatch):
    monkeypatch.setattr(catch_up, "_WINDOW_BYTES", 20_000)
    script, leader, follower = hang_during_the_install(TINY)
    kept = len(files_in(leader, "wal"))
    space = leader.process.node.parts.space
    monkeypatch.setattr(space, "check", lambda *_: None)
    snapshots_of(leader).may_keep_log = False
    script.until(lambda: len(files_in(leader, "wal")) < kept - 3, "the kept segments to go")
    script.cluster.free_disk(follower)
    script.until(lambda: converged(script, script.cluster.machines), "all to be alike")
    assert snapshots_of(follower).installed_count == 2


def test_the_log_is_not_kept_for_a_follower_that_is_gone():
    script, leader, follower = hang_during_the_install(TINY)
    kept = len(files_in(leader, "wal"))
    script.only_links([m for m in script.cluster.machines if m is not follower], [follower])
    script.until(lambda: len(files_in(leader, "wal")) < kept - 3, "the kept segments to go")
    assert not snapshots_of(leader).catch_up.streams


def test_a_follower_that_loses_the_snapshot_in_a_crash_gets_another():
    script, _, follower = hang_during_the_install(NEVER)
    wait_for_ticks(script, 1.0)
    script.cluster.lose_power(follower)
    follower.hung = None
    script.cluster.start(follower)
    script.until(lambda: converged(script, script.cluster.machines), "all to be alike")


def test_a_short_absence_from_a_large_store_takes_no_snapshot():
    script = Script(2, 3, NEVER)
    put(script, script.elected(script.cluster.machines), 600, [])
    leader, follower = leave_behind(script, writes=100)
    wait_for_ticks(script)
    assert script.raft(leader).first_index > script.raft(follower).last_index + 1
    script.only_links(script.cluster.machines)
    script.until(lambda: converged(script, script.cluster.machines), "all to be alike")
    assert snapshots_of(leader).made_count == 0
