"""Progress under load, and a deliberately injected bug for each of its rules."""

from functools import partial
from unittest.mock import patch

import pytest

from raftkv.kv.commands import KeepLeaseAlive, Sweep
from raftkv.node.requests.log_time import Delays
from raftkv.node.requests.pending import NO_LEADER
from raftkv.node.requests.upkeep import Upkeep
from raftkv.node.requests.writes import Writes
from raftkv.node.snapshots.lifecycle import Snapshots
from raftkv.node.space import quota, retention
from raftkv.node.space.housekeeping import Space
from raftkv.node.space.retention import Retention
from tests.simulation.mutants import assert_broken
from tests.simulation.progress import check_progress

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


@pytest.mark.parametrize(("seed", "limit"), [(1, "quota"), (2, "volume"), (3, "volume")])
def test_cluster_makes_progress_under_load(seed, limit):
    reached = check_progress(seed, limit)
    assert reached["lease expired under load"] == 5
    assert reached["member caught up under load"]


def time_stands_still_while_paused():
    original = Upkeep.collect

    def collect(self, raft, store, now, **options):
        if store.is_paused:
            self._clock.lead(raft.term, now)
            self._clock.unstamped_seconds = 0.0
        return original(self, raft, store, now, **options)

    return patch.object(Upkeep, "collect", collect)


def delays_excuse_nothing():
    return patch.object(Delays, "spares", lambda *_: False)


def renewals_wait_for_space():
    original = quota._needs_space
    return patch.object(quota, "_needs_space", lambda c: type(c) is KeepLeaseAlive or original(c))


def full_store_blames_the_leader():
    return patch.object(
        Writes, "_refuse", lambda self, write, *_, **__: self._settle(write, NO_LEADER)
    )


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
    ("mutant", "limit", "violation"),
    [
        (time_stands_still_while_paused, "quota", "expiry"),
        (delays_excuse_nothing, "volume", "renewal"),
        (renewals_wait_for_space, "quota", "renewal"),
        (full_store_blames_the_leader, "quota", "refusal"),
        (volume_is_ignored, "volume", "filled its volume|No space"),
        (compacted_revision_is_never_swept, "quota", "freed space"),
        (compaction_overtakes_watchers, "quota", "watchers"),
        (lagging_member_is_ignored, "quota", "catching up"),
    ],
)
def test_mutant_breaks_its_rule(mutant, limit, violation):
    with mutant():
        assert_broken(partial(check_progress, limit=limit), violation)
