"""Generates docs/cli.md from `--help`: `make reference`."""

import copy
import sys
from collections.abc import Iterator
from typing import Final

import click

from raftkv.cli.keys.single import get_command
from raftkv.cli.main import main
from raftkv.cli.support.options import CLIENT_PARAMETERS

_WIDTH: Final = 96

_INTRO: Final = """\
# Command line

Every command and its options, as `raftkv COMMAND --help` shows them. This page is generated; after
a change run `make reference`.

## For scripts

| exit code | meaning |
|---|---|
| 0 | success |
| 1 | error, described on standard error |
| 2 | usage error; nothing was sent |
| 3 | the key, lease, lock or member does not exist |
| 4 | a condition failed (`--if-match`, `--create-only`, `--fence`, `txn`), or the lock is held |
| 5 | `apply --dry-run --exit-code` found differences |

- A pipe or file receives the bare result (`-o raw`), such as the exact bytes of a value or a
  revision. A terminal gets tables and messages (`-o table`) with control and bidirectional
  characters escaped. `-o json` produces the same data in both cases.
- Commands use any node in `--endpoint` or `RAFTKV_ENDPOINTS`, and retry until `--timeout` when that
  is safe. Writes carry an idempotency key, so a retry is applied only once. If the outcome of a
  write is unknown, the error says so.
- Without `--timeout`, a command fails at once if all endpoints refuse its first connection. Once
  started, `watch`, `lease keepalive --forever` and `backup follow` outlast any outage.
- Files that root creates in another user's directory get that directory's owner, except in a shared
  one such as `/tmp`. A file that root replaces keeps its owner.
- Keys and values are the bytes that the shell passes. Keys with empty or dot segments are sent as
  base64url, so that proxies cannot normalize them.
- `RAFTKV_TOKEN`, `RAFTKV_TOKEN_FILE`, `RAFTKV_CACERT`, `RAFTKV_CERT`, `RAFTKV_KEY` and
  `RAFTKV_FENCE` set the options of the same names.

## Commands
"""

_CLIENT_NOTE: Final = (
    "Accepts the [options of every client command](#options-of-every-client-command).\n"
)
_OPTIONS_HEADING: Final = "## Options of every client command\n"


def reference() -> str:
    parts = [_INTRO]
    for path, command in _commands(main, "raftkv"):
        is_client = any(each.name == "endpoints" for each in command.params)
        omitted = CLIENT_PARAMETERS if is_client else frozenset()
        parts.append(f"### {path}\n\n```text\n{_help(path, command, omitted)}\n```\n")
        if is_client:
            parts.append(_CLIENT_NOTE)
    parts.append(f"{_OPTIONS_HEADING}\n```text\n{_client_options()}\n```\n")
    return "\n".join(parts)


def _help(path: str, command: click.Command, omitted: frozenset[str]) -> str:
    shown = copy.copy(command)
    shown.params = [each for each in command.params if each.name not in omitted]
    context = click.Context(
        shown,
        info_name=path,
        terminal_width=_WIDTH,
        max_content_width=_WIDTH,
        help_option_names=["-h", "--help"],
    )
    return "\n".join(line.rstrip() for line in shown.get_help(context).rstrip().splitlines())


def _client_options() -> str:
    others = frozenset(each.name or "" for each in get_command.params) - CLIENT_PARAMETERS
    return "Options:\n" + _help("get", get_command, others).partition("Options:\n")[2]


def _commands(command: click.Command, path: str) -> Iterator[tuple[str, click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in sorted(command.list_commands(context)):
            inner = command.get_command(context, name)
            if inner is not None and not inner.hidden:
                yield from _commands(inner, f"{path} {name}")


if __name__ == "__main__":
    sys.stdout.write(reference())
