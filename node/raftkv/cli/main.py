"""The top-level `raftkv` command, which loads its subcommands lazily.

Exit codes: 0 success, 1 error, 2 usage error, 3 not found, 4 condition failed, 5 drift.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Final, override

import click

from raftkv import __version__
from raftkv.cli.support.escaping import escape
from raftkv.cli.support.guesses import ALIASES, Forgiving, hints

# \b stops click from rewrapping the next paragraph.
_HELP: Final = """RaftKV: a replicated key-value store.

Start a cluster on this machine, then write and read a key:

\b
    raftkv local
    raftkv put greeting hello
    raftkv get greeting

Commands that connect to a cluster can use any of its nodes. Specify nodes with --endpoint or
RAFTKV_ENDPOINTS, or else the file /var/run/raftkv/endpoints. The default is the `raftkv local`
cluster: 127.0.0.1, ports 7400, 7410 and 7420.
"""


# The location of each command, in the order of --help. Modules are imported on demand so that
# `raftkv get` does not pay for importing the server.
_SECTIONS: Final = {
    "Start": {
        "local": "start.local:local_command",
        "node": "start.node:node_command",
        "certs": "start.certs:certs_command",
        "demo": "start.demo:demo_command",
    },
    "Keys": {
        "put": "keys.single:put_command",
        "get": "keys.single:get_command",
        "del": "keys.single:del_command",
        "append": "keys.single:append_command",
        "incr": "keys.single:incr_command",
        "ls": "keys.ls:ls_command",
        "search": "keys.ls:search_command",
        "history": "keys.history:history_command",
        "undelete": "keys.history:undelete_command",
        "watch": "keys.watch:watch_command",
        "txn": "keys.txn:txn_command",
    },
    "Coordination": {
        "lease": "coordination.leases:lease_group",
        "lock": "coordination.locks:lock_group",
    },
    "Cluster": {
        "status": "cluster.status:status_command",
        "top": "cluster.top:top_command",
        "members": "cluster.members:members_group",
        "transfer": "cluster.members:transfer_command",
        "upgrade": "cluster.upgrade:upgrade_group",
        "alarm": "cluster.alarms:alarm_group",
    },
    "Data": {
        "export": "data.interchange:export_command",
        "import": "data.interchange:import_command",
        "apply": "data.apply:apply_command",
        "backup": "data.backup:backup_command",
        "backup run": "data.backup_run:backup_run_command",
        "backup follow": "data.backup_run:backup_follow_command",
        "backups": "data.backups:backups_command",
        "keygen": "data.encryption:keygen_command",
        "restore": "data.restore:restore_command",
        "restore run": "data.restore_run:restore_run_command",
        "new-cluster": "data.new_cluster:new_cluster_command",
        "to-etcd": "data.to_etcd:to_etcd_command",
        "snapshot": "data.maintenance:snapshot_command",
        "compact": "data.maintenance:compact_command",
        "defrag": "data.maintenance:defrag_command",
        "wal": "data.wal:wal_group",
    },
    "More": {
        "bench": "more.bench:bench_command",
        "completion": "more.completion:completion_command",
    },
}
_LOCATIONS: Final = {
    name: location for names in _SECTIONS.values() for name, location in names.items()
}


def load_command(name: str) -> click.Command | None:
    """Import the command with this name or alias, if there is one."""
    if (location := _LOCATIONS.get(ALIASES["main"].get(name, name))) is None:
        return None
    module, _, attribute = location.partition(":")
    command = getattr(import_module(f"raftkv.cli.{module}"), attribute)
    assert isinstance(command, click.Command)
    return command


@contextmanager
def _escaped_errors() -> Iterator[None]:
    """Escape the error of any command: it may quote a server, a file name or an argument."""
    try:
        yield
    except click.ClickException as error:
        error.message = escape(error.message)  # type: ignore[misc]  # click declares it final
        raise


class _EscapingFormatter(logging.Formatter):
    @override
    def format(self, record: logging.LogRecord) -> str:
        return escape(super().format(record))


class SectionedGroup(Forgiving):
    """Command group whose help is divided into sections."""

    @override
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        match args:
            case ["version", *_]:
                args = ["--version"]
            case ["help", *command]:
                args = [*command, "--help"]
            case _:
                pass
        match args:
            case ["backup" | "restore", "run", *tail] | ["backup", "follow", *tail]:
                args = [" ".join(args[:2]), *tail]
            case _:
                pass
        with _escaped_errors(), hints():
            return super().parse_args(ctx, args)

    @override
    def invoke(self, ctx: click.Context) -> object:
        with _escaped_errors(), hints():
            return super().invoke(ctx)

    @override
    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(_LOCATIONS)

    @override
    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return load_command(cmd_name)

    @override
    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        width = max(map(len, _LOCATIONS))
        for title, names in _SECTIONS.items():
            rows = []
            for name in names:
                command = self.get_command(ctx, name)
                assert command is not None
                rows.append((name.ljust(width), command.get_short_help_str(limit=200)))
            with formatter.section(title):
                formatter.write_dl(rows)


@click.group(
    cls=SectionedGroup,
    help=_HELP,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 96},
)
@click.version_option(__version__, prog_name="raftkv")
def main() -> None:
    # Client commands do not configure logging, so the library's warnings go to this handler.
    if logging.lastResort is not None:
        logging.lastResort.setFormatter(_EscapingFormatter())
