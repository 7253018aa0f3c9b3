"""Health checks and metrics: `/livez`, `/readyz`, `/metrics`."""

from itertools import chain
from typing import Final
from urllib.parse import unquote_plus

from prometheus_client import CONTENT_TYPE_LATEST

from raftkv.server.api.service import Service
from raftkv.server.api.serving import CHECKS, QUORUM_CHECKS
from raftkv.server.api.settings import ANY
from raftkv.server.auth.access import AnyRole
from raftkv.server.http import parameters as take
from raftkv.server.problems import BAD_PARAMETER, Refused
from raftkv.server.web.calls import TEXT, Request, Response, Route


async def livez(service: Service, request: Request) -> Response:
    """Report whether the process is alive, or else why it is stuck."""
    query, _ = _split_excluded(request.query)
    take.parse_query(query, ("verbose",))
    stuck = service.driver.is_stuck()
    return _text(200, "ok\n") if stuck is None else _text(503, stuck + "\n")


async def readyz(service: Service, request: Request) -> Response:
    """Report readiness. List the failed checks, or all checks with ``?verbose``."""
    query, excluded = _split_excluded(request.query)
    verbose = take.parse_query(query, ("verbose",)).get("verbose")
    is_verbose = verbose == "" or take.flag("verbose", verbose)
    if "linearizable_read" in excluded:  # etcd's name for the checks that need a quorum
        excluded.update(QUORUM_CHECKS)
    failed = service.serving().failed_checks
    names = dict.fromkeys((*CHECKS, *failed))
    checks = [(name, name not in failed) for name in names if name not in excluded]
    is_ready = all(passed for _, passed in checks)
    if is_ready and not is_verbose:
        return _text(200, "ok\n")
    listed = [check for check in checks if is_verbose or not check[1]]
    lines = [f"[{'+' if passed else '-'}] {name}\n" for name, passed in listed]
    return _text(200 if is_ready else 503, "".join(lines))


def _split_excluded(query: str) -> tuple[str, set[str]]:
    """Return the query without the repeatable ``exclude`` parameter, and the excluded names."""
    parts = query.split("&")
    excluded = {unquote_plus(part[8:]) for part in parts if part.startswith("exclude=")}
    if not all(name.isprintable() for name in excluded):
        raise Refused(BAD_PARAMETER, "exclude must be the name of a check")
    return "&".join(part for part in parts if not part.startswith("exclude=")), excluded


async def scrape(service: Service, request: Request) -> Response:
    """Return the metrics in the Prometheus text format."""
    request.must_be_allowed(AnyRole())
    take.parse_query(request.query, ())
    driver = service.driver
    is_ready = not service.serving().failed_checks
    problems = chain(*service.problems())
    service.metrics.health.sample(
        driver.view.vitals(), problems, driver.view.upgrade(), is_ready=is_ready
    )
    body = service.metrics.render(driver.view.status(), driver.view.cluster())
    return Response(200, {"Content-Type": CONTENT_TYPE_LATEST}, body)


def _text(status: int, body: str) -> Response:
    return Response(status, {"Content-Type": f"{TEXT}; charset=utf-8"}, body.encode())


ROUTES: Final = (
    Route(
        "GET",
        "/livez",
        ANY,
        livez,
        "liveness probe; fails if the process is stuck",
        {200: {TEXT: "text"}, 503: {TEXT: "text"}},
        query=("verbose", "exclude"),
        needs_token=False,
    ),
    Route(
        "GET",
        "/readyz",
        ANY,
        readyz,
        "readiness probe; fails if requests should go to another node",
        {200: {TEXT: "text"}, 503: {TEXT: "text"}},
        query=("verbose", "exclude"),
        needs_token=False,
    ),
    Route("GET", "/metrics", ANY, scrape, "Prometheus metrics", {200: {TEXT: "text"}}),
)
