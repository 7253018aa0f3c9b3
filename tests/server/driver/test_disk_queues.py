"""Thread and kernel syncs, with a fake kernel and with the real one."""

import asyncio
import errno
import os
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from caio import linux_aio

from raftkv.node.events import DiskDone, SubmitDisk
from raftkv.server.driver.disk_queues import LOOP_WRITE_BYTES_MAX, WalQueue
from raftkv.storage import kernel_sync
from raftkv.storage.disk import (
    DiskError,
    DiskOp,
    DiskOps,
    DiskResult,
    Fdatasync,
    FsyncDir,
    Handle,
    Open,
    Pwrite,
)
from raftkv.storage.kernel_sync import Done, KernelSync, open_kernel_sync
from raftkv.storage.os_disk import OsDisk
from tests.server.fakes import Observed
from tests.support.timing import time_limit
from tests.support.waiting import until

BOTH_LOOPS = True

HANDLE = 7
NO_SPACE = DiskError(Pwrite(HANDLE, 0, []), errno.ENOSPC, "No space left on device")
BROKEN = DiskError(Fdatasync(HANDLE), errno.EIO, "Input/output error")

needs_linux = pytest.mark.skipif(
    sys.platform != "linux", reason="only Linux has an fdatasync that the kernel waits for"
)


def log_write(number: int, size: int = 512) -> SubmitDisk:
    """Return a submission like that of `Wal.append`."""
    return SubmitDisk(number, (Pwrite(HANDLE, number * size, [bytes(size)]), Fdatasync(HANDLE)))


def other(number: int) -> SubmitDisk:
    return SubmitDisk(number, (FsyncDir(str(number)),))


class ScriptedKernel:
    """A kernel whose syncs complete under the test's control."""

    def __init__(self) -> None:
        self.takes = True
        self.started: list[Fdatasync] = []
        self._done: Done | None = None
        self._answer: DiskError | None = None
        self.fileno, self._writer = os.pipe()

    def start(self, op: Fdatasync, done: Done) -> bool:
        assert self._done is None, "one at a time"
        if self.takes:
            self.started.append(op)
            self._done = done
        return self.takes

    def end(self, error: DiskError | None = None) -> None:
        assert self._done is not None
        self._answer = error
        os.write(self._writer, b"!")

    def collect(self) -> None:
        os.read(self.fileno, 1)
        done, self._done = self._done, None
        assert done is not None
        done(self._answer)

    def close(self) -> None:
        os.close(self.fileno)
        os.close(self._writer)


class Recorder:
    """A disk that only records each operation and its thread."""

    def __init__(self) -> None:
        self.seen: list[tuple[str, DiskOp]] = []
        self.fails: DiskError | None = None
        self.gate = threading.Event()
        self.gate.set()
        self._loop_thread = threading.get_ident()

    def perform(self, ops: DiskOps) -> list[DiskResult]:
        is_loop = threading.get_ident() == self._loop_thread
        assert is_loop or self.gate.wait(time_limit(10))
        self.seen += [("loop" if is_loop else "thread", op) for op in ops]
        if self.fails is not None:
            raise self.fails
        return [None] * len(ops)

    def kernel_sync(self) -> KernelSync | None:
        return None


class Setting:
    def __init__(self) -> None:
        self.disk = Recorder()
        self.kernel = ScriptedKernel()
        self.done: list[DiskDone] = []
        self.synced = Observed()
        self.queue = WalQueue(self.disk, self.done.append, self.synced.observe)
        self.queue.use_kernel(self.kernel)

    @property
    def ended(self) -> list[int]:
        return [done.submission for done in self.done]


@pytest.fixture
async def setting() -> AsyncIterator[Setting]:
    setting = Setting()
    yield setting
    setting.disk.gate.set()
    setting.queue.close()
    setting.kernel.close()


async def test_kernel_syncs_log_writes(setting: Setting) -> None:
    write = log_write(1)
    setting.queue.submit(write)
    assert setting.disk.seen == [("loop", write.ops[0])]
    assert setting.kernel.started == [Fdatasync(HANDLE)]
    assert (setting.queue.is_idle, setting.ended) == (False, [])
    setting.kernel.end()
    await until(lambda: setting.done, what="it is durable")
    assert setting.done == [DiskDone(1, [None, None])]
    assert setting.queue.is_idle
    assert len(setting.synced) == 1


