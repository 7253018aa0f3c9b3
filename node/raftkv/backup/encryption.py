"""Encrypts backups and archive segments in the format of age (https://age-encryption.org/v1).

An encrypted object is the whole plain one, so `age --decrypt` yields an ordinary file. Readers
recognize it by its first bytes, and a folder can therefore mix plain and encrypted objects.
"""

import io
import re
import tempfile
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from queue import Queue
from threading import Thread
from typing import BinaryIO, Final

import pyrage
from pyrage.x25519 import Identity

from raftkv.backup.errors import BackupError

AGE_MAGIC: Final = b"age-encryption.org/"
_ARMOR_MAGIC: Final = b"-----BEGIN AGE ENCRYPTED FILE-----"
_START_BYTES: Final = 1024  # enough for either, although white space may precede the armor
_KEY_PREFIX: Final = "AGE-SECRET-KEY-"
# What `age` accepts as a key, but RaftKV does not.
_OTHER_KEYS: Final = {
    "a post-quantum key, which RaftKV does not support": re.compile(r"AGE-SECRET-KEY-PQ-"),
    "an SSH or PEM private key, which RaftKV does not support": re.compile(
        r"-----BEGIN [A-Z ]*PRIVATE KEY-----"
    ),
    "a public key, but RaftKV needs the secret key even to encrypt": re.compile(
        r"age1[a-z0-9]{58}|(ssh|ecdsa|sk)-\S+ AAAA"
    ),
}
_KEY_FILE_BYTES_MAX: Final = 1 << 20
_BLOCK_BYTES: Final = 1 << 20
_QUEUED_BLOCKS_MAX: Final = 4

Write = Callable[[bytes], object]


def generate_key() -> str:
    return str(Identity.generate())


class Keys:
    """The keys in a file: the first one encrypts, and all decrypt. With no file, data stays plain.

    The file is read for each use, so that a running archiver follows a rotation. Whenever it is
    unusable, the result is a `BackupError`, and never plain data. No message quotes its content.

        # a comment, as age-keygen writes them
        AGE-SECRET-KEY-1...
    """

    def __init__(self, file: str | None = None) -> None:
        self._file = file
        self._first_read = [] if file is None else _read_keys(file)
        self._can_reread = file is not None and Path(file).is_file()  # a pipe can be read only once

    @property
    def is_encrypting(self) -> bool:
        return self._file is not None

    def encrypt(self, content: bytes) -> bytes:
        output = io.BytesIO()
        with self.encrypting(output.write) as write:
            write(content)
        return output.getvalue()

    @contextmanager
    def encrypting(self, write: Write) -> Iterator[Write]:
        """Yield a function that encrypts to ``write``. After an exception, the end is missing."""
        if not self.is_encrypting:
            yield write
            return
        recipient = self._read()[0].to_public()
        with _filtering(lambda pipe: pyrage.encrypt_io(pipe, pipe, [recipient]), write) as feed:
            yield feed

    def decrypt(self, content: bytes, name: str) -> bytes:
        """Return the plain content of a small object. `decrypted` describes the errors."""
        if not _is_encrypted(content[:_START_BYTES], name):
            return content
        output = io.BytesIO()
        self._decrypt(io.BytesIO(content), name, self._keys_for(name), output.write)
        return output.getvalue()

    def decrypted(self, file: BinaryIO, name: str, scratch: Path | None) -> BinaryIO:
        """Return ``file`` if it is plain, or else replace it with a nameless copy in ``scratch``.

        Raises `ValueError` if it is damaged. If no key fits or it is armored, the object may be
        intact, so the error is a `BackupError`, which no caller takes for damage.
        """
        file.seek(0)
        if not _is_encrypted(file.read(_START_BYTES), name):
            return file
        file.seek(0)
        try:
            with file, ExitStack() as on_failure:
                keys = self._keys_for(name)  # first, because scratch space may be missing too
                copy = on_failure.enter_context(tempfile.TemporaryFile(dir=scratch))
                self._decrypt(file, name, keys, copy.write)
                copy.flush()
                on_failure.pop_all()
        except OSError as error:
            place = scratch or "the temporary directory"
            raise BackupError(f"cannot decrypt {name} into {place}: {error.strerror}") from None
        return copy

    def _keys_for(self, name: str) -> list[Identity]:
        if not (keys := self._read()):
            raise BackupError(
                f"{name} is encrypted. Provide its key with --encryption-keys "
                "(spec.restore.encryptionSecretName)"
            )
        return keys

    def _decrypt(self, file: BinaryIO, name: str, keys: list[Identity], write: Write) -> None:
        def decrypt(pipe: _Pipe) -> None:
            try:
                pyrage.decrypt_io(pipe, pipe, keys)
            except pyrage.DecryptError:
                raise BackupError(
                    f"{name} is encrypted, and no key in {self._file} fits. Add the key that was "
                    "first when it was written. If that key is there, the object is damaged"
                ) from None
            except OSError:  # how pyrage reports a fault after the header; the pipe never fails
                raise ValueError("the encrypted content is damaged or truncated") from None

        with _filtering(decrypt, write) as feed:
            while block := file.read(_BLOCK_BYTES):
                feed(block)

    def _read(self) -> list[Identity]:
        if self._file is not None and self._can_reread:
            return _read_keys(self._file)
        return self._first_read


