"""Options, client setup and exit codes shared by the client commands."""

import asyncio
import os
import ssl as ssl_module
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO, Final, TypeVar

import click
from click.core import ParameterSource
from typing_extensions import override

from raftkv.cli.support.quantity_types import duration
from raftkv.client import (
    AccessError,
    Client,
    ClientError,
    ConditionFailedError,
    Fence,
    LockHeldError,
    NotFoundError,
    RequestFailedError,
    UnreachableError,
    ssl_context,
)
from raftkv.client.arguments import ArgumentError
from raftkv.client.defaults import LOCAL_ENDPOINTS
from raftkv.client.model import JsonObject
from raftkv.client.protocol.origin import parse_endpoint
from raftkv.client.transport.identity import find_identity
from raftkv.text_files import BYTE_ORDER_MARK, decode_text

if TYPE_CHECKING:
    from yarl import URL

_DEFAULT_PORT: Final = 7400
_RETRY_SECONDS: Final = 0.2

Result = TypeVar("Result")
Command = Callable[..., None]


class OutputFormat(StrEnum):
    """Output format."""

    TABLE = "table"
    RAW = "raw"  # only the bytes or numbers, for pipes
    JSON = "json"


class CommandError(click.ClickException):
    """Error that ends the command with a message on standard error."""

    exit_code = 1


class AbsentError(CommandError):
    """The key, lease, lock or member does not exist."""

    exit_code = 3


class ConditionError(CommandError):
    """A condition failed, or another client holds the lock."""

    exit_code = 4


@dataclass(frozen=True, slots=True)
class Session:
    """Connection and output options of a client command."""

    endpoints: tuple[str, ...]
    timeout_seconds: float
    form: OutputFormat
    token: str | None = None
    ssl: ssl_module.SSLContext | None = None
    #: How long to wait for the first node that accepts a connection: --timeout, if it was given.
    connect_seconds: float = 0.0

    def client(self, *, prefer_leader: bool = False, fail_fast: bool = False) -> Client:
        """Create an unopened client. Leader discovery is off by default: it costs a request.

        Without `connect_seconds`, calls fail fast until a node has responded, because the address
        may be mistyped. With ``fail_fast`` they always do, for a caller that has its own retries.
        """
        client = Client(
            self.endpoints,
            token=self.token,
            ssl=self.ssl,
            timeout_seconds=self.timeout_seconds,
            prefer_leader=prefer_leader,
            fail_fast=fail_fast or not self.connect_seconds,
        )
        client._transport.context.fails_fast_until_reached = not fail_fast  # noqa: SLF001
        return client

    async def retrying(self, call: Callable[[], Awaitable[Result]]) -> Result:
        """Repeat a call to a single node for `connect_seconds`. The client tries those once."""
        deadline = time.monotonic() + self.connect_seconds
        while True:
            try:
                return await call()
            except UnreachableError:
                if (remaining := deadline - time.monotonic()) <= 0:
                    raise
            await asyncio.sleep(min(remaining, _RETRY_SECONDS))

    async def ask_each(
        self, client: Client, ask: Callable[["URL"], Awaitable[JsonObject]]
    ) -> list[JsonObject]:
        """Return the `endpoint` of each node with its response or its `error`, once any is up."""
        outcomes: list[JsonObject | ClientError] = []

        async def ask_node(endpoint: "URL") -> JsonObject | ClientError:
            try:
                return await ask(endpoint)
            except ClientError as error:
                return error

        async def ask_all() -> None:
            outcomes[:] = await asyncio.gather(*map(ask_node, client.endpoints))
            if all(isinstance(each, UnreachableError) for each in outcomes):
                raise UnreachableError("no node responded")

        with suppress(UnreachableError):
            await self.retrying(ask_all)
        return [
            {
                "endpoint": str(endpoint.origin()),
                **({"error": str(each)} if isinstance(each, ClientError) else each),
            }
            for endpoint, each in zip(client.endpoints, outcomes, strict=True)
        ]

    def run(
        self,
        call: Callable[[Client], Awaitable[Result]],
        *,
        prefer_leader: bool = False,
        fail_fast: bool = False,
    ) -> Result:
        """Run ``call`` with an open client, converting client errors to command errors."""

        async def with_client() -> Result:
            async with self.client(prefer_leader=prefer_leader, fail_fast=fail_fast) as client:
                return await call(client)

        try:
            return asyncio.run(with_client())
        except ClientError as error:
            raise self.command_error(error) from None
        except ArgumentError as error:
            raise click.UsageError(str(error)) from None

    def command_error(self, error: ClientError) -> CommandError:
        match error:
            case ConditionFailedError(code="condition_failed"):
                return ConditionError(f"condition failed: {error}")
            case ConditionFailedError() | LockHeldError():
                return ConditionError(str(error))
            case NotFoundError():
                return AbsentError(str(error))
            case AccessError(status=401):
                return CommandError(f"{error}\nProvide a token with --token-file or RAFTKV_TOKEN.")
            case UnreachableError() | RequestFailedError(code="foreign_answer"):
                return CommandError(f"{error}{self.hint()}")
            case _:
                return CommandError(str(error))

    def hint(self) -> str:
        """Return advice to append to a connection error."""
        for endpoint in self.endpoints:
            origin = parse_endpoint(endpoint)
            if not endpoint.rstrip("/").endswith(f":{origin.port}"):
                default = origin._replace(port=_DEFAULT_PORT)
                return f"\nPort {origin.port} was assumed; nodes listen on {default} by default."
        if self.endpoints != LOCAL_ENDPOINTS:
            return ""
        return "\nStart a cluster with `raftkv local`, or specify a node with --endpoint."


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
        if not any(endpoint.lower().startswith("https://") for endpoint in endpoints):
            note_unused("without an https:// endpoint", "cacert", "cert", "key_file")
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


