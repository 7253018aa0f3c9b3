"""The backups and archive segments below a URL or directory: naming, listing and retention.

    <cluster id>/<time>-r<revision>-<random>.backup          from `raftkv backup run`
    <cluster id>/<time>-r<revision>-<random>.json            its manifest, once it is verified
    <cluster id>/<time>-r<after>-r<last>-<random>.changes    from `raftkv backup follow`
    raftkv-<time>-r<revision>-<cluster id>.backup            from `raftkv backup DIRECTORY`

The last kind has no manifest, because it only gets its name after its checksum is verified.
Files with other names are ignored. The random part of an encrypted object is `ec` and eight digits.
"""

__lazy_modules__ = ["raftkv.backup.bucket"]

import io
import re
import secrets
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple
from urllib.parse import quote, unquote, urlsplit

import msgspec

from raftkv.backup.bucket import Bucket
from raftkv.backup.encryption import NO_KEYS, Keys, has_age_header
from raftkv.backup.errors import BackupError, NoBackupError
from raftkv.backup.folder import Folder, make_folder
from raftkv.kv.archive import Segment, encode_segment
from raftkv.times import format_time, now_ms, parse_time

_BACKUP: Final = re.compile(r"(\d{8}T\d{6}Z)-r(\d+)-[0-9a-f]+\.backup")
_STANDALONE_BACKUP: Final = re.compile(r"raftkv-(\d{8}T\d{6}Z)-r(\d+)-(.+)\.backup")
_SEGMENT: Final = re.compile(
    r"(\d{8}T\d{6}\.\d{3}Z)-r(\d+)-r(\d+)(-late)?(-partial)?-[0-9a-f]+\.changes"
)
_ENCRYPTED: Final = re.compile(r"-ec[0-9a-f]{8}\.(backup|changes)$")
# Where the operator mounts the claim of a pvc:// URL.
_CLAIM_MOUNT: Final = Path("/backups")
_DAY_MS: Final = 86_400_000


class Manifest(msgspec.Struct, frozen=True):
    """The result of verifying a backup."""

    size_bytes: int  # as it is stored
    digest: str  # from the file's trailer, in hexadecimal
    cluster_id: str
    revision: int
    keys: int
    version: str  # the RaftKV version that verified it
    verified_at: str
    # Set only for a restored cluster; see `raftkv.kv.restoring.Origin`.
    ancestors: tuple[str, ...] = ()
    restored_ms: int | None = None


class BackupInfo(msgspec.Struct, frozen=True):
    """A backup, as described by its name."""

    path: str
    cluster_id: str
    taken_ms: int  # when it was requested, rounded down to a second
    revision: int
    size_bytes: int
    is_verified: bool
    is_standalone: bool = False  # written by `raftkv backup DIRECTORY`

    @property
    def folder(self) -> str:
        """The directory part of the path."""
        return self.path.rpartition("/")[0]

    @property
    def place(self) -> str:
        """The folder that it was sent to."""
        return self.folder if self.is_standalone else self.folder.rpartition("/")[0]


class SegmentInfo(msgspec.Struct, frozen=True):
    """An archive segment, as described by its name. It holds all changes in (after, last]."""

    path: str
    after: int
    last: int
    until_ms: int  # its changes are dated up to this time, and later ones after it
    is_late: bool = False  # the changes were not seen live, so their times are unknown
    is_partial: bool = False  # completeness is unproven: ``until_ms`` is its last change's time
    size_bytes: int = 0

    @property
    def is_encrypted(self) -> bool:
        return _ENCRYPTED.search(self.path) is not None

    @property
    def folder(self) -> str:
        """The directory part of the path."""
        return self.path.rpartition("/")[0]


class Listing(NamedTuple):
    """The content of a repository."""

    backups: list[BackupInfo]  # oldest first
    segments: list[SegmentInfo]


