"""Which of a leader's messages contradict a committed log. The traces show what follows."""

import pytest

from raftkv.demo.cluster import DemoCluster, make_conf, make_config_entry, make_entry
from raftkv.raft import Append, EntryId, Heartbeat, InstallSnapshot, Quarantine

CONF = make_conf([1, 2, 3])


def append(prev_index, prev_term, *terms):
    entries = tuple(make_entry(index, term) for index, term in enumerate(terms, prev_index + 1))
    return Append(2, 1, 9, 1, prev_term, prev_index, 0, entries)


def heartbeat(commit, commit_term):
    return Heartbeat(2, 1, 9, 1, commit, round=1, commit_term=commit_term)


def snapshot(index, term):
    return InstallSnapshot(2, 1, 9, 1, EntryId(term, index), 1, CONF)


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (append(1, 1, 2, 2, 3, 3, 9), None),
        (append(1, 1, 2), None),  # compacted here
        (append(1, 1, 9), Quarantine.CONFLICT),
        (append(3, 2), None),
        (append(3, 2, 9), Quarantine.CONFLICT),
        (append(4, 2), Quarantine.CONFLICT),
        (append(5, 3, 9), None),  # replaces the uncommitted entry
        (append(5, 2, 9), Quarantine.CONFLICT),
        (append(6, 9), None),  # an ordinary rejection
        (append(8, 9), None),
        (heartbeat(0, 0), None),
        (heartbeat(2, 2), None),
        (heartbeat(5, 0), None),
        (heartbeat(6, 3), None),
        (heartbeat(5, 9), Quarantine.CONFLICT),
        (heartbeat(6, 9), Quarantine.REVERTED),
        (heartbeat(7, 0), Quarantine.REVERTED),
        (snapshot(4, 3), None),
        (snapshot(4, 9), Quarantine.CONFLICT),
        (snapshot(6, 9), None),
    ],
)
def test_message_to_a_log_that_is_compacted_to_3_and_committed_to_5(message, expected):
    cluster = DemoCluster()
    later = [make_entry(index, term) for index, term in enumerate((2, 2, 3, 3, 3), 2)]
    cluster.add_with_log(1, [make_config_entry(1, 1, CONF), *later], commit=5)
    cluster.settle()
    raft = cluster.raft(1)
    raft.compact(3)
    raft.step(message)
    assert raft.quarantine is expected
    if expected is not None:
        assert (raft.commit_index, raft.last_index, raft.ready().messages) == (5, 6, [])
