"""The web console: `/` and `/console/{file}`. The page itself is in `raftkv.server.console`."""

import hashlib
from typing import Final

from raftkv.server.api.service import Service
from raftkv.server.api.settings import CLIENT
from raftkv.server.console import PAGE, File, page_files, page_policy
from raftkv.server.http import parameters as take
from raftkv.server.http.accept import weight_of
from raftkv.server.http.conditions import parse_tags
from raftkv.server.problems import UNKNOWN_PATH, Refused
from raftkv.server.web.calls import Request, Response, Route


async def page(service: Service, request: Request) -> Response:
    """Serve the console's HTML page."""
    take.parse_query(request.query, ())
    cluster = None if request.is_public else service.cluster_for(request)
    return _file(request, page_files()[PAGE], page_policy(cluster))


async def page_file(_service: Service, request: Request) -> Response:
    """Serve a static file of the console."""
    take.parse_query(request.query, ())
    found = page_files().get(request.name)
    if found is None or request.name == PAGE:
        raise Refused(UNKNOWN_PATH, "no such console file")
    return _file(request, found, "default-src 'none'; frame-ancestors 'none'")


def _file(request: Request, file: File, policy: str) -> Response:
    codings = request.headers.getall("Accept-Encoding", [])
    is_packed = 0.0 < weight_of("gzip", codings) >= weight_of("identity", codings)
    body = file.packed if is_packed else file.body
    # The policy depends on the members, so it is part of the page's ETag.
    tag = f'"{hashlib.sha256(policy.encode() + body).hexdigest()[:32]}"'
    headers = {
        # Cache but always revalidate, because another version of the node has a different page.
        "Cache-Control": "no-cache",
        "Vary": "Accept-Encoding",
        "ETag": tag,
        "Content-Security-Policy": policy,
        "Referrer-Policy": "no-referrer",
        "Cross-Origin-Opener-Policy": "same-origin",
        "Cross-Origin-Resource-Policy": "same-origin",
    }
    tags = parse_tags("If-None-Match", request.headers.getall("If-None-Match", []))
    if tags is not None and tags.matches_weakly(tag):
        return Response(304, headers)
    headers = {"Content-Type": file.content_type, **headers}
    if is_packed:
        headers["Content-Encoding"] = "gzip"
    return Response(200, headers, body)


_HEADERS: Final = ("ETag", "Content-Security-Policy")

ROUTES: Final = (
    Route(
        "GET",
        "/",
        CLIENT,
        page,
        "the web console",
        {200: {"text/html": "text"}, 304: {}},
        headers=("If-None-Match",),
        response_headers=_HEADERS,
        needs_token=False,
    ),
    Route(
        "GET",
        "/console/{file}",
        CLIENT,
        page_file,
        "a file of the web console",
        {200: dict.fromkeys(("text/css", "text/javascript", "image/svg+xml"), "text"), 304: {}},
        headers=("If-None-Match",),
        response_headers=_HEADERS,
        needs_token=False,
    ),
)