class Repository:
    """A location that holds backups. Its methods block, and raise `BackupError`."""

    def __init__(
        self, url: str, *, create: bool = False, keys: Keys = NO_KEYS, allows_plain: bool = False
    ) -> None:
        self.url = url.rstrip("/") or "/"
        self.keys = keys
        self._allows_plain = allows_plain
        self._files: Folder | Bucket
        if (folder := local_path(url)) is None:
            # Backups run unattended, so a late error is better than a missed backup.
            address = url.rstrip("/") if url.count("/") > 2 else url
            self._files = Bucket(address, is_patient=create)
            return
        try:
            if create:
                make_folder(folder)
            folder.stat()
        except FileNotFoundError:
            raise NoBackupError(f"there is no folder {folder}") from None
        except OSError as error:
            raise BackupError(f"{folder}: {error.strerror}") from None
        self._files = Folder(folder)

    def url_of(self, path: str) -> str:
        """Return the location of a file or folder, as `raftkv restore` accepts it."""
        if not path:
            return self.url
        return f"{self.url.rstrip('/')}/{quote(path) if '://' in self.url else path}"

    def scan(self) -> Listing:
        """List the backups and segments of all clusters."""
        sizes = self._files.list()
        own_name = self.url.rpartition("/")[2]
        if "://" in self.url:
            own_name = unquote(own_name)
        listing = Listing([], [])
        for path, size in sizes.items():
            folder, _, name = path.rpartition("/")
            with suppress(ValueError):  # an impossible date: not our file
                if match := _BACKUP.fullmatch(name):
                    cluster_id = unquote(folder.rpartition("/")[2] or own_name)
                    fields = (cluster_id, parse_time(match[1]), int(match[2]), size)
                    listing.backups.append(BackupInfo(path, *fields, _manifest_path(path) in sizes))
                elif match := _STANDALONE_BACKUP.fullmatch(name):
                    fields = (unquote(match[3]), parse_time(match[1]), int(match[2]), size)
                    listing.backups.append(BackupInfo(path, *fields, True, is_standalone=True))
                elif match := _SEGMENT.fullmatch(name):
                    numbers = (int(match[2]), int(match[3]), parse_time(match[1]))
                    flags = (bool(match[4]), bool(match[5]))
                    listing.segments.append(SegmentInfo(path, *numbers, *flags, size))
        listing.backups.sort(key=lambda each: (each.taken_ms, each.revision, each.path))
        return listing

    def open(self, path: str) -> BinaryIO:
        """Open a file for reading."""
        return self._files.open(path)

    def read(self, path: str) -> bytes:
        """Read a small file."""
        with self.open(path) as file:
            return file.read()

    def manifest(self, backup: BackupInfo) -> Manifest | None:
        """Read the manifest of a verified backup. Return None if it has none, or a damaged one."""
        if backup.is_standalone:
            return None
        try:
            return msgspec.json.decode(self.read(_manifest_path(backup.path)), type=Manifest)
        except msgspec.DecodeError:
            return None

    def is_encrypted(self, backup: BackupInfo) -> bool:
        if not backup.is_standalone:
            return _ENCRYPTED.search(backup.path) is not None
        with self.open(backup.path) as file:  # its name does not say
            return has_age_header(file)

    def check_encryption(self) -> None:
        """Refuse to follow an encrypted backup with plain text, as after a missing option."""
        if self.keys.is_encrypting or self._allows_plain:
            return
        backups = [each for each in self.scan().backups if not each.place]
        newest = max(((each.taken_ms, each.revision) for each in backups), default=None)
        for each in backups:
            if (each.taken_ms, each.revision) == newest and self.is_encrypted(each):
                raise plain_refused(f"the newest backup, {self.url_of(each.path)},")

    def put_backup(self, cluster_id: str, revision: int, taken_ms: int, content: BinaryIO) -> str:
        """Store a backup, which was written through `keys`, and return its path."""
        name = f"{_timestamp(taken_ms, 'seconds')}-r{revision}-{self._random_part()}.backup"
        path = f"{quote(cluster_id, safe='')}/{name}"
        self._files.put(path, content)
        return path

    def put_manifest(self, path: str, manifest: Manifest) -> None:
        """Mark the backup at ``path`` as verified."""
        content = msgspec.json.format(msgspec.json.encode(manifest)) + b"\n"
        self._files.put(_manifest_path(path), io.BytesIO(content))

    def put_segment(
        self, segment: Segment, until_ms: int, *, is_late: bool = False, is_partial: bool = False
    ) -> None:
        """Append a segment to the archive. `SegmentInfo` explains the arguments."""
        flags = "-late" * is_late + "-partial" * is_partial
        name = f"{_timestamp(until_ms)}-r{segment.after}-r{segment.last}{flags}"
        path = f"{quote(segment.cluster_id, safe='')}/{name}-{self._random_part()}.changes"
        self._files.put(path, io.BytesIO(self.keys.encrypt(encode_segment(segment))))

    def _random_part(self) -> str:
        return "ec" * self.keys.is_encrypting + secrets.token_hex(4)

    def delete(self, path: str) -> None:
        """Delete a backup that has no manifest."""
        self._files.delete([path])

    def remove_leftovers(self) -> None:
        """Delete the temporary files of interrupted runs."""
        self._files.remove_leftovers()

    def remove_unverified(self, cluster_id: str, keep: int) -> None:
        """Keep only the newest unverified backups, so that killed runs cannot fill the store."""
        folder = quote(cluster_id, safe="")
        backups = [b for b in self.scan().backups if b.folder == folder and not b.is_verified]
        backups.sort(key=lambda each: each.revision)
        self._files.delete([each.path for each in backups[:-keep]])

    def prune(self, newest: str, keep: int | None, keep_for_ms: int | None = None) -> list[str]:
        """Delete the old backups of ``newest``'s cluster, and the segments that only they need.

        A backup is deleted only if both limits allow it. Revisions decide which one is older,
        because clocks can be wrong. Returns the paths of the deleted backups.
        """
        everything, segments = self.scan()
        latest = next((each for each in everything if each.path == newest), None)
        if latest is None:  # the listing is stale
            return []
        backups = [
            each
            for each in everything
            if (each.folder, each.cluster_id) == (latest.folder, latest.cluster_id)
        ]
        backups.sort(key=lambda each: (each is latest, each.revision, each.taken_ms))
        verified = [each for each in backups if each.is_verified]
        first_kept = max(0, len(verified) - (keep or 1))
        if keep_for_ms is not None:
            now = now_ms()
            recent = (
                index
                for index, each in enumerate(verified)
                if now - keep_for_ms < each.taken_ms < now + _DAY_MS
            )
            # Restoring to the start of the window requires the last backup before it.
            first_kept = min(first_kept, max(0, next(recent, len(verified)) - 1))
        oldest = verified[first_kept]
        old = backups[: backups.index(oldest)] if first_kept else []
        # Delete manifests first, so that a manifest never outlives its backup.
        self._files.delete(
            [
                _manifest_path(each.path)
                for each in old
                if each.is_verified and not each.is_standalone
            ]
        )
        self._files.delete([each.path for each in old])
        if not latest.is_standalone:
            start = (oldest.revision, oldest.taken_ms)
            own = (each for each in segments if each.folder == latest.folder)
            self._files.delete([each.path for each in own if (each.last, each.until_ms) < start])
        return [each.path for each in old]


