"""Format detection, and opening of the files that are imported or exported."""

import codecs
import json
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import BinaryIO, Final

from raftkv.interchange import dumps
from raftkv.interchange.folders import FolderWriter, read_folder
from raftkv.interchange.records import Format, FormatError, Record, RecordWriter
from raftkv.interchange.trees import TreeWriter, read_tree

#: Creates the writer of an export, given the revision being exported.
WriterFactory = Callable[[int], RecordWriter]

_SUFFIXES: Final = {
    ".jsonl": Format.RAFTKV,
    ".ndjson": Format.RAFTKV,
    ".json": Format.JSON,
    ".jsonc": Format.JSON,
    ".json5": Format.JSON,
    ".yaml": Format.YAML,
    ".yml": Format.YAML,
    ".env": Format.ENV,
}
# These match the start of a file from which comment lines and white space have been removed.
_LISTING: Final = re.compile(r'\{"revision":\d+,"items":\[(\]|\{"key":.*"key_encoding")')
_SIGNATURES: Final = {
    Format.RAFTKV: re.compile(
        rf'\{{"format":"raftkv-export"|\{{"key":"([^"\\]|\\.)*","key_encoding"|{_LISTING.pattern}'
    ),
    Format.ETCD: re.compile(
        r'\{"header":\{"revision":\d|\{.*("header":\{[^}]*"cluster_id"|"kvs":\[\{[^}]*"mod_revision")'
    ),
    Format.CONSUL: re.compile(r"\[[\]{]"),
    Format.JSON: re.compile(r"\{|/\*"),
    Format.ENV: re.compile(r"[\w./-]+="),
    Format.YAML: re.compile(r"---|%YAML|[^=:]+:"),
}


@dataclass(frozen=True, slots=True)
class Source:
    format: Format
    read: Callable[[], Iterable[Record]]  # starts over on each call


def format_of_name(path: Path) -> Format | None:
    """Return the format that a file name implies, if any."""
    name = path.name.lower()
    is_env = name == ".env" or name.startswith(".env.")
    return _SUFFIXES.get(path.suffix.lower(), Format.ENV if is_env else None)


@contextmanager
def open_source(origin: Path | BinaryIO, file_format: Format | None = None) -> Iterator[Source]:
    """Open a file, folder or stream, detecting the format unless it is given."""
    if isinstance(origin, Path) and origin.is_dir() and file_format in (None, Format.DIR):
        yield Source(Format.DIR, partial(read_folder, origin))
        return
    if file_format is Format.DIR:
        raise FormatError("the dir format requires a folder")
    with ExitStack() as stack:
        stream = stack.enter_context(origin.open("rb")) if isinstance(origin, Path) else origin
        # A private copy can be read twice even if the origin is a pipe or is being edited.
        file = stack.enter_context(tempfile.TemporaryFile())
        _copy_as_utf8(stream, file)
        file.seek(0)
        start = re.sub(r"(?m)^[ \t]*(#|//).*|\s", "", file.read(1 << 16).decode(errors="replace"))
        by_name = format_of_name(origin) if isinstance(origin, Path) else None
        chosen = file_format or _detect(start, by_name)

        def read() -> Iterable[Record]:
            file.seek(0)
            match chosen:
                case Format.RAFTKV if not start:
                    raise FormatError("the input is empty")
                case Format.RAFTKV if _LISTING.match(start):
                    return dumps.read_listing(file)
                case Format.RAFTKV:
                    return dumps.read_raftkv(file)
                case Format.CONSUL:
                    return dumps.read_consul(file)
                case Format.ETCD:
                    return dumps.read_etcd(file)
                case _:
                    return read_tree(file, chosen)

        yield Source(chosen, read if chosen.is_dump else cache(read))


def _detect(start: str, by_name: Format | None) -> Format:
    by_content = next((each for each, regex in _SIGNATURES.items() if regex.match(start)), None)
    # Dumps are usually saved as .json, so their content takes precedence.
    detected = (
        by_content if by_content is not None and by_content.is_dump else by_name or by_content
    )
    if detected is None:
        raise FormatError("unknown format; specify --format" if start else "the input is empty")
    return detected


def _copy_as_utf8(source: BinaryIO, target: BinaryIO) -> None:
    chunk = source.read(4)
    encoding = json.detect_encoding(chunk)
    if encoding.startswith("utf-8"):  # the parsers report invalid bytes with their line
        target.write(chunk.removeprefix(codecs.BOM_UTF8))
        shutil.copyfileobj(source, target)
        return
    decoder = codecs.getincrementaldecoder(encoding)()
    try:
        while chunk:
            target.write(decoder.decode(chunk).encode())
            chunk = source.read(1 << 16)
        decoder.decode(b"", final=True)
    except UnicodeError:
        raise FormatError(f"the input is not valid {encoding.upper()}") from None


def stream_target(write: Callable[[bytes], object], file_format: Format) -> WriterFactory:
    """Export by calling ``write``."""
    if file_format.is_dump:
        return partial(dumps.DumpWriter, write, file_format)
    return lambda _revision: TreeWriter(write, file_format)


@contextmanager
def open_target(path: Path, file_format: Format) -> Iterator[WriterFactory]:
    """Export to a file or folder that only the owner can read. A failure leaves nothing behind."""
    if file_format is Format.DIR:
        with _empty_folder(path):
            yield lambda _revision: FolderWriter(path)
    elif path.exists() and not path.is_file():  # a device or a named pipe must not be replaced
        with path.open("wb") as device:
            yield stream_target(device.write, file_format)
    else:
        path = path.parent.resolve(strict=True).joinpath(path.name).resolve()
        descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=".raftkv-export-")
        try:
            with os.fdopen(descriptor, "wb") as file:
                yield stream_target(file.write, file_format)
                file.flush()
                os.fsync(descriptor)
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
