"""Takes a backup into a repository, and marks it as verified after a successful test restore."""

import asyncio
import fcntl
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO, Final

from raftkv import __version__
from raftkv.backup.backup_file import read_info
from raftkv.backup.data_directory import count_keys
from raftkv.backup.download import Downloaded, download
from raftkv.backup.errors import BackupError
from raftkv.backup.folder import private
from raftkv.backup.progress import Progress, no_progress
from raftkv.backup.repository import Manifest, Repository
from raftkv.backup.restore import RESTORE_ERRORS, restore_file
from raftkv.client import Client
from raftkv.node.settings import NodeSettings
from raftkv.times import format_time, now_ms

_SCRATCH_PREFIX: Final = "raftkv-backup-"
_TEST_NODE: Final = NodeSettings(name="test", peer_url="test:1", client_url="", version="")


async def back_up(
    client: Client,
    repository: Repository,
    scratch: Path | None,
    progress: Progress = no_progress,
    *,
    unverified_max: int | None = None,
) -> tuple[str, Manifest]:
    """Take, upload and verify a backup. Return its path and manifest."""
    await asyncio.to_thread(repository.check_encryption)
    await asyncio.to_thread(repository.remove_leftovers)
    # Read the clock first, so that the backup holds every write acknowledged before this time.
    taken_ms = now_ms()
    try:
        with _scratch_directory(scratch) as directory:
            # A local copy releases the node sooner and allows a failed upload to be retried.
            copy = directory / "backup"
            with open(copy, "w+b", opener=private) as file:  # noqa: ASYNC230 - nothing else runs
                backup = await download(client, file, progress, repository.keys)
                upload = partial(_upload, repository, file, backup, taken_ms, unverified_max)
                path = await asyncio.to_thread(upload)
            copy.unlink()
            return path, await asyncio.to_thread(_verify, repository, path, directory, progress)
    except OSError as error:
        place = scratch or tempfile.gettempdir()
        raise BackupError(f"cannot use the scratch directory {place}: {error.strerror}") from None


def _upload(
    repository: Repository,
    file: BinaryIO,
    backup: Downloaded,
    taken_ms: int,
    unverified_max: int | None,
) -> str:
    meta = backup.meta
    if unverified_max is not None:
        repository.remove_unverified(meta.cluster_id, unverified_max)
    file.seek(0)
    return repository.put_backup(meta.cluster_id, meta.revision, taken_ms, file)


def _verify(repository: Repository, path: str, scratch: Path, progress: Progress) -> Manifest:
    """Read the stored copy back, restore it, read every key, and write the manifest."""
    url = repository.url_of(path)
    try:
        with repository.open(path) as stored:
            size_bytes = stored.seek(0, os.SEEK_END)
            with repository.keys.decrypted(stored, url, scratch) as source:
                info = read_info(source)
                restored = restore_file(source, scratch / "data", _TEST_NODE, "a test", progress)
        keys = count_keys(scratch / "data")
    except (*RESTORE_ERRORS, ValueError) as error:
        with suppress(BackupError):  # the bucket may forbid deletes
            repository.delete(path)
        raise BackupError(f"the test restore of {url} in {scratch} failed: {error}") from None
    origin = restored.source_origin
    manifest = Manifest(
        size_bytes=size_bytes,
        digest=info.digest.hex(),
        cluster_id=info.meta.cluster_id,
        revision=info.meta.revision,
        keys=keys,
        version=__version__,
        verified_at=format_time(now_ms(), "seconds"),
        ancestors=() if origin is None else origin.ancestors,
        restored_ms=None if origin is None else origin.restored_ms,
    )
    repository.put_manifest(path, manifest)
    return manifest


@contextmanager
def _scratch_directory(parent: Path | None) -> Iterator[Path]:
    """Create a temporary directory, first deleting any that killed runs left behind."""
    for old in Path(parent or tempfile.gettempdir()).glob(f"{_SCRATCH_PREFIX}*"):
        with suppress(OSError), _locked(old):
            # An empty directory may belong to a run that is about to lock it.
            if {each.name for each in old.iterdir()} in ({"backup"}, {"data"}):
                shutil.rmtree(old)
    with tempfile.TemporaryDirectory(prefix=_SCRATCH_PREFIX, dir=parent) as name:
        descriptor = os.open(name, os.O_RDONLY)
        try:
            with suppress(OSError):  # if locking is unsupported, other runs cannot lock it either
                fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield Path(name)
        finally:
            os.close(descriptor)


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)
