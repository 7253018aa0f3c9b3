"""Standard streams that handle closed descriptors, full disks, broken pipes and any encoding.

A failed write to standard output ends the command with an error message. A failed write to standard
error is ignored, because there is nowhere to report it.
"""

import errno
import io
import os
import select
import sys
from collections.abc import Buffer, Callable
from contextlib import suppress
from enum import StrEnum
from typing import IO, Any, BinaryIO, Final, TextIO, cast, override

import click

_NO_READER: Final = (errno.EPIPE, errno.EBADF)


class OutputError(click.ClickException):
    """Writing to standard output failed."""

    def __init__(self, error: OSError) -> None:
        reason = "it is closed" if error.errno == errno.EBADF else os.strerror(error.errno or 0)
        super().__init__(f"cannot write to standard output: {reason.lower()}")
        #: The stream is closed, or the reader of the pipe has exited.
        self.has_no_reader = error.errno in _NO_READER
        self._is_silent = error.errno == errno.EPIPE  # `raftkv ls | head -1` must end quietly

    @override
    def show(self, file: IO[Any] | None = None) -> None:
        if not self._is_silent:
            super().show(file)


def guard_streams() -> None:
    """Wrap standard output and standard error. Call once, before printing anything."""
    # Occupy closed standard descriptors so that no file or socket gets their numbers. Reads from
    # /dev/null return EOF, and writes fail because it is opened read-only.
    while (number := os.open(os.devnull, os.O_RDONLY)) <= 2:
        pass
    os.close(number)
    sys.stdin = sys.stdin or open(0, closefd=False)  # noqa: SIM115 - open until exit
    sys.stdout = _guarded(sys.stdout or open(1, "w", closefd=False), _raise)  # noqa: SIM115
    sys.stderr = _guarded(sys.stderr or open(2, "w", closefd=False), _ignore)  # noqa: SIM115


def _raise(error: OSError) -> None:
    raise OutputError(error)


def _ignore(_error: OSError) -> None:
    pass


def _guarded(stream: TextIO, on_error: Callable[[OSError], None]) -> TextIO:
    return io.TextIOWrapper(
        io.BufferedWriter(_Guard(stream, on_error)),
        encoding=stream.encoding,
        errors="backslashreplace",
        line_buffering=True,
    )


class _Guard(io.RawIOBase):
    """Writer that passes the first error to ``on_error`` and discards all later output."""

    def __init__(self, stream: TextIO, on_error: Callable[[OSError], None]) -> None:
        self._stream = stream  # garbage-collecting it would close the file
        # `python -u` has no buffer layer.
        self._raw = cast("io.RawIOBase", getattr(stream.buffer, "raw", stream.buffer))
        self._on_error = on_error
        self._has_failed = False

    @override
    def writable(self) -> bool:
        return True

    @override
    def fileno(self) -> int:
        return self._raw.fileno()

    @override
    def isatty(self) -> bool:
        return self._raw.isatty()

    @override
    def write(self, data: Buffer, /) -> int:
        written: int | None = memoryview(data).nbytes
        try:
            if not self._has_failed:
                # Another process that shares the pipe may have made it non-blocking.
                while (written := self._raw.write(data)) is None:
                    select.select([], [self._raw], [])
        except OSError as error:
            self._has_failed = True
            self._on_error(error)
        return written or 0


class OutputFormat(StrEnum):
    TABLE = "table"
    RAW = "raw"  # only the bytes or numbers, for pipes
    JSON = "json"


def read_input(source: BinaryIO, what: str) -> bytes:
    """Read all of ``source``, with a prompt if it is a terminal."""
    if source.isatty():
        click.echo(f"Enter {what}, then press Ctrl-D on an empty line.", err=True)
    return source.read()


def check_reader() -> None:
    """Raise `OutputError` if standard output is a pipe whose reader has exited."""
    poller = select.poll()
    with suppress(OSError):  # it is not a file
        poller.register(sys.stdout, select.POLLOUT)
    if any(events & (select.POLLERR | select.POLLHUP) for _, events in poller.poll(0)):
        raise OutputError(OSError(errno.EPIPE, "no reader"))


def is_terminal() -> bool:
    """Return whether standard output is a terminal."""
    return sys.stdout.isatty()
