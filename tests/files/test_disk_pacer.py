"""Background I/O yields to the log. The clock is simulated, and so is the disk's latency."""

import errno
import os
import threading
from types import SimpleNamespace

import pytest

from raftkv.files import disk_pacer
from raftkv.files.disk_pacer import STEP_BYTES, DiskPacer


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0, cpu=0.0)

    def sleep(seconds):
        clock.now += seconds

    fake = SimpleNamespace(monotonic=lambda: clock.now, thread_time=lambda: clock.cpu, sleep=sleep)
    monkeypatch.setattr(disk_pacer, "time", fake)
    return clock


@pytest.mark.parametrize(
    ("log_rate", "step_seconds", "is_urgent", "share"),
    [
        (0, 0.002, False, 1),
        (100_000, 0.002, False, 1 / 3),
        (100_000, 0.002, True, 1 / 3),
        (5_000_000, 0.002, False, 1 / 2),
        (5_000_000, 0.002, True, 1),
        (100_000, 0.0002, False, 1),
    ],
)
def test_share_of_the_disk_depends_on_the_log(clock, log_rate, step_seconds, is_urgent, share):
    pacer = DiskPacer(lambda: int(log_rate * clock.now))
    for _ in range(2000):
        with pacer.step(is_urgent=is_urgent):
            clock.now += step_seconds
    assert 2000 * step_seconds / clock.now == pytest.approx(share, rel=0.02)


def test_nothing_pauses_while_writes_wait_for_space(clock):
    pacer = DiskPacer(lambda: int(100_000 * clock.now), lambda: True)
    with pacer.step():
        clock.now = 1.0
    assert clock.now == 1.0


def test_computing_is_not_taken_for_disk_time(clock):
    pacer = DiskPacer(lambda: int(100_000 * clock.now))
    with pacer.step():
        clock.now = clock.cpu = 1.0
    assert clock.now == 1.0


def test_a_copy_reaches_the_disk_in_aligned_steps(tmp_path, monkeypatch):
    steps = []
    monkeypatch.setattr(disk_pacer, "write_out", lambda _, *step: steps.append(step))
    content = os.urandom(2 * STEP_BYTES)
    with (tmp_path / "f").open("wb") as file:
        assert DiskPacer().copy(lambda pipe: pipe.write(content), file.fileno(), 100) == len(
            content
        )
    assert (tmp_path / "f").read_bytes() == bytes(100) + content
    assert steps == [(100, STEP_BYTES - 100), (STEP_BYTES, STEP_BYTES), (2 * STEP_BYTES, 100)]


def test_a_copy_reports_the_disks_error_instead_of_a_broken_pipe(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(disk_pacer, "write_out", fail)
    with (tmp_path / "f").open("wb") as file, pytest.raises(OSError, match="No space left"):
        DiskPacer().copy(lambda pipe: pipe.write(bytes(8 << 20)), file.fileno(), 0)


def test_a_running_copy_does_not_keep_the_process_from_exiting(tmp_path):
    before, started = set(threading.enumerate()), []
    with (tmp_path / "f").open("wb") as file:
        DiskPacer().copy(
            lambda _: started.extend(set(threading.enumerate()) - before), file.fileno(), 0
        )
    assert [thread.daemon for thread in started] == [True]
