"""The watch hub in the simulation, and a mutant for each of its checks."""

from unittest.mock import patch

import pytest

from raftkv.node.applying import Applying
from raftkv.server.api.hub import Hub
from tests.simulation.mutants import assert_broken
from tests.simulation.run import SHORT, run, run_until_reached

OPTIONS = {"watches": True, "size": 3, "lmdb": False, "faults": ("kill",)}
_hold = Hub._hold


@pytest.mark.long
@pytest.mark.timeout(300)
def test_hub_holds_every_invariant():
    run_until_reached(
        "busy watch",
        "compacted under a hub",
        "events read again for one watch",
        "sweep delayed for a hub",
        "watch held",
        "writers slowed for a hub",
        **OPTIONS,
    )


def held_watch_skips_the_dropped_events(hub, watch, pending):
    _hold(hub, watch, pending)
    watch.after += 1


def feed_waits_for_a_slow_client(hub, feed, page, deliver=Hub._deliver):
    while not all(watch.is_ready for watch in feed.watches()):
        yield 0.05
    yield from deliver(hub, feed, page)


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("owner", "name", "mutant", "violation"),
    [
        (Hub, "_hold", held_watch_skips_the_dropped_events, "watch order"),
        (Hub, "_deliver", feed_waits_for_a_slow_client, "watchers to catch up"),
        (Applying, "await_watches", lambda _applying, _event: None, "watch sweep"),
    ],
    ids=["skips events", "waits for a slow client", "sweeps at once"],
)
def test_mutant_is_killed(owner, name, mutant, violation):
    with patch.object(owner, name, mutant):
        assert_broken(lambda seed: run(seed, SHORT, **OPTIONS), violation)
