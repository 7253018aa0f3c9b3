"""How far a leader may advance log time."""

import pytest

from raftkv.node.requests.log_time import Delays, LogClock


def test_only_the_time_since_the_election_counts() -> None:
    clock = LogClock(Delays())
    assert clock.lead(term=3, now=100.0)
    assert clock.unstamped_ms == 0
    assert not clock.lead(term=3, now=100.03)
    assert clock.unstamped_ms == 30
    # Deposed and re-elected: the time in between was another leader's to count.
    assert clock.lead(term=5, now=100.05)
    assert clock.unstamped_ms == 0


def test_zero_across_a_leader_change_also_when_no_turn_saw_it() -> None:
    clock = LogClock(Delays())
    clock.lead(term=3, now=1.0)
    clock.lead(term=3, now=1.04)
    assert clock.lead(term=4, now=1.05)
    assert clock.unstamped_ms == 0


def test_a_turn_counts_half_a_second_at_most() -> None:
    """A paused process could not have served the keepalives of those hours."""
    clock = LogClock(Delays())
    clock.lead(term=3, now=1.0)
    clock.lead(term=3, now=7201.0)
    assert clock.unstamped_ms == 500


def test_what_is_stamped_is_not_counted_again_and_no_fraction_is_lost() -> None:
    clock = LogClock(Delays())
    clock.lead(term=3, now=0.0)
    total = 0
    for turn in range(1, 1001):
        clock.lead(term=3, now=turn * 0.0105)
        if clock.unstamped_ms >= 20:
            total += clock.unstamped_ms
            clock.stamped(clock.unstamped_ms)
    assert total + clock.unstamped_seconds * 1000 == pytest.approx(10500)


def test_slow_turns_count_in_full_and_excuse_late_renewals():
    delays = Delays()
    clock = LogClock(delays)
    for turn in range(5):
        clock.lead(term=3, now=turn * 0.25)
    assert clock.unstamped_ms == 1000
    assert delays.spares(1.0, overdue_ms=400, ttl_ms=1000)


def test_one_stall_makes_a_lease_late_by_the_length_of_the_stall():
    delays = Delays()
    delays.note(4.0, now=100.0)
    # Renewed at 92, and due at 97. The holder had 4 s before the stall, and gets 1 s after it.
    assert delays.spares(100.9, overdue_ms=3900, ttl_ms=5000)
    assert not delays.spares(101.1, overdue_ms=4100, ttl_ms=5000)
    # Renewed at 97, during the stall. The holder gets the whole TTL after the response.
    assert delays.spares(101.9, overdue_ms=2900, ttl_ms=2000)
    assert not delays.spares(102.1, overdue_ms=3100, ttl_ms=2000)
    # Due at 95, before the stall.
    assert not delays.spares(100.0, overdue_ms=5000, ttl_ms=2000)


def test_delays_in_a_row_spare_a_lease_for_twice_the_longest_recent_one():
    delays = Delays()
    delays.note(5.0, now=80.0)
    for second in range(81, 101):
        delays.note(1.0, now=second)
    assert delays.spares(100.0, overdue_ms=1900, ttl_ms=500)
    assert not delays.spares(100.0, overdue_ms=2100, ttl_ms=500)


def test_short_delays_after_a_stall_do_not_double_it():
    delays = Delays()
    delays.note(4.0, now=100.0)
    delays.note(3.0, now=100.125)  # an entry that waited behind the same stall
    for quarter in range(1, 11):
        delays.note(0.25, now=100 + quarter / 4)
    assert delays.spares(102.5, overdue_ms=4200, ttl_ms=2000)
    assert not delays.spares(102.5, overdue_ms=4300, ttl_ms=2000)
    # Renewed at 96. Its holder still gets the whole TTL after the response.
    assert delays.spares(105.9, overdue_ms=3900, ttl_ms=6000)
