"""Write-back of the store's file, observed in the kernel's count of dirty pages."""

import ctypes
import errno
import os
import sys
import threading
from contextlib import closing
from pathlib import Path

import pytest

from raftkv.files.disk_pacer import DiskPacer
from raftkv.lmdb_store.write_back import WriteBack
from tests.support.timing import time_limit
from tests.support.waiting import until

CACHESTAT = 451  # the system call's number on every architecture, since Linux 6.5


def dirty_pages(path: Path) -> int:
    whole_file, counts = (ctypes.c_uint64 * 2)(), (ctypes.c_uint64 * 5)()
    with path.open("rb") as file:
        libc = ctypes.CDLL(None)
        if sys.platform != "linux" or libc.syscall(CACHESTAT, file.fileno(), whole_file, counts, 0):
            pytest.skip("the kernel does not report dirty pages")
    return counts[1]


def test_healthy_file_reports_no_write_back_error(tmp_path: Path) -> None:
    path = tmp_path / "data"
    path.write_bytes(bytes(100_000))
    write_back = WriteBack(path)
    assert write_back.error() is None
    write_back.close()


async def test_changed_pages_are_written_before_the_kernel_would(tmp_path: Path) -> None:
    path = tmp_path / "data"
    path.write_bytes(bytes(3 << 20))
    if not dirty_pages(path):
        pytest.skip("this file system has no write-back")

    async def is_clean() -> bool:
        return dirty_pages(path) == 0

    write_back = WriteBack(path)
    errors = []
    write_back.start(lambda: errors.append(1), pause_seconds=0.02)
    try:
        await until(is_clean, 10, what="the new pages are written")
        with path.open("r+b") as file:
            file.write(b"changed")
        await until(is_clean, 10, what="the changed page is written")
    finally:
        write_back.close()
    assert not errors


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has sync_file_range")
@pytest.mark.parametrize(
    ("mebibytes_per_pause", "expected"), [(1, [5, 10]), (10, [3, 6, 9]), (30, [*range(1, 11)])]
)
@pytest.mark.parametrize("growing", ["log", "file"])
def test_little_new_data_is_written_less_often(
    tmp_path, monkeypatch, growing, mebibytes_per_pause, expected
):
    path, pauses, passes = tmp_path / "data", [], set()
    path.write_bytes(b"data")

    def size_of(what):
        return 4 + (len(pauses) * mebibytes_per_pause << 20) * (what == growing)

    def pause(_seconds):
        pauses.append(None)
        os.truncate(path, size_of("file"))
        os.utime(path, (len(pauses), len(pauses)))
        return len(pauses) > 10

    monkeypatch.setattr(
        "raftkv.lmdb_store.write_back.write_out", lambda *_: passes.add(len(pauses))
    )
    with closing(WriteBack(path, DiskPacer(lambda: size_of("log")))) as write_back:
        monkeypatch.setattr(write_back._closed, "wait", pause)
        write_back._run(os.open(path, os.O_RDONLY), pytest.fail, 1.0)
    assert sorted(passes) == expected


def test_an_error_that_the_thread_sees_is_passed_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_arguments: int) -> int:
        ctypes.set_errno(errno.EIO)
        return -1

    monkeypatch.setattr("raftkv.files.disk_pacer._SYNC_FILE_RANGE", fail)
    path, failed = tmp_path / "data", threading.Event()
    path.write_bytes(b"data")
    write_back = WriteBack(path)
    write_back.start(failed.set, pause_seconds=0.001)
    try:
        assert failed.wait(time_limit(10))
    finally:
        write_back.close()


def test_closing_ends_the_thread(tmp_path: Path) -> None:
    path = tmp_path / "data"
    path.touch()
    before = set(threading.enumerate())
    write_back = WriteBack(path)
    write_back.start(lambda: None, pause_seconds=3600)
    started = set(threading.enumerate()) - before
    write_back.close()
    for thread in started:
        thread.join(time_limit(10))
    assert len(started) == (sys.platform == "linux")
    assert not any(thread.is_alive() for thread in started)
