"""The files of an older version, as the simulation writes them."""

import pytest

from raftkv.raft import ConfState
from raftkv.raft.messages import EntryId, HardState, decode_conf_state, encode_conf_state
from raftkv.storage.wal import SegmentStart, decode_record, encode_record
from tests.simulation.old_formats import older_version
from tests.simulation.run import run_until_reached


def test_shorter_array_decodes_to_the_same_value() -> None:
    conf = ConfState(voters=(1, 2), sessions=((1, 1), (2, 1)))
    start = SegmentStart(1, 4096, 1, EntryId(0, 0), HardState(0, None, 0))
    with older_version():
        older_conf, older_start = encode_conf_state(conf), encode_record(start)
    assert decode_conf_state(older_conf) == conf
    assert decode_record(older_start) == start
    # The difference is two omitted arrays and a nil.
    assert len(older_conf) == len(encode_conf_state(conf)) - 2
    assert len(older_start) == len(encode_record(start)) - 1


def test_non_default_fields_are_never_omitted() -> None:
    conf = ConfState(voters=(1,), sessions=((1, 1),), removed=(7,))
    with older_version():
        older = encode_conf_state(conf)
    assert older == encode_conf_state(conf)


@pytest.mark.long
def test_nodes_are_upgraded_and_downgraded_between_versions() -> None:
    run_until_reached("rolled up", "rolled down", mixes_versions=True, etcd=True)
