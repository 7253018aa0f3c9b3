"""Recovery of a log of any size stays within the node's memory limit."""

import tracemalloc
from pathlib import Path
from random import Random

import pytest

from raftkv.raft.messages import (
    ENTRY_MEMORY_BYTES,
    ConfState,
    Entry,
    EntryId,
    EntryType,
    HardState,
    Index,
    encode_conf_state,
)
from raftkv.storage.disk import Disk, run_task
from raftkv.storage.identity import adopt_cluster
from raftkv.storage.os_disk import OsDisk
from raftkv.storage.recovery import Recovered, read_entries
from tests.simulation.disk import SimDisk
from tests.storage.promises import Promised, install_snapshots, take_snapshots, write_log
from tests.storage.support import make_entries, make_snapshot, open_on, state_of

MIB = 1 << 20


def entries_on(disk: Disk, recovered: Recovered, after: Index) -> list[Entry]:
    """Read the entries after ``after`` that were evicted from memory."""
    found: list[Entry] = []
    run_task(disk, read_entries(recovered.identity, after, recovered.base.index, found.extend))
    return found


@pytest.mark.parametrize("workload", [write_log, take_snapshots, install_snapshots])
@pytest.mark.parametrize("log_bytes_max", [0, 300, 2000])
def test_evicted_entries_can_be_read_again(workload, log_bytes_max: int) -> None:
    disk = SimDisk()
    workload(disk, Promised())
    disk.kill()
    whole = open_on(disk.clone())
    short = open_on(disk, log_bytes_max=log_bytes_max)
    assert short.hard_state == whole.hard_state
    assert short.snapshot == whole.snapshot
    assert short.last_index == whole.last_index
    assert short.base.index <= short.hard_state.commit
    if log_bytes_max == 0:
        assert short.base.index == short.hard_state.commit
    for after in range(short.snapshot_index, short.base.index + 1):
        before = entries_on(disk, short, after)
        assert before + short.entries == whole.entries[after - whole.base.index :]
    # The log still accepts writes.
    entries = make_entries(short.last_index + 1, 1, term=9)
    run_task(disk, short.wal.append(HardState(9, None, short.last_index), entries))
    disk.kill()
    assert state_of(open_on(disk)).entries == (*whole.entries, *entries)


def test_the_configuration_of_the_first_entry_in_memory_is_known() -> None:
    disk = SimDisk()
    recovered = open_on(disk)
    run_task(disk, adopt_cluster(recovered.identity, "c1", None))
    confs = {index: ConfState(voters=(5, index)) for index in (3, 8, 14)}
    for index in range(1, 21):
        (entry,) = make_entries(index, 1)
        if index in confs:
            entry = Entry(1, index, EntryType.CONFIG, encode_conf_state(confs[index]))
        run_task(disk, recovered.wal.append(HardState(1, None, index - 1), [entry]))
        if index == 10:
            run_task(
                disk,
                recovered.wal.append_snapshot(
                    run_task(disk, make_snapshot(EntryId(1, 6))), installs=False
                ),
            )
    disk.kill()
    seen = set()
    for kept in range(16):
        found = open_on(disk.clone(), log_bytes_max=kept * (ENTRY_MEMORY_BYTES + 10))
        index = max((i for i in confs if 6 < i <= found.base.index), default=None)
        if index is None:
            assert found.base_conf == found.snapshot.meta.conf
        else:
            assert (found.base_config_index, found.base_conf) == (index, confs[index])
        seen.add(index)
    assert seen == {None, 8, 14}


def test_a_snapshot_record_is_compared_with_entries_that_are_not_kept() -> None:
    disk = SimDisk()
    recovered = open_on(disk)
    run_task(disk, adopt_cluster(recovered.identity, "c1", None))
    for index in range(1, 10):
        entries = make_entries(index, 1, term=1 + index // 4)
        run_task(disk, recovered.wal.append(HardState(3, None, index), entries))
    info = run_task(disk, make_snapshot(EntryId(2, 6)))
    run_task(disk, recovered.wal.append_snapshot(info, installs=False))
    disk.kill()
    assert open_on(disk, log_bytes_max=0).snapshot == info


def test_memory_is_bounded_whatever_the_size_of_the_log(tmp_path: Path) -> None:
    disk = OsDisk(str(tmp_path))
    recovered = open_on(disk, segment_bytes=32 * MIB)
    run_task(disk, adopt_cluster(recovered.identity, "c1", None))
    data = Random(1).randbytes(MIB)
    for index in range(1, 81):
        entries = [Entry(1, index, EntryType.NORMAL, data)]
        run_task(disk, recovered.wal.append(HardState(1, None, index - 1), entries))
    del recovered
    tracemalloc.start()
    try:
        recovered = open_on(disk, segment_bytes=32 * MIB, log_bytes_max=4 * MIB)
        taken = []
        run_task(
            disk,
            read_entries(
                recovered.identity,
                0,
                recovered.base.index,
                lambda entries: taken.extend(entry.index for entry in entries),
            ),
        )
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert taken == list(range(1, recovered.base.index + 1))
    assert recovered.last_index == 80
    assert peak_bytes < 20 * MIB
