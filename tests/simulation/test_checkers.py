"""Every checker of the simulation can fail: each must reject falsified evidence."""

from collections import Counter
from collections.abc import Callable

import pytest

from raftkv.kv.changes import ChangesAfter, KeyChange, read_changes
from raftkv.kv.commands import (
    Append,
    Command,
    Delete,
    Increment,
    Once,
    Put,
    encode_command,
    join_batch,
)
from raftkv.kv.outcomes import Item, Replayed, Written
from raftkv.kv.ranges import Page, Range
from raftkv.kv.store import Store
from raftkv.node.core import Core
from raftkv.node.events import Get, ReadResult
from raftkv.node.messages import Failure, FailureCode
from raftkv.raft.messages import AppendResp, Entry, EntryType, NodeId, VoteResp
from raftkv.raft.rawnode import RawNode
from tests.kv.memory_engine import MemoryEngine
from tests.simulation.checkers import InvariantError, Invariants
from tests.simulation.cluster import Machine, Process
from tests.simulation.damage import Harm
from tests.simulation.oracle import Oracle
from tests.simulation.run import SHORT, run
from tests.simulation.scenarios import Script, member_id

COMMANDS: tuple[Command, ...] = (
    Put(b"a", b"1"),
    Put(b"b", b"2"),
    Append(b"a", b"3", 100),
    Delete(b"b"),
    Increment(b"n", 5),
)


def fed() -> tuple[Oracle, Store]:
    """Return an oracle and a store that have applied `COMMANDS`, one per entry."""
    oracle, store = Oracle(), Store(MemoryEngine())
    for index, command in enumerate(COMMANDS, 1):
        entry = Entry(1, index, EntryType.NORMAL, join_batch([encode_command(command)]))
        oracle.feed(entry)
        store.apply([entry])
    return oracle, store


def received(store: Store) -> list[KeyChange]:
    wanted = ChangesAfter(0, with_previous=True)
    return list(read_changes(store.engine, store.revision, wanted).changes)


def test_correct_evidence_is_accepted() -> None:
    oracle, store = fed()
    oracle.sent_once(encode_command(COMMANDS[0]))
    oracle.write_answered(encode_command(COMMANDS[0]), 0, Written(1, 1))
    oracle.read_answered(Get(b"b"), 1, ReadResult(Item(b"b", b"2", 2, 2, 1), 2))
    oracle.read_answered(Get(b"b"), 2, ReadResult(None, 4))
    a = Item(b"a", b"13", 1, 3, 2)
    oracle.read_answered(Range(b"a", b"c"), 4, Page(5, (a,), (), 1))
    oracle.read_answered(Range(b"a", None, 1), 4, Page(1, (Item(b"a", b"1", 1, 1, 1),), (), 1))
    oracle.check()
    oracle.check_store(store)
    oracle.check_told(received(store), 0, store.revision, b"", None)


@pytest.mark.parametrize(
    "query",
    [
        (Get(b"a"), ReadResult(Item(b"a", b"1", 1, 1, 1), 3)),  # a value that was replaced
        (Get(b"b"), ReadResult(Item(b"b", b"2", 2, 2, 1), 4)),  # a key that was removed
        (Get(b"b"), ReadResult(None, 2)),  # an existing key reported as missing
        (Get(b"a"), ReadResult(None, 6)),  # a revision that never existed
        # the current value for a past revision
        (Get(b"a", 1), ReadResult(Item(b"a", b"13", 1, 3, 2), 5)),
        (Range(b"a", None, 2), Page(2, (Item(b"a", b"1", 1, 1, 1),), (), 1)),  # a key left out
        (Range(count_only=True), Page(5, (), (), 3)),
    ],
    ids=str,
)
def test_read_of_a_wrong_state_is_rejected(query: tuple[Get, ReadResult]) -> None:
    oracle, _ = fed()
    oracle.read_answered(query[0], 0, query[1])
    with pytest.raises(AssertionError, match=r"linearizability|durability"):
        oracle.check()


def test_response_older_than_a_known_revision_is_rejected() -> None:
    oracle, _ = fed()
    with pytest.raises(AssertionError, match="linearizability:"):
        oracle.read_answered(Get(b"a"), 3, ReadResult(Item(b"a", b"1", 1, 1, 1), 2))


def test_known_revision_reported_as_future_is_rejected() -> None:
    oracle, _ = fed()
    with pytest.raises(AssertionError, match="linearizability:"):
        oracle.read_answered(Get(b"a", 3), 3, Failure(FailureCode.FUTURE_REVISION, ""))


def test_response_that_differs_from_the_model_is_rejected() -> None:
    oracle, _ = fed()
    oracle.write_answered(encode_command(COMMANDS[0]), 0, Written(1, 2))
    with pytest.raises(AssertionError, match="state machine safety:"):
        oracle.check()


