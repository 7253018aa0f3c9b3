"""The oracle: a reference model that applies every committed command exactly once.

The checkers pass it each entry as soon as any node knows that it is committed. Independently of the
nodes' code, it therefore knows each command's outcome, the store at each revision, and the changes
that watchers must see. Clients record their requests and responses, and `check` verifies that:

- each response equals the model's outcome for the same bytes. A definitely refused request was
  never applied, and one that was sent once was applied at most once
- a read shows exactly the state at the revision it reports
- a response's revision is at least any revision that a client knew before the request
- a node's store matches the model, key for key
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable

import msgspec

from raftkv.kv.changes import KeyChange
from raftkv.kv.commands import Command, EtcdSweep, RaiseLevel, Sweep, decode_batch, encode_command
from raftkv.kv.engine import Table
from raftkv.kv.outcomes import Item, Outcome, Returned
from raftkv.kv.ranges import Page, Range
from raftkv.kv.replays import ReplayedWithValues
from raftkv.kv.store import Store
from raftkv.kv.users import Users
from raftkv.node.events import Get, ReadResult, Result
from raftkv.node.messages import Failure, FailureCode
from raftkv.raft.messages import Entry, EntryType, Index
from tests.kv.model import Model
from tests.simulation.next_release import NEXT_LEVEL


class Oracle:
    """The model, and the responses that clients received."""

    def __init__(self) -> None:
        self.model = Model()
        self.applied_index: Index = 0
        self.acknowledged = 0  # the highest revision that any client has seen
        self.reached: Counter[str] = Counter()
        self.on_command: Callable[[Command], None] = lambda _: None  # after the model applied it
        self._outcomes: defaultdict[bytes, list[Outcome]] = defaultdict(list)
        self._answers: list[tuple[bytes, Outcome]] = []
        self._single: dict[bytes, bool] = {}  # sent only once; True if definitely refused
        self._reads: list[tuple[Get | Range, ReadResult | Page]] = []

    def feed(self, entry: Entry) -> None:
        """Apply the next committed entry."""
        assert entry.index == self.applied_index + 1
        self.applied_index = entry.index
        if entry.type is not EntryType.NORMAL:
            return
        for command in decode_batch(entry.data):
            once_count = len(self.model.once)
            outcome = self.model.execute(command)
            self.on_command(command)
            self._outcomes[encode_command(command)].append(outcome)
            if isinstance(command, Sweep | EtcdSweep) and len(self.model.once) < once_count:
                self.reached["idempotency record expired"] += 1
            elif command == RaiseLevel(NEXT_LEVEL.number):
                self.reached["command level raised"] += 1

    # ---- what clients did -------------------------------------------------------------------

    def sent_once(self, command: bytes) -> None:
        """Record that this command is sent once, to one node."""
        assert command not in self._single, "no other request has the same bytes"
        self._single[command] = False

    def write_answered(self, command: bytes, least: int, result: Result) -> None:
        """Record the response to a write. ``least`` is `acknowledged` when it was sent."""
        if isinstance(result, Failure):
            if result.code is not FailureCode.UNKNOWN and command in self._single:
                self._single[command] = True
            return
        assert isinstance(result, Outcome), result
        if isinstance(result, ReplayedWithValues):
            self.reached["replay with its values"] += 1
            self._answers.append((command, result.outcome))  # that of the first attempt, in full
        else:
            self._answers.append((command, result))
        self._acknowledge(result, least)

    def read_answered(self, query: Get | Range, least: int, result: Result) -> None:
        """Record the response to a linearizable read."""
        if isinstance(result, Failure):
            is_early = result.code is FailureCode.FUTURE_REVISION and query.revision <= least
            assert not is_early, (
                f"linearizability: revision {least} was known, but is reported as future: {result}"
            )
            if result.code is FailureCode.COMPACTED:
                self.reached["history compacted"] += 1
                assert query.revision < result.revision, result
            return
        assert isinstance(result, ReadResult | Page), result
        self._reads.append((query, result))
        if not query.revision:
            self._acknowledge(result, least)
        else:
            self.reached["read of history"] += 1

    def _acknowledge(self, result: Outcome | ReadResult | Page, least: int) -> None:
        revision = (result.outcome if isinstance(result, Returned) else result).revision
        assert revision >= least, f"linearizability: {result} after revision {least} was known"
        self.acknowledged = max(self.acknowledged, revision)

    # ---- checks -----------------------------------------------------------------------------

    def check(self) -> None:
        """Assert that all responses match the model."""
        for command, result in self._answers:
            assert result in self._outcomes[command], (
                f"state machine safety: returned {result}, but applied {self._outcomes[command]}"
            )
        for command, is_refused in self._single.items():
            count = len(self._outcomes.get(command, ()))
            assert count <= 1, f"at most once: {command!r} was sent once, but applied {count} times"
            assert not (is_refused and count), (
                f"linearizability: {command!r} was refused, but applied"
            )
        for query, found in self._reads:
            self._check_read(query, found)

    def _check_read(self, query: Get | Range, result: ReadResult | Page) -> None:
        revision = query.revision or result.revision
        assert revision <= self.model.revision, (
            f"durability: {result} shows what was never committed"
        )
        state = self.model.states[revision]
        if isinstance(query, Get):
            assert isinstance(result, ReadResult)
            known = state.get(query.key)
            assert result.item == known, f"linearizability: read {result}, expected {known}"
            return
        assert isinstance(result, Page)
        end = query.end
        keys = sorted(key for key in state if query.start <= key and (end is None or key < end))
        if query.is_descending:
            keys.reverse()
        if query.count_only:
            assert (result.count, result.resume) == (len(keys), None), (
                f"linearizability: {result}: {keys}"
            )
            return
        items = tuple(state[key] for key in keys[: query.limit])
        assert result.items == items, (
            f"linearizability: a range shows {result.items}, expected {items}"
        )
        assert (result.resume is None) is (len(keys) <= query.limit), result

    def check_store(self, store: Store) -> None:
        """Assert that a store at the same applied index matches the model."""
        assert store.applied_index == self.applied_index
        assert store.revision == self.model.revision, (
            "equal stores: the revision differs from the model"
        )
        assert store.log_time_ms == self.model.log_time_ms
        assert store.command_level.number == self.model.command_level
        assert store.users == Users(*self.model.users), (
            "equal stores: the users differ from the model"
        )
        with store.engine.read() as reader:
            keys = [key for key, _ in reader.scan(Table.CUR, b"", None)]
        assert keys == sorted(self.model.items), "equal stores: the keys differ from the model"
        for key in keys:
            found, known = store.get(key), self.model.items[key]
            assert found == known, f"equal stores: {found}, and the model has {known}"

    def check_told(
        self, received: Iterable[KeyChange], start: int, end: int, first: bytes, last: bytes | None
    ) -> None:
        """Assert that these are the changes of a key range after ``start``, up to ``end``.

        They must be ordered, unique, complete and atomic. Within one revision, the last change
        counts.
        """
        by_revision: dict[int, dict[bytes, KeyChange]] = {}
        before = start
        for change in received:
            assert before <= change.revision <= end, (
                f"watch order: received {change} after {before}"
            )
            before = change.revision
            by_revision.setdefault(change.revision, {})[change.key] = change
        for revision in range(start + 1, end + 1):
            old, new = self.model.states[revision - 1], self.model.states[revision]
            expected = {
                key: new.get(key)
                for key in old.keys() | new.keys()
                if old.get(key) is not new.get(key)
                and first <= key
                and (last is None or key < last)
            }
            found: dict[bytes, Item | None] = {}
            for key, change in by_revision.pop(revision, {}).items():
                found[key] = change.item
                assert change.previous == old.get(key), (
                    f"watch order: {change} was {old.get(key)} before"
                )
            assert found == expected, (
                f"watch order: at {revision} received {found}, expected {expected}"
            )
        assert not by_revision


def describe(command: bytes) -> str:
    """Describe a command for an error message."""
    return str(msgspec.msgpack.decode(command))
