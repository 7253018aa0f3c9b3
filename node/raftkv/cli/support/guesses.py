"""Aliases and hints for lines that users guess, or know from etcdctl, kubectl and redis-cli."""

import difflib
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final, override

import click

_NEGATIVE: Final = re.compile(r"-[0-9]*\.?[0-9]+")

#: Command aliases, by group.
ALIASES: Final[Mapping[str, Mapping[str, str]]] = {
    "main": {
        "compaction": "compact",
        "delete": "del",
        "list": "ls",
        "member": "members",
        "move-leader": "transfer",
        "rm": "del",
        "set": "put",
    },
    "lease": {"keep-alive": "keepalive", "timetolive": "show"},
}

# Options that say what a command acts on, so that repeating one reads as "both".
_SUBJECTS: Final = frozenset({"--prefix", "--to", "--from", "--fence", "--if-match", "--lease"})
_STRAY_HELP: Final = (
    "-h asks for help, so the command was not run.\nUse --help for that, --endpoint for the address"
    " of a node, and -- before an argument that starts with a dash."
)

# Keyed by an unknown command, an unknown option, "COMMAND OPTION", or a known command that was
# given the wrong number of arguments.
_HINTS: Final = {
    "auth": "manage users and roles with `etcdctl`; for tokens, see `raftkv node --help`",
    "create": "`raftkv put KEY VALUE --create-only` creates a key",
    "describe": "`raftkv get KEY --details` shows a key's metadata",
    "endpoint": "`raftkv status` shows the state of each node",
    "health": "`raftkv status` shows the state of each node",
    "keys": "`raftkv ls PREFIX` and `raftkv search PATTERN` list keys",
    "kv": "omit `kv`: `raftkv get KEY`, `raftkv put KEY VALUE`",
    "remove": "`raftkv del KEY` deletes a key",
    "role": "manage users and roles with `etcdctl`; for tokens, see `raftkv node --help`",
    "ttl": "`raftkv get KEY --details` shows when a key expires",
    "user": "manage users and roles with `etcdctl`; for tokens, see `raftkv node --help`",
    "get": "`raftkv get` reads one KEY; `raftkv ls [PREFIX]` lists several",
    "get --prefix": "`raftkv ls PREFIX` lists keys; add -o json to include the values",
    "get --from-key": "`raftkv ls --start KEY` lists keys starting at KEY",
    "get --keys-only": "`raftkv ls PREFIX` lists keys",
    "get --limit": "`raftkv ls PREFIX --limit N` lists keys",
    "get --count-only": "`raftkv ls PREFIX --count` counts keys",
    "get --print-value-only": "-o raw prints only the value, and is the default in a pipe",
    "get --watch": "`raftkv watch KEY` prints each change",
    "del --from-key": "`raftkv del --prefix PREFIX` deletes keys; list them first with `raftkv ls`",
    "defrag --cluster": "list every member in --endpoint, separated by commas",
    "backup --from": "`raftkv backups URL` lists backups, and `raftkv restore URL` restores one",
    "backup --to": "`raftkv backup run --to URL` writes there, and `raftkv backups URL` lists",
    "run": "`raftkv lock NAME COMMAND` runs a command; `raftkv lock --help` lists the subcommands",
    "run -n": "--wait 0 exits with 4 if the lock is held",
    "run -w": "--wait TIME limits the wait for the lock",
    "show --keys": "the keys are always shown",
    "snapshot": "`raftkv backup FILE` writes a backup, and `raftkv restore` reads it",
    "txn --interactive": "on a terminal, `raftkv txn` prompts for the transaction",
    "txn -i": "on a terminal, `raftkv txn` prompts for the transaction",
    "watch --rev": "`raftkv watch KEY --from REVISION` starts after a revision",
    "-n": "there are no namespaces: use a key prefix, such as app/KEY",
    "-w": "choose the output format with -o json, -o raw or -o table",
    "--write-out": "choose the output format with -o json, -o raw or -o table",
    "--user": "authenticate with --token or --token-file",
}


