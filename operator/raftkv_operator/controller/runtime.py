"""Wire up and run the operator.

kopf is used only to watch RaftKVClusters: one `on.event` handler feeds the work queue. Without
daemons or timers it adds no finalizer, so clusters can be deleted while the operator is down.
Leases replace kopf's peering.
"""

import asyncio
import logging
import random
import re
import resource
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime
from itertools import repeat
from pathlib import Path
from typing import Any, cast

import kopf
from aiohttp import web
from msgspec import Struct

from raftkv_operator.controller.ca_injector import CaInjector
from raftkv_operator.controller.execute import Executor
from raftkv_operator.controller.failpoints import Failpoints
from raftkv_operator.controller.metrics import Metrics, build_app
from raftkv_operator.controller.policy_sweeper import PolicySweeper
from raftkv_operator.controller.reconcile import Reconciler
from raftkv_operator.controller.repair_limit import RepairLimit
from raftkv_operator.controller.work_queue import WorkQueue
from raftkv_operator.kube.api_client import ApiClient, load_api_client
from raftkv_operator.kube.cluster_watch import ClusterWatch
from raftkv_operator.kube.clusters import ClusterKey, Clusters, cluster_key
from raftkv_operator.kube.endpoints import Endpoints
from raftkv_operator.kube.lease import leases_of
from raftkv_operator.kube.rest import (
    CALL_TIMEOUT_SECONDS,
    CONNECT_TIMEOUT_SECONDS,
    WATCH_SECONDS,
    Kube,
)
from raftkv_operator.kube.watch import Caches
from raftkv_operator.model import names
from raftkv_operator.model.errors import KubeError
from raftkv_operator.model.objects import JsonObject
from raftkv_operator.nodes.client import HttpNodes, open_node_session
from raftkv_operator.nodes.credentials import Identity, account_of
from raftkv_operator.resources import OWNED_KINDS, WATCHED_KINDS

logger = logging.getLogger(__name__)

_API_WAIT_SECONDS = 2.0
_SEARCH_DOMAIN = re.compile(r"^search\b.*?\ssvc\.(\S+)", re.MULTILINE)
# The API group of SecurityContextConstraints, which assign user IDs per namespace.
_OPENSHIFT_GROUP = "security.openshift.io"


class Settings(Struct, frozen=True, kw_only=True):
    """The parsed command-line options."""

    namespaces: tuple[str, ...]  # empty for all
    own_namespace: str | None  # None if the operator runs outside Kubernetes
    lease_namespace: str
    assigns_users: bool | None  # whether the platform assigns user IDs; None to detect it
    release: str | None  # None for a single active operator per Lease namespace
    identity: str
    metrics_host: str | None  # None for all addresses
    metrics_port: int
    resync_seconds: float


async def operate(settings: Settings, failpoints: Failpoints) -> None:
    """Run until a signal arrives, then shut down and release the Leases."""
    _allow_open_files()
    metrics = Metrics()
    async with AsyncExitStack() as stack:
        access = await load_api_client()
        kube = await stack.enter_async_context(Kube(access))
        # A separate pool, so that a renewal need not try the many dead connections of a busy one.
        lease_kube = await stack.enter_async_context(Kube(access))
        kube.on_request = lease_kube.on_request = metrics.count_api_request
        await _serve_metrics(stack, metrics, settings)
        await _wait_for_api(kube)
        assigns_users = settings.assigns_users
        if assigns_users is None:
            assigns_users = await kube.has_group(_OPENSHIFT_GROUP)
        leases = leases_of(
            settings.release,
            lease_kube,
            namespace=settings.lease_namespace,
            identity=settings.identity,
            monotonic=time.monotonic,
        )

        def forget(key: ClusterKey) -> None:
            """Drop everything that is kept by name, so that a successor starts afresh."""
            queue.remove(key)
            (metrics.discard if key in clusters else metrics.report_deletion)(key)
            endpoints.discard(key)
            wake(*key)

        clusters = Clusters(on_gone=forget)

        def wake(namespace: str, name: str) -> None:
            if ClusterKey(namespace, name) in clusters:
                queue.wake(ClusterKey(namespace, name))
            injector.follow_cluster(ClusterKey(namespace, name))

        def wake_all() -> None:
            for key in clusters.keys():  # noqa: SIM118 - not a dict
                queue.wake(key)

        kinds = (*OWNED_KINDS, *WATCHED_KINDS)
        caches = Caches(kube, kinds, settings.namespaces, wake, wake_all=wake_all)
        endpoints = Endpoints(time.monotonic)
        nodes = HttpNodes(await stack.enter_async_context(open_node_session()))
        executor = Executor(
            kube=kube,
            caches=caches,
            nodes=nodes,
            clusters=clusters,
            gate=leases,
            repair_limit=RepairLimit(time.monotonic),
            failpoints=failpoints,
        )
        reconciler = Reconciler(
            kube=kube,
            caches=caches,
            nodes=nodes,
            endpoints=endpoints,
            clusters=clusters,
            gate=leases,
            executor=executor,
            metrics=metrics,
            new_cluster_id=lambda: uuid.uuid4().hex,
            now=lambda: datetime.now(UTC),
            operator_namespace=settings.own_namespace,
            identity=Identity(kube, account_of(await access.authorization())),
            assigns_users=assigns_users,
            cluster_domain=_cluster_domain(),
        )
        queue = WorkQueue(
            reconciler.reconcile,
            resync_seconds=settings.resync_seconds,
            on_error=metrics.reconcile_errors_total.inc,
            rng=random.Random(),  # noqa: S311 - jitter
        )
        injector = CaInjector(
            kube=kube, caches=caches, clusters=clusters, gate=leases, namespaces=settings.namespaces
        )
        sweeper = PolicySweeper(kube=kube, caches=caches, clusters=clusters, gate=leases)
        # A write can wait a minute for admission, by which time another operator may be acting.
        # Canceling its pass closes the connection, and the API server then drops the request. So
        # passes are canceled when a Lease is lost, and before the Leases are released.
        renewals = [asyncio.create_task(lease.run(), name="lease") for lease in leases.all]
        background = [
            asyncio.create_task(leases.watch(on_lost=queue.restart), name="gate"),
            asyncio.create_task(leases.watch(on_lost=injector.queue.restart), name="gate"),
            asyncio.create_task(caches.run(), name="caches"),
            asyncio.create_task(injector.run(), name="injector"),
            asyncio.create_task(sweeper.run(), name="sweeper"),
        ]
        stack.push_async_callback(_cancel_all, renewals)
        stack.push_async_callback(injector.queue.close)
        stack.push_async_callback(queue.close)
        stack.push_async_callback(_cancel_all, background)

        def follow(change: str | None, body: JsonObject) -> None:
            if clusters.follow(change, body):
                key = cluster_key(body)
                caches.follow(key.namespace)
                wake(*key)

        watch = ClusterWatch(settings.namespaces)
        metrics.view_current.set_function(
            lambda: watch.is_current and reconciler.reports_all_clusters()
        )
        metrics.standby.set_function(lambda: leases.is_standby)
        await _follow_clusters(settings, access, watch, follow, [*renewals, *background])