NO_KEYS: Final = Keys()


def has_age_header(file: BinaryIO) -> bool:
    """Return whether a file that has just been opened is encrypted, as `Keys` writes it."""
    return file.read(len(AGE_MAGIC)) == AGE_MAGIC


def _is_encrypted(start: bytes, name: str) -> bool:
    if start.lstrip().startswith(_ARMOR_MAGIC):
        raise BackupError(
            f"{name} is encrypted in age's ASCII armor, which RaftKV does not read. Replace it "
            "with the output of `age --decrypt`, or encrypt that again without --armor"
        )
    return start.startswith(AGE_MAGIC)


def _describe_other_key(text: str) -> str | None:
    return next((kind for kind, regex in _OTHER_KEYS.items() if regex.match(text)), None)


def _read_keys(file: str) -> list[Identity]:
    if _KEY_PREFIX in file.upper() or _describe_other_key(file):
        raise BackupError("--encryption-keys needs the name of a file, but was given a key")
    if not file:
        raise BackupError("--encryption-keys or RAFTKV_ENCRYPTION_KEYS is empty: specify a file")
    try:
        with Path(file).open("rb") as source:
            text = source.read(_KEY_FILE_BYTES_MAX).decode("utf-8-sig", errors="replace")
    except OSError as error:
        raise BackupError(f"cannot read the encryption keys in {file}: {error.strerror}") from None
    keys = []
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if line and not line.startswith("#"):
            try:
                keys.append(Identity.from_str(line))
            except pyrage.IdentityError:
                problem = "not a secret key, as `raftkv keygen` prints it"
                if kind := _describe_other_key(line):
                    problem = f"{kind}. Use only secret keys as `raftkv keygen` prints them"
                raise BackupError(f"line {number} of {file} is {problem}") from None
    if not keys:
        raise BackupError(f"{file} holds no encryption key; `raftkv keygen` prints one")
    return keys


class _Pipe:
    """The file in memory that pyrage reads from and writes to."""

    def __init__(self) -> None:
        self.input: Queue[bytes | None] = Queue(_QUEUED_BLOCKS_MAX)  # None is the end
        self.output: deque[bytes] = deque()
        self._block = io.BytesIO()
        self._has_ended = False

    def read(self, size: int) -> bytes:
        while not (data := self._block.read(size)) and not self._has_ended:
            block = self.input.get()
            self._block, self._has_ended = io.BytesIO(block or b""), block is None
        return data

    def write(self, data: bytes) -> int:
        self.output.append(data)
        return len(data)


@contextmanager
def _filtering(convert: Callable[[_Pipe], None], write: Write) -> Iterator[Write]:
    """Run ``convert`` in a thread, and yield a function that feeds it and writes its results.

    pyrage pulls its input, and hides or rewrites the errors of its files. So it gets only memory,
    and the caller's thread does all I/O, where errors and Ctrl-C work as usual.
    """
    pipe, errors = _Pipe(), list[BaseException]()

    def run() -> None:
        try:
            convert(pipe)
        except BaseException as error:  # noqa: BLE001 - the caller's thread raises it
            errors.append(error)
        while pipe.read(_BLOCK_BYTES):  # so that the caller never waits for a full queue
            pass

    def collect() -> None:
        if errors:
            raise errors.pop()
        write(b"".join([pipe.output.popleft() for _ in range(len(pipe.output))]))

    def feed(block: bytes) -> None:
        pipe.input.put(block)
        collect()

    thread = Thread(target=run, name="raftkv-encryption", daemon=True)
    thread.start()
    try:
        yield feed
    finally:
        pipe.input.put(None)
        thread.join()
    collect()
