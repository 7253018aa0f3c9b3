"""Resolves the URL given to a restore into one backup and the changes to replay on top of it."""

__lazy_modules__ = ["raftkv.backup.bucket"]

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO
from urllib.parse import unquote

from raftkv.backup.backup_file import identify
from raftkv.backup.bucket import Bucket
from raftkv.backup.encryption import NO_KEYS, Keys
from raftkv.backup.errors import BackupError, NoBackupError
from raftkv.backup.lineage import History, find_histories, find_successor, read_ancestry, select
from raftkv.backup.replay import Replay
from raftkv.backup.repository import Repository, local_path
from raftkv.backup.timeline import Plan
from raftkv.kv.archive import Segment


@dataclass(slots=True)
class Source:
    """The input of a restore."""

    content: BinaryIO  # the backup or etcd snapshot, decrypted
    url: str  # the file's URL
    cluster_id: str
    revision: int | None  # advances as `segments` is read; unknown for an etcd snapshot
    at_ms: int | None = None  # the time of the state, if it was selected from a folder
    previous_url: str | None = None  # the backup to try if this one is damaged
    segments: Iterable[Segment] = ()  # raises `BackupError` if a segment is damaged
    notes: list[str] = field(default_factory=list)  # for the user, once `segments` has been read

    def unusable(self, reason: object) -> BackupError:
        """Return the error for a backup that turned out to be damaged."""
        return _unusable(self.url, reason, self.previous_url)


def open_source(
    url: str, before_ms: int | None = None, keys: Keys = NO_KEYS, scratch: Path | None = None
) -> Source:
    """Open a single file, or select the state at ``before_ms`` (default: newest) from a folder.

    An encrypted backup is decrypted into ``scratch``, because a backup is read from both ends.
    Raises `NoBackupError` if the folder is missing or has no backups, and otherwise `BackupError`.
    """
    path = local_path(url)
    if not url.endswith(".backup") and (path is None or not path.is_file()):
        repository = Repository(url, keys=keys)
        listing = repository.scan()
        if histories := find_histories(repository, listing):
            if len(histories) > 1:
                read_ancestry(repository, histories)
            return _open_history(repository, select(histories, url, before_ms), before_ms, scratch)
        if listing.backups or listing.segments:
            raise BackupError(
                f"there is no verified backup in {url}. `raftkv backups {url}` lists the others, "
                "which you can restore by the URL of their file"
            )
        if path is not None or not _is_object(url):
            raise NoBackupError(f"there is no verified backup in {url}")
    if before_ms is not None:
        raise BackupError(f"{url} is a single backup; point-in-time recovery needs its folder")
    folder, name = _split(url)
    try:
        return open_file(Repository(folder).open(name), url, keys, scratch)
    except NoBackupError as error:  # a missing file is always an error, unlike a missing folder
        raise BackupError(str(error)) from None


def open_file(
    content: BinaryIO,
    url: str,
    keys: Keys = NO_KEYS,
    scratch: Path | None = None,
    previous_url: str | None = None,
) -> Source:
    """Create a `Source` from a single backup or etcd snapshot."""
    try:
        content = keys.decrypted(content, url, scratch)
        cluster_id, revision = identify(content)
    except ValueError as error:
        content.close()
        raise _unusable(url, error, previous_url) from None
    return Source(content, url, cluster_id, revision, previous_url=previous_url)


def find_newer(source: Source, backups_to: str | None = None) -> History | None:
    """Return a cluster that was restored from the same history and has been backed up since.

    Searches the source's parent folder and ``backups_to``.
    """
    folder, _ = _split(source.url)
    parent, name = _split(folder)
    histories: list[History] = []
    if unquote(name) == source.cluster_id:
        with suppress(BackupError):  # the credentials may cover only the source
            histories += _read_histories(parent)
    if backups_to is not None:
        with suppress(NoBackupError):
            histories += _read_histories(backups_to)
    return find_successor(histories, source.cluster_id)


def find_latest(folder: str) -> History | None:
    """Return the cluster that was the last to write backups to ``folder``."""
    with suppress(NoBackupError):
        return max(_read_histories(folder), key=lambda each: each.written_ms, default=None)
    return None


def _read_histories(url: str) -> list[History]:
    repository = Repository(url)
    histories = [each for each in find_histories(repository, repository.scan()) if not each.place]
    read_ancestry(repository, histories)
    return histories


def _open_history(
    repository: Repository, history: History, before_ms: int | None, scratch: Path | None
) -> Source:
    plan = history.timeline.plan(before_ms)
    # Without users in the archive, only a later backup has those that were changed just before.
    if plan.later is not None and Replay(repository, history, plan, lambda _: None).lacks_users():
        plan = Plan(plan.later, (), plan.trailing, plan.at_ms)
    backups, path = history.timeline.backups, plan.backup.path
    index = backups.index(plan.backup)
    previous_url = repository.url_of(backups[index - 1].path) if index else None
    url = repository.url_of(path)
    source = open_file(repository.open(path), url, repository.keys, scratch, previous_url)
    if source.revision != plan.backup.revision:
        source.content.close()
        raise source.unusable(f"its revision, {source.revision}, does not match its name")
    source.at_ms = plan.at_ms
    source.segments = _advancing(source, Replay(repository, history, plan, source.notes.append))
    return source


def _advancing(source: Source, segments: Iterable[Segment]) -> Iterator[Segment]:
    for segment in segments:
        source.revision = max(source.revision or 0, segment.last)
        yield segment


def _is_object(url: str) -> bool:
    folder, name = _split(url)
    return url.rstrip("/").count("/") > 2 and Bucket(folder).exists(name)


def _split(url: str) -> tuple[str, str]:
    folder, slash, name = url.rstrip("/").rpartition("/")
    return folder or slash or ".", unquote(name) if "://" in url else name


def _unusable(url: str, reason: object, previous_url: str | None) -> BackupError:
    message = f"cannot restore {url}: {reason}"
    if previous_url is not None:
        message += f". The previous verified backup is {previous_url}"
    return BackupError(message)