def note_unused(why: str, *parameters: str) -> None:
    """Warn about options that were given on the command line but have no effect."""
    context = click.get_current_context()
    given = [
        next(flag for flag in option.opts if flag.startswith("--"))
        for option in context.command.params
        if option.name in parameters
        and context.get_parameter_source(option.name) is ParameterSource.COMMANDLINE
    ]
    if given:
        verb = "has" if len(given) == 1 else "have"
        click.echo(f"Note: {', '.join(given)} {verb} no effect {why}.", err=True)


def read_input(source: BinaryIO, what: str) -> bytes:
    """Read all of ``source``, with a prompt if it is a terminal."""
    if source.isatty():
        click.echo(f"Enter {what}, then press Ctrl-D on an empty line.", err=True)
    return source.read()


def bytes_of(argument: str) -> bytes:
    """Return the original bytes of a command-line argument."""
    return os.fsencode(argument)


def is_terminal() -> bool:
    """Return whether standard output is a terminal."""
    return sys.stdout.isatty()


def _form(value: str | None) -> OutputFormat:
    if value is not None:
        return OutputFormat(value)
    return OutputFormat.TABLE if is_terminal() else OutputFormat.RAW


def _endpoints(given: tuple[str, ...]) -> tuple[str, ...]:
    listed = ",".join(given) or os.environ.get("RAFTKV_ENDPOINTS", "").removeprefix(BYTE_ORDER_MARK)
    endpoints = tuple(part.strip() for part in listed.split(",") if part.strip())
    try:
        for endpoint in endpoints:
            parse_endpoint(endpoint)
        if not all("://" in endpoint for endpoint in endpoints):
            identity = find_identity()
            if identity is not None and identity.has_ca:
                return tuple(each if "://" in each else f"https://{each}" for each in endpoints)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    return endpoints or LOCAL_ENDPOINTS


def _token(token: str | None, token_file: Path | None) -> str | None:
    if token_file is not None:
        try:
            lines = decode_text(token_file.read_bytes()).splitlines()
        except (OSError, ValueError) as error:
            raise click.BadParameter(f"cannot read the token file: {error}") from None
        token = lines[0] if lines else ""
    if token is not None:  # The variable may have been read from a file that has a BOM.
        token = token.removeprefix(BYTE_ORDER_MARK).strip()
    if token is not None and not (token and token.isascii() and token.isprintable()):
        raise click.BadParameter("the token must be one line of printable ASCII")
    return token


def _ssl(cacert: Path | None, cert: Path | None, key: Path | None) -> ssl_module.SSLContext | None:
    if cacert is None and cert is None and key is None:
        return None
    try:
        return ssl_context(cacert=cacert, cert=cert, key=key)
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
        help="Read the token from the first line of this file.  [env: RAFTKV_TOKEN_FILE; default:"
        " the token and ca.crt in RAFTKV_IDENTITY or /var/run/raftkv]",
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
