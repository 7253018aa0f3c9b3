"""The base class of the client: connection lifecycle, idempotency keys and leader discovery."""

__lazy_modules__ = ["raftkv.client.transport.asynchronous", "yarl"]

import copy
import ssl as ssl_module
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from math import inf
from types import TracebackType
from typing import Final, Self

import msgspec
from yarl import URL

from raftkv.client.arguments import (
    checked_endpoints,
    checked_fence,
    checked_header,
    checked_seconds,
    checked_ssl,
)
from raftkv.client.defaults import default_endpoints, default_tls_files
from raftkv.client.errors import ClientError
from raftkv.client.model import Fence
from raftkv.client.protocol.grants import Grant
from raftkv.client.protocol.origin import Origin, parse_endpoint
from raftkv.client.protocol.requests import CallKind, Repeat, Request
from raftkv.client.protocol.responses import Response
from raftkv.client.protocol.retries import InterruptedRequestError, NotSentError
from raftkv.client.protocol.wire import decode, fence_header
from raftkv.client.runtime.home import Home
from raftkv.client.transport.asynchronous import AsyncTransport
from raftkv.client.transport.base import Transport
from raftkv.client.transport.context import Context
from raftkv.client.transport.identity import TokenFile, find_identity, token_from_environment

_DISCOVERY_INTERVAL_SECONDS: Final = 5.0
_LEADER_TIMEOUT_SECONDS: Final = 2.0
_CLUSTER: Final = Request("GET", "/v1/cluster")
# How long closing waits for the release of locks and leases whose holders were canceled.
_CLOSE_SECONDS: Final = 1.5


class _MemberBody(msgspec.Struct, frozen=True):
    id: str
    client_url: str
    healthy: bool | None = None


class _ClusterBody(msgspec.Struct, frozen=True):
    cluster_id: str | None
    leader: str | None
    members: tuple[_MemberBody, ...]


class _StatusBody(msgspec.Struct, frozen=True):
    cluster_id: str | None
    member_id: str | None


