"""The options that several commands on keys share."""

from typing import Final

import click

from raftkv.cli.support.options import Decorator, fence_option
from raftkv.cli.support.quantity_types import duration

# Marks a --prefix without a value. Command-line arguments cannot contain NUL.
_USE_KEY: Final = "\0"

WRITE_OPTIONS: Final[tuple[Decorator, ...]] = (
    click.option(
        "--idempotency-key",
        metavar="KEY",
        help="Apply the write only once, even if the command is repeated with this key and the"
        " same arguments within 10 minutes.  [default: a new key each time]",
    ),
    fence_option,
)

READ_OPTIONS: Final[tuple[Decorator, ...]] = (
    click.option(
        "--revision",
        "--rev",
        type=click.IntRange(min=1),
        metavar="REVISION",
        help="Read at this revision.  [default: the latest]",
    ),
    click.option(
        "--min-revision",
        type=click.IntRange(min=1),
        metavar="REVISION",
        help="Wait until the node has applied this revision.",
    ),
    click.option(
        "--max-stale",
        type=duration(),
        help="Maximum staleness for --consistency bounded, such as 5s.",
    ),
    click.option(
        "--consistency",
        type=click.Choice(["linearizable", "bounded", "local"]),
        default="linearizable",
        show_default=True,
        help="linearizable: never stale. bounded: no older than --max-stale. local: the node's"
        " own copy, without contacting other nodes.",
    ),
)


def prefix_option(text: str) -> Decorator:
    """Accept ``--prefix PREFIX``, and etcdctl's ``KEY --prefix``."""
    return click.option("--prefix", is_flag=False, flag_value=_USE_KEY, help=text)


def key_or_prefix(key: str | None, prefix: str | None) -> tuple[str | None, str | None]:
    """Treat KEY as the prefix if `--prefix` was given without a value."""
    if prefix != _USE_KEY:
        return key, prefix
    if key is None:
        raise click.UsageError("specify a prefix, such as --prefix users/")
    return None, key
