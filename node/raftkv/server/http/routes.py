"""The route table, and the processing before and after every handler.

Paths are matched raw, without decoding or normalizing, so that `/v1/kv/a//b` and `/v1/kv/%2e%2e`
reach their keys. A path parameter takes the rest of the path. A route with a suffix takes
precedence, so a lock named `a/keepalive` must be written `a%2Fkeepalive`.
"""

__lazy_modules__ = ["raftkv.server.http.openapi"]

from collections.abc import Awaitable, Callable
from functools import cache
from typing import Final

from multidict import istr

from raftkv.server.api.service import Service
from raftkv.server.api.settings import ADMIN, ANY, CLIENT, Listener
from raftkv.server.auth.access import Admin
from raftkv.server.auth.audit import Audit, AuditClass, AuditEvent
from raftkv.server.auth.callers import Callers
from raftkv.server.auth.tokens import Tokens
from raftkv.server.http import (
    backup,
    console,
    keys,
    leases,
    locks,
    maintenance,
    members,
    parameters,
    probes,
    ranges,
    semaphores,
    transactions,
    upgrade,
    watch,
)
from raftkv.server.http.events import epoch_of
from raftkv.server.http.openapi import document
from raftkv.server.http.responses import EPOCH, REVISION, Redirected, problem_response
from raftkv.server.net.plain_clients import PlainClients
from raftkv.server.problems import (
    EPOCH_CHANGED,
    METHOD_NOT_ALLOWED,
    OVERLOADED,
    UNAUTHENTICATED,
    UNINITIALISED,
    UNKNOWN_PATH,
    WRONG_CLUSTER,
    ApiProblem,
    Refused,
)
from raftkv.server.web.calls import JSON, Request, Response, Route
from raftkv.server.web.origins import check_headers


async def describe(_service: Service, request: Request) -> Response:
    """Serve the OpenAPI document."""
    parameters.parse_query(request.query, ())
    return Response(200, {"Content-Type": JSON}, _document())


@cache
def _document() -> bytes:
    return document(ROUTES)


ROUTES: Final[tuple[Route, ...]] = (
    *ranges.ROUTES,
    *keys.ROUTES,
    *watch.ROUTES,
    *transactions.ROUTES,
    *leases.ROUTES,
    *locks.ROUTES,
    *semaphores.ROUTES,
    *members.ROUTES,
    *maintenance.ROUTES,
    *upgrade.ROUTES,
    *backup.ROUTES,
    Route(
        "GET",
        "/openapi.json",
        CLIENT | ADMIN,
        describe,
        "get the OpenAPI description of this API",
        {200: {JSON: {"type": "object"}}},
        needs_token=False,
    ),
    *console.ROUTES,
    *probes.ROUTES,
)

_READS: Final = frozenset({"GET", "HEAD", "OPTIONS"})

# An istr is already case-folded, which makes header lookups cheaper.
_AUTHORIZATION: Final = istr("Authorization")
_CLUSTER: Final = istr("X-RaftKV-Cluster")
_EPOCH: Final = istr(EPOCH)


