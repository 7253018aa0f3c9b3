"""Words that read as a subcommand where a command expects the name of a file to create."""

import os
from collections.abc import Mapping
from typing import Final

import click

from raftkv.cli.support.guesses import format_hint, resembled
from raftkv.cli.support.printing import print_note

# These ask for something else than the command does, and are refused with a hint.
_REFUSED: Final[Mapping[str, Mapping[str, str]]] = {
    "backup": {
        **dict.fromkeys(
            ("list", "ls", "show", "status", "info"),
            "`raftkv backups URL` lists the backups in a folder or bucket",
        ),
        **dict.fromkeys(
            ("verify", "check", "validate"),
            "`raftkv backup run --to URL` takes a backup and verifies it. To check an existing one,"
            " restore it into a scratch directory with `raftkv restore FILE`",
        ),
        **dict.fromkeys(
            ("prune", "delete", "remove", "rm"),
            "`raftkv backup DIR --keep N` takes a backup and deletes old ones",
        ),
        "run": "options go after the subcommand, as in `raftkv backup run --to URL`",
        "follow": "options go after the subcommand, as in `raftkv backup follow --to URL`",
        "restore": "`raftkv restore FILE` creates a cluster from a backup",
        "help": "`raftkv backup --help` shows the help",
    },
    "certs": {
        **dict.fromkeys(
            ("list", "ls", "show", "status", "info", "verify", "check"),
            "`openssl x509 -text -in DIR/ca.crt` shows a CA",
        ),
        **dict.fromkeys(("extend", "add"), "`raftkv certs --extend DIR HOST` adds a host"),
        **dict.fromkeys(("renew", "rotate"), "nodes renew their certificates automatically"),
        "help": "`raftkv certs --help` shows the help",
    },
}
# A script may rely on these as names, so they only get a warning, as misspellings do.
_DOUBTFUL: Final[Mapping[str, Mapping[str, str]]] = {
    "backup": dict.fromkeys(
        ("create", "save", "start", "now", "take"), "the usage is `raftkv backup FILE`"
    ),
    "certs": dict.fromkeys(
        ("create", "generate", "init", "new"), "the usage is `raftkv certs DIR HOST...`"
    ),
}


def check_new_name(ctx: click.Context, _argument: object, name: str) -> str:
    """Refuse or report such a word. A callback for the argument."""
    command = ctx.command.name or ""
    hints = {**_REFUSED[command], **_DOUBTFUL[command]}
    if ctx.resilient_parsing or not name.isalpha() or (word := resembled(name, hints)) is None:
        return name
    hint = format_hint(hints[word])
    if name.lower() in _REFUSED[command] and not os.path.isdir(name):  # noqa: PTH112 - never raises
        ctx.fail(f"No such subcommand {name!r}. To use it as a name, write ./{name}.{hint}")
    print_note(f"Warning: {name!r} is taken as the name ./{name}, and not as a subcommand.{hint}")
    return name
