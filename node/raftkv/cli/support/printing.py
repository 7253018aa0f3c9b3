"""Output of results as raw bytes, JSON or tables.

Piped output is UTF-8 or the stored bytes, regardless of the locale.
"""

import base64
import json
from collections.abc import Iterable, Sequence

import click
import rich.cells

from raftkv.cli.support.errors import CommandError
from raftkv.cli.support.escaping import escape, escape_json
from raftkv.cli.support.streams import OutputError, OutputFormat, is_terminal
from raftkv.client import NO_LEASE, Item

Row = Sequence[object]


def print_raw(data: bytes) -> None:
    """Write ``data`` to standard output unchanged, without a newline."""
    click.echo(data, nl=False)


def print_value(data: bytes) -> None:
    """Print a whole value, escaping what is unsafe on a terminal."""
    shown = printable(data)
    click.echo(shown, nl=not shown.endswith("\n"))
    if shown.encode() != data:
        hint = r"(non-printable characters are escaped; use -o raw for the exact bytes)"
        click.echo(hint, err=True)


def print_note(text: str) -> None:
    """Print a message on standard error, escaped."""
    click.echo(escape(text), err=True)


def print_json(value: object) -> None:
    _print_json(value, indent=2 if is_terminal() else None)


def print_json_line(value: object) -> None:
    """Print a JSON document on one line and flush it."""
    _print_json(value, indent=None)


def _print_json(value: object, indent: int | None) -> None:
    # backslashreplace writes a surrogate as \udcff, which is also valid JSON.
    click.echo(json_text(value, indent).encode(errors="backslashreplace"))


def json_text(value: object, indent: int | None = None) -> str:
    text = json.dumps(value, ensure_ascii=False, indent=indent)
    return escape_json(text) if is_terminal() else text


class Table:
    """Table that can be printed page by page.

    Cells are never truncated to fit the terminal, because a partial ID or key is useless.
    """

    def __init__(self, header: Sequence[str], gap: str = "  ") -> None:
        self._header: list[str] | None = list(header)  # None once printed
        self._widths = [0] * (len(header) - 1)
        self._gap = gap

    def print(self, rows: Iterable[Row]) -> None:
        """Print more rows, widening the columns if necessary."""
        lines = [[one_line(cell) for cell in row] for row in rows]
        if self._header is not None:
            lines.insert(0, self._header)
            self._header = None
        for line in lines:
            self._widths = list(
                map(max, self._widths, map(rich.cells.cell_len, line), strict=False)
            )
        if lines:
            click.echo("\n".join(map(self._line, lines)))

    def _line(self, cells: list[str]) -> str:
        columns = zip(cells, self._widths, strict=False)
        padded = (cell + " " * (width - rich.cells.cell_len(cell)) for cell, width in columns)
        return self._gap.join([*padded, cells[-1]]).rstrip()


def print_table(header: Sequence[str], rows: Iterable[Row], gap: str = "  ") -> None:
    Table(header, gap).print(rows)


def print_fields(header: Sequence[str], row: Row) -> None:
    """Print a single result with one field per line."""
    width = max(map(rich.cells.cell_len, header))
    for name, cell in zip(header, row, strict=True):
        click.echo(f"{name}{' ' * (width - rich.cells.cell_len(name))}  {one_line(cell)}")


def print_rows(rows: Iterable[Row]) -> None:
    """Print tab-separated rows."""
    for_pipe = not is_terminal()
    for row in rows:
        click.echo("\t".join(one_line(cell, for_pipe=for_pipe) for cell in row).encode())


def print_outcome(form: OutputFormat, fields: object, message: str, *, pipe: object = None) -> None:
    """Print a write's result: ``fields`` for JSON, ``pipe`` for raw, otherwise ``message``.

    The write has succeeded, so a closed standard output is not an error.
    """
    try:
        match form:
            case OutputFormat.JSON:
                print_json(fields)
            case OutputFormat.RAW if isinstance(pipe, bytes):
                print_raw(pipe)
            case OutputFormat.RAW if pipe is not None:
                click.echo(escape(str(pipe)) if is_terminal() else pipe)
            case OutputFormat.TABLE if message:
                click.echo(escape(message))
            case _:
                pass
    except OutputError as error:
        if not error.has_no_reader:
            raise CommandError(f"the operation succeeded, but raftkv {error.message}") from None


def print_listing(
    form: OutputFormat, fields: object, header: Sequence[str], rows: Sequence[Row]
) -> None:
    """Print ``fields`` as JSON, or else ``rows``."""
    match form:
        case OutputFormat.JSON:
            print_json(fields)
        case OutputFormat.RAW:
            print_rows(rows)
        case OutputFormat.TABLE:
            print_table(header, rows)


def print_results(
    form: OutputFormat, fields: object, header: Sequence[str], rows: Sequence[Row]
) -> None:
    """Print like `print_listing`, but show a single row with one field per line."""
    if form is OutputFormat.TABLE and len(rows) == 1:
        print_fields(header, rows[0])
    else:
        print_listing(form, fields, header, rows)


def one_line(value: object, *, for_pipe: bool = False) -> str:
    """Format a table cell as one escaped line."""
    match value:
        case None:
            return "-"
        case bytes():
            text = escape(value.decode(errors="backslashreplace"), for_pipe=for_pipe)
            return text.replace("\t", "\\t").replace("\r", "\\r").replace("\n", "\\n")
        case bool():
            return "yes" if value else "no"
        case float():
            return f"{value:g}"
        case _:
            return one_line(str(value).encode(errors="surrogateescape"), for_pipe=for_pipe)


def item_fields(item: Item, *, with_value: bool = True) -> dict[str, object]:
    """Return an item in the JSON format of the HTTP API."""
    fields: dict[str, object] = {**text_fields("key", item.key)}
    if with_value:
        fields |= text_fields("value", item.value)
    fields |= {
        "create_revision": item.create_revision,
        "mod_revision": item.mod_revision,
        "version": item.version,
    }
    return fields if item.lease == NO_LEASE else fields | {"lease": item.lease}


def text_fields(name: str, data: bytes) -> dict[str, str]:
    """Return bytes as the value and encoding fields that the HTTP API uses."""
    try:
        return {name: data.decode(), f"{name}_encoding": "utf-8"}
    except UnicodeDecodeError:
        encoded = base64.b64encode(data).decode("ascii")
        return {name: encoded, f"{name}_encoding": "base64"}


def printable(data: bytes) -> str:
    """Decode ``data``, escaping invalid UTF-8 and unsafe characters."""
    return escape(data.decode(errors="backslashreplace"))