class Api:
    """The routes of one listener."""

    def __init__(
        self,
        listener: Listener,
        service: Service,
        *,
        must_be_local: bool,
        tokens: Tokens | None = None,
        audit: Audit | None = None,
        plain_clients: PlainClients | None = None,
    ) -> None:
        """For ``must_be_local``, see `check_headers`."""
        self.service = service
        self.must_be_local = must_be_local
        self.listener = listener
        self.plain_clients = plain_clients  # counts those that use http although https is served
        driver, flags = service.driver, service.settings.flags
        self.callers: Final = Callers(
            tokens,
            is_admin_port=CLIENT not in listener,
            allows_anonymous=flags.allow_anonymous or listener is Listener.METRICS,
            needs_certificate=flags.tls_ca is not None,
            knows_users=driver.view.knows_users,
            token_ttl_seconds=flags.auth_token_ttl,
        )
        if listener is not Listener.METRICS:
            # Run first, so that the other callbacks authorize against the new users.
            driver.on_users.insert(0, self.callers.set_users)
            if driver.view.users is not None:
                self.callers.set_users(driver.view.users)
        self.audit: Final = audit
        self._common: Final = {
            "Server": "raftkv",
            "X-RaftKV-Node": service.settings.node_name,
            "Cache-Control": "no-store",
            "X-Content-Type-Options": "nosniff",
        }

    @property
    def common(self) -> dict[str, str]:
        """The headers of every response. They change once, when the node joins a cluster."""
        if EPOCH not in self._common:
            identity = self.service.driver.view.identity
            if identity is not None and identity.cluster_id is not None:
                self._common[EPOCH] = epoch_of(identity.cluster_id)
        return self._common

    async def respond(self, request: Request, *, is_guest: bool = False) -> Response:
        """Handle ``request``, converting rejections and failures into error responses.

        ``is_guest`` means that the connection is over the limit; see `LimitedServer.admit`.
        """
        try:
            if is_guest and _is_client_call(request):
                detail = "this node has reached its connection limit"
                raise Refused(OVERLOADED, detail)  # noqa: TRY301 handled like the rest
            request.read_body = _repeatable(request.read_body)
            authorizer = self.service.authorizer
            response = await authorizer.retry_if_outdated(lambda: self._handle(request))
        except Refused as refused:
            events = await watch.refused(self.service, request, refused.problem)
            response = self.failed(refused.problem) if events is None else events
            return self.conceal_revision(request, response)
        except Redirected as redirected:
            response = redirected.response
        # A handler that skips authorization fails here, in any test that uses a token.
        assert request.identify is None or request.is_allowed, "the handler did not authorize"
        return response

    async def _handle(self, request: Request) -> Response:
        route = self.admit(request)
        if route.is_local:
            await self.service.authorizer.authorize_on_node(request)
        return await route.handler(self.service, request)

    def record(self, request: Request, response: Response) -> None:
        """Write an audit line for the request, if one is required."""
        audit, route = self.audit, request.route
        if audit is None or request.is_audited:
            return
        if response.status in (401, 403) or (route and audit.covers(_audit_class(route))):
            revision = response.headers.get(REVISION)
            event = AuditEvent(
                request.method,
                "(none)" if route is None else route.path,
                keys.name_in_path(request),
                response.status,
                None if revision is None else int(revision),
            )
            audit.record(request.who, request.address, event)

    def failed(self, problem: ApiProblem) -> Response:
        """Return the error response for ``problem``."""
        revision = None if problem.kind is UNAUTHENTICATED else self.service.revision
        return problem_response(problem, revision)

    def conceal_revision(self, request: Request, response: Response) -> Response:
        """Remove the revision from an error response, unless the caller may read the status."""
        has_grants = request.identify is not None and bool(request.identify().grants)
        if not (self.callers.is_open[request.is_local] or has_grants):
            response.headers.pop(REVISION, None)
        return response

    def admit(self, request: Request) -> Route:
        """Route ``request`` and apply the common checks. Raises Refused.

        The handler still has to authorize the keys that the request accesses.
        """
        path, request.query = parameters.split_target(request.target)
        route, request.name = match_route(request.method, path, self.listener)
        request.route = route
        is_write = request.method not in _READS
        check_headers(request.headers, is_write=is_write, must_be_local=self.must_be_local)
        if route.needs_token:
            lines = request.headers.getall(_AUTHORIZATION, [])
            self.callers.attach(request, lines, request.certified, is_local=request.is_local)
            request.grants()
            if route.listener is ADMIN:
                request.must_be_allowed(Admin())
        else:
            request.is_public = not self.callers.is_open[request.is_local]
        if not route.is_bootstrap:
            self._check_cluster(request, route)
            if (epochs := request.headers.get(_EPOCH)) is not None:
                self._check_epochs(epochs)
        return route

    def _check_cluster(self, request: Request, route: Route) -> None:
        """Raise Refused if X-RaftKV-Cluster names a different cluster."""
        headers = request.headers
        if headers.get(_CLUSTER) is None:
            return
        driver = self.service.driver
        own = driver.view.status().cluster_id
        # A starting node has not read its identity, and an empty one may be about to join.
        if own is None and (driver.view.identity is None or route.listener is not ADMIN):
            raise Refused(UNINITIALISED, "this node is starting, or is not in a cluster yet")
        if any(cluster_id != own for cluster_id in headers.getall(_CLUSTER)):
            cluster = "another cluster" if request.is_public else f"cluster {own}"
            state = f"belongs to {cluster}" if own else "is not in a cluster yet"
            raise Refused(WRONG_CLUSTER, f"this node {state}")

    def _check_epochs(self, epochs: str) -> None:
        """Raise Refused unless the revisions, leases and tokens of ``epochs`` are unambiguous here.

        That includes the clusters from which this one was restored: it has taken over their leases,
        and issues none of their numbers again.
        """
        foreign = {epoch.strip() for epoch in epochs.split(",")} - {self.common.get(EPOCH)}
        if not foreign:
            return
        driver = self.service.driver
        if not driver.view.is_caught_up:
            raise Refused(UNINITIALISED, "this node is catching up with its cluster")
        if not foreign <= set(map(epoch_of, driver.view.ancestors())):
            raise Refused(EPOCH_CHANGED, "the request refers to the state of another cluster")

    @property
    def serves_keys(self) -> bool:
        return CLIENT in self.listener