class Forgiving(click.Group):
    """Command group that accepts aliases and suggests a replacement for unknown commands."""

    @override
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args[:1] == ["-h"] and len(args) > 2 and self.get_command(ctx, args[1]) is None:
            ctx.fail(_STRAY_HELP)
        return super().parse_args(ctx, args)

    @override
    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        given, *arguments = args
        name = ALIASES.get(self.name or "", {}).get(given, given)
        command = self.get_command(ctx, name)
        if command is None and not given.startswith("-"):
            close = difflib.get_close_matches(given, self.list_commands(ctx), n=1)
            known = _HINTS.get(given) if ctx.parent is None else None
            hint = known or (f"did you mean {close[0]!r}?" if close else None)
            ctx.fail(f"No such command {given!r}.{format_hint(hint)}")
        if command is not None and not (isinstance(command, click.Group) or ctx.resilient_parsing):
            _check_options(click.Context(command, ctx, name), arguments)
        return super().resolve_command(ctx, [name, *arguments])


def _check_options(ctx: click.Context, args: list[str]) -> None:
    """Catch the options that would make a command succeed without doing what its line says."""
    ctx.ignore_unknown_options = True
    try:
        values, extra, order = ctx.command.make_parser(ctx).parse_args(list(args))
    except click.UsageError:
        return  # the command reports it
    arguments = [values.get(each.name or "") for each in order if isinstance(each, click.Argument)]
    has_arguments = extra or any(each and isinstance(each, str | tuple) for each in arguments)
    if ctx.command.get_help_option(ctx) in order and "--help" not in args and has_arguments:
        ctx.fail(_STRAY_HELP)
    for option in dict.fromkeys(order):
        if option.opts[0] in _SUBJECTS and order.count(option) > 1:
            ctx.fail(f"{option.opts[0]} can be given only once.")


def resembled(word: str, commands: Iterable[str]) -> str | None:
    """Return the command that ``word`` is, or that it probably misspells."""
    word = word.lower()
    candidates = [each for each in commands if each[:1] == word[:1]]
    shuffled = [each for each in candidates if sorted(each) == sorted(word)]
    close = difflib.get_close_matches(word, candidates, n=1, cutoff=0.82)
    return next(iter(close or shuffled), None)


class ValueCommand(click.Command):
    """Command that parses negative numbers as arguments rather than options."""

    @override
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if any(map(_NEGATIVE.fullmatch, args)):
            # First check for unknown options, with the negative numbers masked.
            masked = ["0" if _NEGATIVE.fullmatch(arg) else arg for arg in args]
            self.make_parser(ctx).parse_args(masked)
            ctx.ignore_unknown_options = True
        return super().parse_args(ctx, args)


@contextmanager
def hints() -> Iterator[None]:
    """Append a hint to usage errors for which one is known."""
    try:
        yield
    except click.UsageError as error:
        hint = _hint_for(error)
        if hint is None:
            raise
        raise click.UsageError(f"{error.format_message()}{format_hint(hint)}", error.ctx) from None


def wildcard_hint(text: str) -> str:
    """Return a hint to append when a key or prefix that looks like a glob matched nothing."""
    if "*" not in text and "?" not in text:
        return ""
    return f". Wildcards are not expanded here; try `raftkv search {shlex.quote(text)}`."


def _hint_for(error: click.UsageError) -> str | None:
    command = "" if error.ctx is None else error.ctx.info_name or ""
    if "'yaml'" in error.message:
        return "use -o json, which is also valid YAML"
    if not isinstance(error, click.NoSuchOption):
        is_about_arguments = (
            isinstance(error, click.MissingParameter) or "extra argument" in error.message
        )
        return _HINTS.get(command) if is_about_arguments else None
    option = error.option_name
    if error.ctx is not None and error.ctx.parent is None:
        return "put options after the command: `raftkv get KEY --endpoint URL`"
    hint = _HINTS.get(f"{command} {option}") or _HINTS.get(option)
    if hint is None and command in ("put", "append") and not error.possibilities:
        return f"put -- before a value that starts with a dash: `raftkv {command} KEY -- -VALUE`"
    return hint


def format_hint(hint: str | None) -> str:
    return "" if hint is None else f"\n{hint[0].upper()}{hint[1:]}{'' if hint[-1] == '?' else '.'}"
