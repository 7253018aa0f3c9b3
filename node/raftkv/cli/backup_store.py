"""Backups in a bucket or a folder: what is there, which of it is verified, and how to read it.

    <url>/<cluster id>/<time>-r<revision>-<random>.backup   as a node sent it
    <url>/<cluster id>/<time>-r<revision>-<random>.json     written once it was restored for a try
    <url>/<cluster id>/<time>-r<after>-r<last>-<random>.changes   what changed between two revisions

A file without the second one is not verified: its maker was stopped, or it could not be restored.
The third kind is the archive of `raftkv backup follow`; `raftkv.cli.archive` puts it together.
A restored cluster has a new id, so it never meets the files of the old one.

Imported by the commands that need it alone: the library behind it is large.
"""

import io
import os
import re
import secrets
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, unquote, urlsplit

import msgspec
import obstore
from obstore.exceptions import BaseError
from obstore.store import LocalStore, ObjectStore, from_url

from raftkv.cli.backup_files import sync
from raftkv.cli.common import CommandError
from raftkv.cli.quantity_types import parse_time, text_of_time
from raftkv.kv.archive import Piece, encode_piece

if sys.version_info >= (3, 12):
    from collections.abc import Buffer
    from typing import override
else:
    from typing_extensions import Buffer, override

if TYPE_CHECKING:
    from obstore.store import ClientConfig

_SUFFIX: Final = ".backup"
_MANIFEST_SUFFIX: Final = ".json"
_NAME: Final = re.compile(r"(?:(?:.*/)?([^/]+)/)?(\d{8}T\d{6}Z)-r(\d+)-[0-9a-f]+\.backup")
_PIECE_NAME: Final = re.compile(
    r"(?:.*/)?(\d{8}T\d{6}\.\d{3}Z)-r(\d+)-r(\d+)(-late)?-[0-9a-f]+\.changes"
)

# With two parts under way and eight MiB each, an upload takes 50 MB of memory, whatever its size.
_PART_BYTES: Final = 8 << 20
_PARTS_AT_ONCE: Final = 2
_RETRY_TIME_MAX: Final = timedelta(seconds=60)
# What a server says in the middle of XML, and what the system says in the middle of Rust.
_SERVER_WORDS: Final = re.compile(r"<Code>(.*?)</Code>.*?<Message>(.*?)</Message>", re.DOTALL)
# How it was tried: the times differ, and with them a status that quotes the sentence.
_EFFORT: Final = re.compile(r" in [\d.]+\w*s, after \d+ retries.*?retry_timeout: \S+ +-")
_SYSTEM_WORDS: Final = re.compile(r'message: "(.*?)",')


class Manifest(msgspec.Struct, frozen=True):
    """What is known of a verified backup."""

    size_bytes: int
    digest: str  # as the file's trailer has it, in hexadecimal digits
    cluster_id: str
    revision: int
    keys: int
    version: str  # of the RaftKV that verified it
    verified_at: str


class Found(msgspec.Struct, frozen=True):
    """A backup that is there."""

    path: str  # below the URL of the store
    cluster_id: str
    taken_at: str  # 2026-12-18T03:17:00Z
    revision: int
    size_bytes: int
    is_verified: bool

    @property
    def folder(self) -> str:
        """Where all that belongs to its cluster is."""
        return self.path.rpartition("/")[0]

    @property
    def taken_ms(self) -> int:
        """Milliseconds since 1970, of a whole second that was not over yet."""
        return parse_time(self.taken_at)


class FoundPiece(msgspec.Struct, frozen=True):
    """A piece of the archive that is there."""

    path: str
    after: int
    last: int  # nothing else changed after the one revision and up to the other
    until_ms: int  # when that was so, by the clock of who followed
    is_late: bool  # nobody followed when it was changed, so nobody knows the times

    @property
    def folder(self) -> str:
        """See `Found.folder`."""
        return self.path.rpartition("/")[0]


