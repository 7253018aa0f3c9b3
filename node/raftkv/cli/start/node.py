"""`raftkv node`: run one node in the foreground.

A setting comes from its flag, its environment variable, the configuration file or its default, in
that order. `raftkv.server.config.flags` declares them all.
"""

import os
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, override

import click
from click.core import ParameterSource

from raftkv.cli.support.quantity_types import Quantity
from raftkv.files.ownership import note_foreign_data
from raftkv.server.config.declaration import FILE, Setting, SettingsError, Syntax, Value, flag_of
from raftkv.server.config.file import FILE_BYTES_MAX, ConfigError, parse_config, write_config
from raftkv.server.config.flags import SETTINGS, parse_flags
from raftkv.server.config.settings import ServerSettings, resolve
from raftkv.server.process.exit_reason import ExitReason, report_exit
from raftkv.server.process.lifecycle import StartError, run
from raftkv.text_files import decode_text

# The key in `click.Context.meta` for the location of each configuration entry.
_LINES: Final = "raftkv.config.lines"

_CONFIG: Final = Setting(
    FILE,
    "TOML file with any of these settings, named without the leading dashes.",
    is_for_security=True,
)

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


def _option(name: str, setting: Setting, **attributes: Any) -> click.Option:  # noqa: ANN401 - click's
    if setting.syntax.kind is bool:
        attributes["is_flag"] = True
    elif setting.default is not None:
        attributes |= {"default": setting.default, "show_default": True}
    return click.Option(
        [*map(flag_of, setting.names(name)), name],
        type=_click_type(setting.syntax),
        metavar=setting.syntax.metavar,
        envvar=_variables(name, setting),
        required=setting.is_required,
        help=setting.help,
        **attributes,
    )


def _click_type(syntax: Syntax) -> object:
    if syntax.choices:
        return click.Choice(syntax.choices)
    if syntax.kind is Path:
        return click.Path(path_type=Path)
    if syntax.kind is not str and syntax.parse is not None:
        return Quantity(str(syntax.metavar), syntax.parse)
    return syntax.kind


def _variables(name: str, setting: Setting) -> list[str]:
    return [f"RAFTKV_{each.upper()}" for each in setting.names(name)]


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
            return next(filter(os.environ.get, _variables(name, SETTINGS[name])))
        case ParameterSource.DEFAULT_MAP:
            return str(ctx.meta[_LINES][name])
        case _:
            return "default"


def _effective(ctx: click.Context, settings: ServerSettings) -> dict[str, tuple[Value | None, str]]:
    """Return the effective value and the source of each setting."""
    derived: dict[str, Value] = {
        "id": settings.name,
        "peer_addr": str(settings.peer_addr),
        "advertise_peer": str(settings.advertise_peer),
        "advertise_client": settings.advertise_client,
    }
    effective: dict[str, tuple[Value | None, str]] = {}
    for name, setting in SETTINGS.items():
        value = derived.get(name, ctx.params[name])
        shown = str(value) if isinstance(value, Path) else value
        effective[setting.former_name or name] = (shown, _origin(ctx, name))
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


_OPTIONS: Final[list[click.Parameter]] = [
    _option("config", _CONFIG, is_eager=True, callback=_read_config),
    click.Option(
        ["--print-config"],
        is_flag=True,
        help="Print the effective settings and their sources as TOML, and exit.",
    ),
    *(_option(name, setting) for name, setting in SETTINGS.items()),
]


@click.command("node", cls=_NodeCommand, epilog=_EPILOG, params=_OPTIONS)
@click.pass_context
def node_command(
    ctx: click.Context, /, config: Path | None, print_config: bool, **given: object
) -> None:
    """Run one node in the foreground.

    With --peers and an empty data directory, the listed nodes form a cluster automatically.
    Otherwise a new node waits to be bootstrapped or added. SIGTERM drains the node; Ctrl-C shuts
    it down cleanly without waiting for load balancers.
    """
    for name, setting in ({"config": _CONFIG} | SETTINGS).items():
        for variable in _variables(name, setting) if setting.is_for_security else ():
            if os.environ.get(variable) == "" and ctx.params[name] is None:
                raise click.UsageError(f"{variable} is empty; give it a value or unset it")
    try:
        settings = resolve(parse_flags(**given), socket.gethostname())
    except SettingsError as error:
        raise click.UsageError(str(error)) from None
    if print_config:
        click.echo(write_config(_effective(ctx, settings)), nl=False)
        return
    note_foreign_data(settings.flags.data)
    sys.exit(run(settings))
