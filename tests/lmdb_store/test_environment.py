"""When an LMDB environment is reused after a restart, and when it is rebuilt."""

import errno
import io
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, Final, override
from unittest.mock import patch

import msgspec
import pytest

from raftkv.kv.commands import Put
from raftkv.kv.engine import Engine, EngineError
from raftkv.kv.environment import (
    Circumstances,
    EnvironmentState,
    decode_state,
    encode_state,
    why_rebuild,
)
from raftkv.kv.records import FORMAT
from raftkv.kv.store import Store
from raftkv.lmdb_store.engine import LmdbEngine
from raftkv.lmdb_store.environment import Files, LmdbEngineFactory, LmdbEngineInstall
from raftkv.lmdb_store.write_back import WriteBack
from tests.kv.memory_engine import MemoryEngine
from tests.kv.support import dump, entry
from tests.lmdb_store import kill_child
from tests.lmdb_store.support import LOG


@pytest.fixture(autouse=True)
def end_write_backs():
    """A simulated crash leaves the thread and the descriptors that a real one would end."""
    with patch.object(WriteBack, "start", autospec=True, side_effect=WriteBack.start) as start:
        yield
    for call in start.call_args_list:
        if not call.args[0]._closed.is_set():
            call.args[0].close()


# ---- the decision ---------------------------------------------------------------------------

SAME: Final = Circumstances("boot", 1, 2, "nonce")
OTHERS: Final = [
    Circumstances("another boot", 1, 2, "nonce"),
    Circumstances("boot", 9, 2, "nonce"),
    Circumstances("boot", 1, 9, "nonce"),
    Circumstances("boot", 1, 2, "another nonce"),
]


def test_reused_when_every_field_matches() -> None:
    assert why_rebuild(EnvironmentState(FORMAT, False, SAME), SAME) is None


@pytest.mark.parametrize("present", OTHERS)
def test_one_changed_field_is_enough_to_rebuild(present: Circumstances) -> None:
    assert why_rebuild(EnvironmentState(FORMAT, False, SAME), present)


@pytest.mark.parametrize("present", [SAME, *OTHERS])
def test_always_reused_after_a_clean_close(present: Circumstances) -> None:
    assert why_rebuild(EnvironmentState(FORMAT, True, SAME), present) is None


@pytest.mark.parametrize("is_clean", [False, True])
def test_rebuilt_when_missing_unreadable_or_of_another_format(is_clean: bool) -> None:
    recorded = EnvironmentState(FORMAT, is_clean, SAME)
    assert why_rebuild(None, SAME)
    assert why_rebuild(None, None)
    assert why_rebuild(recorded, None)
    other = msgspec.structs.replace(recorded, record_format=FORMAT + 1)
    assert why_rebuild(other, SAME)


def test_incomplete_env_state_is_unreadable() -> None:
    state = EnvironmentState(FORMAT, True, SAME)
    data = encode_state(state)
    assert decode_state(data) == state
    for length in range(len(data) - 1):
        assert decode_state(data[:length]) is None
    assert decode_state(bytes(len(data))) is None
    assert decode_state(data + b"{") is None


@pytest.mark.parametrize("is_clean", [False, True])
def test_flipped_bit_in_env_state_never_causes_a_wrong_reuse(
    is_clean: bool,
) -> None:
    data = encode_state(EnvironmentState(FORMAT, is_clean, OTHERS[0]))
    for offset in range(len(data)):
        for bit in range(8):
            damaged = bytearray(data)
            damaged[offset] ^= 1 << bit
            verdict = why_rebuild(decode_state(bytes(damaged)), SAME)
            assert verdict or is_clean


# ---- crash points ---------------------------------------------------------------------------


class CrashError(Exception):
    """Simulates the death of the process."""


