"""Reading committed entries back from a log that is being written, rolled and truncated."""

from random import Random

import pytest

from raftkv.raft.messages import HardState
from raftkv.storage.disk import Open, Pwrite, run_task
from raftkv.storage.log_reader import LogReader, LogUnreadableError
from tests.simulation.disk import SimDisk
from tests.storage.support import found_on, make_entries, segments


def read_all(disk, reader, bytes_max=300):
    entries = []
    while batch := run_task(disk, reader.read(bytes_max)):
        assert len(batch) == 1 or sum(len(entry.data) for entry in batch) <= bytes_max
        entries += batch
    return entries


@pytest.mark.parametrize("seed", range(60))
def test_only_final_entries_are_read_and_none_is_missed(seed):
    rng, disk = Random(seed), SimDisk()
    wal, log, term, commit = found_on(disk).wal, [], 1, 0

    def write(first):
        entries = make_entries(first, rng.randint(1, 9), term=term)
        log[first - 1 :] = entries
        run_task(disk, wal.append(HardState(term, None, commit), entries))

    for _ in range(40):  # as a follower of changing leaders
        commit = rng.choice([commit, commit, rng.randint(commit, len(log))])
        is_replaced = rng.random() < 0.4
        term += is_replaced
        write(rng.randint(commit, len(log)) + 1 if is_replaced else len(log) + 1)
    term += 1
    first = rng.randint(1, len(log))
    reader = LogReader(wal, first, term)
    read = read_all(disk, reader)
    assert read == log[first - 1 : commit]
    for _ in range(30):  # as the leader
        write(len(log) + 1)
        if rng.random() < 0.3:
            read += read_all(disk, reader)
    assert read + read_all(disk, reader) == log[first - 1 :]
    assert len(segments(disk)) > 2


@pytest.mark.parametrize("position", [0, -1])
def test_a_damaged_frame_is_an_error_and_not_the_end_of_a_segment(position):
    disk = SimDisk()
    wal = found_on(disk).wal
    index = 0
    while len(segments(disk)) < 3 or wal.durable_end(3) < 2048:
        index += 1
        run_task(disk, wal.append(None, make_entries(index, 1)))
    path = sorted(path for path in disk.paths() if path.startswith("wal/"))[position]
    (handle,) = disk.perform((Open(path),))
    disk.perform((Pwrite(handle, 1024 + 45, [b"\xff\xff"]),))
    with pytest.raises(LogUnreadableError, match="damaged"):
        read_all(disk, LogReader(wal, 1, term=1))
