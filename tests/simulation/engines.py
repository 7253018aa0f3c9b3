"""Storage engines that survive a kill but not a power loss.

Most runs use the memory engine, which is fast. Some seeds use the real LMDB adapter, including its
decision whether to reuse an environment.
"""

import errno
import os
from pathlib import Path
from typing import Protocol, override

import msgspec

from raftkv.kv.engine import EngineError, Table
from raftkv.kv.environment import EngineFactory
from raftkv.kv.records import CHAIN_HASH_BYTES, META_KEY, decode_meta, encode_meta
from raftkv.lmdb_store.environment import Files, LmdbEngineFactory
from tests.kv.memory_engine import MemoryEngine, MemoryEngineFactory, Tables


class SimulatedEngines(EngineFactory, Protocol):
    """An `EngineFactory` whose machine can lose power."""

    def power_loss(self) -> None:
        """Lose an unknown part of what was not synced."""
        ...

    def kill(self) -> None:
        """Lose what only the process's memory held."""
        ...

    def lose_pages(self) -> None:
        """Fail a write-back: the cache drops the new pages, and reads return older ones."""
        ...

    def forget_errors(self) -> None:
        """Drop the kernel's record of the write-back error."""
        ...


class _Files(Files):
    """The real file system with a simulated boot id. Syncs are skipped for speed."""

    def __init__(self) -> None:
        super().__init__()
        self.boots = 1

    @override
    def boot_id(self) -> str:
        return f"boot {self.boots}"

    @override
    def write(self, path: Path, data: bytes) -> None:
        path.write_bytes(data)

    @override
    def sync_directory(self, path: Path) -> None:
        pass


class LmdbEngines(LmdbEngineFactory):
    """LMDB engines in the run's directory."""

    def __init__(self, path: Path) -> None:
        self._kernel = _Files()
        runtime_dir = path / "runtime"
        runtime_dir.mkdir(parents=True)
        super().__init__(
            str(path / "store"), str(runtime_dir), map_bytes=1 << 26, files=self._kernel
        )

    def power_loss(self) -> None:
        """Change the boot id, so that the next open discards the environment."""
        self._kernel.boots += 1

    def kill(self) -> None:
        """Abandon the install in progress, if any."""
        self._install = None

    def lose_pages(self) -> None:
        """Do nothing: the file and its page cache are real."""

    def forget_errors(self) -> None:
        """Do nothing, as in `lose_pages`."""


class MemoryEngines(MemoryEngineFactory):
    """Tables that outlive their process."""

    def __init__(self) -> None:
        super().__init__()
        self._has_lost_pages = False
        self._was_reported = False  # the kernel reports the error only once

    def kill(self) -> None:
        """Do nothing, because the tables are the only state."""

    def lose_pages(self) -> None:
        self._has_lost_pages = True

    def forget_errors(self) -> None:
        self._was_reported = True

    @override
    def check_written(self) -> None:
        if self._has_lost_pages and not self._was_reported:
            self._was_reported = True
            raise EngineError(f"write-back failed: {os.strerror(errno.EIO)}")

    @override
    def open(self) -> MemoryEngine:
        has_lost_pages, self._has_lost_pages = self._has_lost_pages, False
        was_told, self._was_reported = self._was_reported, False
        self._tables.roll_back()
        if has_lost_pages and not was_told:
            self._tables = Tables()  # the next process to open it sees the error
        elif has_lost_pages and (data := self._tables.tables[Table.META].get(META_KEY)):
            # The error is gone, but the data is not what was committed, which the hash reveals.
            lost = msgspec.structs.replace(decode_meta(data), chain_hash=bytes(CHAIN_HASH_BYTES))
            self._tables.tables[Table.META][META_KEY] = encode_meta(lost)
        return super().open()

    @override
    def distrust(self) -> None:
        self._has_lost_pages = self._was_reported = False
        super().distrust()

    @override
    def power_loss(self) -> None:
        self._has_lost_pages = self._was_reported = False
        super().power_loss()


def make_engines(directory: Path | None, name: str) -> SimulatedEngines:
    """Return a factory for LMDB under ``directory``, or for memory engines if it is None."""
    return MemoryEngines() if directory is None else LmdbEngines(directory / name)
