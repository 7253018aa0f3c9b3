"""All routes, and what is done with every request before and after its handler.

The path is compared raw: nothing is decoded or normalised, so that `/v1/kv/a//b` and
`/v1/kv/%2e%2e` reach their keys. A key route takes the rest of the path as the key; a route that
ends behind the braces takes precedence, so that a lock named `a/keepalive` is `a%2Fkeepalive`.
"""

import ipaddress
from collections.abc import Awaitable, Callable
from functools import cache, lru_cache
from typing import Final

from multidict import istr

from raftkv.server.api.problems import (
    CONTENT_ENCODING,
    FOREIGN_HOST,
    FOREIGN_ORIGIN,
    METHOD_NOT_ALLOWED,
    OVERLOADED,
    UNKNOWN_PATH,
    WRONG_CLUSTER,
    ApiProblem,
    Refused,
    quoted,
)
from raftkv.server.api.service import Service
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
    transactions,
    watch,
)
from raftkv.server.http.calls import (
    ADMIN,
    ANY,
    CLIENT,
    JSON,
    REVISION,
    Headers,
    Listener,
    Redirected,
    Request,
    Response,
    Route,
    problem_response,
)
from raftkv.server.http.openapi import document


async def describe(_service: Service, request: Request) -> Response:
    """`GET /openapi.json`."""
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
    *members.ROUTES,
    *maintenance.ROUTES,
    *backup.ROUTES,
    Route(
        "GET",
        "/openapi.json",
        CLIENT | ADMIN,
        describe,
        "this API, as an OpenAPI document",
        {200: {JSON: {"type": "object"}}},
        needs_token=False,
    ),
    *console.ROUTES,
    *probes.ROUTES,
)

_READS: Final = frozenset({"GET", "HEAD", "OPTIONS"})

# istr: already case-folded, so that looking a header up costs no folding.
_AUTHORIZATION: Final = istr("Authorization")
_CLUSTER: Final = istr("X-RaftKV-Cluster")
_CONTENT_ENCODING: Final = istr("Content-Encoding")
_HOST: Final = istr("Host")
_ORIGIN: Final = istr("Origin")
_TRANSFER_ENCODING: Final = istr("Transfer-Encoding")


class Api:
    """The calls that one listener serves."""

    def __init__(
        self,
        listener: Listener,
        service: Service,
        *,
        must_be_local: bool,
        tokens: Tokens | None = None,
        audit: Audit | None = None,
    ) -> None:
        """``must_be_local``: see `check_head`."""
        self.service = service
        self.must_be_local = must_be_local
        self.listener = listener
        driver = service.driver
        self.callers: Final = Callers(
            tokens,
            is_admin_port=CLIENT not in listener,
            token_ttl_seconds=service.settings.token_ttl_seconds,
        )
        if listener is not Listener.METRICS:
            # First, so that the other callbacks authorize against the new users.
            driver.on_users.insert(0, self.callers.set_users)
            if driver.users is not None:
                self.callers.set_users(driver.users)
        self.audit: Final = audit
        #: Headers of every answer.
        self.common: Final = {
            "Server": "raftkv",
            "X-RaftKV-Node": service.settings.node_name,
            "Cache-Control": "no-store",
            "X-Content-Type-Options": "nosniff",
        }

    async def answer(self, request: Request, *, is_guest: bool = False) -> Response:
        """The answer to ``request``; refusals and failures are answers too.

        ``is_guest``: there are too many connections, see `LimitedServer.admit`.
        """
        try:
            if is_guest and _is_of_clients(request):
                detail = "this node has as many connections as it can take"
                raise Refused(OVERLOADED, detail)  # noqa: TRY301 as any other
            request.read_body = _repeatable(request.read_body)
            response = await self.service.retry_if_outdated(lambda: self._handle(request))
        except Refused as refused:
            told = await watch.refused(self.service, request, refused.problem)
            return self.failed(refused.problem) if told is None else told
        except Redirected as redirected:
            response = redirected.response
        # Fails closed: a handler that forgot to ask is found by the first test with a token.
        assert request.identify is None or request.is_allowed, "a handler did not ask who may"
        return response

    async def _handle(self, request: Request) -> Response:
        route = self.admit(request)
        if route.is_local:
            await self.service.authorize_on_node(request)
        return await route.handler(self.service, request)

    def record(self, request: Request, response: Response) -> None:
        """Write an audit line if the request calls for one."""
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
        """The answer to a request that cannot be served."""
        return problem_response(problem, self.service.revision)

    def admit(self, request: Request) -> Route:
        """The route that serves ``request``. Raises Refused.

        What every request is asked is done then; what it touches is for the handler to say.
        """
        path, request.query = parameters.split_target(request.target)
        route, request.name = match_route(request.method, path, self.listener)
        request.route = route
        is_write = request.method not in _READS
        check_head(request.headers, is_write=is_write, must_be_local=self.must_be_local)
        if route.needs_token:
            lines = request.headers.getall(_AUTHORIZATION, [])
            self.callers.attach(request, lines, request.certified)
            request.grants()
            if route.listener is ADMIN:
                request.must_be_allowed(Admin())
        if not route.is_founding:
            self._check_cluster(request.headers)
        return route

    def _check_cluster(self, headers: Headers) -> None:
        """Whether the client means the cluster that this node belongs to."""
        if headers.get(_CLUSTER) is None:
            return
        own = self.service.driver.status().cluster_id
        if any(cluster_id != own for cluster_id in headers.getall(_CLUSTER)):
            belongs = f"cluster {own}" if own else "no cluster yet"
            raise Refused(WRONG_CLUSTER, f"this node belongs to {belongs}")

    @property
    def serves_keys(self) -> bool:
        """Whether this is a listener for clients."""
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


