"""`raftkv node`: run one node in the foreground.

A setting comes from its flag, its environment variable, the configuration file or its default, in
that order. `raftkv.server.config.settings` validates the result.
"""

import os
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import fields
from pathlib import Path
from typing import Any, Final, TypeVar

import click
from click.core import ParameterSource
from typing_extensions import override

from raftkv.cli.support.quantity_types import Quantity
from raftkv.ownership import note_foreign_data
from raftkv.server.api.settings import TXN_OPS_DEFAULT
from raftkv.server.auth.audit import AUDIT_LEVELS
from raftkv.server.config.file import (
    FILE_BYTES_MAX,
    ConfigError,
    Value,
    parse_config,
    write_config,
)
from raftkv.server.config.settings import (
    ALIASES,
    DRAIN_SECONDS_DEFAULT,
    ELECTION_MS_DEFAULT,
    FINALIZE_AFTER_DEFAULT,
    HEARTBEAT_MS_DEFAULT,
    QUANTITIES,
    SNAPSHOT_BYTES_MIN_DEFAULT,
    Flags,
    ServerSettings,
    SettingsError,
    resolve,
)
from raftkv.server.process.exit_reason import ExitReason, report_exit
from raftkv.server.process.lifecycle import StartError, run
from raftkv.server.process.logs import FORMATS, LEVELS
from raftkv.text_files import decode_text

# The key in `click.Context.meta` for the location of each configuration entry.
_LINES: Final = "raftkv.config.lines"

# click treats an empty variable as unset, which for these settings would silently disable security.
_SECURITY_SETTINGS: Final = (
    "config", "admin_addr", "tls_cert", "tls_key", "tls_ca", "peer_tls_cert", "peer_tls_key",
    "peer_tls_ca", "authority", "auth_token_file", "access_file",
)  # fmt: skip

F = TypeVar("F", bound=Callable[..., None])

_EPILOG: Final = """\b
A local cluster, with one command in each of three terminals:
    raftkv node --id n1 --addr 127.0.0.1:7400 --data n1 --peers $PEERS
    raftkv node --id n2 --addr 127.0.0.1:7410 --data n2 --peers $PEERS
    raftkv node --id n3 --addr 127.0.0.1:7420 --data n3 --peers $PEERS
with PEERS=n1=127.0.0.1:7401,n2=127.0.0.1:7411,n3=127.0.0.1:7421

Each flag can also be set as an environment variable (RAFTKV_ADDR for --addr) or in the --config
file (addr = "127.0.0.1:7400"). Flags override variables, which override the file. --print-config
shows the effective settings and their sources.

Certificate and token files are reloaded when they change.
"""


def _flag(name: str, **attributes: Any) -> Callable[[F], F]:  # noqa: ANN401 - click's own types
    """Declare an option with its environment variable, and with its alias if it has one."""
    preferred = name.removeprefix("--").replace("-", "_")
    field = ALIASES.get(preferred, preferred)
    flags = [f"--{each.replace('_', '-')}" for each in dict.fromkeys((preferred, field))]
    if field in QUANTITIES:
        attributes["type"] = Quantity("SIZE" if "bytes" in field else "TIME", QUANTITIES[field])
    return click.option(*flags, field, envvar=_variables(field), **attributes)


def _variables(field: str) -> list[str]:
    aliases = [alias for alias, target in ALIASES.items() if target == field]
    return [f"RAFTKV_{name.upper()}" for name in (*aliases, field)]


def _file_flag(name: str, help_text: str) -> Callable[[F], F]:
    return _flag(name, metavar="FILE", type=click.Path(path_type=Path), help=help_text)


def _read_config(ctx: click.Context, _: click.Parameter, path: Path | None) -> Path | None:
    """Install the file's entries as click's defaults, which flags and variables override."""
    if path is None:
        return None
    try:
        data = path.read_bytes()[: FILE_BYTES_MAX + 1]
        if len(data) > FILE_BYTES_MAX:
            raise ConfigError(f"larger than {FILE_BYTES_MAX} bytes")
        entries = parse_config(decode_text(data))
    except OSError as error:
        raise click.UsageError(f"--config {path}: {error.strerror or error}") from None
    except ValueError as error:
        raise click.UsageError(f"{path}: {error}") from None
    ctx.default_map = {name: entry.value for name, entry in entries.items()}
    ctx.meta[_LINES] = {name: f"{path}:{entry.line}" for name, entry in entries.items()}
    return path


def _origin(ctx: click.Context, name: str) -> str:
    """Return the source of a setting's value."""
    match ctx.get_parameter_source(name):
        case ParameterSource.COMMANDLINE:
            return "flag"
        case ParameterSource.ENVIRONMENT:
            return next(filter(os.environ.get, _variables(name)))
        case ParameterSource.DEFAULT_MAP:
            return str(ctx.meta[_LINES][name])
        case _:
            return "default"


