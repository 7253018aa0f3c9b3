"""Progress under load, and a deliberately injected bug for each of its rules."""

from unittest.mock import patch

import pytest

from raftkv.kv.commands import KeepLeaseAlive, Sweep
from raftkv.node import quota, retention, writes
from raftkv.node.log_time import Delays
from raftkv.node.pending import NO_LEADER
from raftkv.node.retention import Retention
from raftkv.node.snapshots import Snapshots
from raftkv.node.space import Space
from raftkv.node.upkeep import Upkeep
from tests.simulation.checkers import InvariantError
from tests.simulation.progress import check_progress

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


@pytest.mark.parametrize("seed", [1, 2, 432])  # in 432, the follower refuses a snapshot
def test_cluster_makes_progress_under_load(seed):
    reached = check_progress(seed)
    assert reached["lease expired under load"] == 5
    assert reached["member caught up under load"]


def time_stands_still_while_paused():
    original = Upkeep.collect

    def collect(self, raft, store, now, *, has_batch):
        if store.is_paused:
            self._clock.lead(raft.term, now)
            self._clock.unstamped_seconds = 0.0
        return original(self, raft, store, now, has_batch=has_batch)

    return patch.object(Upkeep, "collect", collect)


def delays_excuse_nothing():
    return patch.object(Delays, "spares", lambda *_: False)


def renewals_wait_for_space():
    original = quota._needs_space
    return patch.object(quota, "_needs_space", lambda c: type(c) is KeepLeaseAlive or original(c))


def full_store_blames_the_leader():
    return patch.object(writes, "_refusal", lambda _: NO_LEADER)


def volume_is_ignored():
    return patch.object(Space, "on_measured", lambda *_: None)


def compacted_revision_is_never_swept():
    original = Retention.due

    def due(self, store, now):
        command = original(self, store, now)
        return None if isinstance(command, Sweep) else command

    return patch.object(Retention, "due", due)


def compaction_overtakes_watchers():
    return patch.object(retention, "SPARED_SECONDS", 0.0)


def lagging_member_is_ignored():
    return patch.object(Snapshots, "on_needed", lambda *_: None)


@pytest.mark.parametrize(
    ("mutant", "seed", "violation"),
    [
        (time_stands_still_while_paused, 1, "expiry"),
        (delays_excuse_nothing, 2, "renewal"),
        (renewals_wait_for_space, 1, "renewal"),
        (full_store_blames_the_leader, 1, "refusal"),
        (volume_is_ignored, 2, "filled its volume|No space"),
        (compacted_revision_is_never_swept, 1, "freed space"),
        (compaction_overtakes_watchers, 1, "watchers"),
        (lagging_member_is_ignored, 1, "catching up"),
    ],
)
def test_mutant_breaks_its_rule(mutant, seed, violation):
    with mutant(), pytest.raises(InvariantError, match=violation):
        check_progress(seed)
