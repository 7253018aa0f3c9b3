"""What a node does when its disk stalls or fails, and how it shares the loop with others."""

from raftkv.kv.budget import Budget
from raftkv.kv.commands import DeleteRange, Put, encode_command
from raftkv.node.events import (
    Continue,
    DiskDone,
    DrainRequest,
    Reply,
    SubmitDisk,
    Tick,
    WriteRequest,
)
from raftkv.node.status import status_of
from raftkv.storage.disk import DiskError, Fdatasync
from tests.node.single_nodes import SETTINGS, Alone
from tests.simulation.cluster import Machine, Process
from tests.simulation.scenarios import Script


def _write(number: int) -> WriteRequest:
    return WriteRequest(number, encode_command(Put(b"k%d" % number, b"v")), 100.0)


def test_a_disk_that_stalls_for_twenty_seconds_ends_the_process() -> None:
    alone = Alone()
    alone.handle(_write(1))
    assert len(alone.waiting) == 1
    alone.now += 19.9
    alone.handle(Tick())
    assert alone.stops() == []
    alone.now += 0.2
    alone.handle(Tick())
    assert alone.stops() == ["the disk has not finished a write for 20 s"]


def test_a_pause_of_the_whole_process_is_no_stall_of_its_disk() -> None:
    """The tick may be delivered before a completion that arrived during the pause."""
    alone = Alone()
    alone.handle(_write(1))
    submission = alone.waiting.pop()
    results = alone.disk.perform(submission.ops)
    alone.now += 60.0
    alone.handle(Tick(), DiskDone(submission.submission, results))
    assert alone.stops() == []


def test_a_leader_whose_disk_stalls_hands_leadership_on() -> None:
    script = Script(seed=1, size=3)
    leader = script.elected(script.cluster.machines)
    others = [machine for machine in script.cluster.machines if machine is not leader]
    submit = script.cluster._submit

    def stall(machine: Machine, process: Process, submission: SubmitDisk) -> None:
        if machine is not leader:
            submit(machine, process, submission)

    script.cluster._submit = stall  # type: ignore[method-assign]
    stalled_at = script.world.now
    script.write(leader)
    successor = script.elected(others)
    assert 3.0 < script.world.now - stalled_at < 4.0
    assert script.raft(successor).term == script.raft(leader).term


def test_the_first_failed_fsync_ends_the_process() -> None:
    alone = Alone()
    alone.handle(_write(1))
    submission = alone.waiting.pop()
    sync = next(op for op in submission.ops if isinstance(op, Fdatasync))
    alone.handle(DiskDone(submission.submission, DiskError(sync, 5, "Input/output error")))
    (reason,) = alone.stops()
    assert "fdatasync failed: Input/output error" in reason
    alone.effects.clear()
    alone.handle(_write(2), Tick())
    alone.handle(DrainRequest(3, draining=True))
    assert alone.effects == []


def test_requests_that_come_during_a_write_share_the_next_one() -> None:
    alone = Alone()
    alone.handle(_write(1))
    for number in range(2, 50):
        alone.handle(_write(number))
    assert len(alone.waiting) == 1
    alone.complete()
    assert len(alone.waiting) == 1
    alone.complete()
    assert alone.waiting == []


def test_apply_runs_in_slices_that_give_the_loop_back() -> None:
    alone = Alone()
    alone.handle(*[_write(number) for number in range(1, 1001)])
    alone.settle()
    turns = 0
    while any(isinstance(effect, Continue) for effect in alone.effects):
        completed = sum(isinstance(effect, Reply) for effect in alone.effects)
        alone.effects.clear()
        # A slice ends with the entry that fills it, and an entry has at most 256 commands.
        assert completed <= SETTINGS.slice_commands_max + SETTINGS.batch_commands_max
        alone.handle()
        turns += 1
    assert turns >= 3
    status = status_of(alone.node, alone.now)
    assert (status.revision, status.keys) == (1000, 1000)


def test_large_delete_is_applied_over_several_turns() -> None:
    alone = Alone()
    alone.handle(*[_write(number) for number in range(1, 2001)])
    alone.settle()
    while status_of(alone.node, alone.now).revision < 2000:
        alone.handle()
    alone.node.core.store.engine.budget = Budget(2)
    delete = encode_command(DeleteRange(b"", None, 10_000))
    put = encode_command(Put(b"a", b""))
    alone.effects.clear()
    alone.handle(*[WriteRequest(3000 + n, (delete, put)[n % 2], 100.0) for n in range(4)])
    alone.settle()
    completed = []
    while True:
        completed.append([e.id for e in alone.effects if isinstance(e, Reply)])
        if not any(isinstance(effect, Continue) for effect in alone.effects):
            break
        alone.effects.clear()
        alone.handle()
    # The first deletes two thousand keys, a few chunks in each turn, and ends its slice.
    assert completed[:3] == [[], [], [3000]]
    assert [number for turn in completed[3:] for number in turn] == [3001, 3002, 3003]
