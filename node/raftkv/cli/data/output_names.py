"""Names of output files that stand for a stream, which is written through and never replaced."""

import os
import re
import sys
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import BinaryIO, Final

import click

# `Path` collapses the two slashes of a URL.
URL_START: Final = re.compile(r"[a-z][a-z0-9]+:/")

_LINKS_MAX: Final = 40


def is_stdout(name: str) -> bool:
    return name == "-" or _descriptor_of(name) == 1


def is_stream(name: str) -> bool:
    """Return whether ``name`` is an open descriptor, a named pipe or a device."""
    if name == "-" or _descriptor_of(name) is not None:
        return True
    return os.path.exists(name) and not (Path(name).is_file() or Path(name).is_dir())  # noqa: PTH110 - never raises


def open_stream(name: str) -> AbstractContextManager[BinaryIO]:
    if is_stdout(name):
        return nullcontext(sys.stdout.buffer)
    if (descriptor := _descriptor_of(name)) is not None:
        # Opening its name again would truncate a file that the shell has opened for appending.
        return open(descriptor, "wb", closefd=False)
    return Path(name).open("wb")


def refuse_terminal(stream: BinaryIO, what: str) -> None:
    if stream.isatty():
        raise click.UsageError(f"cannot write {what} to a terminal: specify a FILE")


def _descriptor_of(name: str) -> int | None:
    """Return the descriptor that a name such as /dev/stdout or /dev/fd/3 leads to."""
    path = Path(name)
    for _ in range(_LINKS_MAX):
        if path.name.isdecimal() and os.path.realpath(path.parent) == os.path.realpath("/dev/fd"):
            return int(path.name)
        try:
            path = path.parent / path.readlink()
        except OSError:
            break
    return None
