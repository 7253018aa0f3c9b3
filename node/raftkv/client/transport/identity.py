"""Credentials in files: a token file, and those that Kubernetes mounts (`RAFTKV_IDENTITY`).

    /var/run/raftkv/token     the bearer token, which Kubernetes rotates before it expires
    /var/run/raftkv/ca.crt    CA certificates, trusted in addition to the system's

Each is reloaded every minute, and a token also when a node refuses it. A file that has become
unusable leaves its previous content in use. A pipe is read once.
"""

import logging
import os
import ssl
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Final, NamedTuple

from raftkv.client.arguments import ArgumentError
from raftkv.client.defaults import (
    IDENTITY_VARIABLE,
    default_token,
    default_token_path,
    identity_directory,
)
from raftkv.client.runtime.threads import Outcome, start_thread
from raftkv.text_files import decode_text

READ_AGAIN_SECONDS: Final = 60.0
# These name a descriptor, which the program may close, or reuse for an unrelated file.
_DESCRIPTORS: Final = ("/dev/stdin", "/dev/fd", "/proc/self/fd")

_log: Final = logging.getLogger("raftkv.client")


class _Pipe(NamedTuple):
    pid: int  # of the process that read it
    inode: tuple[int, int] | None
    data: bytes


# What each pipe has delivered, for later clients. A `SyncClient` creates one after every fork.
_pipes: Final[dict[Path, _Pipe]] = {}


class ReloadedFile:
    """A file that may be replaced while the program runs."""

    def __init__(
        self, path: Path, parse: Callable[[bytes], str], *, is_optional: bool = False
    ) -> None:
        """Load the file; raise OSError or ValueError if it is unreadable or invalid."""
        #: The latest usable content, or None while an optional file has never existed.
        self.text: str | None = None
        #: The latest reload, which may still be running.
        self.reloading: Future[None] | None = None
        self._path = path.absolute()
        self._parse = parse
        self._read_at = monotonic()
        self._warning = ""
        self._is_pipe = False
        with suppress(*((FileNotFoundError, NotADirectoryError) if is_optional else ())):
            self._load_first()

    @property
    def is_due(self) -> bool:
        return monotonic() - self._read_at >= READ_AGAIN_SECONDS

    def reload(self) -> Future[None] | None:
        """Start a reload in a thread, because the file system may hang.

        Return None if one is still running, or the file is a pipe.
        """
        self._read_at = monotonic()
        if self._is_pipe or not (self.reloading is None or self.reloading.done()):
            return None
        reloading: Future[None] = Outcome()
        try:
            start_thread(partial(self._reload, reloading), "raftkv-reload")
        except RuntimeError:  # the interpreter is exiting, or has run out of threads
            self._reload(reloading)
        self.reloading = reloading  # last, or a signal could leave one that never finishes
        return reloading

    def _load_first(self) -> None:
        path, pipe = self._path, _pipes.get(self._path)
        inode, is_descriptor = _inode_of(path), any(map(path.is_relative_to, _DESCRIPTORS))
        # A named pipe may serve each new client, but a descriptor's pipe is used up.
        has_more = pipe is None or inode not in (None, pipe.inode if is_descriptor else None)
        # In a forked process, the descriptor may already belong to another pipe.
        if pipe is None or (pipe.pid == os.getpid() and has_more):
            if path.is_file() and not is_descriptor:
                _pipes.pop(path, None)
                self.text = self._parse(path.read_bytes())
                return
            pipe = _Pipe(os.getpid(), inode, path.read_bytes())
        self.text = self._parse(pipe.data)
        self._is_pipe, _pipes[path] = True, pipe

    def _reload(self, reloading: Future[None]) -> None:
        problem: object = None
        try:
            if self._path.is_file():  # opening a pipe could block forever
                self.text, self._warning = self._parse(self._path.read_bytes()), ""
            elif self.text is not None:
                problem = "it is missing, or is not a regular file"
        except (OSError, ValueError) as error:
            problem = error
        finally:
            reloading.set_result(None)  # first, because a logging handler may use the client
        if problem is not None:
            self._warn(str(problem))

    def _warn(self, problem: str) -> None:
        if problem != self._warning:
            self._warning = problem
            _log.warning("cannot use %s: %s; keeping its previous content", self._path, problem)


