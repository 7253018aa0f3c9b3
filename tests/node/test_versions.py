"""Finalizing an upgrade to the next release, among members that keep their disks."""

import errno
import random
from types import SimpleNamespace

import pytest

from raftkv.kv.commands import EnableEtcd, RaiseLevel
from raftkv.levels import LATEST_LEVEL
from raftkv.node.cluster.reports import Reports
from raftkv.node.cluster.versions import Versions
from raftkv.node.events import FinalizeUpgrade, HoldUpgrade, RequestEtcd
from raftkv.node.messages import Report, ReportRequest
from raftkv.raft import Role
from raftkv.storage import upgrade_files
from raftkv.storage.disk import Close, DiskError, Mkdir, Pwrite, Unlink, run_task
from raftkv.storage.errors import DataTooNewError
from raftkv.storage.identity import Identity, write_identity
from raftkv.storage.recovery import open_storage
from tests.node.single_nodes import Alone
from tests.simulation.disk import SimDisk
from tests.simulation.next_release import NEXT_LEVEL, next_release

PERIOD = 200.0
TICK = 0.25
PREVIOUS, CURRENT = "previous", "current"


@pytest.fixture(autouse=True)
def _next_release():
    with next_release():
        yield


def recover(disk):
    return run_task(disk, open_storage(random.Random(1), segment_bytes=4096, log_bytes_max=4096))


class Member:
    """`Versions` on a simulated disk, with the parts of a core that it reads."""

    def __init__(self, cluster, number, release):
        self.cluster, self.id, self.name = cluster, number, f"n{number}"
        self.disk, self.is_up, self.founding = SimDisk(), True, None
        self.has_space = True
        self.start(release)

    def start(self, release=CURRENT, period=PERIOD):
        self.release, self.is_up = release, True
        recovered = recover(self.disk)
        if release != CURRENT and recovered.upgrade_progress is not None:
            run_task(self.disk, self._remove_progress())
        tasks = SimpleNamespace(start=lambda task, done, queue: done(run_task(self.disk, task)))
        self.reports = Reports(self._send, lambda: None, lambda: 0)
        self.versions = Versions(period, tasks, self.reports, self._send, lambda: self.has_space)
        self.versions.on_recovered(None, recovered)
        run_task(self.disk, write_identity(Identity(recovered.identity.member_id, "cluster")))

    def _remove_progress(self):
        yield (Unlink(f"wal/{upgrade_files.PROGRESS}"),)

    @property
    def core(self):
        cluster = self.cluster
        raft = SimpleNamespace(
            id=self.id,
            leader_id=cluster.leader,
            role=SimpleNamespace(kind=Role.LEADER if cluster.leader == self.id else Role.FOLLOWER),
            conf_state=cluster,
        )
        return SimpleNamespace(raft=raft, store=cluster, identity=self)

    def _send(self, receiver, request):
        other, now = self.cluster[receiver], self.cluster.now
        self.cluster.sent += 1
        if not other.is_up:
            return
        assert isinstance(request, ReportRequest)
        if other.release == CURRENT:
            other.versions.received(self.id, request, other.core.raft, now)
        level = NEXT_LEVEL if other.release == CURRENT else LATEST_LEVEL
        upgrade = other.versions.own_report()
        report = Report("follower", 1, 1, 1, 1, 1, 1, command_level=level.number, upgrade=upgrade)
        self.reports._received[receiver] = now, report
        self.versions.received(receiver, report, self.core.raft, now)

    def status(self):
        return self.versions.status(self.core, self.cluster.now)


