"""The options that the client commands share."""

import os
import ssl
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Final, cast, override

import click
from click.core import ParameterSource

from raftkv.cli.support.quantity_types import duration
from raftkv.cli.support.session import Session
from raftkv.cli.support.streams import OutputFormat, is_terminal
from raftkv.client import Fence
from raftkv.client.defaults import default_endpoints, split_endpoints
from raftkv.client.protocol.origin import parse_endpoint
from raftkv.client.tls import TlsFiles
from raftkv.client.transport.identity import TokenFile, find_identity
from raftkv.text_files import BYTE_ORDER_MARK

Command = Callable[..., None]
Decorator = Callable[[Command], Command]


def client_options(command: Command) -> Command:
    """Add the connection and output options, and pass them to the command as a `Session`.

    Must be the innermost decorator. Other parameters are passed as keyword arguments.
    """

    @wraps(command)
    def with_session(
        *,
        endpoints: tuple[str, ...],
        timeout: float,
        form: OutputFormat,
        token: str | None,
        token_file: Path | None,
        cacert: Path | None,
        cert: Path | None,
        key_file: Path | None,
        **others: object,
    ) -> None:
        if token_file is not None:
            note_unused("with --token-file", "token")
        _check_tls_options(endpoints)
        source = click.get_current_context().get_parameter_source("timeout")
        session = Session(
            endpoints,
            timeout,
            form,
            _token(token, token_file),
            _ssl(cacert, cert, key_file),
            connect_seconds=0.0 if source is ParameterSource.DEFAULT else timeout,
        )
        command(session, **others)

    decorated: Command = with_session
    for option in _CLIENT_OPTIONS:
        decorated = option(decorated)
    return decorated


class FenceType(click.ParamType[Fence]):
    name = "NAME:TOKEN"

    @override
    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> Fence:
        if isinstance(value, Fence):
            return value
        name, colon, token = str(value).rpartition(":")
        if not (name and colon and token.isascii() and token.isdigit()):
            self.fail(f"{value!r} is not NAME:TOKEN, such as jobs:42", param, ctx)
        is_of_our_lock = value == os.environ.get("RAFTKV_FENCE")
        epoch = os.environ.get("RAFTKV_FENCE_EPOCH", "") if is_of_our_lock else ""
        return Fence(name, int(token), epoch)


def _check_tls_options(endpoints: tuple[str, ...]) -> None:
    """A user who names a TLS file expects encryption, unless the endpoint says http://."""
    parameters = ("cacert", "cert", "key_file")
    bare = [endpoint for endpoint in endpoints if "://" not in endpoint]
    if bare and (given := _given_flags(parameters)):
        raise click.UsageError(
            f"{bare[0]} has no scheme, so the token and the data would be sent in plain text"
            f" despite {given[0]}. Use --endpoint https://{bare[0]}, or http:// for plain text."
        )
    if not any(endpoint.lower().startswith("https://") for endpoint in endpoints):
        note_unused("without an https:// endpoint", *parameters)


def _given_flags(parameters: tuple[str, ...]) -> list[str]:
    context = click.get_current_context()
    return [
        next(flag for flag in option.opts if flag.startswith("--"))
        for option in context.command.params
        if option.name in parameters
        and context.get_parameter_source(option.name) is ParameterSource.COMMANDLINE
    ]


def note_unused(why: str, *parameters: str) -> None:
    """Warn about options that were given on the command line but have no effect."""
    if given := _given_flags(parameters):
        verb = "has" if len(given) == 1 else "have"
        click.echo(f"Note: {', '.join(given)} {verb} no effect {why}.", err=True)


def bytes_of(argument: str) -> bytes:
    """Return the original bytes of a command-line argument."""
    return os.fsencode(argument)


def _form(value: str | None) -> OutputFormat:
    if value is not None:
        return OutputFormat(value)
    return OutputFormat.TABLE if is_terminal() else OutputFormat.RAW


def _endpoints(given: tuple[str, ...]) -> tuple[str, ...]:
    try:
        endpoints = split_endpoints(",".join(given)) or default_endpoints()
        for endpoint in endpoints:
            parse_endpoint(endpoint)
        if not all("://" in endpoint for endpoint in endpoints):
            identity = find_identity()
            if identity is not None and identity.has_ca:
                return tuple(each if "://" in each else f"https://{each}" for each in endpoints)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    return endpoints


