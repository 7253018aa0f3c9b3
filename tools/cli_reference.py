"""Generates docs/cli.md from `--help`: `make reference`."""

import copy
import sys
from collections import Counter
from collections.abc import Container, Iterable, Iterator
from typing import Final

import click

from raftkv.cli.keys.single import get_command
from raftkv.cli.main import main
from raftkv.cli.support.options import CLIENT_PARAMETERS

_WIDTH: Final = 96
# An option of this many commands is described once.
_SHARED_BY: Final = 3

# An option's names and description, or None for an argument or a hidden option.
type _Record = tuple[str, str] | None

_INTRO: Final = """\
# Command line

`make reference` generates this page from `raftkv COMMAND --help`. Every command accepts `-h` and
`--help`. Where a command's usage has `[CLIENT OPTIONS]`, it also accepts the
[options of every client command](#options-of-every-client-command).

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
- Keys and values are the bytes that the shell passes, even through a proxy that normalizes paths.
"""


def reference() -> str:
    commands = dict(_commands(main, "raftkv"))
    shared = _shared_options(commands.values())
    of_clients = [each for each in get_command.params if each.name in CLIENT_PARAMETERS]
    parts = [
        _INTRO,
        "## Shared options\n\nEach command below names those that it accepts.\n",
        _options(shared.values()),
        "## Commands\n",
        *(_section(path, command, shared) for path, command in commands.items()),
        "## Options of every client command\n",
        _options([*of_clients, click.Option(["-h", "--help"], is_flag=True, help="Show help.")]),
    ]
    return "\n".join(parts)


def _shared_options(commands: Iterable[click.Command]) -> dict[_Record, click.Parameter]:
    """Return the options that several commands describe in the same words."""
    options = [each for command in commands for each in _own_parameters(command)]
    counts = Counter(map(_record, options))
    return {
        record: each
        for each in sorted(options, key=lambda each: each.opts)
        if (record := _record(each)) and counts[record] >= _SHARED_BY
    }


def _record(parameter: click.Parameter) -> _Record:
    is_option = isinstance(parameter, click.Option)
    return parameter.get_help_record(click.Context(main)) if is_option else None


def _own_parameters(command: click.Command) -> list[click.Parameter]:
    is_client = any(each.name == "endpoints" for each in command.params)
    return [each for each in command.params if not (is_client and each.name in CLIENT_PARAMETERS)]


def _section(path: str, command: click.Command, shared: Container[_Record]) -> str:
    own, shown = _own_parameters(command), copy.copy(command)
    shown.params = [each for each in own if _record(each) not in shared]
    if own != command.params:
        shown.options_metavar = "[OPTIONS] [CLIENT OPTIONS]"
    text = _help(path, shown).partition("\n\nCommands:\n")[0]  # their own sections follow
    flags = [f"`{flag}`" for each in own if _record(each) in shared for flag in each.opts]
    note = f"\n[Shared options](#shared-options): {', '.join(flags)}.\n" if flags else ""
    return f"### {path}\n\n```text\n{text}\n```\n{note}"


def _options(options: Iterable[click.Parameter]) -> str:
    text = _help("", click.Command(None, params=list(options))).partition("\n\n")[2]
    return f"```text\n{text}\n```\n"


def _help(path: str, command: click.Command) -> str:
    context = click.Context(
        command,
        info_name=path,
        terminal_width=_WIDTH,
        max_content_width=_WIDTH,
        help_option_names=[],
    )
    return "\n".join(line.rstrip() for line in command.get_help(context).rstrip().splitlines())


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
