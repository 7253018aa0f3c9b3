"""A node learns of a full volume before it has used up what is left."""

import shutil

import pytest

from raftkv.server.driver.volume import VolumeMonitor

MIB = 1 << 20


@pytest.fixture
def check(tmp_path, monkeypatch):
    """Return a function that checks a volume with so many free MiB, and returns those reported."""
    reports = []
    monitor, usage = VolumeMonitor(tmp_path, MIB, reports.append), shutil.disk_usage(tmp_path)

    def check(free_mebibytes, now):
        reports.clear()
        current = usage._replace(total=400 * MIB, free=free_mebibytes * MIB)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: current)
        monitor.check(now)
        return {report.free_bytes // MIB for report in reports}

    check.monitor = monitor
    assert check(200, now=0.0) == {200}
    return check


def test_only_a_sudden_loss_of_space_is_reported_between_measurements(check):
    assert check(199, now=0.05) == set()
    assert check(12, now=0.1) == {12}
    assert check(11, now=0.15) == set()
    assert check(11, now=0.35) == {11}


def test_a_smaller_loss_is_reported_if_little_is_left(check):
    assert check(12, now=0.05) == {12}
    assert check(7, now=0.1) == {7}


def test_the_reserve_is_removed_between_measurements(check, tmp_path):
    check(10, now=0.05)
    assert (tmp_path / "reserve").exists()
    assert check(7, now=0.1) == set()
    assert not (tmp_path / "reserve").exists()


def test_the_reserve_does_not_take_the_space_that_an_install_needs(check, tmp_path, monkeypatch):
    checks = [(200, 1.0), (270, 2.0)]

    def sleep(_seconds):
        check(*checks.pop(0))
        assert not (tmp_path / "reserve").exists()

    monkeypatch.setattr("raftkv.server.driver.volume.sleep", sleep)
    check.monitor.wait_for_space(250 * MIB)
    assert not checks
    check(200, now=3.0)
    assert (tmp_path / "reserve").exists()