def _effective(
    ctx: click.Context, flags: Flags, settings: ServerSettings
) -> dict[str, tuple[Value | None, str]]:
    """Return the effective value and the source of each setting."""
    derived: dict[str, Value] = {
        "id": settings.name,
        "peer_addr": str(settings.peer_addr),
        "advertise_peer": str(settings.advertise_peer),
        "advertise_client": settings.advertise_client,
    }
    effective: dict[str, tuple[Value | None, str]] = {}
    for each in fields(flags):
        value = derived.get(each.name, getattr(flags, each.name))
        shown = str(value) if isinstance(value, Path) else value
        effective[each.name] = (shown, _origin(ctx, each.name))
    return effective


@contextmanager
def _reporting_exit() -> Iterator[None]:
    """Leave the reason for a failure where the operator finds it."""
    try:
        yield
    except click.UsageError as error:
        report_exit(ExitReason.INVALID_SETTINGS, error.format_message())
        raise
    except StartError as error:
        report_exit(error.reason, str(error))
        raise click.ClickException(str(error)) from None
    except click.exceptions.Exit:  # after --help
        raise
    except Exception as error:
        report_exit(ExitReason.NODE_FAILED, f"internal error: {error!r}")
        raise


class _NodeCommand(click.Command):
    @override
    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        with _reporting_exit():
            return super().parse_args(ctx, args)

    @override
    def invoke(self, ctx: click.Context) -> object:
        with _reporting_exit():
            return super().invoke(ctx)


