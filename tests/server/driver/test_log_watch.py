"""The watch fires when a restart would miss the log, and never for the node's own changes."""

import shutil

import pytest

from raftkv.server.driver.log_watch import LogWatch


@pytest.fixture
def data(tmp_path):
    data = tmp_path / "data"
    (data / "wal").mkdir(parents=True)
    for name in ("identity", "lock", "wal/00000001.sealed", "wal/00000002.active"):
        (data / name).touch()
    with (data / "wal/00000002.active").open():  # as in a node, its inode cannot be reused
        yield data


def replace_with_a_copy(data):
    data.rename(data.with_name("old"))
    shutil.copytree(data.with_name("old"), data)


@pytest.mark.parametrize(
    "harm",
    [
        shutil.rmtree,
        replace_with_a_copy,
        lambda data: data.rename(data.with_name("moved")),
        lambda data: shutil.rmtree(data / "wal"),
        lambda data: (data / "identity").unlink(),
        lambda data: (data / "wal/00000002.active").unlink(),
    ],
)
def test_fires(data, harm):
    watch = LogWatch(data)
    assert watch.is_in_place()
    harm(data)
    assert not watch.is_in_place()


def test_stays_quiet_through_a_roll_and_the_removal_of_old_files(data):
    watch, wal = LogWatch(data), data / "wal"
    for step in (
        (wal / "00000003.active.tmp").touch,
        lambda: (wal / "00000003.active.tmp").rename(wal / "00000003.active"),
        lambda: (wal / "00000002.active").rename(wal / "00000002.sealed"),
        (wal / "00000001.sealed").unlink,
        (wal / "00000002.sealed").unlink,
        (data / "lock").unlink,
        (data / "identity.tmp").touch,
        lambda: (data / "identity.tmp").rename(data / "identity"),
    ):
        assert watch.is_in_place()
        step()
    assert watch.is_in_place()
