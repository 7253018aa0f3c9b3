"""Progress bars for long transfers. Only a terminal pays for the slow import of `rich`."""

__lazy_modules__ = ["rich"]

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich import console, progress


@contextmanager
def bar(
    what: str, size_bytes: int | None, *, is_silent: bool = False
) -> Iterator[Callable[[int], None]]:
    """Show a bar if standard error is a terminal; yield a callback that adds to the byte count."""
    if is_silent or not sys.stderr.isatty():
        yield lambda _: None
        return
    columns = (progress.BarColumn(), progress.DownloadColumn(), progress.TransferSpeedColumn())
    stderr = console.Console(stderr=True)
    with progress.Progress(progress.TextColumn(what), *columns, console=stderr) as shown:
        task = shown.add_task(what, total=size_bytes)
        yield lambda count: shown.advance(task, count)


@contextmanager
def key_counter(
    what: str, total: int | None, *, is_silent: bool = False
) -> Iterator[Callable[[int], None]]:
    """Like `bar`, but count keys. The bar is removed at the end."""
    if is_silent or not sys.stderr.isatty():
        yield lambda _: None
        return
    with progress.Progress(
        progress.TextColumn(what),
        progress.BarColumn(),
        progress.MofNCompleteColumn(),
        progress.TextColumn("keys"),
        console=console.Console(stderr=True),
        transient=True,
        redirect_stdout=False,
    ) as shown:
        task = shown.add_task(what, total=total)
        yield lambda count: shown.advance(task, count)
