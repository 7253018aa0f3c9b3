"""A member below the floor serves no write, and its leader raises the level."""

from unittest.mock import patch

import pytest

from raftkv.kv.commands import Put, encode_command
from raftkv.kv.outcomes import Written
from raftkv.levels import FIRST_LEVEL, FLOOR_LEVEL
from raftkv.node.cluster.floor import Floor
from raftkv.node.events import PeerUp, Tick, WriteRequest
from raftkv.node.messages import FailureCode, ForwardWrites
from raftkv.raft import Append
from tests.node.single_nodes import LEADER, Follower
from tests.simulation.cluster import Climate, Cluster
from tests.simulation.network import Weather
from tests.simulation.world import World

LONG_PUT = encode_command(Put(bytes(8192), b"v"))


def started(*, down=0):
    world = World(1)
    cluster = Cluster(world, 3, Climate(Weather()))
    for machine in cluster.machines:
        cluster.start(machine)
    world.run_until(1.0)
    for machine in cluster.machines[3 - down :]:
        cluster.pause(machine, 100.0)
    return world, cluster


@pytest.mark.parametrize("down", [0, 1])
def test_the_first_write_of_a_new_cluster_has_todays_limits(down):
    world, cluster = started(down=down)
    cluster.found("c0ffee", lambda _: None, cluster.machines)
    results, seconds = [], 0.3
    for machine in cluster.machines[:2]:
        deadline = cluster.clock(machine) + seconds
        cluster.request(
            machine, lambda n, at=deadline: WriteRequest(n, LONG_PUT, at), results.append
        )
    world.run_until(world.now + seconds)
    assert [type(each) for each in results] == [Written, Written]


def test_below_the_floor_a_member_is_not_ready():
    world, cluster = started(down=1)

    def assert_after_two_seconds(level):
        world.run_until(world.now + 2.0)
        for machine in cluster.machines[:2]:
            parts = machine.process.node.parts
            assert parts.core.store.command_level == level
            assert parts.reads.is_caught_up == (level == FLOOR_LEVEL)

    with patch.object(Floor, "on_tick"):
        cluster.found("c0ffee", lambda _: None, cluster.machines)
        assert_after_two_seconds(FIRST_LEVEL)
    assert_after_two_seconds(FLOOR_LEVEL)


class Member(Follower):
    """A follower that has applied the first entry."""

    def __init__(self):
        super().__init__()
        self.handle(PeerUp(LEADER))
        self.hear(Append(LEADER, self.id, 1, 1, 1, 1, 1, ()))
        self.handle(Tick())
        self.settle()
        assert self.node.core.store.applied_index == 1

    @property
    def forwarded(self):
        return [each for each in self.sent if isinstance(each, ForwardWrites)]


def test_a_follower_holds_its_writes_and_says_why():
    member = Member()
    member.handle(WriteRequest(1, LONG_PUT, 0.0), WriteRequest(2, LONG_PUT, 5.0))
    member.handle(Tick())
    (reply,) = member.replies
    assert (reply.id, reply.result.code) == (1, FailureCode.NO_LEADER)
    assert "still catching up" in reply.result.detail
    assert (member.node.parts.writes.waits_for, member.forwarded) == ("upgrade", [])
    member.reach_floor()
    member.go_on()
    assert [each.writes for each in member.forwarded] == [((2, LONG_PUT),)]