def _is_of_clients(request: Request) -> bool:
    """Whether neither probes nor administrators ask this."""
    path = request.target.partition("?")[0]
    try:
        return match_route(request.method, path, ANY)[0].listener is CLIENT
    except Refused:
        return True


# ---- which route ----------------------------------------------------------------------------

_Methods = dict[str, Route]
_Ends = list[tuple[str, _Methods]]  # by what follows the braces


def _exact() -> dict[str, _Methods]:
    grouped: dict[str, _Methods] = {}
    for route in ROUTES:
        if "{" not in route.path:
            grouped.setdefault(route.path, {})[route.method] = route
    return grouped


def _by_prefix() -> tuple[tuple[str, _Methods, _Ends], ...]:
    """For each prefix the methods of all that begins so, and those of what also ends somehow."""
    grouped: dict[str, dict[str, _Methods]] = {}
    for route in ROUTES:
        prefix, brace, rest = route.path.partition("{")
        if brace:
            end = rest.partition("}")[2]
            grouped.setdefault(prefix, {}).setdefault(end, {})[route.method] = route
    return tuple((prefix, ends.pop(""), list(ends.items())) for prefix, ends in grouped.items())


_EXACT: Final = _exact()
_PREFIXES: Final = _by_prefix()


def match_route(method: str, path: str, listener: Listener) -> tuple[Route, str]:
    """The route for ``method`` and the raw ``path``, and what the path has for its braces.

    Refused with 404 or 405 when there is none.
    """
    name = ""
    methods = _EXACT.get(path)
    if methods is None:
        for prefix, of_prefix, ends in _PREFIXES:
            if path.startswith(prefix):
                methods, name = of_prefix, path[len(prefix) :]
                for end, of_end in ends:
                    if name.endswith(end):
                        methods, name = of_end, name.removesuffix(end)
                        break
                break
        else:
            raise Refused(UNKNOWN_PATH, "no such path; keys are under /v1/kv/")
    route = methods.get("GET" if method == "HEAD" else method)
    if route is None:
        allowed = ", ".join([*methods, "HEAD"] if "GET" in methods else methods)
        detail = f"this path serves {allowed}"
        raise Refused.because(ApiProblem(METHOD_NOT_ALLOWED, detail, allowed_methods=allowed))
    if not route.listener & listener:
        raise Refused(UNKNOWN_PATH, "this path is served on another listener of this node")
    return route, name


# ---- what no route accepts ------------------------------------------------------------------


def check_head(headers: Headers, *, is_write: bool, must_be_local: bool) -> None:
    """Refuse what no route accepts.

    ``must_be_local`` is set on a listener that is bound to loopback: there only a local name may
    stand in Host, because a web page can make a browser resolve a name of its own to 127.0.0.1.
    """
    host = headers.get(_HOST)
    # Only HTTP/1.0 may leave Host out, and no browser speaks it.
    if must_be_local and host is not None and not is_local_host(host):
        detail = f"this listener is on loopback, and {quoted(host)} is not a local name"
        raise Refused(FOREIGN_HOST, detail)
    if not is_write:
        return
    origin = headers.get(_ORIGIN)
    if origin is not None and not is_own_origin(origin, host):
        raise Refused(FOREIGN_ORIGIN, f"pages of {quoted(origin)} may not write here")
    framing = headers.get(_TRANSFER_ENCODING)
    if headers.get(_CONTENT_ENCODING) is not None or (framing and framing.lower() != "chunked"):
        raise Refused(CONTENT_ENCODING, "bodies are stored as they are sent, never decoded")


@lru_cache(maxsize=256)
def is_local_host(host: str) -> bool:
    """Whether a Host header names this machine: localhost, or a loopback address."""
    name = host.lower()
    if name.startswith("["):
        name, _, _ = name[1:].partition("]")
    else:
        name, _, _ = name.partition(":")
    name = name.removesuffix(".")
    if name == "localhost" or name.endswith(".localhost"):
        return True
    try:
        return ipaddress.ip_address(name).is_loopback
    except ValueError:
        return False


def is_own_origin(origin: str, host: str | None) -> bool:
    """Whether a page of ``origin`` was served by the authority in the Host header."""
    scheme, _, authority = origin.lower().partition("://")
    default_port = {"http": ":80", "https": ":443"}.get(scheme)
    if default_port is None or host is None or not authority:
        return False
    return authority.removesuffix(default_port) == host.lower().removesuffix(default_port)