class CrashingFiles(Files):
    """Crashes before effect number ``crash_at``, and tracks what is durable."""

    def __init__(self, root: Path, boot_id: str, crash_at: int | None = None) -> None:
        super().__init__()
        self.state_file = root / "env.state"
        self.root = root
        self.boot = boot_id
        self.crash_at = crash_at
        self.steps = 0
        # The content of env.state at the last directory sync, which a power loss may restore.
        self.durable_state = self.read(self.state_file)

    def step(self) -> None:
        if self.steps == self.crash_at:
            raise CrashError
        self.steps += 1

    @override
    def make_directory(self, path: Path) -> None:
        self.step()
        super().make_directory(path)

    @override
    def write(self, path: Path, data: bytes) -> None:
        self.step()
        path.write_bytes(data[: len(data) // 2])
        self.step()
        super().write(path, data)

    @override
    def copy_from(self, file: BinaryIO, size: int, target: Path) -> int:
        self.step()
        super().copy_from(file, size // 2, target)
        self.step()
        target.unlink()
        file.seek(-(size // 2), io.SEEK_CUR)
        return super().copy_from(file, size, target)

    @override
    def rename(self, source: Path, target: Path) -> None:
        self.step()
        super().rename(source, target)

    @override
    def remove(self, path: Path) -> None:
        self.step()
        super().remove(path)

    @override
    def remove_tree(self, path: Path) -> None:
        # Remove one file at a time, so that a crash can leave a partial directory.
        for file in sorted(path.iterdir()) if path.exists() else ():
            self.step()
            file.unlink()
        self.step()
        super().remove_tree(path)

    @override
    def sync_directory(self, path: Path) -> None:
        self.step()
        super().sync_directory(path)
        if path == self.root:
            self.durable_state = self.read(self.state_file)

    @override
    def boot_id(self) -> str:
        return self.boot


class Scene:
    """A data directory, and the successive processes that use it."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.root = directory / "kv"
        self.runtime_dir = directory
        self.boot = "boot 1"
        self.files = CrashingFiles(self.root, self.boot)
        self.engine: Engine | None = None

    def factory(self, crash_at: int | None = None) -> LmdbEngineFactory:
        self.files = CrashingFiles(self.root, self.boot, crash_at)
        return LmdbEngineFactory(
            str(self.root), str(self.runtime_dir), map_bytes=1 << 20, files=self.files
        )

    def prepare(self, *, is_clean: bool) -> None:
        """Run a process that applies `LOG`, commits it, and exits."""
        factory = self.factory()
        engine = factory.open()
        Store(engine).apply(LOG)
        engine.commit()
        if is_clean:
            factory.close_clean(engine)
        else:
            engine.close()

    def inode(self) -> int | None:
        data_file = self.root / "env" / "data.mdb"
        return data_file.stat().st_ino if data_file.exists() else None

    def lose_power(self, decoy: bytes, *, is_durable: bool, loses_state: bool) -> None:
        """Replace everything that is not durable with data that must never be read."""
        self.boot = "boot 2"
        for name in ("env.new",) if is_durable else ("env", "env.new"):
            data_file = self.root / name / "data.mdb"
            if data_file.exists():
                data_file.write_bytes(decoy)
        if loses_state:
            if self.files.durable_state is not None:
                self.files.state_file.write_bytes(self.files.durable_state)
            else:
                self.files.state_file.unlink(missing_ok=True)

    def found(self) -> int:
        """Return the applied index that the next process finds, after checking its data."""
        engine = self.factory().open()
        store = Store(engine)
        expected = Store(MemoryEngine())
        if store.applied_index:
            expected.apply(LOG)
        assert store.chain_hash == expected.chain_hash, "not what was ever committed"
        assert dump(engine) == dump(expected.engine)
        engine.close()
        return store.applied_index


@pytest.fixture(scope="module")
def decoy(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    """Return a data file that LMDB opens without complaint, but that was never committed."""
    path = tmp_path_factory.mktemp("decoy")
    engine = LmdbEngine(str(path), map_bytes=1 << 20)
    Store(engine).apply([entry(index, Put(b"decoy", b"")) for index in range(1, 100)])
    engine.commit()
    engine.close()
    return (path / "data.mdb").read_bytes()


def do_open(factory: LmdbEngineFactory) -> None:
    factory.open()


def do_rebuild(factory: LmdbEngineFactory) -> None:
    factory.rebuild("test")


def filled_install(factory: LmdbEngineFactory) -> LmdbEngineInstall:
    """Read a copy while an engine is open. The copy holds the same data as every scene."""
    files = factory._files
    assert isinstance(files, CrashingFiles)
    crash_at, files.crash_at = files.crash_at, None
    factory.open()
    files.steps, files.crash_at = 0, crash_at
    copy = copy_of_log()
    install = factory.start_install()
    install.read_from(io.BytesIO(copy), len(copy))
    return install


def do_install(factory: LmdbEngineFactory) -> None:
    filled_install(factory).finish()


def do_switch(factory: LmdbEngineFactory) -> None:
    filled_install(factory).switch()
    factory.clean_up_rewrite()


def copy_of_log() -> bytes:
    with TemporaryDirectory() as directory:
        engine = LmdbEngine(directory, map_bytes=1 << 20)
        Store(engine).apply(LOG)
        copy, file = engine.start_copy(), io.BytesIO()
        copy.write_to(file)
        copy.close()
        engine.close()
    return file.getvalue()


def do_close_clean(factory: LmdbEngineFactory) -> None:
    # Count crash points from the close. Another test covers the open before it.
    files = factory._files
    assert isinstance(files, CrashingFiles)
    crash_at, files.crash_at = files.crash_at, None
    engine = factory.open()
    files.steps, files.crash_at = 0, crash_at
    factory.close_clean(engine)


PREPARATIONS: Final[dict[str, bool | None]] = {"new": None, "killed": False, "clean": True}


@pytest.mark.long
@pytest.mark.parametrize("prepared", PREPARATIONS)
@pytest.mark.parametrize("action", [do_open, do_rebuild, do_install, do_switch, do_close_clean])
@pytest.mark.parametrize("end", ["kill", "power", "power, old name"])
def test_crash_at_any_step_leaves_correct_data_or_an_empty_store(
    tmp_path: Path,
    decoy: bytes,
    prepared: str,
    action: Callable[[LmdbEngineFactory], None],
    end: str,
) -> None:
    crash_at, is_complete = 0, False
    while not is_complete:
        scene = Scene(tmp_path / str(crash_at))
        is_clean = PREPARATIONS[prepared]
        if is_clean is not None:
            scene.prepare(is_clean=is_clean)
        inode = scene.inode()
        factory = scene.factory(crash_at)
        try:
            action(factory)
            is_complete = True
        except CrashError:
            pass
        factory._close()  # like a process exit: nothing is synced

        # A kill loses nothing, unless the store was being discarded anyway.
        had_data = is_clean is not None and action not in (do_rebuild, do_install, do_switch)
        if end == "kill":
            assert scene.found() in ((3,) if had_data else (0, 3))
        else:
            # Every step of a clean close follows its sync. Otherwise, data is durable only if it
            # was closed cleanly before and has not been opened since.
            was_synced = is_clean is True and not is_complete and scene.inode() == inode
            # Opening the engine also counts as a step.
            was_synced = was_synced and action not in (do_install, do_switch)
            scene.lose_power(
                decoy,
                is_durable=was_synced or action is do_close_clean,
                loses_state=end == "power, old name",
            )
            found = scene.found()
            if action is do_close_clean and is_complete and had_data:
                assert found == 3, "closed clean: nothing is rebuilt"
        shutil.rmtree(tmp_path / str(crash_at))
        crash_at += 1
    assert crash_at > 4, "each action has several steps"


# ---- the adapter ----------------------------------------------------------------------------


def test_switching_to_an_installed_copy_leaves_all_file_operations_to_the_clean_up(tmp_path):
    scene = Scene(tmp_path / "scene")
    factory = scene.factory(None)
    install = filled_install(factory)
    steps = factory._files.steps
    store = Store(install.switch())
    assert (store.applied_index, factory._files.steps) == (len(LOG), steps)
    factory.clean_up_rewrite()
    assert factory._files.steps > steps
    factory._close()
    assert scene.found() == len(LOG)


def test_reused_after_kill_and_rebuilt_after_reboot(tmp_path: Path) -> None:
    scene = Scene(tmp_path / "scene")
    scene.prepare(is_clean=False)
    factory = scene.factory()
    assert Store(factory.open()).applied_index == 3
    assert factory.rebuild_reason is None
    factory._close()
    scene.boot = "boot 2"
    factory = scene.factory()
    assert Store(factory.open()).applied_index == 0
    assert factory.rebuild_reason is not None
    assert "boot_id" in factory.rebuild_reason
    factory._close()


def test_clean_close_is_recorded_only_after_the_sync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_engine: LmdbEngine) -> None:
        raise EngineError("injected")

    scene = Scene(tmp_path / "scene")
    scene.prepare(is_clean=False)
    factory = scene.factory()
    engine = factory.open()
    monkeypatch.setattr(LmdbEngine, "sync", fail)
    with pytest.raises(EngineError, match="injected"):
        factory.close_clean(engine)
    state = decode_state(scene.files.state_file.read_bytes())
    assert state is not None
    assert not state.is_clean
    engine.close()


def test_without_the_mount_nonce_only_a_clean_close_allows_reuse(tmp_path: Path) -> None:
    for is_clean, applied_index in ((False, 0), (True, 3)):
        scene = Scene(tmp_path / str(is_clean))
        scene.prepare(is_clean=is_clean)
        (nonce,) = scene.runtime_dir.glob("raftkv-mount-*")
        status = scene.root.stat()
        assert nonce.name == f"raftkv-mount-{status.st_dev:x}-{status.st_ino:x}"
        nonce.unlink()
        assert scene.found() == applied_index


def test_copied_environment_is_not_reused(tmp_path: Path) -> None:
    scene = Scene(tmp_path / "scene")
    scene.prepare(is_clean=False)
    data_file = scene.root / "env" / "data.mdb"
    shutil.copy(data_file, data_file.with_suffix(".copy"))
    data_file.with_suffix(".copy").rename(data_file)
    assert scene.found() == 0


def test_a_flag_forces_one_rebuild(tmp_path: Path) -> None:
    scene = Scene(tmp_path / "scene")
    scene.prepare(is_clean=True)
    factory = LmdbEngineFactory(str(scene.root), str(scene.runtime_dir), force_rebuild=True)
    store = Store(factory.open())
    assert store.applied_index == 0
    store.apply(LOG)
    store.engine.commit()
    assert Store(factory.open()).applied_index == 3
    factory._close()


def test_damage_detected_by_lmdb_causes_a_rebuild(tmp_path: Path) -> None:
    scene = Scene(tmp_path / "scene")
    scene.prepare(is_clean=True)
    (scene.root / "env" / "data.mdb").write_bytes(b"not LMDB" * 1024)
    assert scene.found() == 0


@pytest.mark.parametrize("content", [b"", b"short", b"x" * 33])
def test_incomplete_mount_nonce_is_regenerated(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "nonce"
    path.write_bytes(content)
    nonce = Files().mount_nonce(path)
    assert len(nonce) == 32
    assert path.read_text() == nonce
    assert Files().mount_nonce(path) == nonce
    assert path.stat().st_size == 32


def test_foreign_mount_nonce_never_matches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "nonce"
    planted = Files().mount_nonce(path)
    (tmp_path / "link").symlink_to(path)
    assert Files().mount_nonce(tmp_path / "link") != planted
    missing = tmp_path / "missing" / "nonce"
    assert Files().mount_nonce(missing) != Files().mount_nonce(missing)
    monkeypatch.setattr(os, "geteuid", lambda: 12345)
    assert Files().mount_nonce(path) != planted
    assert path.read_text() == planted


def test_path_that_is_not_a_directory_raises_engine_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    factory = LmdbEngineFactory(str(tmp_path / "file"), str(tmp_path))
    for method in (factory.open, partial(factory.rebuild, "test")):
        with pytest.raises(EngineError, match="file"):
            method()
    assert (tmp_path / "file").read_bytes() == b""


# ---- killing a real process -----------------------------------------------------------------


@pytest.mark.long
@pytest.mark.process
def test_sigkill_during_transactions_keeps_index_and_data_consistent(
    tmp_path: Path,
) -> None:
    path, runtime_dir = str(tmp_path / "kv"), str(tmp_path)
    expected = Store(MemoryEngine())
    # Kill once early, then at later stages of the file's growth.
    for slices_before_kill in (1, 40, 7, 150):
        command = [sys.executable, "-m", "tests.lmdb_store.kill_child", path, runtime_dir]
        root = Path(__file__).parents[2]
        with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=root) as child:
            assert child.stdout is not None
            printed = 0
            for _ in range(slices_before_kill):
                printed = int(child.stdout.readline())
            child.kill()
            # It kept applying until the signal, so it may be ahead of the last line read.
            for line in child.stdout.read().splitlines():
                printed = max(printed, int(line or b"0"))
        factory = LmdbEngineFactory(path, runtime_dir)
        engine = factory.open()
        assert factory.rebuild_reason is None
        store = Store(engine)
        # What was not committed is lost, a few MiB of changes at most.
        assert expected.applied_index <= store.applied_index
        assert store.applied_index > printed - 400
        while expected.applied_index < store.applied_index:
            missing = range(expected.applied_index + 1, store.applied_index + 1)
            expected.apply([kill_child.entry_number(index) for index in missing[:1000]])
        assert store.chain_hash == expected.chain_hash
        assert dump(engine) == dump(expected.engine)
        factory._close()
    assert expected.applied_index > 0


# ---- disks that fail ------------------------------------------------------------------------


class FailingFiles(Files):
    """A disk that fails some removals and reports write-back errors."""

    stuck = ""  # name prefix of the files that cannot be removed
    lost: str | None = None  # the write-back error that the kernel reports

    @override
    def remove(self, path: Path) -> None:
        if self.stuck and path.name.startswith(self.stuck):
            raise OSError(errno.EIO, "Input/output error")
        super().remove(path)

    @override
    def watch(self, path: Path, pacer) -> WriteBack:
        files = self

        class Watched(WriteBack):
            @override
            def error(self) -> str | None:
                return files.lost

        return Watched(path)


def filled(path: Path, files: Files) -> LmdbEngineFactory:
    """Return the factory of an open store with three entries."""
    factory = LmdbEngineFactory(str(path / "kv"), str(path), map_bytes=1 << 20, files=files)
    Store(factory.open()).apply(LOG)
    return factory


@pytest.mark.parametrize("stuck", ["", "env.state", "raftkv-mount"])
def test_invalidated_store_is_rebuilt_even_if_a_removal_fails(tmp_path: Path, stuck: str) -> None:
    files = FailingFiles()
    factory = filled(tmp_path, files)
    files.stuck = stuck
    factory.distrust()
    factory._close()
    factory = LmdbEngineFactory(str(tmp_path / "kv"), str(tmp_path), map_bytes=1 << 20)
    assert Store(factory.open()).applied_index == 0
    assert factory.rebuild_reason is not None
    factory._close()


def test_failed_write_back_is_reported_to_the_current_and_the_next_process(
    tmp_path: Path,
) -> None:
    files = FailingFiles()
    factory = filled(tmp_path, files)
    factory.check_written()
    files.lost = "No space left on device"
    with pytest.raises(EngineError, match=r"failed to store .*: No space left on device"):
        factory.check_written()
    factory._close()  # killed before it could record the failure
    lost = iter(["Input/output error"])

    class Told(WriteBack):
        @override
        def error(self) -> str | None:
            return next(lost, None)

    class Successor(Files):
        @override
        def watch(self, path: Path, pacer) -> WriteBack:
            return Told(path)

    factory = LmdbEngineFactory(
        str(tmp_path / "kv"), str(tmp_path), map_bytes=1 << 20, files=Successor()
    )
    assert Store(factory.open()).applied_index == 0
    assert "Input/output error" in str(factory.rebuild_reason)
    factory._close()


@pytest.mark.long
@pytest.mark.parametrize("fault", ["SIGSEGV", "SIGBUS", "SIGABRT", "SIGKILL"])
def test_a_fault_within_the_store_makes_the_next_process_rebuild_it(
    tmp_path: Path, fault: str
) -> None:
    """A kill does not cause a rebuild, because committed data is still in the page cache."""
    program = (
        "import os, signal, sys\n"
        "from raftkv.lmdb_store.environment import LmdbEngineFactory\n"
        "from raftkv.kv.store import Store\n"
        "from tests.lmdb_store.support import LOG\n"
        "factory = LmdbEngineFactory(sys.argv[1], sys.argv[2], catches_faults=True)\n"
        "engine = factory.open()\n"
        "Store(engine).apply(LOG)\n"
        "engine.commit()\n"
        "os.kill(os.getpid(), signal.Signals[sys.argv[3]])\n"
    )
    command = [sys.executable, "-c", program, str(tmp_path / "kv"), str(tmp_path), fault]
    ended = subprocess.run(command, cwd=Path(__file__).parents[2], check=False)
    assert ended.returncode == -signal.Signals[fault]
    factory = LmdbEngineFactory(str(tmp_path / "kv"), str(tmp_path))
    applied_index = Store(factory.open()).applied_index
    if fault == "SIGKILL":
        assert (applied_index, factory.rebuild_reason) == (3, None)
    else:
        assert applied_index == 0
        assert "crashed while using it: Fatal Python error" in str(factory.rebuild_reason)
    factory._close()
    # Only once: the rebuilt store is trusted.
    factory = LmdbEngineFactory(str(tmp_path / "kv"), str(tmp_path))
    factory.open()
    assert factory.rebuild_reason is None
    factory._close()
