"""Downloads a backup into a file, with optional encryption."""

__lazy_modules__ = ["raftkv.storage.snapshots"]

from typing import BinaryIO, NamedTuple

from raftkv.backup.encryption import Keys
from raftkv.backup.progress import Progress
from raftkv.client.backup import BackupCalls
from raftkv.storage.snapshots import SnapshotMeta, decode_header
from raftkv.storage.trailer import HEADER_BYTES


class Downloaded(NamedTuple):
    """A backup that has been written to a file."""

    size_bytes: int  # as it is stored
    revision: int
    header: bytes  # plain, even if the file is encrypted

    @property
    def meta(self) -> SnapshotMeta:
        return decode_header(self.header)[0]


async def download(
    client: BackupCalls, target: BinaryIO, progress: Progress, keys: Keys, *, local: bool = False
) -> Downloaded:
    """Write a backup to ``target``, verifying its checksum."""
    size_bytes, header = 0, b""

    def store(data: bytes) -> None:
        nonlocal size_bytes
        target.write(data)
        size_bytes += len(data)

    async with client.backup(local=local) as backup:
        with progress("backup", backup.size_bytes) as advance, keys.encrypting(store) as write:
            async for chunk in aiter(backup):
                write(chunk)
                header += chunk[: HEADER_BYTES - len(header)]
                advance(len(chunk))
    target.flush()
    return Downloaded(size_bytes, backup.revision, header)