async def test_a_sync_that_also_evicts_goes_to_the_thread(setting: Setting) -> None:
    setting.queue.submit(SubmitDisk(1, (log_write(1).ops[0], Fdatasync(HANDLE, 4096))))
    await until(lambda: setting.done, what="it is durable")
    assert [where for where, _ in setting.disk.seen] == ["thread", "thread"]


async def test_nothing_is_written_while_the_fdatasync_runs(setting: Setting) -> None:
    for submission in (log_write(1), other(2), log_write(3), log_write(4)):
        setting.queue.submit(submission)
    assert len(setting.disk.seen) == 1
    setting.kernel.end()
    # The second goes to the thread, and so does the next, which must not overtake it.
    await until(lambda: setting.queue.is_idle, what="all done")
    assert setting.ended == [1, 2, 3, 4]
    assert [where for where, _ in setting.disk.seen] == ["loop", *["thread"] * 5]
    setting.queue.submit(log_write(5))
    assert setting.disk.seen[-1] == ("loop", log_write(5).ops[0])
    setting.kernel.end()
    await until(lambda: setting.queue.is_idle, what="the last is done")


async def test_write_waits_for_the_busy_thread(setting: Setting) -> None:
    setting.disk.gate.clear()
    setting.queue.submit(other(1))
    setting.queue.submit(log_write(2))
    assert setting.disk.seen == []
    setting.disk.gate.set()
    await until(lambda: setting.ended == [1, 2], what="both done")
    assert setting.kernel.started == []


async def test_large_and_non_log_writes_go_to_the_thread(setting: Setting) -> None:
    longest = log_write(1, LOOP_WRITE_BYTES_MAX)
    too_long = log_write(2, LOOP_WRITE_BYTES_MAX + 1)
    segment = SubmitDisk(3, (Open("wal/1"), *log_write(3).ops))
    setting.queue.submit(longest)
    setting.kernel.end()
    await until(lambda: setting.queue.is_idle, what="the longest")
    for submission in (too_long, segment):
        setting.queue.submit(submission)
        await until(lambda: setting.queue.is_idle, what="in the thread")
    assert [where for where, _ in setting.disk.seen] == ["loop", *["thread"] * 5]
    assert len(setting.synced) == 3


async def test_without_kernel_support_everything_goes_to_the_thread() -> None:
    disk, done = Recorder(), list[DiskDone]()
    queue = WalQueue(disk, done.append, Observed().observe)
    queue.submit(log_write(1))
    await until(lambda: done == [DiskDone(1, [None, None])], what="done")
    assert [where for where, _ in disk.seen] == ["thread", "thread"]
    queue.close()


async def test_sync_declined_by_the_kernel_goes_to_the_thread(setting: Setting) -> None:
    setting.kernel.takes = False
    setting.queue.submit(log_write(1))
    await until(lambda: setting.done == [DiskDone(1, [None, None])], what="done")
    assert [where for where, _ in setting.disk.seen] == ["loop", "thread", "thread"]


async def test_full_disk_is_reported_to_the_node(setting: Setting) -> None:
    setting.disk.fails = NO_SPACE
    setting.queue.submit(log_write(1))
    await until(lambda: setting.done == [DiskDone(1, NO_SPACE)], what="told")
    assert setting.kernel.started == []


async def test_failed_fdatasync_is_reported_to_the_node(setting: Setting) -> None:
    setting.queue.submit(log_write(1))
    setting.kernel.end(BROKEN)
    await until(lambda: setting.done == [DiskDone(1, BROKEN)], what="told")


async def test_age_of_a_kernel_sync_is_tracked(setting: Setting) -> None:
    assert setting.queue.oldest_age_seconds() == 0.0
    setting.queue.submit(log_write(1))
    await until(lambda: setting.queue.oldest_age_seconds() > 0.01, what="it ages")
    setting.kernel.end()
    await until(lambda: setting.queue.is_idle, what="it ended")
    assert setting.queue.oldest_age_seconds() == 0.0


# ---- the real one ---------------------------------------------------------------------------


@pytest.fixture
def file(tmp_path: Path) -> Iterator[Handle]:
    handle = os.open(tmp_path / "log", os.O_RDWR | os.O_CREAT)
    yield handle
    os.close(handle)


def opened(handle: Handle) -> KernelSync:
    sync = open_kernel_sync(handle)
    if sync is None:
        pytest.skip("this system does not let us: a sandbox, or a file system without it")
    return sync