def test_write_that_was_both_refused_and_applied_is_rejected() -> None:
    oracle, _ = fed()
    command = encode_command(COMMANDS[0])
    oracle.sent_once(command)
    oracle.write_answered(command, 0, Failure(FailureCode.NO_LEADER, ""))
    with pytest.raises(AssertionError, match="linearizability:"):
        oracle.check()


def test_write_with_unknown_outcome_may_or_may_not_be_applied() -> None:
    for command in (COMMANDS[0], Put(b"never", b"")):
        oracle, _ = fed()
        oracle.sent_once(encode_command(command))
        oracle.write_answered(encode_command(command), 0, Failure(FailureCode.UNKNOWN, ""))
        oracle.check()


def test_write_sent_once_but_applied_twice_is_rejected() -> None:
    oracle, _ = fed()
    command = encode_command(COMMANDS[4])
    oracle.sent_once(command)
    oracle.feed(Entry(1, 6, EntryType.NORMAL, join_batch([command])))
    with pytest.raises(AssertionError, match="at most once:"):
        oracle.check()


def test_retry_with_a_different_outcome_is_rejected() -> None:
    oracle, _ = fed()
    once = Once(b"key", b"f" * 16, 1000, Increment(b"n", 1))
    command = encode_command(once)
    for index in (6, 7):
        oracle.feed(Entry(1, index, EntryType.NORMAL, join_batch([command])))
    oracle.write_answered(command, 0, Replayed(6, Written(6, 2)))
    with pytest.raises(AssertionError, match="state machine safety:"):
        oracle.check()


def _lose_one(changes: list[KeyChange]) -> list[KeyChange]:
    return changes[:1] + changes[2:]


def _double_one(changes: list[KeyChange]) -> list[KeyChange]:
    return [*changes[:2], changes[0], *changes[2:]]


def _swap_two(changes: list[KeyChange]) -> list[KeyChange]:
    return [changes[1], changes[0], *changes[2:]]


def _other_previous(changes: list[KeyChange]) -> list[KeyChange]:
    change = changes[2]
    return [*changes[:2], KeyChange(change.key, change.revision, change.item, None), *changes[3:]]


def _from_nowhere(changes: list[KeyChange]) -> list[KeyChange]:
    return [*changes, KeyChange(b"z", changes[-1].revision, Item(b"z", b"", 5, 5, 1), None)]


@pytest.mark.parametrize(
    "doctor", [_lose_one, _double_one, _swap_two, _other_previous, _from_nowhere]
)
def test_watcher_with_wrong_changes_is_rejected(
    doctor: Callable[[list[KeyChange]], list[KeyChange]],
) -> None:
    oracle, store = fed()
    with pytest.raises(AssertionError):
        oracle.check_told(doctor(received(store)), 0, store.revision, b"", None)


def test_store_with_a_wrong_value_is_rejected() -> None:
    oracle, _ = fed()
    store = Store(MemoryEngine())
    for index, command in enumerate(COMMANDS, 1):
        other = Put(b"a", b"x") if index == 1 else command
        data = join_batch([encode_command(other)])
        store.apply([Entry(1, index, EntryType.NORMAL, data)])
    with pytest.raises(AssertionError, match="equal stores:"):
        oracle.check_store(store)


# ---- the invariants of consensus ---------------------------------------------------------------


def test_two_votes_by_one_node_in_one_term_are_rejected() -> None:
    script = Script(1, 3)
    first, second, third = map(member_id, script.voters)
    script.invariants._check_promise(VoteResp(first, second, 90, granted=True))
    with pytest.raises(InvariantError, match="election safety:"):
        script.invariants._check_promise(VoteResp(first, third, 90, granted=True))


def test_two_leaders_in_one_term_are_rejected() -> None:
    script = Script(1, 3)
    leader = script.elected(script.voters)
    script.invariants._leaders[script.raft(leader).term] = 12345
    with pytest.raises(InvariantError, match="election safety:"):
        script.inspect(leader)


def test_leader_that_drops_an_entry_is_rejected() -> None:
    script = Script(1, 3)
    leader = script.elected(script.voters)
    raft = script.raft(leader)
    script.invariants._led[raft.id] = (raft.term, raft.last_index + 1)
    with pytest.raises(InvariantError, match="leader append-only:"):
        script.inspect(leader)


def test_different_entry_with_a_known_id_is_rejected() -> None:
    script = Script(1, 3)
    machine = script.voters[0]
    raft, invariants = script.raft(machine), script.invariants
    invariants._entries[raft.last_index, raft.last_term] = (1, EntryType.NORMAL, b"another")
    invariants._seen_last.clear()
    with pytest.raises(InvariantError, match="log matching:"):
        script.inspect(machine)
    leader = script.raft(script.elected(script.voters))
    invariants._committed[leader.commit_index] = 99
    with pytest.raises(InvariantError, match="leader completeness:"):
        invariants._check_completeness(leader)


