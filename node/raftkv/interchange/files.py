"""Format detection, and opening of the files that are imported or exported."""

import codecs
import json
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import starmap
from pathlib import Path
from typing import BinaryIO, Final

from raftkv.files.ownership import keeping_owner
from raftkv.interchange import dumps
from raftkv.interchange.folders import FolderWriter, open_folder
from raftkv.interchange.guessing import read_by_guess
from raftkv.interchange.patterns import Patterns
from raftkv.interchange.records import (
    Format,
    FormatError,
    Record,
    RecordWriter,
    Source,
    format_of_name,
)
from raftkv.interchange.trees import TreeWriter, read_tree
from raftkv.text_files import BYTE_ORDER_MARK

#: Creates the writer of an export, given the revision being exported.
WriterFactory = Callable[[int], RecordWriter]

# These match the start of a file from which comment lines and white space have been removed.
_RAFTKV_LINES: Final = re.compile(
    r'\{"format":"raftkv-export"|\{"key":"([^"\\]|\\.)*","key_encoding"'
)
_LISTING: Final = re.compile(r'\{"revision":\d+,"items":\[(\]|\{"key":.*"key_encoding")')
_ETCD: Final = re.compile(r'\{(.*,)?("header":\{[^}]*"(revision|cluster_id)":|"kvs":\[\{)')
_CONSUL: Final = re.compile(r"\[[\]{]")


@contextmanager
def open_source(
    origin: Path | BinaryIO,
    file_format: Format | None = None,
    exclude: Patterns | None = None,
    *,
    no_ignore: bool = False,
    encoding: str | None = None,
) -> Iterator[Source]:
    """Open a file, folder or stream, detecting the format unless it is given.

    The files of a folder that match ``exclude`` are not opened.
    """
    if isinstance(origin, Path) and origin.is_dir():
        if encoding is not None:
            raise FormatError("--encoding requires a file")
        included = ("",) if no_ignore else ()
        yield open_folder(origin, file_format or Format.DIR, exclude or Patterns(()), included)
        return
    if file_format is Format.DIR:
        raise FormatError("the dir format requires a folder")
    with ExitStack() as stack:
        stream = stack.enter_context(origin.open("rb")) if isinstance(origin, Path) else origin
        # A private copy can be read twice even if the origin is a pipe or is being edited.
        file = stack.enter_context(tempfile.TemporaryFile())
        _copy_as_utf8(stream, file, encoding)
        file.seek(0)
        start = re.sub(r"(?m)^[ \t]*(#|//).*|\s", "", file.read(1 << 16).decode(errors="replace"))
        path = origin if isinstance(origin, Path) else Path()
        # Dumps are usually saved as .json, so their content takes precedence over the name.
        chosen = file_format or _detect_dump(file, start) or format_of_name(path)
        file.seek(0)
        if chosen is None:
            yield read_by_guess(file, start)
        elif not chosen.is_dump:
            is_json5 = path.suffix.lower() == ".json5"
            values = read_tree(file, chosen, is_json5=is_json5)
            yield Source(chosen, lambda: starmap(Record, values.items()))
        elif chosen is Format.CONSUL:
            yield Source(chosen, partial(dumps.read_consul, file))
        elif chosen is Format.ETCD:
            yield Source(chosen, partial(dumps.read_etcd, file))
        elif not start:
            raise FormatError("the input is empty")
        else:
            read = dumps.read_listing if _LISTING.match(start) else dumps.read_raftkv
            yield Source(chosen, partial(read, file))


def _detect_dump(file: BinaryIO, start: str) -> Format | None:
    """Return the format of a dump. Raise if the file resembles one, but may be something else."""
    if _RAFTKV_LINES.match(start):
        return Format.RAFTKV
    if _CONSUL.match(start):
        if dumps.is_certainly_consul(file):
            return Format.CONSUL
        raise FormatError(
            "this list resembles a Consul export, but its fields differ; use --format consul if"
            " its values are base64, or else map names to values at the top level"
        )
    if _LISTING.match(start):
        if dumps.is_certainly_listing(file):
            return Format.RAFTKV
        raise _ambiguous("raftkv ls -o json", Format.RAFTKV)
    if _ETCD.match(start) and (is_etcd := dumps.is_etcd(file)) is not False:
        if is_etcd:
            return Format.ETCD
        raise _ambiguous("etcdctl get -w json", Format.ETCD)
    return None


def _ambiguous(command: str, candidate: Format) -> FormatError:
    return FormatError(
        f"this resembles the output of `{command}`, but may be a tree of settings;"
        f" use --format json or --format {candidate}"
    )


def _copy_as_utf8(source: BinaryIO, target: BinaryIO, encoding: str | None) -> None:
    chunk, line = source.read(4), 1
    if not encoding or chunk.startswith((codecs.BOM_UTF8, codecs.BOM_LE, codecs.BOM_BE)):
        encoding = json.detect_encoding(chunk).removesuffix("-sig")
    decoder = codecs.getincrementaldecoder(encoding)()
    try:
        while chunk:
            text = decoder.decode(chunk)
            target.write((text if target.tell() else text.removeprefix(BYTE_ORDER_MARK)).encode())
            chunk, line = source.read(1 << 16), line + text.count("\n")
        decoder.decode(b"", final=True)
    except UnicodeError as error:
        if isinstance(error, UnicodeDecodeError):
            line += error.object.count(b"\n", 0, error.start)
        raise FormatError(
            f"line {line} is not {encoding.upper()}: save the file as UTF-8, or name its encoding"
            " with --encoding"
        ) from None


def stream_target(write: Callable[[bytes], object], file_format: Format) -> WriterFactory:
    """Export by calling ``write``."""
    if file_format.is_dump:
        return partial(dumps.DumpWriter, write, file_format)
    return lambda _revision: TreeWriter(write, file_format)


@contextmanager
def open_target(path: Path, file_format: Format) -> Iterator[WriterFactory]:
    """Export to a file or folder that only the owner can read. A failure leaves nothing behind."""
    if file_format is Format.DIR:
        with keeping_owner(path), _empty_folder(path):
            yield lambda _revision: FolderWriter(path)
    else:
        path = path.parent.resolve(strict=True).joinpath(path.name).resolve()
        descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=".raftkv-export-")
        try:
            with os.fdopen(descriptor, "wb") as file:
                yield stream_target(file.write, file_format)
                file.flush()
                os.fsync(descriptor)
            with keeping_owner(path):
                Path(temporary).replace(path)
        finally:
            Path(temporary).unlink(missing_ok=True)


@contextmanager
def _empty_folder(path: Path) -> Iterator[None]:
    existed = path.exists()
    path.mkdir(mode=0o700, exist_ok=True)
    if any(path.iterdir()):
        raise FormatError("the folder is not empty")
    try:
        yield
    except BaseException:
        for child in path.iterdir() if existed else [path]:
            shutil.rmtree(child) if child.is_dir() else child.unlink()
        raise