@needs_linux
async def test_the_kernel_makes_writes_durable_one_after_the_other(tmp_path: Path) -> None:
    disk = OsDisk(str(tmp_path))
    disk.lock()
    kernel = disk.kernel_sync()
    if kernel is None:
        pytest.skip("this system does not let us: a sandbox, or a file system without it")
    done = list[DiskDone]()
    queue = WalQueue(disk, done.append, Observed().observe)
    queue.use_kernel(kernel)
    (handle,) = disk.perform((Open("log", create=True),))
    assert isinstance(handle, int)
    for number in range(50):
        write = Pwrite(handle, number, [b"%d" % (number % 10)])
        queue.submit(SubmitDisk(number, (write, Fdatasync(handle))))
    await until(lambda: len(done) == 50, what="all are durable")
    assert done == [DiskDone(number, [None, None]) for number in range(50)]
    assert (tmp_path / "log").read_bytes() == b"0123456789" * 5
    queue.close()
    disk.close()


@needs_linux
async def test_invalid_handle_is_declined(file: Handle) -> None:
    sync = opened(file)
    reader, writer = os.pipe()
    for handle in (reader, 1 << 20):
        assert not sync.start(Fdatasync(handle), lambda _: None)
    os.close(reader)
    os.close(writer)
    assert open_kernel_sync(1 << 20) is None
    ended: list[DiskError | None] = []
    assert sync.start(Fdatasync(file), ended.append)
    asyncio.get_running_loop().add_reader(sync.fileno, sync.collect)
    await until(lambda: ended == [None], what="the next one is")
    asyncio.get_running_loop().remove_reader(sync.fileno)


@needs_linux
async def test_kernel_error_keeps_its_errno(file: Handle) -> None:
    sync = opened(file)
    ended: list[DiskError | None] = []
    assert sync.start(Fdatasync(file), ended.append)
    assert isinstance(sync, kernel_sync.LinuxKernelSync)
    sync._on_complete((1 << 64) - errno.EIO)  # caio's encoding of a kernel error
    sync.collect()
    (error,) = ended
    assert error is not None
    assert (error.op, error.errno, error.reason) == (
        Fdatasync(file),
        errno.EIO,
        "Input/output error",
    )


@needs_linux
@pytest.mark.long
def test_caio_continues_a_wait_after_a_signal() -> None:
    """Otherwise a signal during the probe at startup would stop the node."""
    program = (
        "import signal; from caio import linux_aio;"
        "signal.signal(signal.SIGALRM, lambda *_: print('signal'));"
        "context = linux_aio.Context(1); signal.setitimer(signal.ITIMER_REAL, 0.1);"
        "print(context.process_events(1, 1, 1))"
    )
    assert subprocess.check_output([sys.executable, "-c", program], timeout=60) == b"signal\n0\n"


@needs_linux
async def test_exception_in_a_sync_callback_is_not_lost(file: Handle) -> None:
    sync = opened(file)

    def done(_: DiskError | None) -> None:
        raise ZeroDivisionError

    assert sync.start(Fdatasync(file), done)
    with pytest.raises(ZeroDivisionError):
        await until(sync.collect, what="it is raised")


@needs_linux
async def test_forbidden_kernel_aio_is_detected_at_startup(
    file: Handle, monkeypatch: pytest.MonkeyPatch
) -> None:
    def forbidden(_: int) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(kernel_sync, "linux_aio", SimpleNamespace(Context=forbidden))
    assert open_kernel_sync(file) is None
    monkeypatch.setattr(kernel_sync, "linux_aio", None)  # how caio reports it
    assert open_kernel_sync(file) is None


@needs_linux
async def test_context_that_the_kernel_refuses_is_detected_at_startup(
    file: Handle, monkeypatch: pytest.MonkeyPatch
) -> None:
    too_large = SimpleNamespace(Context=lambda _: linux_aio.Context(1 << 30))
    monkeypatch.setattr(kernel_sync, "linux_aio", too_large)
    assert open_kernel_sync(file) is None


@needs_linux
async def test_forbidden_submission_is_detected_at_startup(
    file: Handle, monkeypatch: pytest.MonkeyPatch
) -> None:
    def forbidden(_: object) -> None:
        raise PermissionError("Operation not permitted")

    replaced = SimpleNamespace(
        Context=lambda _: SimpleNamespace(submit=forbidden), Operation=linux_aio.Operation
    )
    monkeypatch.setattr(kernel_sync, "linux_aio", replaced)
    assert open_kernel_sync(file) is None