def _audit_class(route: Route) -> AuditClass:
    if route.listener is ADMIN or route.handler is backup.backup:
        return AuditClass.CHANGE
    return AuditClass.WRITE if route.is_write else AuditClass.READ


def _repeatable(read_body: Callable[[int], Awaitable[bytes]]) -> Callable[[int], Awaitable[bytes]]:
    """Wrap ``read_body`` so that a handler that is retried gets the same body again."""
    body: bytes | None = None

    async def read(bytes_max: int) -> bytes:
        nonlocal body
        if body is None:
            body = await read_body(bytes_max)
        return body

    return read


def _is_client_call(request: Request) -> bool:
    """Return whether this is a client request, as opposed to a probe or an admin call."""
    path = request.target.partition("?")[0]
    try:
        return match_route(request.method, path, ANY)[0].listener is CLIENT
    except Refused:
        return True


# ---- routing --------------------------------------------------------------------------------

_Methods = dict[str, Route]
_Suffixes = list[tuple[str, _Methods]]  # by the suffix after the path parameter


def _exact() -> dict[str, _Methods]:
    grouped: dict[str, _Methods] = {}
    for route in ROUTES:
        if "{" not in route.path:
            grouped.setdefault(route.path, {})[route.method] = route
    return grouped


def _by_prefix() -> tuple[tuple[str, _Methods, _Suffixes], ...]:
    """Return each prefix with its routes that have no suffix, and those that have one."""
    grouped: dict[str, dict[str, _Methods]] = {}
    for route in ROUTES:
        prefix, brace, rest = route.path.partition("{")
        if brace:
            suffix = rest.partition("}")[2]
            grouped.setdefault(prefix, {}).setdefault(suffix, {})[route.method] = route
    return tuple(
        (prefix, suffixes.pop(""), list(suffixes.items())) for prefix, suffixes in grouped.items()
    )


_EXACT: Final = _exact()
_PREFIXES: Final = _by_prefix()


def match_route(method: str, path: str, listener: Listener) -> tuple[Route, str]:
    """Return the route for ``method`` and the raw ``path``, and the path parameter.

    Raises Refused (404 or 405) if there is none.
    """
    name = ""
    methods = _EXACT.get(path)
    if methods is None:
        for prefix, prefix_methods, suffixes in _PREFIXES:
            if path.startswith(prefix):
                methods, name = prefix_methods, path[len(prefix) :]
                for suffix, suffix_methods in suffixes:
                    if name.endswith(suffix):
                        methods, name = suffix_methods, name.removesuffix(suffix)
                        break
                break
        else:
            raise Refused(UNKNOWN_PATH, "no such path; keys are under /v1/kv/")
    route = methods.get("GET" if method == "HEAD" else method)
    if route is None:
        allowed = ", ".join([*methods, "HEAD"] if "GET" in methods else methods)
        detail = f"this path allows only {allowed}"
        raise Refused.because(ApiProblem(METHOD_NOT_ALLOWED, detail, allowed_methods=allowed))
    if not route.listener & listener:
        raise Refused(UNKNOWN_PATH, "this path is served on another listener of this node")
    return route, name
