"""`MemoryEngine` and `LmdbEngine` behave identically."""

import io
import os
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, override

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    rule,
    run_state_machine_as_test,
)

from raftkv.kv.engine import Engine, EngineError, EngineReader, EngineWriter, Table
from raftkv.kv.environment import EngineFactory
from raftkv.lmdb_store.engine import LmdbEngine
from raftkv.lmdb_store.environment import LmdbEngineFactory
from tests.kv.memory_engine import MemoryEngine, MemoryEngineFactory
from tests.kv.support import DETERMINISTIC, dump, open_engine

KEYS = (b"\x00", b"a", b"a\x00", b"a\x00\x00\x01", b"ab", b"b", b"\xff", b"z" * 510)
LONG_KEYS = (b"z" * 511, b"z" * 511 + b"a", b"z" * 1100)

tables = st.sampled_from(Table)
ALL_KEYS = KEYS + LONG_KEYS
# By position, because Hypothesis would print the long keys in every strategy's description.
keys = st.sampled_from(range(len(ALL_KEYS))).map(lambda position: ALL_KEYS[position])
bounds = st.just(b"") | keys
values = st.binary(max_size=8)
pairs = st.lists(st.tuples(keys, values), max_size=5)
short_pairs = st.lists(st.tuples(st.sampled_from(KEYS), values), max_size=5)

queries = st.one_of(
    st.tuples(st.just("get"), tables, keys),
    st.tuples(st.just("scan"), tables, bounds, st.none() | bounds, st.booleans()),
    st.tuples(st.just("chunk"), tables, bounds, st.none() | bounds, st.booleans()),
)
changes = st.one_of(
    st.tuples(st.just("put"), tables, keys, values),
    st.tuples(st.just("putmulti"), tables, pairs),
    st.tuples(st.just("append"), tables, short_pairs),
    st.tuples(st.just("append"), tables, short_pairs.map(sorted)),
    st.tuples(st.just("delete"), tables, st.lists(keys, max_size=3)),
)
Operation = tuple[Any, ...]


class _RollBackError(Exception):
    """Raised inside a write transaction to roll it back."""


def perform(target: EngineReader | EngineWriter, operation: Operation) -> object:
    name, *arguments = operation
    if name == "scan":
        table, start, end, is_reverse = arguments
        return list(target.scan(table, start, end, reverse=is_reverse))
    if name == "chunk":
        table, start, end, is_reverse = arguments
        return target.chunk(table, start, end, 100, reverse=is_reverse)
    return getattr(target, name)(*arguments)


def transact(engine: Engine, operations: list[Operation], *, is_committed: bool) -> list[object]:
    engine.commit()  # a failed write rolls back to here
    results: list[object] = []
    try:
        with engine.write() as writer:
            results.extend(perform(writer, operation) for operation in operations)
            if not is_committed:
                raise _RollBackError  # noqa: TRY301 - the way to roll back is to raise
    except _RollBackError:
        pass
    except EngineError:  # keys are out of order, so the whole transaction is rolled back
        results.append("refused")
    return results


class EnginesMachine(RuleBasedStateMachine):
    """Applies the same operations to both engines."""

    @initialize()
    def begin(self) -> None:
        self.directory = TemporaryDirectory()
        root = Path(self.directory.name)
        self.factories: tuple[EngineFactory, ...] = (
            MemoryEngineFactory(),
            LmdbEngineFactory(str(root / "kv"), str(root)),
        )
        self.engines: tuple[Engine, ...] = tuple(factory.open() for factory in self.factories)

    @rule(operations=st.lists(changes | queries, max_size=8), is_committed=st.booleans())
    def write(self, operations: list[Operation], is_committed: bool) -> None:
        memory, lmdb = (
            transact(engine, operations, is_committed=is_committed) for engine in self.engines
        )
        assert memory == lmdb

    @rule(operations=st.lists(queries, min_size=1, max_size=8))
    def read(self, operations: list[Operation]) -> None:
        results = []
        for engine in self.engines:
            with engine.read() as reader:
                results.append([perform(reader, operation) for operation in operations])
        assert results[0] == results[1]

    @rule()
    def reopen_after_kill(self) -> None:
        for engine in self.engines:
            engine.commit()
        self.open()

    def open(self) -> None:
        self.engines = tuple(factory.open() for factory in self.factories)

    @rule()
    def reopen_after_clean_close(self) -> None:
        for factory, engine in zip(self.factories, self.engines, strict=True):
            factory.close_clean(engine)
        self.open()

    @rule(operations=st.lists(changes, max_size=8))
    def install_a_copy_from_before_a_write(self, operations: list[Operation]) -> None:
        copies = [engine.start_copy() for engine in self.engines]
        self.write(operations, True)
        engines: list[Engine] = []
        for copy, factory in zip(copies, self.factories, strict=True):
            file = io.BytesIO()
            copy.write_to(file)
            copy.close()
            install = factory.start_install()
            file.seek(0)
            install.read_from(file, len(file.getvalue()))
            engines.append(install.finish())
        self.engines = tuple(engines)

    @rule()
    def rebuild(self) -> None:
        self.engines = tuple(factory.rebuild("test") for factory in self.factories)

    @invariant()
    def both_hold_the_same(self) -> None:
        memory, lmdb = (dump(engine) for engine in self.engines)
        assert memory == lmdb

    @override
    def teardown(self) -> None:
        for engine in self.engines:
            engine.close()
        self.directory.cleanup()


