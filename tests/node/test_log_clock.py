"""How far a leader may advance log time."""

import pytest

from raftkv.node.upkeep import LogClock

TICK = 0.02


def test_only_the_time_since_the_election_counts() -> None:
    clock = LogClock(TICK)
    assert clock.lead(term=3, now=100.0)
    assert clock.unstamped_ms == 0
    assert not clock.lead(term=3, now=100.03)
    assert clock.unstamped_ms == 30
    # Deposed and re-elected: the time in between was another leader's to count.
    assert clock.lead(term=5, now=100.05)
    assert clock.unstamped_ms == 0


def test_zero_across_a_leader_change_also_when_no_turn_saw_it() -> None:
    clock = LogClock(TICK)
    clock.lead(term=3, now=1.0)
    clock.lead(term=3, now=1.04)
    assert clock.lead(term=4, now=1.05)
    assert clock.unstamped_ms == 0


def test_a_turn_counts_two_ticks_at_most() -> None:
    """A paused process could not have served the keepalives of those hours."""
    clock = LogClock(TICK)
    clock.lead(term=3, now=1.0)
    clock.lead(term=3, now=7201.0)
    assert clock.unstamped_ms == 40


def test_what_is_stamped_is_not_counted_again_and_no_fraction_is_lost() -> None:
    clock = LogClock(TICK)
    clock.lead(term=3, now=0.0)
    total = 0
    for turn in range(1, 1001):
        clock.lead(term=3, now=turn * 0.0105)
        if clock.unstamped_ms >= 20:
            total += clock.unstamped_ms
            clock.stamped(clock.unstamped_ms)
    assert total + clock.unstamped_seconds * 1000 == pytest.approx(10500)