def _allow_open_files() -> None:
    """Raise the open file limit. Each watch needs a connection, and 1024 may be too few."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # macOS reports an unlimited maximum but rejects it
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def _cluster_domain() -> str:
    """Read the cluster's DNS domain from the resolver's search path."""
    with suppress(OSError):
        matched = _SEARCH_DOMAIN.search(Path("/etc/resolv.conf").read_text(encoding="utf-8"))
        if matched is not None:
            return matched[1]
    return "cluster.local"


async def _wait_for_api(kube: Kube) -> None:
    """Wait for the API server and the CRD, because kopf checks for the CRD only once."""
    while True:
        try:
            if await kube.knows(names.CLUSTER_KIND):
                return
            reason = f"{names.CLUSTER_KIND.plural}.{names.GROUP} is not installed"
        except KubeError as error:
            reason = str(error)
        logger.warning("waiting for Kubernetes: %s", reason)
        await asyncio.sleep(_API_WAIT_SECONDS)


async def _serve_metrics(stack: AsyncExitStack, metrics: Metrics, settings: Settings) -> None:
    runner = web.AppRunner(build_app(metrics), access_log=None)
    await runner.setup()
    stack.push_async_callback(runner.cleanup)
    await web.TCPSite(runner, settings.metrics_host, settings.metrics_port).start()


async def _cancel_all(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


class _Backoffs:
    """kopf's retry delays: unlimited retries, at most 3 s apart for the first ten minutes."""

    def __iter__(self) -> Iterator[float]:
        yield from (0.2, 0.5, 1.0, 2.0)
        yield from repeat(3.0, 200)
        yield from repeat(30.0)


async def _follow_clusters(
    settings: Settings,
    access: ApiClient,
    watch: ClusterWatch,
    follow: Callable[[str | None, JsonObject], None],
    background: list[asyncio.Task[None]],
) -> None:
    """Run kopf until a signal arrives or a background task fails.

    ``follow`` receives the type (None in a list) and the object of each RaftKVCluster event.
    """
    registry = kopf.OperatorRegistry()

    is_retry = False

    @kopf.on.login(registry=registry)
    async def login(**_: Any) -> kopf.AiohttpSession:  # noqa: ANN401 - kopf's protocol
        nonlocal is_retry
        if is_retry:  # kopf retries a rejected login immediately
            await asyncio.sleep(_API_WAIT_SECONDS)
        is_retry = True
        session = access.open_session(watch.observe)  # kopf closes it
        return kopf.AiohttpSession(server=access.server, aiohttp_session=session)

    @kopf.on.event(names.GROUP, names.VERSION, names.CLUSTER_KIND.plural, registry=registry)
    async def forward(event: kopf.RawEvent, **_: Any) -> None:  # noqa: ANN401 - kopf's protocol
        follow(event["type"], cast("JsonObject", event["object"]))

    kopf_settings = kopf.OperatorSettings()
    kopf_settings.posting.enabled = False
    kopf_settings.scanning.disabled = True
    kopf_settings.peering.standalone = True
    kopf_settings.queueing.idle_timeout = 1.0  # also how long a shutdown waits for idle workers
    kopf_settings.queueing.exit_timeout = 0.5
    kopf_settings.networking.error_backoffs = _Backoffs()
    kopf_settings.networking.request_timeout = CALL_TIMEOUT_SECONDS
    kopf_settings.networking.connect_timeout = CONNECT_TIMEOUT_SECONDS
    kopf_settings.watching.server_timeout = WATCH_SECONDS
    kopf_task = asyncio.create_task(
        kopf.operator(
            registry=registry,
            settings=kopf_settings,
            standalone=True,
            # By default kopf looks up the user name, which fails for a numeric user ID.
            identity=settings.identity,  # type: ignore[arg-type]  # a private NewType of str
            clusterwide=not settings.namespaces,
            namespaces=settings.namespaces,
        )
    )
    try:
        done, _ = await asyncio.wait([kopf_task, *background], return_when=asyncio.FIRST_COMPLETED)
    finally:
        await _cancel_all([kopf_task])
    for task in done:
        task.result()