def test_different_state_at_the_same_index_is_rejected() -> None:
    script = Script(1, 3)
    machine = script.voters[0]
    script.invariants._applied[script.raft(machine).applied_index] = b"another"
    with pytest.raises(InvariantError, match="state machine safety:"):
        script.inspect(machine)


def test_node_that_lost_durable_entries_in_a_restart_is_rejected() -> None:
    script = Script(1, 3)
    machine = script.voters[0]
    raft = script.raft(machine)
    result = AppendResp(raft.id, 1, raft.term, 1, raft.last_index + 1)
    script.invariants._check_promise(result)
    with pytest.raises(InvariantError, match="durability:"):
        script.invariants.after_recovery(machine)
    script.invariants._acknowledged.clear()
    script.invariants._terms[raft.id] = raft.term + 1
    with pytest.raises(InvariantError, match="rising terms:"):
        script.invariants.after_recovery(machine)


def test_leader_that_lost_entries_it_counted_toward_a_quorum_is_rejected() -> None:
    script = Script(1, 3)
    leader = script.elected(script.voters)
    raft = script.raft(leader)
    script.until(lambda: raft.durable_index == raft.last_index, "its log to be durable")
    script.invariants._acknowledged.clear()  # its acknowledgements as a follower
    script.inspect(leader)
    raft.log._entries.pop()
    raft.log.last_index -= 1
    with pytest.raises(InvariantError, match="durability:"):
        script.invariants.after_recovery(leader)


def test_node_that_starts_despite_damage_is_rejected() -> None:
    script = Script(1, 3)
    machine = script.voters[0]
    script.invariants.after_recovery(machine)
    machine.harm = Harm(
        "a frame", "flip in the log", lambda: None
    )  # the damage may be in bytes that are no longer used
    script.invariants.after_recovery(machine)
    machine.harm = Harm("a frame", "flip in what is durable", lambda: None, is_fatal=True)
    with pytest.raises(InvariantError, match="damage:"):
        script.invariants.after_recovery(machine)


def test_two_uncommitted_configurations_are_rejected() -> None:
    script = Script(1, 3)
    machine = script.voters[0]
    raft = script.raft(machine)
    log = raft.log
    _, conf = raft.log.conf_at(raft.last_index)
    for _ in range(2):
        log._configurations._history.append((raft.last_index + 1, conf))
        log._entries.append(Entry(raft.term, raft.last_index + 1, EntryType.CONFIG, b""))
        log.last_index += 1
    process = machine.process
    assert process is not None
    with pytest.raises(InvariantError, match="membership:"):
        script.invariants._check_configurations(raft, process)


def test_disk_with_too_many_files_is_rejected() -> None:
    script = Script(1, 3)
    machine = script.voters[0]
    script.invariants.check_bounds(machine)
    for number in range(10):
        machine.disk.write(f"snapshots/{number}.snapshot", b"")
    with pytest.raises(InvariantError, match="bounds:"):
        script.invariants.check_bounds(machine)


def _books(invariants: Invariants, raft: RawNode) -> tuple[object, ...]:
    """Return the checker's records of this node, their total sizes, and its counters."""
    kept = vars(invariants).values()
    own = [book.get(raft.id) for book in kept if isinstance(book, dict)]
    return own, [len(book) for book in kept if isinstance(book, dict)], invariants.reached.copy()


@pytest.mark.long
def test_skipping_an_unchanged_node_is_safe(monkeypatch: pytest.MonkeyPatch) -> None:
    """The skipped checks would have found and recorded nothing."""
    is_as_it_was, counts = Invariants._is_as_it_was, Counter[bool]()

    def look_all_the_same(
        invariants: Invariants, machine: Machine, process: Process, core: Core
    ) -> bool:
        is_same = is_as_it_was(invariants, machine, process, core)
        counts[is_same] += 1
        if is_same:
            before = _books(invariants, core.raft)
            invariants.inspect(process, core)
            assert _books(invariants, core.raft) == before
        return is_same

    monkeypatch.setattr(Invariants, "_is_as_it_was", look_all_the_same)
    for seed in (11, 12):
        run(seed, SHORT)
    assert counts[True] > 500
    assert counts[False] > 500


def test_a_node_id_is_not_a_small_number() -> None:
    """The falsified evidence above assumes this."""
    script = Script(1, 3)
    ids: set[NodeId] = {member_id(machine) for machine in script.voters}
    assert min(ids) > 12345
