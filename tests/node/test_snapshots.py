"""Snapshots in a whole node: creation while serving, transfer, installation and recovery."""

from collections.abc import Callable
from functools import partial

import pytest
from msgspec.structs import replace

from raftkv.node.events import (
    BackupChunk,
    BackupEndRequest,
    BackupOpened,
    BackupReadRequest,
    BackupRequest,
    CancelRequest,
    Result,
    SnapshotRequest,
    SnapshotTaken,
    SubmitDisk,
)
from raftkv.node.messages import Failure, FailureCode
from raftkv.node.snapshots.backups import BACKUPS_MAX, IDLE_SECONDS
from raftkv.node.tuning import REQUEST_SECONDS
from raftkv.raft import Input, InstallSnapshot
from raftkv.storage.disk import DiskQueue
from raftkv.storage.layout import SNAPSHOTS, WAL
from raftkv.storage.trailer import HEADER_BYTES
from tests.node.snapshots import (
    NEVER,
    TINY,
    applied_of,
    converged,
    files_in,
    leave_behind,
    put,
    snapshots_of,
    wait_for_ticks,
)
from tests.simulation.cluster import Machine, Process
from tests.simulation.scenarios import Script


def test_snapshot_is_created_when_the_log_has_grown_and_frees_the_log() -> None:
    script = Script(1, 3, TINY)
    leader = script.elected(script.cluster.machines)
    put(script, leader, 600, [])
    # At 200 kB of log, and then whenever it has grown by half of the state, history included.
    script.until(lambda: snapshots_of(leader).made_count >= 2, "two snapshots")
    assert snapshots_of(leader).made_count < 10
    script.until(lambda: len(files_in(leader, SNAPSHOTS)) == 1, "the older one to go")
    # 600 values of 2 kB are 1.2 MB, in segments of 64 kB: most of them are gone.
    script.until(lambda: len(files_in(leader, WAL)) < 12, "segments to go")
    raft = script.raft(leader)
    script.until(lambda: raft.last_index - raft.first_index < 12, "a short log in memory")


def test_a_follower_that_is_far_behind_is_sent_a_snapshot() -> None:
    script = Script(2, 3, NEVER)
    leader, follower = leave_behind(script, writes=100)
    machines = script.cluster.machines
    assert script.raft(leader).first_index > script.raft(follower).last_index + 1
    script.only_links(machines)
    script.until(lambda: snapshots_of(follower).installed_count == 1, "the snapshot")
    script.until(lambda: converged(script, machines), "all to be alike")
    put(script, follower, 10, [])


def test_what_is_written_while_a_follower_installs_takes_no_second_snapshot() -> None:
    script = Script(2, 3, NEVER)
    leader, follower = leave_behind(script, writes=100)
    machines = script.cluster.machines
    script.only_links(machines)
    script.until(lambda: snapshots_of(follower).is_installing, "the installation")
    script.cluster.hang_disk(follower)
    put(script, leader, 30, [])  # three times what the log usually keeps
    wait_for_ticks(script)
    script.cluster.free_disk(follower)
    script.until(lambda: converged(script, machines), "all to be alike")
    assert snapshots_of(follower).installed_count == 1
    script.until(lambda: script.raft(leader).log.data_bytes < 23_000, "the usual log")


def test_a_follower_that_is_away_for_long_needs_no_snapshot_while_the_longer_log_suffices() -> None:
    script = Script(2, 3, NEVER)
    wait_for_ticks(script, 1.0)
    _, follower = leave_behind(script, writes=30)
    wait_for_ticks(script, 10.0)
    script.only_links(script.cluster.machines)
    script.until(lambda: converged(script, script.cluster.machines), "all to be alike")
    assert snapshots_of(follower).installed_count == 0


def test_the_log_for_a_follower_that_is_gone_is_bounded_in_size_and_time() -> None:
    script = Script(2, 3, NEVER)
    leader, _ = leave_behind(script, writes=100)
    wait_for_ticks(script)
    assert 60_000 < script.raft(leader).log.data_bytes < 90_000
    wait_for_ticks(script, 4.0)
    assert script.raft(leader).log.data_bytes < 23_000


