"""`raftkv ls` and `raftkv search`: list and find keys."""

import re
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

import click

from raftkv.cli.keys.options import READ_OPTIONS
from raftkv.cli.support.errors import AbsentError
from raftkv.cli.support.guesses import wildcard_hint
from raftkv.cli.support.options import bytes_of, client_options, note_unused, with_options
from raftkv.cli.support.printing import (
    Table,
    item_fields,
    json_text,
    print_json,
    print_note,
    print_raw,
    text_fields,
)
from raftkv.cli.support.session import Session
from raftkv.cli.support.streams import OutputFormat
from raftkv.client import Consistency, Page
from raftkv.client.ranges import RangeCalls

_PAGE_SIZE: Final = 1000
# The most that a node allows. Keys alone are so small that a page of 1,000 is mostly overhead.
_KEYS_PAGE_SIZE: Final = 10_000


@click.command("ls")
@click.argument("prefix", default="")
@click.option("--start", default="", help="First key of the range (inclusive).")
@click.option("--end", default="", help="End of the range (exclusive).")
@click.option("--delimiter", default="", help="Group keys into folders at this separator.")
@click.option("--limit", type=click.IntRange(min=1), help="Maximum number of results.")
@click.option("--keys-only", is_flag=True, help="Omit the values.")
@click.option("--count", "--count-only", is_flag=True, help="Print only the number of keys.")
@click.option("--reverse", is_flag=True, help="List in descending order.")
@with_options(READ_OPTIONS)
@client_options
def ls_command(
    session: Session,
    *,
    prefix: str,
    start: str,
    end: str,
    delimiter: str,
    limit: int | None,
    keys_only: bool,
    count: bool,
    reverse: bool,
    consistency: Consistency,
    max_stale: float | None,
    min_revision: int | None,
    revision: int | None,
) -> None:
    """List the keys that start with PREFIX (default: all), at a single revision.

    Piped output has one key or folder per line.
    """
    if count:
        ignored = ("limit", "delimiter", "keys_only", "reverse", "max_stale", "min_revision")
        note_unused("with --count", *ignored)

        async def total(client: RangeCalls) -> int:
            return await client.count(
                bytes_of(prefix),
                start=bytes_of(start),
                end=bytes_of(end),
                revision=revision or 0,
                consistency=consistency,
            )

        found = session.call(RangeCalls, total)
        _print_count(found, session.form)
        if not found:
            _explain_empty(prefix)
        return

    needs_values = not keys_only and session.form is not OutputFormat.RAW

    def fetch(client: RangeCalls, cursor: str | None, page_size: int) -> Awaitable[Page]:
        return client.list(
            bytes_of(prefix),
            start=bytes_of(start),
            end=bytes_of(end),
            limit=page_size,
            cursor=cursor,
            revision=revision or 0,
            min_revision=min_revision or 0,
            delimiter=bytes_of(delimiter),
            is_descending=reverse,
            keys_only=not needs_values,
            consistency=consistency,
            max_stale_seconds=max_stale,
        )

    # Each page prints its folders before its keys, so with folders its size decides the order.
    page_size = _PAGE_SIZE if needs_values or delimiter else _KEYS_PAGE_SIZE
    if not _print_pages(session, fetch, limit, page_size, with_values=not keys_only):
        _explain_empty(prefix)


