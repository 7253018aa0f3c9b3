"""Printing of results: bytes for pipes, JSON for programs, text for people.

What goes into a pipe is UTF-8, or the bytes that are stored, whatever the locale.
"""

import base64
import json
from collections.abc import Iterable, Sequence

import click
from rich.cells import cell_len

from raftkv.cli.common import CommandError, Form, is_terminal
from raftkv.cli.escaping import escape, escape_json
from raftkv.cli.streams import OutputError
from raftkv.client import NO_LEASE, Item

Row = Sequence[object]


def print_raw(data: bytes) -> None:
    """Write ``data`` to standard output as it is, without a line end."""
    click.echo(data, nl=False)


def print_value(data: bytes) -> None:
    """A value for a person: whole, and as it is as far as a terminal can bear it."""
    shown = printable(data)
    click.echo(shown, nl=not shown.endswith("\n"))
    if shown.encode() != data:
        hint = r"(bytes that are no text are shown as \xNN; -o raw prints them as they are)"
        click.echo(hint, err=True)


def print_note(text: str) -> None:
    """Print a message on standard error, escaped."""
    click.echo(escape(text), err=True)


def print_json(value: object) -> None:
    """One JSON document and a line end."""
    _print_json(value, indent=2 if is_terminal() else None)


def print_json_line(value: object) -> None:
    """One JSON document on one line, at once, also into a pipe."""
    _print_json(value, indent=None)


def _print_json(value: object, indent: int | None) -> None:
    # A surrogate becomes \udcff, which is how JSON spells it.
    click.echo(json_text(value, indent).encode(errors="backslashreplace"))


def json_text(value: object, indent: int | None = None) -> str:
    """``value`` as JSON, readable where it can be."""
    text = json.dumps(value, ensure_ascii=False, indent=indent)
    return escape_json(text) if is_terminal() else text


class Table:
    """For people: a line each, however long; None is a dash. The last column may be of any width.

    Nothing is cut to fit the terminal: half an id is none. Rows can come a part at a time, and are
    printed at once.
    """

    def __init__(self, header: Sequence[str], gap: str = "  ") -> None:
        self._header: list[str] | None = list(header)  # None: it is printed
        self._widths = [0] * (len(header) - 1)
        self._gap = gap

    def print(self, rows: Iterable[Row]) -> None:
        """More rows; columns only grow from one part to the next."""
        lines = [[one_line(cell) for cell in row] for row in rows]
        if self._header is not None:
            lines.insert(0, self._header)
            self._header = None
        for line in lines:
            self._widths = list(map(max, self._widths, map(cell_len, line)))
        if lines:
            click.echo("\n".join(map(self._line, lines)))

    def _line(self, cells: list[str]) -> str:
        columns = zip(cells, self._widths, strict=False)
        padded = (cell + " " * (width - cell_len(cell)) for cell, width in columns)
        return self._gap.join([*padded, cells[-1]]).rstrip()


def print_table(header: Sequence[str], rows: Iterable[Row], gap: str = "  ") -> None:
    """A whole table."""
    Table(header, gap).print(rows)


def print_fields(header: Sequence[str], row: Row) -> None:
    """For people: one result, a line for each of its fields."""
    width = max(map(cell_len, header))
    for name, cell in zip(header, row, strict=True):
        click.echo(f"{name}{' ' * (width - cell_len(name))}  {one_line(cell)}")


def print_rows(rows: Iterable[Row]) -> None:
    """For pipes: a line each, fields separated by tabs."""
    for_pipe = not is_terminal()
    for row in rows:
        click.echo("\t".join(one_line(cell, for_pipe=for_pipe) for cell in row).encode())


def print_answer(form: Form, fields: object, sentence: str, *, pipe: object = None) -> None:
    """What was done. One sentence tells a person; ``pipe``: what goes into a pipe, if anything.

    It is done, also if nobody wants to read about it.
    """
    try:
        match form:
            case Form.JSON:
                print_json(fields)
            case Form.RAW if isinstance(pipe, bytes):
                print_raw(pipe)
            case Form.RAW if pipe is not None:
                click.echo(escape(str(pipe)) if is_terminal() else pipe)
            case Form.TABLE if sentence:
                click.echo(escape(sentence))
            case _:
                pass
    except OutputError as error:
        if not error.is_unwanted:
            raise CommandError(f"it is done, but this command {error.message}") from None


def print_listing(form: Form, fields: object, header: Sequence[str], rows: Sequence[Row]) -> None:
    """A row each; ``fields``: the same and perhaps more, as JSON."""
    match form:
        case Form.JSON:
            print_json(fields)
        case Form.RAW:
            print_rows(rows)
        case Form.TABLE:
            print_table(header, rows)


def print_results(form: Form, fields: object, header: Sequence[str], rows: Sequence[Row]) -> None:
    """As `print_listing`, where there is one result as a rule: that is no table."""
    if form is Form.TABLE and len(rows) == 1:
        print_fields(header, rows[0])
    else:
        print_listing(form, fields, header, rows)


def one_line(value: object, *, for_pipe: bool = False) -> str:
    """A field as a person reads it, on one line."""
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
    """An item as the HTTP API spells it."""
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
    """The two fields that carry bytes in JSON, as the HTTP API spells them."""
    try:
        return {name: data.decode(), f"{name}_encoding": "utf-8"}
    except UnicodeDecodeError:
        encoded = base64.b64encode(data).decode("ascii")
        return {name: encoded, f"{name}_encoding": "base64"}


def printable(data: bytes) -> str:
    """``data`` as a person can read it; nothing in it can steer the terminal."""
    return escape(data.decode(errors="backslashreplace"))
