"""A command's connection: it creates the client, and translates the client's errors."""

__lazy_modules__ = ["raftkv.client.client"]

import asyncio
import concurrent.futures
import ssl as ssl_module
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any, Final

import click
import msgspec

from raftkv.cli.support.errors import AbsentError, CommandError, ConditionError
from raftkv.cli.support.streams import OutputFormat
from raftkv.client.arguments import ArgumentError
from raftkv.client.calls import ClientBase
from raftkv.client.client import Client
from raftkv.client.defaults import LOCAL_ENDPOINTS
from raftkv.client.errors import (
    AccessError,
    ClientError,
    ConditionFailedError,
    LockHeldError,
    NotFoundError,
    RequestFailedError,
    UnreachableError,
)
from raftkv.client.model import JsonObject
from raftkv.client.protocol.origin import parse_endpoint
from raftkv.client.transport.blocking import BlockingTransport, run_here

_DEFAULT_PORT: Final = 7400
_RETRY_SECONDS: Final = 0.2
_PORTS: Final = (
    "A node serves keys on its --addr, and maintenance on its --admin-addr. In a member's pod,"
    " select the latter with --endpoint localhost:7403."
)


class Session(msgspec.Struct, frozen=True):
    """Connection and output options of a client command."""

    endpoints: tuple[str, ...]
    timeout_seconds: float
    form: OutputFormat
    token: str | None = None
    ssl: "ssl_module.SSLContext | None" = None  # noqa: UP037 - evaluating it would import `ssl`
    #: How long to wait for the first node that accepts a connection: --timeout, if it was given.
    connect_seconds: float = 0.0

    def client[Calls: ClientBase](
        self, calls: type[Calls], *, prefer_leader: bool = False, fail_fast: bool = False
    ) -> Calls:
        """Create an unopened client. Leader discovery is off by default: it costs a request.

        Without `connect_seconds`, calls fail fast until a node has responded, because the address
        may be mistyped. With ``fail_fast`` they always do, for a caller that has its own retries.
        """
        client = calls(
            self.endpoints,
            token=self.token,
            ssl=self.ssl,
            timeout_seconds=self.timeout_seconds,
            prefer_leader=prefer_leader,
            fail_fast=fail_fast or not self.connect_seconds,
        )
        client._context.fails_fast_until_reached = not fail_fast  # noqa: SLF001
        return client

    def call[Calls: ClientBase, Result](
        self, calls: type[Calls], work: Callable[[Calls], Coroutine[Any, Any, Result]]
    ) -> Result:
        """Run ``work`` without an event loop, on a client that has only the given ``calls``.

        This spares a short command a third of its imports. ``work`` can only await requests.
        """
        with self._command_errors():
            client = self.client(calls)
            with closing(BlockingTransport(client._context)) as transport:  # noqa: SLF001
                return run_here(work(client._copy_with(transport)))  # noqa: SLF001

    def call_in_loop[Calls: ClientBase, Result](
        self, calls: type[Calls], work: Callable[[Calls], Awaitable[Result]], **options: bool
    ) -> Result:
        """Run ``work`` in an event loop. The ``options`` are those of `client`."""

        async def with_client() -> Result:
            async with self.client(calls, **options) as client:
                return await work(client)

        with self._command_errors():
            return asyncio.run(with_client())

    def run[Result](self, work: Callable[[Client], Awaitable[Result]], **options: bool) -> Result:
        """Run ``work`` in an event loop, on a client that has all calls."""
        return self.call_in_loop(Client, work, **options)

    async def retrying[Result](
        self,
        call: Callable[[], Awaitable[Result]],
        sleep: Callable[[float], Awaitable[None]] | None = None,
    ) -> Result:
        """Repeat a call to a single node for `connect_seconds`. The client tries those once."""
        deadline = time.monotonic() + self.connect_seconds
        while True:
            try:
                return await call()
            except UnreachableError:
                if (remaining := deadline - time.monotonic()) <= 0:
                    raise
            await (sleep or asyncio.sleep)(min(remaining, _RETRY_SECONDS))

    async def ask_each(
        self, client: ClientBase, ask: Callable[[str], Coroutine[Any, Any, JsonObject]]
    ) -> list[JsonObject]:
        """Return the `endpoint` of each node with its response or its `error`, once any is up.

        It needs the client of `call`, and asks each node in a thread.
        """
        endpoints = [str(parse_endpoint(each)) for each in self.endpoints]
        outcomes: list[JsonObject | ClientError] = []
        threads = concurrent.futures.ThreadPoolExecutor(len(endpoints))

        def ask_node(endpoint: str) -> JsonObject | ClientError:
            try:
                return run_here(ask(endpoint))
            except ClientError as error:
                return error

        async def ask_all() -> None:
            outcomes[:] = threads.map(ask_node, endpoints)
            if all(isinstance(each, UnreachableError) for each in outcomes):
                raise UnreachableError("no node responded")

        try:
            with suppress(UnreachableError):
                await self.retrying(ask_all, client._transport.sleep)  # noqa: SLF001
        finally:
            threads.shutdown(wait=False)  # after Ctrl-C, closing the client ends them
        return [
            {
                "endpoint": endpoint,
                **({"error": str(each)} if isinstance(each, ClientError) else each),
            }
            for endpoint, each in zip(endpoints, outcomes, strict=True)
        ]

    @contextmanager
    def _command_errors(self) -> Iterator[None]:
        try:
            yield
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
