"""Progress bars for long transfers."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from rich.console import Console
from rich.progress import (
    BarColumn,
    DownloadColumn,
    MofNCompleteColumn,
    Progress,
    TextColumn,
    TransferSpeedColumn,
)


@contextmanager
def bar(
    what: str, size_bytes: int | None, *, is_silent: bool = False
) -> Iterator[Callable[[int], None]]:
    """Show a bar if standard error is a terminal; yield a callback that adds to the byte count."""
    columns = (TextColumn(what), BarColumn(), DownloadColumn(), TransferSpeedColumn())
    is_silent = is_silent or not sys.stderr.isatty()
    with Progress(*columns, console=Console(stderr=True), disable=is_silent) as progress:
        task = progress.add_task(what, total=size_bytes)
        yield lambda count: progress.advance(task, count)


@contextmanager
def key_counter(
    what: str, total: int | None, *, is_silent: bool = False
) -> Iterator[Callable[[int], None]]:
    """Like `bar`, but count keys. The bar is removed at the end."""
    columns = (TextColumn(what), BarColumn(), MofNCompleteColumn(), TextColumn("keys"))
    with Progress(
        *columns,
        console=Console(stderr=True),
        disable=is_silent or not sys.stderr.isatty(),
        transient=True,
        redirect_stdout=False,
    ) as progress:
        task = progress.add_task(what, total=total)
        yield lambda count: progress.advance(task, count)