class ClientBase:
    """Base class of the method groups that make up `Client`."""

    def __init__(
        self,
        endpoints: str | Sequence[str | URL] | None = None,
        *,
        token: str | None = None,
        ssl: ssl_module.SSLContext | None = None,
        timeout_seconds: float = 5.0,
        read_your_writes: bool = False,
        retry_writes: bool = True,
        prefer_leader: bool = True,
        fail_fast: bool = False,
        cluster_id: str | None = None,
    ) -> None:
        """Configure a client. No connection is opened yet.

        Args:
            endpoints: one or more nodes or load balancers, as "http://host:port" or "host:port".
                A string may list several, separated by commas. If omitted, the client is
                configured like the command line: from RAFTKV_ENDPOINTS (by default the file
                ``endpoints`` in /var/run/raftkv, or else the nodes of `raftkv local`),
                RAFTKV_TOKEN, RAFTKV_TOKEN_FILE, RAFTKV_CACERT, RAFTKV_CERT and RAFTKV_KEY. The
                last four files may be replaced while the program runs.
            token: a bearer token. Defaults to the file ``token`` in /var/run/raftkv, if it exists.
            ssl: the TLS context for https endpoints, see `ssl_context`. By default the system's
                CAs and the mounted CA are trusted.
            timeout_seconds: the deadline for each call, including retries. Waiting
                behind other calls counts only while none of them succeeds.
            read_your_writes: make reads wait for the highest revision this client has seen, so
                that ``consistency="local"`` is monotonic.
            retry_writes: send an Idempotency-Key with every write and retry after any failure.
                If False, retry only writes that were certainly not committed.
            prefer_leader: discover the leader and send writes directly to it.
            fail_fast: fail as soon as no endpoint accepts a connection, not at the deadline.
            cluster_id: fail calls if the nodes belong to a different cluster.

        Raises:
            TypeError, ValueError: an argument is invalid.
        """
        is_from_environment, tls = endpoints is None, checked_ssl(ssl)
        given_token: TokenFile | str | None = token  # the command line passes a file
        if endpoints is None:
            # Credentials from the environment must not be sent to explicitly given endpoints.
            endpoints = default_endpoints()
            given_token = token_from_environment() if token is None else token
            tls = default_tls_files() if tls is None else tls
        if not isinstance(given_token, TokenFile | None):
            given_token = checked_header("token", given_token)
        identity = find_identity()
        is_known = identity is not None and identity.has_ca
        self._context = Context(
            checked_endpoints(endpoints, "https" if is_known else "http"),
            identity=identity,
            timeout_seconds=checked_seconds("timeout_seconds", timeout_seconds),
            token=given_token,
            tls=tls,
            cluster_id=None if cluster_id is None else checked_header("cluster_id", cluster_id),
            fail_fast=fail_fast,
            is_from_environment=is_from_environment,
        )
        self._grants = self._context.grants
        self._read_your_writes = read_your_writes
        self._prefer_leader = prefer_leader
        self._next_search_at = 0.0
        self._retry_writes = retry_writes

    @cached_property
    def _async_transport(self) -> AsyncTransport:
        """It is created on first use, so that a command that only blocks needs no asyncio."""
        return AsyncTransport(self._context)

    @cached_property
    def _transport(self) -> Transport:
        return self._async_transport

    def _copy_with(self, transport: Transport) -> Self:
        """Return a client with the same settings, whose calls go through ``transport``."""
        other = copy.copy(self)
        other._transport, other._next_search_at = transport, 0.0  # noqa: SLF001
        return other

    def _copy_for_another_loop(self) -> Self:
        transport = type(self._async_transport)(self._context)
        other = self._copy_with(transport)
        other._async_transport = transport  # noqa: SLF001
        return other

    async def __aenter__(self) -> Self:
        self._async_transport.open()
        self._next_search_at = 0.0
        return self

    async def __aexit__(
        self,
        error_type: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await ClientBase.aclose(self)  # a subclass's own `aclose` may be calling this method

    async def aclose(self) -> None:
        """Close the client, as leaving its ``async with`` block does.

        It cancels ``lead`` and the ``async with`` blocks of locks and leases in other tasks, unless
        they are canceled already. It waits for a block for 10 s, and for ``lead`` until that has
        returned. An `Election.run` that the program has not canceled gets only 30 s, or its TTL.

        It then releases what the calling task has taken. Other locks and leases are marked as lost,
        and left to their TTL.
        """
        await self._async_transport.close(_CLOSE_SECONDS)

    @property
    def endpoints(self) -> tuple[URL, ...]:
        """The configured endpoints."""
        return tuple(URL(str(origin)) for origin in self._context.origins)

    @property
    def revision(self) -> int:
        """The highest store revision seen from the current cluster, or 0 before any response."""
        return self._context.position[1]

    def _check_loop(self) -> Home:
        return self._transport.at_home()

    async def _read(self, request: Request) -> Response:
        """Send a read, adding ``min_revision`` if ``read_your_writes`` is enabled."""
        epoch, revision = self._context.position
        if not (self._read_your_writes and revision and request.has_deadline):
            return await self._transport.call(request)
        least = max(revision, int(request.query.get("min_revision", "0")))
        bounded = msgspec.structs.replace(
            request, query=request.query | {"min_revision": str(least)}
        )
        response = await self._transport.call(bounded.in_epochs([epoch]))
        if response.is_from_another_epoch:  # that cluster has none of this client's writes
            return await self._transport.call(request)
        return response

    async def _call_with(self, grants: Sequence[Grant], request: Request) -> Response:
        """Send a request that uses leases or locks, and is valid only where they were granted."""
        response = await self._transport.call(request.in_epochs(each.epoch for each in grants))
        if response.is_from_another_epoch:
            for grant in grants:
                if grant.epoch not in ("", response.epoch):
                    raise grant.foreign_error()
        return response

    async def _write(
        self,
        request: Request,
        *,
        idempotency_key: str | None = None,
        fence: Fence | None = None,
        grants: Sequence[Grant] = (),
    ) -> Response:
        """Send a write, with an idempotency key if it may be retried."""
        headers = request.headers
        if fence is not None:
            headers = headers | {"X-RaftKV-Fence": fence_header(checked_fence(fence))}
            lock = (fence.name, fence.token)
            grants = [Grant(lock, fence.epoch) if fence.epoch else self._grants.find(lock), *grants]
        if idempotency_key is not None:
            key = checked_header("idempotency_key", idempotency_key)
            headers = headers | {"Idempotency-Key": key}
        is_keyed = self._retry_writes or idempotency_key is not None
        repeat = Repeat.KEYED if is_keyed else Repeat.NEVER
        if self._prefer_leader and self._context.endpoints.leader is None:
            self._start_discovery()
        request = msgspec.structs.replace(request, headers=headers, repeat=repeat, to_leader=True)
        return await (self._call_with(grants, request) if grants else self._transport.call(request))

    def _start_discovery(self) -> None:
        """Look for the leader in the background, unless a search is running or has just failed."""
        self._transport.at_home()
        if self._transport.now() >= self._next_search_at:
            self._next_search_at = inf
            self._transport.start(self._find_leader())

    async def _find_leader(self) -> None:
        """Discover the leader's address and check that this client can reach it.

        An advertised address may resolve only inside Kubernetes, so it is used only if the leader
        itself responds there.
        """
        transport, endpoints = self._transport, self._context.endpoints
        started_at = transport.now()
        try:
            response = await transport.call(Request("GET", "/v1/cluster", kind=CallKind.CONTROL))
            cluster = decode(response, _ClusterBody)
            if (url := self._leader_url(cluster)) is not None:
                status = Request("GET", "/v1/status")
                response = await transport.once(url, status, _LEADER_TIMEOUT_SECONDS, is_ours=False)
                if decode(response, _StatusBody) == _StatusBody(cluster.cluster_id, cluster.leader):
                    endpoints.leader = endpoints.at(url)
                    endpoints.leader.not_before = 0.0
        except ClientError, NotSentError, InterruptedRequestError, ValueError, Warning:
            pass  # the warning is that of `isolation.Guard`, which is an exception under `-W error`
        finally:
            self._next_search_at = started_at + _DISCOVERY_INTERVAL_SECONDS

    def _leader_url(self, cluster: _ClusterBody) -> Origin | None:
        urls = {member.id: member.client_url for member in cluster.members}
        if cluster.leader is None or cluster.leader not in urls:
            return None
        url = parse_endpoint(urls[cluster.leader])
        # Never switch schemes: that could send the token without TLS.
        return url if url.scheme == self._context.origins[0].scheme else None

    async def _fetch_cluster(self) -> Response:
        """Fetch `/v1/cluster` from the leader, else from a node that knows it, else from any."""
        response = await self._transport.call(_CLUSTER)
        with suppress(ClientError, ValueError):
            cluster, origins = decode(response, _ClusterBody), self._context.origins
            # A member in quarantine calls itself unhealthy, and has missed all changes since.
            is_failing = any(member.healthy is False for member in cluster.members)
            if cluster.leader is None and is_failing and len(origins) > 1:
                for origin in origins:
                    found = await self._view_at(origin, cluster.cluster_id)
                    if found is not None and found[1].leader is not None:
                        response, cluster = found
                        break
            url = self._leader_url(cluster)
            if url is not None and (found := await self._view_at(url, cluster.cluster_id)):
                return found[0]
        return response

    async def _view_at(
        self, origin: Origin, cluster_id: str | None
    ) -> tuple[Response, _ClusterBody] | None:
        with suppress(ClientError, NotSentError, InterruptedRequestError):
            # Another cluster may respond at that address, as behind a tunnel.
            response = await self._transport.once(
                origin, _CLUSTER, _LEADER_TIMEOUT_SECONDS, is_ours=False
            )
            if (cluster := decode(response, _ClusterBody)).cluster_id == cluster_id:
                return response, cluster
        return None