@click.command("node", cls=_NodeCommand, epilog=_EPILOG)
@_flag(
    "--config",
    metavar="FILE",
    type=click.Path(path_type=Path),
    is_eager=True,
    callback=_read_config,
    help="TOML file with any of these settings, named without the leading dashes.",
)
@click.option(
    "--print-config",
    is_flag=True,
    help="Print the effective settings and their sources as TOML, and exit.",
)
@_flag(
    "--data",
    required=True,
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="Data directory, created if missing. Each node needs its own.",
)
@_flag("--id", metavar="NAME", help="Name of this node.  [default: the host name]")
@_flag(
    "--addr",
    metavar="HOST:PORT",
    default="127.0.0.1:7400",
    show_default=True,
    help="Listen address for clients.",
)
@_flag(
    "--peer-addr",
    metavar="HOST:PORT",
    help="Listen address for peers.  [default: --addr's port + 1]",
)
@_flag("--admin-addr", metavar="HOST:PORT", help="Serve admin calls only on this address.")
@_flag("--metrics-addr", metavar="HOST:PORT", help="Also serve metrics and probes on this address.")
@_flag(
    "--advertise-peer",
    metavar="HOST:PORT",
    help="Address that peers connect to.  [default: as in --peers, else --peer-addr]",
)
@_flag(
    "--advertise-client",
    metavar="URL",
    help="URL that clients are redirected to.  [default: --addr]",
)
@_flag("--peers", metavar="LIST", help="Initial members: n1=HOST:PORT,n2=... or HOST:PORT,...")
@_flag(
    "--heartbeat-ms",
    default=HEARTBEAT_MS_DEFAULT,
    show_default=True,
    help="Interval between the leader's heartbeats.",
)
@_flag(
    "--election-ms",
    default=ELECTION_MS_DEFAULT,
    show_default=True,
    help="Minimum election timeout; at least 3 heartbeats.",
)
@_flag(
    "--drain-seconds",
    default=DRAIN_SECONDS_DEFAULT,
    show_default=True,
    help="How long to keep serving after SIGTERM.",
)
@_flag(
    "--max-value-bytes",
    help="Largest value accepted.  [default: 1MiB; 1.5MiB through etcd's API]",
)
@_flag(
    "--max-txn-ops",
    type=int,
    default=TXN_OPS_DEFAULT,
    show_default=True,
    help="Maximum number of comparisons, and of operations per branch, in a transaction.",
)
@_flag(
    "--max-watchers",
    type=int,
    help="Maximum number of concurrent watches and long polls.  [default: 819 per MiB of memory "
    "beyond 128 MiB, from 10000 to 1000000]",
)
@_flag(
    "--quota-bytes",
    help="Store size above which only writes that free space are accepted. It is lowered if the "
    "store would not fit the volume.  [default: 2 GiB, or a quarter of the volume minus 50 MiB if "
    "that is smaller]",
)
@_flag(
    "--history-retention",
    metavar="TIME",
    help="How long old revisions remain available to reads and watches. With 'forever', only "
    "clients compact them, and they can fill the quota.  [default: 10m, and longer while the "
    "history fits in 32 MiB and a tenth of the quota]",
)
@_flag(
    "--finalize-after",
    metavar="TIME",
    default=FINALIZE_AFTER_DEFAULT,
    show_default=True,
    help="How long all members must have run a new release before the upgrade is finalized, "
    "which rules out a rollback. With 'never', only `raftkv upgrade finalize` does that.",
)
@_flag(
    "--snapshot-min-bytes",
    default=SNAPSHOT_BYTES_MIN_DEFAULT,
    show_default=True,
    help="Take a snapshot when the log has grown by this much.",
)
@_file_flag("--tls-cert", "Certificate (PEM) for TLS on the client and admin listeners.")
@_file_flag("--tls-key", "Unencrypted private key for --tls-cert.")
@_file_flag("--tls-ca", "Require client certificates issued by one of these CAs.")
@_file_flag("--peer-tls-cert", "Certificate (PEM) for peer connections; must match this host.")
@_file_flag("--peer-tls-key", "Unencrypted private key for --peer-tls-cert.")
@_file_flag("--peer-tls-ca", "CAs that issue the certificates of peers.")
@_flag(
    "--ca-dir",
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="Directory with ca.crt and ca.key (see `raftkv certs`). The node issues and renews its own"
    " certificate, encrypts peer connections, and serves clients over HTTP and HTTPS.",
)
@_flag(
    "--tls-names",
    metavar="LIST",
    help="Additional host names and IP addresses for that certificate.",
)
@_flag(
    "--auth-token",
    metavar="OPTIONS",
    help="Also accept JWTs that another program signs for etcd users, as in etcd: "
    "jwt,pub-key=FILE,sign-method=RS256.",
)
@_file_flag("--auth-token-file", "Require tokens. Each line: SHA256-OF-TOKEN ROLE [KEY-PREFIX].")
@_flag(
    "--auth-token-ttl",
    metavar="TIME",
    help="How long an etcd user's token is valid. Default: until the password changes.",
)
@_file_flag("--access-file", "TLS mode, trusted CAs and grants, in the operator's JSON format.")
@_flag(
    "--audit",
    type=click.Choice(AUDIT_LEVELS),
    default=AUDIT_LEVELS[0],
    show_default=True,
    help="What to audit besides denied requests: cluster changes, or writes as well.",
)
@_flag(
    "--strict-reconfig-check",
    is_flag=True,
    help="Refuse member changes through etcd's API unless a quorum has been connected for 5 s.",
)
@_flag(
    "--strict-etcd",
    is_flag=True,
    help="Fail etcd calls that etcd would fail: on a learner, and reads during a leader change.",
)
@_flag(
    "--watch-progress-notify-interval",
    metavar="TIME",
    default="5s",
    show_default=True,
    help="How often an idle etcd watch gets a progress notification, if it requests them.",
)
@_flag("--rebuild", is_flag=True, help="Discard the store and rebuild it from the log.")
@_flag(
    "--runtime-dir",
    metavar="DIR",
    type=click.Path(path_type=Path),
    help="A directory that is cleared on reboot, used to detect unsynced store files."
    "  [default: the system's temporary directory]",
)
@_flag(
    "--stop-at-eof",
    is_flag=True,
    help="Shut down when standard input is closed; for nodes run as child processes.",
)
@_flag(
    "--log-format",
    type=click.Choice(FORMATS),
    default="text",
    show_default=True,
    help="Format of the log on standard error.",
)
@_flag(
    "--log-level",
    type=click.Choice(LEVELS),
    default="info",
    show_default=True,
    help="Minimum level of logged messages.",
)
@click.pass_context
def node_command(
    ctx: click.Context,
    /,
    config: Path | None,
    print_config: bool,
    **given: Any,  # noqa: ANN401 - typed by `Flags`
) -> None:
    """Run one node in the foreground.

    With --peers and an empty data directory, the listed nodes form a cluster automatically.
    Otherwise a new node waits to be bootstrapped or added. SIGTERM drains the node; Ctrl-C shuts
    it down cleanly without waiting.
    """
    for name in _SECURITY_SETTINGS:
        for variable in _variables(name):
            if os.environ.get(variable) == "" and ctx.params[name] is None:
                raise click.UsageError(f"{variable} is empty; give it a value or unset it")
    flags = Flags(**given)
    try:
        settings = resolve(flags, socket.gethostname())
    except SettingsError as error:
        raise click.UsageError(str(error)) from None
    if print_config:
        click.echo(write_config(_effective(ctx, flags, settings)), nl=False)
        return
    note_foreign_data(settings.data)
    sys.exit(run(settings))
