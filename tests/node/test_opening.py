"""At startup the state machine matches the snapshot and log, whatever the engine holds."""

from typing import override

import pytest

from raftkv.kv.commands import Put
from raftkv.kv.engine import EngineError
from raftkv.kv.records import FORMAT
from raftkv.kv.store import Store
from raftkv.node.replica.opening import open_store
from raftkv.raft.messages import ConfState, EntryId, HardState
from raftkv.storage.disk import run_task
from raftkv.storage.recovery import Recovered
from raftkv.storage.snapshots import SnapshotMeta, write_snapshot
from tests.kv.memory_engine import MemoryEngine, MemoryEngineFactory
from tests.kv.support import entry
from tests.simulation.disk import SimDisk
from tests.storage.support import found_on, open_on

ENTRIES = [entry(index, Put(b"k%d" % (index % 3), b"%d" % index)) for index in range(1, 31)]
SNAPSHOT = 10
COMMITTED = 28


def store_at(index: int, engines: MemoryEngineFactory | None = None) -> Store:
    """Apply the first entries to an engine."""
    store = Store((engines or MemoryEngineFactory()).open())
    while store.applied_index < index:
        store.apply(ENTRIES[store.applied_index : index])
    store.engine.commit()
    return store


def disk_with_log(*, has_snapshot: bool) -> SimDisk:
    """The disk of a node that was killed: all entries, and a snapshot of the first ten."""
    disk = SimDisk()
    wal = found_on(disk).wal
    for number, each in enumerate(ENTRIES):
        run_task(disk, wal.append(HardState(1, None, min(number, COMMITTED)), [each]))
        if has_snapshot and each.index == SNAPSHOT + 2:
            store = store_at(SNAPSHOT)
            meta = SnapshotMeta(
                "c1",
                EntryId(1, SNAPSHOT),
                0,
                ConfState(),
                store.chain_hash,
                store.revision,
                1,
                FORMAT,
            )
            info = run_task(disk, write_snapshot(meta, store.engine.start_copy()))
            run_task(disk, wal.append_snapshot(info, installs=False))
    disk.kill()
    return disk


def recovered_from(disk: SimDisk, log_bytes_max: int) -> Recovered:
    recovered = open_on(disk, log_bytes_max=log_bytes_max)
    assert recovered.last_index == len(ENTRIES)
    return recovered


@pytest.mark.parametrize("log_bytes_max", [0, 1000, 1 << 20])
@pytest.mark.parametrize(
    ("has_snapshot", "found_index"),
    # An empty one, one before the snapshot, some that fit, and one beyond the log.
    [(False, 0), (False, 17), (True, 0), (True, 9), (True, 10), (True, 20), (True, 28)],
)
def test_the_state_machine_has_all_entries_that_are_not_in_memory(
    *, has_snapshot: bool, found_index: int, log_bytes_max: int
) -> None:
    disk = disk_with_log(has_snapshot=has_snapshot)
    engines = MemoryEngineFactory()
    store_at(found_index, engines)
    recovered = recovered_from(disk, log_bytes_max)
    store = run_task(disk, open_store(recovered, engines, recovered.base.index))
    assert recovered.base.index <= store.applied_index <= COMMITTED
    assert store.chain_hash == store_at(store.applied_index).chain_hash


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_engine_that_is_ahead_of_the_log_is_rebuilt(*, has_snapshot: bool) -> None:
    disk = disk_with_log(has_snapshot=has_snapshot)
    engines = MemoryEngineFactory()
    store = store_at(len(ENTRIES), engines)
    store.apply([entry(31, Put(b"what", b"another leader overwrote"))])
    store.engine.commit()
    recovered = recovered_from(disk, 1000)
    store = run_task(disk, open_store(recovered, engines, recovered.base.index))
    assert store.applied_index == recovered.base.index
    assert store.chain_hash == store_at(store.applied_index).chain_hash


def test_entries_in_memory_are_applied_if_they_are_asked_for() -> None:
    disk = disk_with_log(has_snapshot=True)
    recovered = recovered_from(disk, 1000)
    store = run_task(disk, open_store(recovered, MemoryEngineFactory(), len(ENTRIES)))
    assert store.applied_index == len(ENTRIES)
    assert store.chain_hash == store_at(len(ENTRIES)).chain_hash


class Damaged(MemoryEngineFactory):
    """An engine that fails at its nth transaction, until it is rebuilt."""

    def __init__(self, fails_at: int, error: Exception) -> None:
        super().__init__()
        self.fails_at: int | None = fails_at
        self.error = error
        self.rebuilt_for: list[str] = []

    def _count(self) -> None:
        if self.fails_at is not None:
            self.fails_at -= 1
            if self.fails_at < 0:
                raise self.error

    @override
    def open(self) -> MemoryEngine:
        self._count()
        engine = super().open()
        read, write = engine.read, engine.write

        def counted(begin):
            def counting():
                self._count()
                return begin()

            return counting

        engine.read, engine.write = counted(read), counted(write)
        return engine

    @override
    def rebuild(self, reason: str) -> MemoryEngine:
        self.fails_at = None
        self.rebuilt_for.append(reason)
        return super().rebuild(reason)


@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize("error", [EngineError("LMDB: corrupted"), AssertionError("no record")])
def test_engine_that_shows_damage_while_opening_is_rebuilt(
    *, has_snapshot: bool, error: Exception
) -> None:
    disk = disk_with_log(has_snapshot=has_snapshot)
    places = 0
    while True:
        engines = Damaged(1 << 30, error)
        store_at(SNAPSHOT + 3, engines)
        engines.fails_at = places
        recovered = recovered_from(disk, 0)
        store = run_task(disk, open_store(recovered, engines, len(ENTRIES)))
        assert store.applied_index == len(ENTRIES)
        assert store.chain_hash == store_at(len(ENTRIES)).chain_hash
        disk.kill()
        if not engines.rebuilt_for:
            break
        assert str(error) in engines.rebuilt_for[0]
        places += 1
    assert places >= 4, "opening, the first read, and what is applied"


def test_engine_that_fails_after_a_rebuild_aborts_the_start() -> None:
    disk = disk_with_log(has_snapshot=False)

    class Broken(MemoryEngineFactory):
        @override
        def open(self) -> MemoryEngine:
            raise EngineError("no disk")

    with pytest.raises(EngineError, match="no disk"):
        run_task(disk, open_store(recovered_from(disk, 0), Broken(), len(ENTRIES)))