class TokenFile(ReloadedFile):
    """A file whose first line is a bearer token."""

    def __init__(self, path: Path, *, is_mounted: bool = False) -> None:
        """Raise OSError or ValueError if the file is unusable. A mounted one may be missing."""
        parse = partial(_mounted_token, path) if is_mounted else _first_line
        super().__init__(path, parse, is_optional=is_mounted)
        #: The token that a node has accepted most recently, or else the first one.
        self.accepted = self.text

    def replace(self, refused: str | None) -> bool:
        """Return whether there is a token to try instead of ``refused``. Call it after a reload.

        Only a node can detect that a token is half written, so the accepted one is kept for that.
        """
        accepted = self.accepted
        if refused == accepted:
            self.accepted = None
        elif self.text == refused and accepted is not None:
            self.text = accepted
            self._warn("a node has refused its token")
            return True
        return self.text != refused


class Identity:
    """A mounted token and CA bundle, either of which may be missing."""

    def __init__(self, directory: Path) -> None:
        """Load the files; raise OSError or ValueError if one is unreadable or invalid."""
        self._context: ssl.SSLContext | None = None
        self._trusted_pem: str | None = None
        self.token_file = TokenFile(directory / "token", is_mounted=True)
        self.ca_file = ReloadedFile(directory / "ca.crt", self._load_ca, is_optional=True)

    @property
    def is_empty(self) -> bool:
        return self.token_file.text is None and not self.has_ca

    @property
    def has_ca(self) -> bool:
        return self.ca_file.text is not None

    def trust(self, context: ssl.SSLContext) -> None:
        """Add the CA bundle to ``context``, now and whenever it is reloaded."""
        self._context = context
        if self._trusted_pem is not None:
            context.load_verify_locations(cadata=self._trusted_pem)

    def _load_ca(self, data: bytes) -> str:
        # OpenSSL accepts only ASCII, but comments between certificates may contain anything.
        pem = data.decode("utf-8-sig").encode("ascii", "ignore").decode()
        if pem != self._trusted_pem and self._context is not None:
            self._context.load_verify_locations(cadata=pem)
        self._trusted_pem = pem
        return pem


def find_identity() -> Identity | None:
    """Return the mounted credentials, if any. `RAFTKV_IDENTITY` must not name an empty folder."""
    directory = identity_directory()
    if directory is None:
        return None
    try:
        found = Identity(directory)
        if found.has_ca:
            found.trust(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    except (OSError, ValueError) as error:
        raise ArgumentError(f"the identity in {directory} cannot be used: {error}") from None
    if not found.is_empty:
        return found
    if IDENTITY_VARIABLE not in os.environ or (directory / "endpoints").exists():
        return None
    raise ArgumentError(
        f"{IDENTITY_VARIABLE} names {directory}, which has no token, ca.crt or endpoints"
    )


def token_from_environment() -> TokenFile | str | None:
    """Return the file in RAFTKV_TOKEN_FILE, or else RAFTKV_TOKEN, or None."""
    path = default_token_path()
    try:
        return default_token() if path is None else TokenFile(path)
    except (OSError, ValueError) as error:
        raise ArgumentError(f"cannot read RAFTKV_TOKEN_FILE ({path}): {error}") from None


def _first_line(data: bytes) -> str:
    token = "".join(decode_text(data).splitlines()[:1]).strip()
    if not token:
        raise ValueError("its first line is empty")
    if not (token.isascii() and token.isprintable()):
        raise ValueError("the token must be one line of printable ASCII")
    return token


def _mounted_token(path: Path, data: bytes) -> str:
    token = data.decode("utf-8-sig").strip()
    if not (token and token.isascii() and token.isprintable() and " " not in token):
        raise ValueError(f"{path} does not contain a valid token")
    return token


def _inode_of(path: Path) -> tuple[int, int] | None:
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_dev, status.st_ino
