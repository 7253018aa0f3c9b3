"""The round-trip time that a leader reports for each peer."""

import pytest

from raftkv.node.cluster.outbox import RoundTrips
from raftkv.raft import Heartbeat, HeartbeatResp
from tests.simulation.cluster import Climate
from tests.simulation.network import Weather
from tests.simulation.scenarios import Script


def test_a_round_trip_is_measured_within_one_term():
    trips = RoundTrips()
    trips.sent(Heartbeat(1, 2, 5, 1, 0, round=0), now=0.0)  # never acknowledged
    trips.sent(Heartbeat(1, 2, 7, 1, 0, round=0), now=60.0)
    trips.received(HeartbeatResp(2, 1, 7, 1, round=0), now=60.002)
    assert trips.seconds[2] == pytest.approx(0.002)


def test_each_response_is_matched_with_its_own_heartbeat():
    trips = RoundTrips()
    for number in range(1, 9):
        trips.sent(Heartbeat(1, 2, 5, 1, 0, round=number), now=0.08 * number)
    for number in (1, 2, 6):  # the others were lost
        trips.received(HeartbeatResp(2, 1, 5, 1, round=number), now=0.08 * number + 0.6)
        assert trips.seconds[2] == pytest.approx(0.6)
    trips.received(HeartbeatResp(2, 1, 5, 1, round=2), now=9.0)  # a duplicate
    assert trips.seconds[2] == pytest.approx(0.6)


@pytest.mark.parametrize("seconds", [0.002, 0.2])
def test_an_idle_leader_reports_the_delay_of_its_links(seconds):
    weather = Weather(delay_min_seconds=seconds / 2, delay_max_seconds=seconds / 2)
    script = Script(1, 3, Climate(weather))
    leader = script.elected(script.voters)
    script.world.run_until(script.world.now + 2)
    measured = list(leader.process.node.turn.round_trips.seconds.values())
    assert measured == [pytest.approx(seconds, rel=0.1, abs=0.002)] * 2
