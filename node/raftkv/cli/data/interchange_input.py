"""What `raftkv import` and `apply` share: the input's options, notes and progress."""

import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, get_args

import click

from raftkv.cli.support.errors import CommandError, ConditionError
from raftkv.cli.support.options import bytes_of, with_options
from raftkv.cli.support.printing import print_note
from raftkv.cli.support.progress import key_counter
from raftkv.cli.support.session import Session
from raftkv.client import Client, UnreachableError
from raftkv.interchange.files import open_source
from raftkv.interchange.inputs import Input, KeyForm, as_folder, detect_key_form
from raftkv.interchange.patterns import Patterns
from raftkv.interchange.plans import ConcurrentChangeError
from raftkv.interchange.records import Format, FormatError, Record, quoted
from raftkv.interchange.transfer import ProgressCallback, ValueTooLargeError, naming_large_value

_LISTED_FILES_MAX: Final = 20
_IN_QUOTES: Final = re.compile(rb"\".*\"|'.*'")


def _check_encoding(_context: click.Context, _option: object, name: str | None) -> str | None:
    if name is not None:
        try:
            "".encode(name)  # unlike `codecs.lookup`, this refuses codecs such as base64
        except LookupError, ValueError:
            raise click.BadParameter(f"{name!r} is not a known text encoding") from None
    return name


format_option: Final = click.option(
    "--format",
    "file_format",
    type=click.Choice([each.value for each in Format]),
    callback=lambda _context, _option, value: value and Format(value),
    help="File format.  [default: detected]",
)
input_options: Final = with_options(
    (
        click.option(
            "--exclude",
            metavar="PATTERN",
            multiple=True,
            help="Leave the files and keys alone that match this .gitignore pattern, relative to"
            " the prefix. Can be repeated.",
        ),
        click.option(
            "--allow-empty",
            is_flag=True,
            help="Overwrite stored values even if PATH is an etcd dump without any values.",
        ),
        click.option(
            "--no-ignore",
            is_flag=True,
            help="Also read the files of a folder that git ignores, and stray files such as *~.",
        ),
        click.option(
            "--keys",
            "key_form",
            type=click.Choice(get_args(KeyForm)),
            help="Whether the keys in PATH already include --prefix.  [default: detected]",
        ),
        click.option(
            "--encoding",
            metavar="NAME",
            callback=_check_encoding,
            help="The file's encoding, such as latin-1 or cp1252.  [default: UTF-8 or UTF-16]",
        ),
        format_option,
        click.option(
            "--prefix",
            default="",
            help="Store the keys under this prefix. A / is added if it ends in a letter or digit.",
        ),
        click.argument("path", type=click.Path(exists=True, allow_dash=True, path_type=Path)),
    )
)


@contextmanager
def file_errors(context: str) -> Iterator[None]:
    try:
        yield
    except FormatError as error:
        raise CommandError(f"{context}: {error}") from None
    except OSError as error:
        path = f" ({error.filename})" if error.filename else ""
        raise CommandError(f"{context}: {error.strerror or error}{path}") from None


@contextmanager
def open_input(
    session: Session,
    path: Path,
    *,
    prefix: str,
    file_format: Format | None,
    encoding: str | None,
    key_form: KeyForm | None,
    exclude: tuple[str, ...],
    no_ignore: bool,
    allow_empty: bool,
    keep_leased: bool = False,
    allow_offline: bool = False,
) -> Iterator[Input]:
    """Validate the input, and print notes about what is left out."""

    def exists(key: bytes) -> bool:
        async def call(client: Client) -> bool:
            try:
                return await client.get(key) is not None
            except UnreachableError:
                if allow_offline:
                    return False
                raise

        return session.run(call)

    try:
        patterns = Patterns(exclude)
    except FormatError as error:
        raise click.BadParameter(str(error), param_hint="--exclude") from None
    is_stdin = str(path) == "-"
    if is_stdin and sys.stdin.isatty():
        print_note("Enter the data, then press Ctrl-D on an empty line.")
    origin = sys.stdin.buffer if is_stdin else path
    with (
        file_errors("standard input" if is_stdin else str(path)),
        open_source(
            origin, file_format, patterns, no_ignore=no_ignore, encoding=encoding
        ) as source,
    ):
        key_form = key_form or detect_key_form(source, bytes_of(prefix), exists)
        folder = as_folder(bytes_of(prefix))
        records = Input(
            source, folder, key_form, patterns, keep_leased=keep_leased, allow_empty=allow_empty
        )
        _print_notes(records)
        yield records


def _print_notes(records: Input) -> None:
    paths_by_reason = defaultdict(list)
    for file in records.source.skipped_files:
        paths_by_reason[file.reason].append(file.path)
    for reason, paths in paths_by_reason.items():
        more = len(paths) - _LISTED_FILES_MAX
        listed = ", ".join(paths[:_LISTED_FILES_MAX]) + (f" and {more:,} more" if more > 0 else "")
        print_note(f"Note: skipping {listed} ({reason}).")
    if any(file.is_ignored for file in records.source.skipped_files):
        print_note("Note: --no-ignore includes ignored and stray files.")
    if records.outside_keys:
        outside = keys_text(records.outside_keys)
        print_note(f"Note: skipping {outside} outside {quoted(records.prefix)}.")
    if records.leased_keys:
        print_note(
            f"Note: skipping {keys_text(len(records.leased_keys))} with a lease of unknown TTL;"
            " `raftkv import --keep-leased` stores such keys permanently."
        )
    if records.may_lack_values:
        print_note("Note: all values are empty, as in the output of `etcdctl get --keys-only`.")
    if records.source.format is Format.PROPERTIES and (
        count := sum(1 for record in records if _IN_QUOTES.fullmatch(record.value))
    ):
        print_note(f"Note: as in Java, the quotes are part of the value of {keys_text(count)}.")
    if records.flagged_keys:
        print_note(f"Note: dropping the Consul flags of {keys_text(records.flagged_keys)}.")


class WriteProgress:
    """Counts the written keys, so that a failure can report how far the command got."""

    def __init__(self) -> None:
        self._total: int | None = None
        self._written = 0

    @contextmanager
    def bar(self, total: int, largest: Record) -> Iterator[ProgressCallback]:
        """Show a progress bar while ``total`` keys are written, including ``largest``."""
        self._total = total
        with key_counter("write", total) as advance, naming_large_value(largest):

            def progress(count: int) -> None:
                self._written += count
                advance(count)

            yield progress

    @contextmanager
    def reporting_failure(self) -> Iterator[None]:
        try:
            yield
        except ConcurrentChangeError as error:
            raise ConditionError(f"{error}\n{self._status()}") from None
        except ValueTooLargeError as error:
            raise CommandError(f"{error}\n{self._status(can_repeat=False)}") from None
        except CommandError as error:
            if self._total is None:
                raise
            raise type(error)(f"{error.message}\n{self._status()}") from None
        except KeyboardInterrupt:
            print_note(f"Interrupted: {self._status()}")
            raise SystemExit(130) from None

    def _status(self, *, can_repeat: bool = True) -> str:
        if self._total is None:
            return "Nothing was changed."
        written = f"{self._written:,} of {keys_text(self._total)} confirmed written"
        return f"{written}; it is safe to run this again." if can_repeat else f"{written}."


def keys_text(count: int) -> str:
    return f"{count:,} key{'' if count == 1 else 's'}"