@pytest.mark.long
def test_engines_are_equal() -> None:
    run_state_machine_as_test(
        EnginesMachine,
        settings=settings(DETERMINISTIC, max_examples=60, stateful_step_count=25),
    )


@pytest.mark.parametrize("kind", ["memory", "lmdb"])
def test_empty_key_raises_engine_error_and_changes_nothing(kind: str) -> None:
    with open_engine(kind) as engine:
        with pytest.raises(EngineError), engine.write() as writer:
            writer.putmulti(Table.CUR, [(b"before", b""), (b"", b"")])
        assert dump(engine) == [[] for _ in Table]


def write_once(engine: Engine, number: int) -> None:
    with engine.write() as writer:
        writer.putmulti(Table.CUR, [(b"%d" % number, b""), (b"last", b"%d" % number)])
        writer.put(Table.REPLACED, number.to_bytes(10, "big"), b"last")


@pytest.mark.parametrize("kind", ["memory", "lmdb"])
def test_killed_process_keeps_only_committed_writes(kind: str, tmp_path: Path) -> None:
    path = str(tmp_path)
    factory = MemoryEngineFactory() if kind == "memory" else LmdbEngineFactory(path, path)
    engine = factory.open()
    for number in range(1, 501):
        write_once(engine, number)
        with engine.read() as reader:
            assert reader.get(Table.CUR, b"last") == b"%d" % number, "seen before the commit"
    opened = factory.open()
    with opened.read() as reader:
        left = int(reader.get(Table.CUR, b"last") or 0)
    assert 0 < left < 500, "some were committed, and the last were not"
    expected = MemoryEngine()
    for number in range(1, left + 1):
        write_once(expected, number)
    assert dump(opened) == dump(expected)


@pytest.mark.parametrize("kind", ["memory", "lmdb"])
def test_closed_engine_raises(kind: str) -> None:
    with open_engine(kind) as engine:
        engine.close()
        with pytest.raises(EngineError), engine.read():
            pass
        with pytest.raises(EngineError), engine.write():
            pass


@pytest.mark.parametrize("kind", ["memory", "lmdb"])
def test_size_grows_with_what_is_stored(kind: str) -> None:
    with open_engine(kind) as engine:
        before = engine.size_bytes()
        with engine.write() as writer:
            writer.put(Table.REV, b"k", bytes(1 << 20))
        engine.commit()
        assert engine.size_bytes() >= before + (1 << 20)


def test_lmdb_files_are_private_and_their_owner_can_enter_the_directory(tmp_path):
    directory = tmp_path / "env"
    LmdbEngine(str(directory)).close()
    assert directory.stat().st_mode & 0o777 == 0o700
    assert {file.stat().st_mode & 0o777 for file in directory.iterdir()} == {0o600}


def test_lmdb_map_grows_on_demand(tmp_path: Path) -> None:
    engine = LmdbEngine(str(tmp_path / "env"), map_bytes=1 << 20)
    for number in range(64):
        with engine.write() as writer:
            writer.put(Table.REV, number.to_bytes(10, "big"), os.urandom(1) * 100_000)
    engine.commit()
    engine.close()
    # It still works when reopened with a map smaller than its file.
    engine = LmdbEngine(str(tmp_path / "env"), map_bytes=1 << 20)
    with engine.write() as writer:
        writer.put(Table.REV, b"one more", bytes(100_000))
    with engine.read() as reader:
        assert [len(value) for _, value in reader.scan(Table.REV, b"", None)] == [100_000] * 65
    engine.close()


def test_lmdb_map_full_in_one_transaction_rolls_back(tmp_path: Path) -> None:
    engine = LmdbEngine(str(tmp_path / "env"), map_bytes=1 << 20)
    with pytest.raises(EngineError, match="MAP_FULL"), engine.write() as writer:
        writer.putmulti(Table.REV, [(b"small", b""), (b"large", bytes(2 << 20))])
    assert dump(engine) == [[] for _ in Table]
    engine.close()


def test_memory_engine_refuses_a_snapshot_that_outlives_its_slice() -> None:
    engine = MemoryEngine()
    message = "outlived its slice"
    with engine.read(), pytest.raises(AssertionError, match=message), engine.write() as writer:
        writer.put(Table.CUR, b"k", b"v")


def test_memory_engine_commits_survive_a_kill_but_not_a_power_loss() -> None:
    factory = MemoryEngineFactory()
    engine = factory.open()
    with engine.write() as writer:
        writer.put(Table.CUR, b"k", b"v")
    engine.commit()
    killed = factory.open()
    with killed.read() as reader:
        assert reader.get(Table.CUR, b"k") == b"v"
    factory.close_clean(killed)
    factory.power_loss()
    opened = factory.open()
    with opened.read() as reader:
        assert reader.get(Table.CUR, b"k") == b"v"
    factory.power_loss()
    with pytest.raises(EngineError):
        opened.read().__enter__()
    with factory.open().read() as reader:
        assert reader.get(Table.CUR, b"k") is None