class Cluster:
    """Members with instant messages, and one store to which the leader's commands apply at once."""

    def __init__(self, release=PREVIOUS, size=3):
        self.now, self.leader, self.sent = 1000.0, 1, 0
        self.command_level, self.etcd_enabled = LATEST_LEVEL, False
        self.members = [Member(self, number + 1, release) for number in range(size)]

    def __getitem__(self, number):
        return next(member for member in self.members if member.id == number)

    @property
    def is_finalized(self):
        return self.command_level == NEXT_LEVEL

    def upgrade(self, period=PERIOD):
        for member in self.members:
            member.start(period=period)
            self.run(2)
        return self

    def run(self, seconds, each_tick=lambda: None):
        """Let time pass, and return whether the upgrade is finalized."""
        for _ in range(int(seconds / TICK)):
            self.now += TICK
            each_tick()
            for member in self.members:
                if member.is_up and member.release == CURRENT:
                    member.versions.on_slow_tick(member.core, self.now)
                    due = member.versions.due(member.core, self.now)
                    if member.id == self.leader and RaiseLevel(NEXT_LEVEL.number) in due:
                        self.command_level = NEXT_LEVEL
                    self.etcd_enabled |= member.id == self.leader and EnableEtcd() in due
        return self.is_finalized

    def request_finalize(self):
        return self.run(
            2, lambda: self[2].versions.on_finalize(self[2].core, FinalizeUpgrade(), self.now)
        )

    def request_etcd(self):
        self.run(2, lambda: self[2].versions.on_request_etcd(self[2].core, RequestEtcd(), self.now))
        return self.etcd_enabled


def test_the_period_starts_when_the_last_member_is_upgraded():
    cluster = Cluster()
    cluster[1].start()
    cluster[2].start()
    assert not cluster.run(2 * PERIOD)
    status = cluster[1].status()
    assert (status.state, status.waiting_for, status.rollback_to) == ("upgrading", ("n3",), "2.0")
    cluster[3].start()
    assert not cluster.run(PERIOD - 5)
    for member in cluster.members:
        assert member.status().state == "pending"
        assert member.status().finalizes_in_seconds == pytest.approx(5, abs=1.5)
    assert cluster.run(7)
    assert not cluster[2].status().rollback_possible


def test_restarts_and_elections_neither_shorten_the_period_nor_postpone_it_forever():
    cluster = Cluster().upgrade()
    running = 2
    while not cluster.run(15):
        running += 15
        assert running < 2 * PERIOD
        cluster.now += 1e6  # all members are down, or their clocks jump
        cluster.leader = cluster.leader % 3 + 1
        for member in cluster.members:
            member.start()
    assert running + 15 >= PERIOD


def test_time_without_a_leader_does_not_count():
    cluster = Cluster().upgrade()
    cluster.leader = None
    cluster.run(2 * PERIOD)
    cluster.leader = 1
    assert not cluster.run(PERIOD - 10)


def test_replacing_members_neither_shortens_nor_restarts_the_period():
    cluster = Cluster().upgrade()
    for number in (4, 5, 6):
        assert not cluster.run(PERIOD / 3 - 3)
        cluster.members = [*cluster.members[1:], Member(cluster, number, CURRENT)]
        cluster.leader = number
    assert not cluster.run(3)
    assert cluster.run(8)


def test_an_upgrade_by_replacing_members_has_the_full_period():
    cluster = Cluster()
    for number in (4, 5, 6):
        cluster.members = [*cluster.members[1:], Member(cluster, number, CURRENT)]
        cluster.leader = number
        assert not cluster.run(PERIOD - 5)
    assert cluster.run(7)


@pytest.mark.parametrize("size", [1, 3])
def test_a_rollback_restarts_the_period_even_if_no_other_member_sees_it(size):
    cluster = Cluster(size=size).upgrade()
    assert not cluster.run(PERIOD - 10)
    cluster[size].start(PREVIOUS)
    cluster[size].start()
    assert not cluster.run(PERIOD - 5)
    assert cluster.run(7)


def test_a_silent_member_may_have_been_rolled_back():
    cluster = Cluster().upgrade()
    cluster[3].is_up = False
    assert not cluster.run(2 * PERIOD)
    assert not cluster.request_finalize()
    assert cluster[1].status().waiting_for == ("n3",)
    cluster[3].start(PREVIOUS)
    assert not cluster.request_finalize()


def test_a_hold_outlives_the_member_that_took_it_and_restarts_of_the_others():
    cluster = Cluster().upgrade()
    cluster[3].versions.on_hold(HoldUpgrade(True))
    assert not cluster[3].versions.is_hold_saved()
    cluster.run(3)
    assert cluster[3].versions.is_hold_saved()
    assert cluster[3].versions.is_hold_shared(cluster[3].core.raft, cluster.now)
    cluster.members.pop()
    cluster.upgrade()
    assert not cluster.run(2 * PERIOD)
    assert (cluster[1].status().state, cluster[1].status().held) == ("held", True)
    cluster[2].versions.on_hold(HoldUpgrade(False))
    assert cluster.run(3)


