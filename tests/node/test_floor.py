"""A member below the floor serves no write, and either reaches the floor or stops."""

import pytest

from raftkv.kv.commands import Put, encode_command
from raftkv.kv.outcomes import Written
from raftkv.levels import FIRST_LEVEL, FLOOR_LEVEL
from raftkv.node.events import PeerUp, Stop, Tick, WriteRequest
from raftkv.node.messages import FailureCode, ForwardWrites, Report, UpgradeReport
from raftkv.raft import Append, Role
from raftkv.storage.upgrade_files import Progress
from tests.node.single_nodes import LEADER, Follower
from tests.simulation.cluster import Climate, Cluster
from tests.simulation.network import Weather
from tests.simulation.scenarios import found_below_the_floor
from tests.simulation.world import World

LONG_PUT = encode_command(Put(bytes(8192), b"v"))
DAY = 86400.0


def started(*, down=0, **climate):
    world = World(1)
    cluster = Cluster(world, 3, Climate(Weather(), **climate))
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


def test_below_the_floor_a_member_is_not_ready_and_takes_no_snapshot():
    world, cluster = started(down=1, snapshot_bytes_min=1)
    found_below_the_floor(cluster)
    parts = [machine.process.node.parts for machine in cluster.machines[:2]]
    for seconds, is_at_floor in ((2.0, False), (3.0, True)):
        world.run_until(world.now + seconds)
        for each in parts:
            assert each.core.store.command_level == (FLOOR_LEVEL if is_at_floor else FIRST_LEVEL)
            assert each.reads.is_caught_up == bool(each.snapshots.made_count) == is_at_floor


def test_a_leader_stops_instead_of_ending_the_hold_of_a_follower():
    world, cluster = started()
    stopped = {}
    cluster.on_stopped = stopped.__setitem__
    leader, holder, _ = cluster.machines
    holder.process.node.parts.reports._upgrade = lambda: UpgradeReport(Progress(), None)
    found_below_the_floor(cluster)
    assert leader.process.node.core.raft.role.kind is Role.LEADER
    store = holder.process.node.core.store
    world.run_until(world.now + 0.2)
    assert stopped[leader].startswith(f"the member {holder.name} has not finalized")
    assert store.command_level == FIRST_LEVEL


class Member(Follower):
    """A follower that has applied the first entry."""

    def __init__(self):
        self.stops = []
        super().__init__()
        self.handle(PeerUp(LEADER))
        self.hear(Append(LEADER, self.id, 1, 1, 1, 1, 1, ()))
        self.handle(Tick())
        self.settle()
        assert self.node.core.store.applied_index == 1

    def _take(self, effects):
        effects = list(effects)
        self.stops += [each.reason for each in effects if isinstance(each, Stop)]
        super()._take(effects)

    def hear_report(self, level=FLOOR_LEVEL.number, upgrade=None, last_index=1):
        self.hear(Report("leader", 1, last_index, 1, 1, 1, 0, command_level=level, upgrade=upgrade))
        self.handle(Tick())

    @property
    def forwarded(self):
        return [each for each in self.sent if isinstance(each, ForwardWrites)]


def test_a_follower_holds_its_writes_and_says_why():
    member = Member()
    member.handle(WriteRequest(1, LONG_PUT, 0.0), WriteRequest(2, LONG_PUT, 5.0))
    member.handle(Tick())
    (reply,) = member.replies
    assert (reply.id, reply.result.code) == (1, FailureCode.NO_LEADER)
    assert "its leader is waiting for a member" in reply.result.detail
    assert (member.node.parts.writes.waits_for, member.forwarded) == ("upgrade", [])
    member.reach_floor()
    member.go_on()
    assert [each.writes for each in member.forwarded] == [((2, LONG_PUT),)]


@pytest.mark.parametrize(
    ("report", "cause"),
    [
        ({"level": 0}, "the member n77 runs a release before 1.0"),
        ({"level": 3}, "the member n77 runs a release before 1.0"),
        ({"upgrade": UpgradeReport(Progress(), DAY)}, "the member n77 has not finalized"),
        ({"upgrade": UpgradeReport(Progress(), None)}, "the member n77 has not finalized"),
    ],
)
def test_a_member_that_was_upgraded_too_early_stops_and_names_the_step(report, cause):
    member = Member()
    member.hear_report(**report)
    (reason,) = member.stops
    assert reason.startswith(cause)
    assert "run `raftkv upgrade finalize` with all members on 1.0.0" in reason

    at_floor = Member()
    at_floor.reach_floor()
    at_floor.hear_report(**report)
    assert at_floor.stops == []


@pytest.mark.parametrize(
    "report",
    [
        {"upgrade": UpgradeReport(Progress(is_new_cluster=True), 0.0)},
        {"upgrade": UpgradeReport(Progress(waited_seconds=None), DAY)},
        {"upgrade": UpgradeReport(Progress(), DAY), "last_index": 2},
    ],
    ids=["new cluster", "it does not know yet", "its log may have the entry"],
)
def test_a_leader_that_will_reach_the_floor_stops_nobody(report):
    member = Member()
    member.hear_report(**report)
    assert member.stops == []
