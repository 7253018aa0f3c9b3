"""A command's connection: it creates the client, and translates the client's errors."""

import asyncio
import ssl as ssl_module
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import click

from raftkv.cli.support.errors import AbsentError, CommandError, ConditionError
from raftkv.cli.support.streams import OutputFormat
from raftkv.client import (
    AccessError,
    Client,
    ClientError,
    ConditionFailedError,
    LockHeldError,
    NotFoundError,
    RequestFailedError,
    UnreachableError,
)
from raftkv.client.arguments import ArgumentError
from raftkv.client.defaults import LOCAL_ENDPOINTS
from raftkv.client.model import JsonObject
from raftkv.client.protocol.origin import parse_endpoint

if TYPE_CHECKING:
    from yarl import URL

_DEFAULT_PORT: Final = 7400
_RETRY_SECONDS: Final = 0.2
_PORTS: Final = (
    "A node serves keys on its --addr, and maintenance on its --admin-addr. In a member's pod,"
    " select the latter with --endpoint localhost:7403."
)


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

    async def retrying[Result](self, call: Callable[[], Awaitable[Result]]) -> Result:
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
        self, client: Client, ask: Callable[[URL], Awaitable[JsonObject]]
    ) -> list[JsonObject]:
        """Return the `endpoint` of each node with its response or its `error`, once any is up."""
        outcomes: list[JsonObject | ClientError] = []

        async def ask_node(endpoint: URL) -> JsonObject | ClientError:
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

    def run[Result](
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
            case RequestFailedError(status=403) if "--admin-addr" in error.detail:
                return CommandError(f"{error}\n{_PORTS}")
            case NotFoundError(code="unknown_path") if "another listener" in error.detail:
                return AbsentError(f"{error}\n{_PORTS}")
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