def test_the_flag_of_one_member_holds_until_finalizing_is_requested():
    cluster = Cluster().upgrade()
    cluster[3].start(period=None)
    assert not cluster.run(2 * PERIOD)
    assert (cluster[1].status().state, cluster[1].status().held) == ("held", False)
    assert cluster.request_finalize()


def test_a_refused_request_does_not_finalize_later():
    cluster = Cluster().upgrade()
    cluster[3].start(PREVIOUS)
    cluster.run(2)
    assert not cluster.request_finalize()
    cluster.run(2)
    cluster[3].start()
    assert not cluster.run(10)


def test_a_new_cluster_does_not_wait_even_if_its_members_restart():
    cluster = Cluster(CURRENT)
    cluster.leader = None
    for member in cluster.members:
        member.founding = cluster
    cluster.run(1)
    cluster.upgrade(period=None).leader = 1
    assert cluster.run(1)


def test_finalizing_leaves_the_marker_and_ends_the_probes():
    cluster = Cluster().upgrade(period=0)
    assert cluster.run(2)
    recovered = recover(cluster[1].disk)
    assert (recovered.is_finalized, recovered.upgrade_progress) == (True, None)
    cluster.sent = 0
    cluster.run(5)
    assert cluster.sent == 0


def test_members_are_probed_once_a_second():
    cluster = Cluster().upgrade()
    cluster.sent = 0
    cluster.run(10)
    assert cluster.sent == 3 * 2 * 10


def test_the_data_of_a_later_release_is_refused_with_the_reason():
    disk = SimDisk()
    recover(disk)
    disk.write("wal/level-9.needs-raftkv-1.2-or-later.do-not-remove", b"")
    with pytest.raises(DataTooNewError, match=r"needs raftkv 1\.2 or later"):
        recover(disk)


def test_a_full_disk_fails_the_save_but_not_the_node():
    disk, closed = SimDisk(), []
    disk.perform((Mkdir("wal"),))

    def perform(ops):
        if any(isinstance(op, Pwrite) for op in ops):
            raise DiskError(ops[0], errno.ENOSPC, "full")
        closed.extend(op for op in ops if isinstance(op, Close))
        return disk.perform(ops)

    task = upgrade_files.write_progress(upgrade_files.Progress())
    assert run_task(SimpleNamespace(perform=perform), task) is False
    assert len(closed) == 1


# ---- etcd's API -----------------------------------------------------------------------------


def test_the_etcd_api_is_enabled_only_on_request_and_does_not_end_the_way_back():
    cluster = Cluster()
    cluster[1].start()
    cluster[2].start()
    cluster.run(5)
    assert not cluster.etcd_enabled
    assert cluster.request_etcd()
    assert not cluster.is_finalized


def test_the_etcd_api_does_not_wait_for_a_member_that_is_down():
    cluster = Cluster()
    cluster[3].is_up = False
    cluster[1].start()
    cluster[2].start()
    assert cluster.request_etcd()


def test_a_single_node_enables_the_etcd_api():
    alone = Alone()
    assert not alone.node.core.store.etcd_enabled
    alone.handle(RequestEtcd())
    alone.tick()
    alone.handle()
    assert alone.node.core.store.etcd_enabled


@pytest.mark.parametrize("period", [PERIOD, 0.0])
def test_the_way_back_stays_open_while_writes_lack_space(period):
    cluster = Cluster()
    for member in cluster.members:
        member.start(period=period)
        member.has_space = False
    assert not cluster.run(2 * PERIOD)
    assert cluster[2].status().finalizes_in_seconds == period
    for member in cluster.members:
        member.has_space = True
    assert cluster.run(period + 5)


def test_an_administrator_may_finalize_while_writes_lack_space():
    cluster = Cluster().upgrade()
    cluster[1].has_space = False
    assert cluster.request_finalize()