class BackupStore:
    """What is below a URL, or in a folder. Whatever the store refuses ends the command."""

    def __init__(self, url: str, *, create: bool = False) -> None:
        self._folder = folder_of(url)
        self.url = url.rstrip("/") or "/"
        with _errors(url):
            if self._folder is None:
                self._store = _open(url)
            elif create or self._folder.is_dir():
                self._store = LocalStore(self._folder, mkdir=create)
            else:
                raise CommandError(f"there is no folder {self._folder}")

    def url_of(self, path: str) -> str:
        """Where something is, for people and for `raftkv restore`."""
        is_url = "://" in self.url
        return f"{self.url.rstrip('/')}/{quote(path) if is_url else path}"

    def find(self) -> tuple[list[Found], list[FoundPiece]]:
        """All backups, the newest last; and all pieces of archives."""
        with _errors(self.url):
            sizes = {each["path"]: each["size"] for part in self._store.list() for each in part}
        own_name = self.url.rpartition("/")[2]
        found, pieces = [], []
        for path, size_bytes in sizes.items():
            if (match := _NAME.fullmatch(path)) is not None:
                cluster_id, at, revision = match.groups()
                taken_at = f"{at[:4]}-{at[4:6]}-{at[6:11]}:{at[11:13]}:{at[13:]}"
                is_verified = _manifest_of(path) in sizes
                cluster_id = unquote(cluster_id or own_name)
                found.append(
                    Found(path, cluster_id, taken_at, int(revision), size_bytes, is_verified)
                )
            elif (match := _PIECE_NAME.fullmatch(path)) is not None:
                at, after, last, late = match.groups()
                pieces.append(
                    FoundPiece(path, int(after), int(last), parse_time(at), late is not None)
                )
        return sorted(found, key=lambda each: (each.taken_at, each.revision)), pieces

    async def put(self, cluster_id: str, revision: int, pieces: AsyncIterator[Buffer]) -> str:
        """Store a new backup; its path. An error of ``pieces`` leaves nothing there."""
        # Uploads in parts know no "only if it is new". A name that nobody else draws needs none.
        at = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        name = f"{at}-r{revision}-{secrets.token_hex(4)}{_SUFFIX}"
        path = f"{quote(cluster_id, safe='')}/{name}"
        with _errors(self.url):
            await obstore.put_async(
                self._store,
                path,
                pieces,
                chunk_size=_PART_BYTES,
                max_concurrency=_PARTS_AT_ONCE,
            )
            self._sync(path)
        return path

    def put_manifest(self, path: str, manifest: Manifest) -> None:
        """Make what is at ``path`` a verified backup."""
        with _errors(self.url):
            content = msgspec.json.format(msgspec.json.encode(manifest)) + b"\n"
            self._store.put(_manifest_of(path), content, mode="create")
            self._sync(_manifest_of(path))

    def put_piece(self, piece: Piece, until_ms: int, *, is_late: bool) -> None:
        """Add to the archive; see `FoundPiece`."""
        at = text_of_time(until_ms).replace("-", "").replace(":", "")
        late = "-late" if is_late else ""
        name = f"{at}-r{piece.after}-r{piece.last}{late}-{secrets.token_hex(4)}.changes"
        path = f"{quote(piece.cluster_id, safe='')}/{name}"
        with _errors(self.url):
            self._store.put(path, encode_piece(piece), mode="create")
            self._sync(path)

    def read(self, path: str) -> bytes:
        """All of a small file."""
        with _errors(self.url_of(path)):
            return bytes(self._store.get(path).bytes())

    def open(self, path: str) -> io.BufferedReader:
        """What is at ``path``."""
        with _errors(self.url_of(path)):
            size_bytes = self._store.head(path)["size"]
        return io.BufferedReader(
            _Reader(self._store, self.url_of(path), path, size_bytes), _PART_BYTES
        )

    def remove_old(self, newest: str, keep: int) -> list[str]:
        """Remove what is older than the ``keep`` newest verified backups of the cluster.

        Returns the paths of backups; what only they needed of the archive goes with them.
        ``newest`` is one of those that stay. Older is what has a lower revision, whatever the
        clocks said.
        """
        everything, pieces = self.find()
        folder = newest.rpartition("/")[0]
        found = [each for each in everything if each.folder == folder]
        found.sort(key=lambda each: (each.path == newest, each.revision, each.taken_at))
        verified = [each for each in found if each.is_verified]
        oldest = verified[-keep:][0]
        old = found[: found.index(oldest)] if len(verified) > keep else []
        useless = [
            each.path
            for each in pieces
            if each.folder == folder
            and (each.last, each.until_ms) < (oldest.revision, oldest.taken_ms)
        ]
        with _errors(self.url):
            for each in old:
                # In this order: there is never a manifest without its backup.
                if each.is_verified:
                    self._store.delete(_manifest_of(each.path))
                self._store.delete(each.path)
            if useless:
                self._store.delete(useless)
        return [each.path for each in old]

    def _sync(self, path: str) -> None:
        """Let a new file of a folder survive a loss of power, as those of a bucket do."""
        if self._folder is not None:
            sync(self._folder / path)
            sync((self._folder / path).parent)


class _Reader(io.RawIOBase):
    """An object as a file, a request for each piece: one that fails is tried again alone."""

    def __init__(self, store: ObjectStore, url: str, path: str, size_bytes: int) -> None:
        self._store = store
        self._url = url
        self._path = path
        self._size_bytes = size_bytes
        self._position = 0

    @override
    def readable(self) -> bool:
        return True

    @override
    def seekable(self) -> bool:
        return True

    @override
    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._size_bytes}
        self._position = base[whence] + offset
        return self._position

    @override
    def readinto(self, buffer: Buffer, /) -> int:
        target = memoryview(buffer).cast("B")
        size = min(len(target), self._size_bytes - self._position)
        if size <= 0:
            return 0
        with _errors(self._url):
            data = self._store.get_range(self._path, start=self._position, length=size)
        target[: len(data)] = data
        self._position += len(data)
        return len(data)


def folder_of(url: str) -> Path | None:
    """The folder that is meant; None: something in the cloud."""
    if url.lower().startswith("file:"):
        return Path(unquote(urlsplit(url).path))
    return None if "://" in url else Path(url)


def _manifest_of(path: str) -> str:
    return path.removesuffix(_SUFFIX) + _MANIFEST_SUFFIX


def _open(url: str) -> ObjectStore:
    options: ClientConfig = {"allow_http": True}  # AWS_ENDPOINT_URL=http:// is a choice
    if (authorities := os.environ.get("AWS_CA_BUNDLE")) is not None:
        options["root_certificate"] = Path(authorities).read_bytes()
    return from_url(url, client_options=options, retry_config={"retry_timeout": _RETRY_TIME_MAX})


@contextmanager
def _errors(url: str) -> Iterator[None]:
    """End the command with what the store says."""
    try:
        yield
    except (BaseError, OSError, ValueError) as error:
        raise CommandError(f"{url}: {_words(str(error))}") from None


def _words(text: str) -> str:
    """What the store itself says, of all that its library adds."""
    if (said := _SERVER_WORDS.search(text)) is not None:
        message, _, _ = said[2].partition("\n")  # Azure adds lines for its own support
        return f"{said[1]}: {message}"
    summary, _, details = _EFFORT.sub(":", text).partition("\n\nDebug source:")
    said = _SYSTEM_WORDS.search(details)
    return summary if said is None else f"{summary}: {said[1]}"