def test_a_snapshot_of_another_format_is_refused_when_it_is_offered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As if the leader ran a newer version: the follower keeps running until it is upgraded."""
    script = Script(2, 3, NEVER)
    leader, follower = leave_behind(script, writes=100)
    machines = script.cluster.machines
    with monkeypatch.context() as newer:
        store = leader.process.node.core.store
        newer.setattr(store, "command_level", replace(store.command_level, snapshot_format=99))
        taken: list[Result] = []
        script.cluster.request(leader, SnapshotRequest, taken.append)
        script.until(lambda: bool(taken), "the snapshot of the newer version")
    script.only_links(machines)
    script.until(lambda: bool(snapshots_of(follower).last_refusal), "the refusal")
    assert "holds records of format 99" in snapshots_of(follower).last_refusal
    assert not files_in(follower, SNAPSHOTS)
    # The old version leads again, or the follower is upgraded: what is offered then is taken.
    put(script, leader, 10, [])
    again: list[Result] = []
    script.cluster.request(leader, SnapshotRequest, again.append)
    script.until(lambda: bool(again), "a snapshot of this version")
    script.until(lambda: converged(script, machines), "all to be alike")
    assert snapshots_of(follower).installed_count == 1


@pytest.mark.parametrize("moment_ms", range(0, 40, 3))
def test_an_installation_survives_a_crash_at_any_moment(moment_ms: int) -> None:
    """Whatever a power loss leaves behind, the node restarts and catches up."""
    script = Script(3 + moment_ms, 3, NEVER)
    leader, follower = leave_behind(script)
    machines = script.cluster.machines
    script.only_links(machines)
    script.until(lambda: bool(snapshots_of(leader).sending), "the transfer")
    later = script.world.now + moment_ms / 1000
    script.until(lambda: script.world.now > later, "a moment")
    script.cluster.lose_power(follower)
    script.cluster.start(follower)
    script.until(lambda: converged(script, machines), "all to be alike")


def test_transfer_resumes_where_it_was_interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script(4, 3, NEVER)
    monkeypatch.setattr("raftkv.node.snapshots.transfer.CHUNK_BYTES", 4096)
    monkeypatch.setattr("raftkv.node.snapshots.transfer.WINDOW_BYTES", 8192)
    machines = script.cluster.machines
    leader = script.elected(machines)
    follower = next(m for m in machines if m is not leader)
    others = [m for m in machines if m is not follower]
    script.only_links(others, [follower])
    put(script, leader, 60, [])
    script.only_links(machines)
    script.until(lambda: bool(snapshots_of(leader).sending), "the transfer")
    (transfer,) = snapshots_of(leader).sending.values()
    half = transfer.offer.info.size_bytes // 2
    script.until(lambda: transfer.acked_bytes >= half, "half of it")
    script.only_links(others, [follower])
    script.until(lambda: not snapshots_of(leader).sending, "the leader to notice")
    script.only_links(machines)
    script.until(lambda: bool(snapshots_of(leader).sending), "a new offer")
    (second,) = snapshots_of(leader).sending.values()
    script.until(lambda: second.acked_bytes > 0, "a response")
    assert second.acked_bytes >= half, "what was received is not sent again"
    script.until(lambda: converged(script, machines), "all to be alike")


def test_a_received_snapshot_that_the_core_has_no_use_for_is_removed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise they would accumulate without bound until the next install."""
    script = Script(8, 3, NEVER)
    _, follower = leave_behind(script, writes=100)
    machines = script.cluster.machines
    raft = script.raft(follower)
    take = raft.step
    dropped: list[Input] = []

    def step(message: Input) -> None:
        """As if the term had moved on while the file came in."""
        (dropped.append if isinstance(message, InstallSnapshot) else take)(message)

    with monkeypatch.context() as outdated:
        outdated.setattr(raft, "step", step)
        script.only_links(machines)
        script.until(lambda: len(dropped) == 2, "two transfers")
        later = script.world.now + 0.2
        script.until(lambda: script.world.now > later, "the files to be removed")
        durable = [path for path in files_in(follower, SNAPSHOTS) if path.endswith(".snapshot")]
        assert not durable
    script.until(lambda: converged(script, machines), "all to be alike")


