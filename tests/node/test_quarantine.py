"""A node whose data directory is wrong falls silent, says why, and keeps what it has."""

import errno
from random import Random

import pytest

from raftkv.node.events import (
    BackupOpened,
    BackupRequest,
    Consistency,
    DirectoryDeleted,
    Get,
    ReadRequest,
    Reply,
    SnapshotRequest,
    SubmitDisk,
    Tick,
)
from raftkv.node.messages import Failure, FailureCode
from raftkv.node.status import problems_of
from raftkv.raft import Heartbeat, Quarantine
from raftkv.storage.disk import NAMELESS, run_task
from raftkv.storage.recovery import open_storage
from tests.node.single_nodes import LEADER, SETTINGS, Alone, Follower, write


def recorded(disk):
    disk = disk.clone()
    disk.power_loss(Random(1))
    return run_task(
        disk, open_storage(Random(1), segment_bytes=1 << 20, log_bytes_max=1)
    ).quarantine


def ask(node, request):
    node.handle(request)
    node.settle()
    node.tick()
    (result,) = (e.result for e in node.effects if isinstance(e, Reply) and e.id == request.id)
    return result


def test_lost_entries_are_recorded_and_reported():
    node = Follower()
    node.hear(Heartbeat(LEADER, node.id, 1, 1, 1, 0))
    node.settle()
    assert recorded(node.disk) is None
    node.hear(Heartbeat(LEADER, node.id, 1, 1, 2, 1))
    node.settle()
    assert recorded(node.disk) is Quarantine.REVERTED
    node.handle(Tick())
    assert [problem.code for problem in problems_of(node.node)] == ["DataReverted"]


def test_the_record_is_written_once_the_volume_has_space():
    node = Alone()
    node.disk.fail_at(node.disk.op_count + 1, errno.ENOSPC)
    node.node.core.raft.enter_quarantine(Quarantine.CONFLICT)
    node.handle()
    node.settle()
    assert (recorded(node.disk), node.stops()) == (None, [])
    node.tick()
    assert recorded(node.disk) is Quarantine.CONFLICT


def noticed_by_the_host(node):
    node.handle(DirectoryDeleted())


def noticed_by_a_snapshot(node):
    node.disk.fail_at(node.disk.op_count + 1, errno.ENOENT)
    assert "deleted" in ask(node, SnapshotRequest(9)).detail


@pytest.mark.parametrize("delete", [noticed_by_the_host, noticed_by_a_snapshot])
def test_node_without_its_directory_only_gives_its_data_away(delete):
    node = Alone()
    revision = ask(node, write(2)).revision
    delete(node)
    node.effects.clear()
    for request in (write(3), ReadRequest(4, Get(b"k2"), Consistency.LOCAL, 0, 100.0)):
        refusal = ask(node, request)
        assert isinstance(refusal, Failure)
        assert refusal.code is FailureCode.NO_LEADER
        assert "raftkv backup --local" in refusal.detail
    backup = ask(node, BackupRequest(6))
    assert isinstance(backup, BackupOpened)
    assert backup.snapshot.revision == revision
    while node.now < 2 * SETTINGS.disk_stall_exit_seconds:
        node.tick()
    ops = [op for effect in node.effects if isinstance(effect, SubmitDisk) for op in effect.ops]
    assert all(isinstance(op, NAMELESS) for op in ops)
    assert (node.stops(), node.node.core.raft.leader_id) == ([], None)
    assert next(problems_of(node.node)).code == "DataDeleted"


def test_log_write_that_misses_its_directory_is_not_acknowledged_and_no_stall():
    node = Alone()
    node.disk.fail_at(node.disk.op_count + 1, errno.ENOENT)
    node.handle(write(2))
    while node.now < 101:
        node.tick()
    (result,) = (effect.result for effect in node.effects if isinstance(effect, Reply))
    assert (result.code, node.stops()) == (FailureCode.UNKNOWN, [])


def test_backup_without_space_for_its_temporary_file_can_be_repeated():
    node = Alone()
    node.handle(DirectoryDeleted())
    node.disk.fail_at(node.disk.op_count + 2, errno.ENOSPC)
    assert "No space left" in ask(node, BackupRequest(2)).detail
    assert isinstance(ask(node, BackupRequest(3)), BackupOpened)