def _token(token: str | None, token_file: Path | None) -> str | None:
    if token_file is not None:
        try:
            # The client takes this in place of a token, and reloads it.
            return cast("str", TokenFile(token_file))
        except (OSError, ValueError) as error:
            raise click.BadParameter(f"cannot read the token file: {error}") from None
    if token is not None:  # The variable may have been read from a file that has a BOM.
        token = token.removeprefix(BYTE_ORDER_MARK).strip()
    if token is not None and not (token and token.isascii() and token.isprintable()):
        raise click.BadParameter("the token must be one line of printable ASCII")
    return token


def _ssl(cacert: Path | None, cert: Path | None, key: Path | None) -> ssl.SSLContext | None:
    if cacert is None and cert is None and key is None:
        return None
    try:
        # The client takes these in place of a context, and loads them again if they are renewed.
        return cast("ssl.SSLContext", TlsFiles(cacert, cert, key))
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


output_option: Final = click.option(
    "-o",
    "--output",
    "form",
    type=click.Choice([form.value for form in OutputFormat]),
    callback=lambda _context, _option, value: _form(value),
    help="Output format.  [default: table on a terminal, otherwise raw]",
)

_FILE: Final = click.Path(exists=True, dir_okay=False, path_type=Path)

# --help lists these in reverse order.
_CLIENT_OPTIONS: Final = (
    click.option(
        "--key",
        "key_file",
        type=_FILE,
        envvar="RAFTKV_KEY",
        help="Private key for --cert, if it is in a separate file.  [env: RAFTKV_KEY]",
    ),
    click.option(
        "--cert",
        type=_FILE,
        envvar="RAFTKV_CERT",
        help="Client certificate (PEM) for mutual TLS.  [env: RAFTKV_CERT]",
    ),
    click.option(
        "--cacert",
        type=_FILE,
        envvar="RAFTKV_CACERT",
        help="CA certificate (PEM) for verifying https nodes."
        "  [env: RAFTKV_CACERT; default: the system trust store]",
    ),
    click.option(
        "--token-file",
        type=_FILE,
        envvar="RAFTKV_TOKEN_FILE",
        help="Read the token from the first line of this file, and reload it when it is replaced."
        "  [env: RAFTKV_TOKEN_FILE; default: the token and ca.crt in RAFTKV_IDENTITY or"
        " /var/run/raftkv]",
    ),
    click.option(
        "--token",
        envvar="RAFTKV_TOKEN",
        metavar="TOKEN",
        help="Access token. Prefer the environment variable: other users of this machine can"
        " see command lines.  [env: RAFTKV_TOKEN]",
    ),
    output_option,
    click.option(
        "--timeout",
        type=duration("10ms", "60s"),
        default="5s",
        show_default=True,
        help="Time limit for each request, including retries. If you specify it, the command also"
        " waits this long for a node to start.",
    ),
    click.option(
        "--endpoint",
        "--endpoints",
        "endpoints",
        multiple=True,
        metavar="URL",
        callback=lambda _context, _option, value: _endpoints(value),
        help="Node to connect to, such as http://10.0.0.7:7400. Separate several with commas for"
        " failover.  [env: RAFTKV_ENDPOINTS]",
    ),
)

#: Names of the parameters that `client_options` adds.
CLIENT_PARAMETERS: Final = frozenset(
    {"form", "timeout", "endpoints", "token", "token_file", "cacert", "cert", "key_file"}
)

fence_option: Final = click.option(
    "--fence",
    type=FenceType(),
    envvar="RAFTKV_FENCE",
    help="Write only while this lock is held; otherwise exit with 4.  [env: RAFTKV_FENCE,"
    " set by `raftkv lock`]",
)


def with_options(options: tuple[Decorator, ...]) -> Decorator:
    """Apply all ``options``; --help lists them in reverse order."""

    def decorate(command: Command) -> Command:
        for option in options:
            command = option(command)
        return command

    return decorate