def test_snapshots_that_wait_for_a_slow_log_do_not_accumulate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The leader keeps sending newer ones, and only the last is useful."""
    script = Script(8, 3, NEVER)
    machines = script.cluster.machines
    leader = script.elected(machines)
    follower = next(m for m in machines if m is not leader)
    submit = script.cluster._submit
    held: list[Callable[[], None]] = []

    def hang(machine: Machine, process: Process, submission: SubmitDisk) -> None:
        if machine is follower and submission.queue is DiskQueue.WAL:
            held.append(partial(submit, machine, process, submission))
        else:
            submit(machine, process, submission)

    with monkeypatch.context() as hanging:
        hanging.setattr(script.cluster, "_submit", hang)
        hanging.setattr(snapshots_of(leader).catch_up, "start", lambda *_: False)  # only snapshots
        put(script, leader, 1, [])
        script.until(lambda: bool(held), "a write that hangs")
        taken = set()
        for _ in range(4):
            leave_behind(script, follower, writes=100)
            script.only_links(machines)
            script.until(lambda: script.raft(follower).installing not in {None, *taken}, "another")
            taken.add(script.raft(follower).installing)
            script.until(lambda: not snapshots_of(leader).sending, "the leader to know")
        later = script.world.now + 0.1
        script.until(lambda: script.world.now > later, "the files to be removed")
        assert len(files_in(follower, SNAPSHOTS)) == 1
    for go_on in held:
        go_on()
    script.until(lambda: converged(script, machines), "all to be alike")


def test_an_engine_that_is_lost_comes_back_from_the_snapshot() -> None:
    script = Script(5, 3, TINY)
    machines = script.cluster.machines
    leader = script.elected(machines)
    put(script, leader, 300, [])
    follower = next(m for m in machines if m is not leader)
    script.until(lambda: snapshots_of(follower).made_count >= 1, "a snapshot")
    script.cluster.lose_power(follower)  # takes the engine, which is in memory
    script.cluster.start(follower)
    script.until(lambda: follower.is_started, "recovery")
    assert script.raft(follower).first_index > 1, "the log begins after the snapshot"
    script.until(lambda: converged(script, machines), "all to be alike")


def test_requested_snapshot_completes_when_it_is_durable() -> None:
    script = Script(6, 1, NEVER)
    (machine,) = script.cluster.machines
    script.elected([machine])
    put(script, machine, 10, [])
    results: list[Result] = []
    script.cluster.request(machine, SnapshotRequest, results.append)
    script.until(lambda: bool(results), "the snapshot")
    (taken,) = results
    assert isinstance(taken, SnapshotTaken)
    assert (taken.index, taken.revision) == (applied_of(script, machine), 10)
    assert files_in(machine, SNAPSHOTS) == [f"{SNAPSHOTS}/{taken.name}"]


def test_snapshot_that_does_not_fit_is_refused_and_the_node_continues() -> None:
    script = Script(7, 1, NEVER)
    (machine,) = script.cluster.machines
    script.elected([machine])
    put(script, machine, 10, [])
    machine.disk.capacity_bytes = sum(len(machine.disk.read(p)) for p in machine.disk.paths())
    machine.disk.capacity_bytes += 1000
    results: list[Result] = []
    script.cluster.request(machine, SnapshotRequest, results.append)
    script.until(lambda: bool(results), "a response")
    (result,) = results
    assert isinstance(result, Failure)
    assert result.code is FailureCode.REFUSED
    assert "does not fit" in result.detail
    machine.disk.capacity_bytes = None
    put(script, machine, 10, [])


def test_damaged_snapshot_of_the_leader_is_recreated() -> None:
    script = Script(8, 3, NEVER)
    leader, _ = leave_behind(script)
    machines = script.cluster.machines
    results: list[Result] = []
    script.cluster.request(leader, SnapshotRequest, results.append)
    script.until(lambda: bool(results), "the snapshot")
    (path,) = files_in(leader, SNAPSHOTS)
    leader.disk.flip_bit(path, HEADER_BYTES + 1000)
    script.only_links(machines)
    script.until(lambda: snapshots_of(leader).made_count == 2, "another snapshot")
    script.until(lambda: converged(script, machines), "all to be alike")


def test_follower_with_a_full_disk_is_retried_with_backoff() -> None:
    script = Script(9, 3, NEVER)
    leader, follower = leave_behind(script)
    machines = script.cluster.machines
    disk = follower.disk
    disk.capacity_bytes = sum(len(disk.read(path)) for path in disk.paths()) + 300_000
    script.only_links(machines)
    script.until(lambda: bool(snapshots_of(leader).sending), "an offer")
    first = next(iter(snapshots_of(leader).sending.values()))
    script.until(lambda: first.is_ended, "a refusal")
    began = script.world.now
    script.until(lambda: bool(snapshots_of(leader).sending), "the next offer")
    assert script.world.now - began >= REQUEST_SECONDS
    disk.capacity_bytes = None
    script.until(lambda: converged(script, machines), "all to be alike")


def test_follower_gets_its_snapshot_once_the_leader_has_disk_space(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftkv.node.snapshots.lifecycle.RETRY_SECONDS", 2.0)
    script = Script(10, 3, NEVER)
    leader, _ = leave_behind(script)
    machines = script.cluster.machines
    disk = leader.disk
    disk.capacity_bytes = sum(len(disk.read(path)) for path in disk.paths()) + 1000
    script.only_links(machines)
    script.until(lambda: "does not fit" in snapshots_of(leader).last_refusal, "a refusal")
    disk.capacity_bytes = None
    script.until(lambda: converged(script, machines), "all to be alike")


@pytest.mark.parametrize("moment", ["before", "during"])
def test_snapshot_requested_around_an_install_completes(moment: str) -> None:
    script = Script(11, 3, NEVER)
    leader, follower = leave_behind(script)
    machines = script.cluster.machines
    results: list[Result] = []
    script.only_links(machines)
    if moment == "before":
        script.until(lambda: script.raft(follower).log.is_installing, "the core to take it")
    else:
        script.until(lambda: snapshots_of(follower).is_installing, "the installation")
    script.cluster.request(follower, SnapshotRequest, results.append)
    script.until(lambda: bool(results), "a response")
    (taken,) = results
    assert isinstance(taken, SnapshotTaken)
    assert taken.index >= script.raft(leader).first_index - 1


def test_concurrent_backups_are_bounded() -> None:
    script = Script(12, 1, NEVER)
    (machine,) = script.cluster.machines
    script.elected([machine])
    put(script, machine, 10, [])
    results: list[Result] = []
    for _ in range(BACKUPS_MAX + 2):
        script.cluster.request(machine, BackupRequest, results.append)
    script.until(lambda: len(results) == BACKUPS_MAX + 2, "all answers")
    opened = [result for result in results if isinstance(result, BackupOpened)]
    refused = [result for result in results if isinstance(result, Failure)]
    assert (len(opened), len(refused)) == (BACKUPS_MAX, 2)
    assert {failure.code for failure in refused} == {FailureCode.OVERLOADED}
    script.cluster.request(machine, BackupRequest, results.append)
    script.until(lambda: len(results) == BACKUPS_MAX + 3, "one more response")
    assert isinstance(results[-1], Failure)


def test_backup_that_is_canceled_at_any_moment_frees_its_slot() -> None:
    script = Script(12, 1, NEVER)
    (machine,) = script.cluster.machines
    script.elected([machine])
    assert machine.process is not None
    results: list[Result] = []
    steps = 0
    while len(results) <= BACKUPS_MAX:  # until that many were canceled after they had been opened
        put(script, machine, 1, [])
        request = script.cluster.request(machine, BackupRequest, results.append)
        for _ in range(steps := steps + 1):
            script.world.step()
        script.cluster.deliver(machine, machine.process, CancelRequest(request))
    assert all(isinstance(result, BackupOpened) for result in results)
    backups = machine.process.node.parts.snapshots.backups
    script.until(lambda: not backups.bytes_besides(None), "all files are closed")


def test_a_snapshot_has_all_that_was_written_before_it_was_asked_for() -> None:
    script = Script(13, 1, NEVER)
    (machine,) = script.cluster.machines
    script.elected([machine])
    put(script, machine, 10, [])
    first: list[Result] = []
    second: list[Result] = []
    script.cluster.request(machine, SnapshotRequest, first.append)
    put(script, machine, 1, [])
    assert first == [], "the first is still being made"
    script.cluster.request(machine, SnapshotRequest, second.append)
    script.until(lambda: bool(first and second), "both")
    revisions = [result.revision for result in first + second if isinstance(result, SnapshotTaken)]
    assert revisions == [10, 11]


def test_abandoned_backup_is_not_confused_with_the_next_one() -> None:
    script = Script(14, 1, NEVER)
    (machine,) = script.cluster.machines
    script.elected([machine])
    put(script, machine, 10, [])
    results: list[Result] = []
    script.cluster.request(machine, BackupRequest, results.append)
    script.until(lambda: len(results) == 1, "a backup")
    given_up_at = script.world.now + IDLE_SECONDS
    while script.world.now < given_up_at + 1.0:
        script.world.step()
    script.cluster.request(machine, BackupRequest, results.append)
    script.until(lambda: len(results) == 2, "another")
    first, second = results
    assert isinstance(first, BackupOpened)
    assert isinstance(second, BackupOpened)
    assert machine.process is not None
    script.cluster.deliver(machine, machine.process, BackupEndRequest(first.handle))
    for opened in (first, second):
        read = partial(BackupReadRequest, handle=opened.handle, offset=0, size=10)
        script.cluster.request(machine, read, results.append)
    script.until(lambda: len(results) == 4, "both pieces")
    refused = [result for result in results if isinstance(result, Failure)]
    assert [failure.code for failure in refused] == [FailureCode.DEADLINE]
    assert any(isinstance(result, BackupChunk) for result in results)
