"""What people of etcdctl, kubectl and redis-cli type first, and what it is called here."""

import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from difflib import get_close_matches
from typing import Final

import click

if sys.version_info >= (3, 12):
    from typing import override
else:
    from typing_extensions import override

_NEGATIVE: Final = re.compile(r"-[0-9]*\.?[0-9]+")

#: By group: other names of its commands.
OTHER_NAMES: Final[Mapping[str, Mapping[str, str]]] = {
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

#: By command and by what it does not know: an option, "" for a word too many or too few. A command
#: of its own stands for one that there is not.
_INSTEAD: Final = {
    "alarm": "`raftkv status` says how each node is",
    "api-resources": "`raftkv --help` lists the commands",
    "apply": "`raftkv txn FILE` does what a file says, all or nothing",
    "auth": "`etcdctl` makes users and roles; for tokens see `raftkv node --help`",
    "check": "`raftkv bench` measures a cluster",
    "cluster-info": "`raftkv status` shows each node, `raftkv members list` the members",
    "config": "which cluster is asked is said by --endpoint or RAFTKV_ENDPOINTS",
    "cp": "`raftkv get KEY > FILE` and `raftkv put KEY < FILE` copy a value",
    "create": "`raftkv put KEY VALUE --create-only` stores a key that is new",
    "dbsize": "`raftkv ls --count` counts keys",
    "defrag": "nodes use freed space again by themselves",
    "describe": "`raftkv get KEY --details` shows all of a key",
    "drain": "`raftkv transfer` takes the lead from a node; `kubectl drain` empties a machine",
    "dump": "`raftkv ls PREFIX -o json` prints keys and values, `raftkv backup FILE` all data",
    "edit": "`raftkv get KEY > FILE`, then `raftkv put KEY --if-match REVISION < FILE`",
    "elect": "`raftkv lock NAME -- COMMAND` runs a command on one machine at a time",
    "endpoint": "`raftkv status` shows how each endpoint is",
    "exec": "on Kubernetes: `kubectl exec POD -- raftkv COMMAND`",
    "exists": "`raftkv get KEY` exits with 3 if there is no such key",
    "expire": "`raftkv put KEY VALUE --ttl 30s` stores a key that vanishes",
    "explain": "`raftkv COMMAND --help` explains a command",
    "export": "`raftkv ls PREFIX -o json` prints keys and values, `raftkv backup FILE` all data",
    "health": "`raftkv status` shows how each node is",
    "import": "`raftkv txn FILE` does what a file says, `raftkv restore` reads a backup",
    "info": "`raftkv status` shows how each node is",
    "join": "`raftkv members add` adds a node that runs",
    "keys": "`raftkv ls` lists keys",
    "kv": "leave `kv` out: `raftkv get KEY`, `raftkv put KEY VALUE`",
    "leader": "`raftkv status` names the leader, `raftkv transfer` changes it",
    "leave": "`raftkv members remove` takes a node out of the cluster",
    "login": "who you are is said by --token or --token-file",
    "logs": "a node logs to its standard error; on Kubernetes: `kubectl logs POD`",
    "metrics": "`raftkv top` shows the most important, and each node serves them at /metrics",
    "mget": "`raftkv ls PREFIX -o json` prints keys with their values",
    "monitor": "`raftkv watch --prefix ''` prints each change",
    "mv": "`raftkv txn` puts one key and deletes another at once",
    "nodes": "`raftkv members list` shows the nodes",
    "options": "`raftkv COMMAND --help` lists the options of a command",
    "patch": "`raftkv put KEY VALUE --if-match REVISION` changes what nobody else has changed",
    "ping": "`raftkv status` asks each node",
    "port-forward": "`kubectl port-forward service/NAME 7400:7400` does that",
    "remove": "`raftkv del KEY` removes a key, `raftkv members remove` a node",
    "rename": "`raftkv txn` puts one key and deletes another at once",
    "role": "`etcdctl` makes users and roles; for tokens see `raftkv node --help`",
    "rollback": "`raftkv get KEY --revision N` reads an earlier value",
    "rollout": "`kubectl rollout restart statefulset/NAME` restarts the nodes one by one",
    "scale": "`kubectl scale rkv/NAME --replicas=5` changes how many nodes there are",
    "scan": "`raftkv ls PREFIX` lists keys",
    "stats": "`raftkv status` shows how each node is",
    "ttl": "`raftkv get KEY --details` shows when a key vanishes",
    "user": "`etcdctl` makes users and roles; for tokens see `raftkv node --help`",
    "wait": "`raftkv watch KEY --count 1` waits for a change",
    "get": "`raftkv get` reads one KEY; `raftkv ls [PREFIX]` lists several",
    "get --prefix": "`raftkv ls PREFIX` lists keys, with -o json their values too",
    "get --from-key": "`raftkv ls --start KEY` lists keys from one on",
    "get --keys-only": "`raftkv ls PREFIX` lists keys",
    "get --limit": "`raftkv ls PREFIX --limit N` lists keys",
    "get --count-only": "`raftkv ls PREFIX --count` counts keys",
    "get --print-value-only": "into a pipe goes the value alone, as with -o raw",
    "get --order": "`raftkv ls --reverse` begins with the last key",
    "get --sort-by": "`raftkv ls` sorts by key",
    "get --watch": "`raftkv watch KEY` prints each change",
    "get -w": "`raftkv watch KEY` prints each change; for JSON give -o json",
    "del --from-key": "`raftkv del --prefix PREFIX` deletes keys; list them first with `raftkv ls`",
    "del -f": "`raftkv txn FILE` does what a file says, all or nothing",
    "show --keys": "the keys are shown without it",
    "snapshot": "`raftkv backup FILE` writes a backup, and `raftkv restore` reads it",
    "top": "`raftkv top` shows all members",
    "txn --interactive": "on a terminal, `raftkv txn` asks for the transaction",
    "txn -i": "on a terminal, `raftkv txn` asks for the transaction",
    "watch --rev": "`raftkv watch KEY --from REVISION` begins behind a revision",
    "-A": "there are no namespaces: `raftkv ls` lists all keys",
    "-l": "there are no labels: `raftkv ls PREFIX` lists the keys with a prefix",
    "-n": "there are no namespaces: begin keys with a prefix, such as app/KEY",
    "--namespace": "there are no namespaces: begin keys with a prefix, such as app/KEY",
    "-w": "the form of the output is -o json, -o raw or -o table",
    "--write-out": "the form of the output is -o json, -o raw or -o table",
    "--rev": "an earlier state is --revision",
    "--user": "who you are is said by --token or --token-file",
}


class Forgiving(click.Group):
    """Knows its commands by other names too, and names one for what it does not know."""

    @override
    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Called by click."""
        given, *rest = args
        name = OTHER_NAMES.get(self.name or "", {}).get(given, given)
        if self.get_command(ctx, name) is None and not given.startswith("-"):
            close = get_close_matches(given, self.list_commands(ctx), n=1)
            hint = _INSTEAD.get(given) or (f"did you mean {close[0]!r}?" if close else None)
            ctx.fail(f"No such command {given!r}.{_sentence(hint)}")
        return super().resolve_command(ctx, [name, *rest])


class ValueCommand(click.Command):
    """Takes a negative number for a value, which click alone takes for an option."""

    @override
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Called by click."""
        if any(map(_NEGATIVE.fullmatch, args)):
            # Options that there are not are found with other numbers in their place.
            harmless = ["0" if _NEGATIVE.fullmatch(arg) else arg for arg in args]
            self.make_parser(ctx).parse_args(harmless)
            ctx.ignore_unknown_options = True
        return super().parse_args(ctx, args)


@contextmanager
def hints() -> Iterator[None]:
    """Add to an error of usage what to try instead, if that is known."""
    try:
        yield
    except click.UsageError as error:
        hint = _instead_of(error)
        if hint is None:
            raise
        raise click.UsageError(f"{error.format_message()}{_sentence(hint)}", error.ctx) from None


def instead_of_key(key: str) -> str:
    """What to add where there is no such key."""
    is_of_kubectl = key in ("nodes", "members", "pods")
    return _sentence("`raftkv members list` shows the nodes" if is_of_kubectl else None)


def _instead_of(error: click.UsageError) -> str | None:
    command = "" if error.ctx is None else error.ctx.info_name or ""
    if "'yaml'" in error.message:
        return "JSON is YAML too: -o json"
    if not isinstance(error, click.NoSuchOption):
        is_a_word = isinstance(error, click.MissingParameter) or "extra argument" in error.message
        return _INSTEAD.get(command) if is_a_word else None
    option = error.option_name
    if error.ctx is not None and error.ctx.parent is None:
        return "options go behind the command: `raftkv get KEY --endpoint URL`"
    hint = _INSTEAD.get(f"{command} {option}") or _INSTEAD.get(option)
    if hint is None and command in ("put", "append") and not error.possibilities:
        return f"a value that begins with - goes behind --: `raftkv {command} KEY -- -VALUE`"
    return hint


def _sentence(hint: str | None) -> str:
    return "" if hint is None else f"\n{hint[0].upper()}{hint[1:]}{'' if hint[-1] == '?' else '.'}"