@click.command("search")
@click.argument("pattern")
@click.option("--prefix", default="", help="Search only the keys with this prefix.")
@click.option("--values", is_flag=True, help="Also search the values.")
@click.option("-i", "--ignore-case", is_flag=True, help="Ignore case.")
@click.option("-F", "--fixed", is_flag=True, help="Treat PATTERN as a substring, never as a glob.")
@click.option("--limit", type=click.IntRange(min=1), help="Maximum number of results.")
@click.option("--keys-only", is_flag=True, help="Omit the values from the output.")
@client_options
def search_command(
    session: Session,
    *,
    pattern: str,
    prefix: str,
    values: bool,
    ignore_case: bool,
    fixed: bool,
    limit: int | None,
    keys_only: bool,
) -> None:
    """Find the keys that contain PATTERN; exit with 3 if there are none.

    A PATTERN with * or ? is a glob that must match the whole key or value. In a glob, * also
    matches /, and [a-z] matches one character. If your token is limited to a prefix, use --prefix.

    \b
        raftkv search timeout
        raftkv search 'services/*/port'
        raftkv search db.example.com --values --prefix config/
    """  # noqa: D301 click needs a literal \b
    is_glob = not fixed and ("*" in pattern or "?" in pattern)
    match = pattern if is_glob else "*" + re.sub(r"[*?\[]", r"[\g<0>]", pattern) + "*"

    def fetch(client: RangeCalls, cursor: str | None, page_size: int) -> Awaitable[Page]:
        return client.list(
            bytes_of(prefix),
            limit=page_size,
            cursor=cursor,
            keys_only=keys_only or session.form is OutputFormat.RAW,
            match=match,
            match_values=values,
            ignore_case=ignore_case,
        )

    if not _print_pages(session, fetch, limit, _PAGE_SIZE, with_values=not keys_only):
        raise AbsentError(f"no key matches {match!r}")


def _print_pages(
    session: Session,
    fetch: Callable[[RangeCalls, str | None, int], Awaitable[Page]],
    limit: int | None,
    page_size: int,
    *,
    with_values: bool,
) -> int:
    """Fetch and print pages of up to ``limit`` results in total, and return their number."""
    total = 0

    async def pages(client: RangeCalls) -> AsyncIterator[Page]:
        nonlocal total
        cursor = None
        while limit is None or total < limit:
            page = await fetch(
                client, cursor, min(page_size, limit - total if limit else page_size)
            )
            yield page
            total += len(page.items) + len(page.prefixes)
            cursor = page.next_cursor
            if cursor is None:
                return

    session.call(
        RangeCalls, lambda client: _PRINTERS[session.form](pages(client), with_values=with_values)
    )
    return total


def _explain_empty(prefix: str) -> None:
    if hint := wildcard_hint(prefix):
        print_note(f"Note: no key starts with {prefix!r}{hint}")


def _print_count(total: int, form: OutputFormat) -> None:
    if form is OutputFormat.JSON:
        print_json({"count": total})
    else:
        click.echo(total)


# Pages are printed as they arrive, so memory use does not grow with the number of keys.


async def _print_names(pages: AsyncIterator[Page], *, with_values: bool) -> None:
    del with_values
    async for page in pages:
        print_raw(b"\n".join([*page.prefixes, *[item.key for item in page.items], b""]))


async def _print_document(pages: AsyncIterator[Page], *, with_values: bool) -> None:
    """Print one JSON document. Prefixes are few, so they are buffered and printed last."""
    prefixes: list[dict[str, str]] = []
    separator = None  # None until the document is opened
    async for page in pages:
        text = ""
        if separator is None:
            text, separator = f'{{"revision": {page.revision}, "items": [', ""
        if items := [item_fields(item, with_value=with_values) for item in page.items]:
            text += separator + json_text(items)[1:-1]  # without the brackets
            separator = ", "
        print_raw(text.encode())
        prefixes += (text_fields("prefix", prefix) for prefix in page.prefixes)
    print_raw(f'], "prefixes": {json_text(prefixes)}}}\n'.encode())


async def _print_table(pages: AsyncIterator[Page], *, with_values: bool) -> None:
    columns = ("key", "revision", "version", "value")[: 4 if with_values else 3]
    table = Table(columns)
    is_complete = True
    async for page in pages:
        rows: list[tuple[object, ...]] = [(prefix, "", "", "") for prefix in page.prefixes]
        rows += [(item.key, item.mod_revision, item.version, item.value) for item in page.items]
        table.print(row[: len(columns)] for row in rows)
        is_complete = page.next_cursor is None
    if not is_complete:
        click.echo("(stopped at --limit)")


_PRINTERS: Final = {
    OutputFormat.RAW: _print_names,
    OutputFormat.JSON: _print_document,
    OutputFormat.TABLE: _print_table,
}
