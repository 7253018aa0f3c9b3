"""Damage that no client reads: in the records of a new snapshot, and in a snapshot's file."""

import pytest

from raftkv.kv.commands import Put
from raftkv.kv.engine import Table
from raftkv.node.events import SnapshotRequest, Stop
from raftkv.node.replica import scrubber
from raftkv.storage.disk import run_task
from raftkv.storage.layout import SNAPSHOTS
from raftkv.storage.recovery import open_storage
from raftkv.storage.snapshots import verify_snapshot
from raftkv.storage.trailer import HEADER_BYTES
from tests.node.single_nodes import SETTINGS, Stepped
from tests.simulation.engines import LmdbEngines
from tests.simulation.world import World


def take_snapshot(alone, number):
    alone.handle(SnapshotRequest(number))
    alone.settle()


def test_snapshot_with_a_damaged_record_is_not_recorded(tmp_path):
    alone = Stepped(LmdbEngines(tmp_path))
    alone.write(1, Put(b"k", b"first"))
    take_snapshot(alone, 2)
    intact = alone.replies[2].name
    alone.write(3, Put(b"k", b"second"))
    engine = alone.store.engine
    with engine._txn.cursor(engine.databases[Table.REV]) as cursor:
        cursor.last()
        cursor.put(cursor.key(), cursor.value().replace(b"second", b"secone"))
    take_snapshot(alone, 4)
    engine.close()
    assert [each.is_repairable for each in alone.effects if isinstance(each, Stop)] == [True]
    assert 4 not in alone.replies
    alone.disk.kill()
    opening = open_storage(
        World(1).rng, segment_bytes=SETTINGS.segment_bytes, log_bytes_max=1 << 20
    )
    assert run_task(alone.disk, opening).snapshot.name == intact


@pytest.mark.parametrize("has_later_writes", [False, True])
def test_scrubber_replaces_a_damaged_snapshot_file(has_later_writes, monkeypatch):
    monkeypatch.setattr(scrubber, "_PAUSE_SECONDS", 1.0)
    alone = Stepped()
    alone.write(1, Put(b"k", bytes(1000)))
    take_snapshot(alone, 2)
    alone.disk.flip_bit(f"{SNAPSHOTS}/{alone.replies[2].name}", HEADER_BYTES + 500)
    if has_later_writes:
        alone.write(3, Put(b"k", b"later"))
    for _ in range(100):
        alone.tick()
    snapshots = alone.node.parts.snapshots
    assert (snapshots.made_count, snapshots.last_refusal, alone.stops()) == (2, "", [])
    name = snapshots.newest.name
    assert [p for p in alone.disk.paths() if p.startswith(SNAPSHOTS)] == [f"{SNAPSHOTS}/{name}"]
    assert run_task(alone.disk, verify_snapshot(name)) == snapshots.newest