def plain_refused(encrypted: str) -> BackupError:
    return BackupError(
        f"{encrypted} is encrypted, but no key is given. Provide the keys with --encryption-keys "
        "(spec.backup.encryptionSecretName), or stop encrypting with --allow-unencrypted "
        "(spec.backup.allowUnencrypted)"
    )


def standalone_backup_name(cluster_id: str, revision: int, taken_ms: int) -> str:
    """Return the name of a backup that `raftkv backup DIRECTORY` writes."""
    time = _timestamp(taken_ms, "seconds")
    return f"raftkv-{time}-r{revision}-{quote(cluster_id, safe='')}.backup"


def local_path(url: str) -> Path | None:
    """Return the file or directory that ``url`` names, or None if it names an object store."""
    if not url:  # probably an unset variable
        raise BackupError("the location is empty. To name the current directory, write .")
    if url.lower().startswith("file:"):
        return Path(unquote(urlsplit(url).path))
    if url.startswith("pvc://"):
        if not _CLAIM_MOUNT.is_dir():
            raise BackupError(f"{url}: pvc:// works only in a pod that mounts it at {_CLAIM_MOUNT}")
        return _CLAIM_MOUNT / unquote(urlsplit(url).path).lstrip("/")
    return None if "://" in url else Path(url)


def _timestamp(at_ms: int, precision: str = "milliseconds") -> str:
    return format_time(at_ms, precision).replace("-", "").replace(":", "")


def _manifest_path(path: str) -> str:
    return path.removesuffix(".backup") + ".json"
