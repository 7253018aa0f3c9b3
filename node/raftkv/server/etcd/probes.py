"""etcd's HTTP health checks: `/health`, `/readyz/NAME` and `/livez/NAME`.

They need no credentials and are served on every listener. `/readyz` and `/livez` themselves are
RaftKV's own, in `raftkv.server.http.probes`.
"""

import json
from typing import Final
from urllib.parse import parse_qs

from raftkv.kv.ranges import Page, Range
from raftkv.node.events import Consistency
from raftkv.server.api.service import Service
from raftkv.server.auth.access import NODE
from raftkv.server.driver.driver import HowToRead
from raftkv.server.problems import Refused
from raftkv.server.web.calls import JSON, TEXT, Request, Response

PATHS: Final = frozenset(
    {
        "/health",
        "/livez/serializable_read",
        "/readyz/serializable_read",
        "/readyz/linearizable_read",
        "/readyz/data_corruption",
        "/readyz/non_learner",
    }
)


async def probe(service: Service, request: Request) -> Response:
    """Serve a request for one of `PATHS`."""
    path, _, query = request.target.partition("?")
    parameters = parse_qs(query, keep_blank_values=True)
    text = {"Content-Type": f"{TEXT}; charset=utf-8"}
    if request.method not in ("GET", "HEAD"):
        return Response(405, text | {"Allow": "GET, HEAD"}, b"Method Not Allowed\n")
    if path == "/health":
        is_local = parameters.get("serializable") == ["true"]
        reason = await _health(service, parameters.get("exclude", []), is_local=is_local)
        health = {"health": "false" if reason else "true", "reason": reason}
        body = json.dumps(health, separators=(",", ":")).encode()
        return Response(503 if reason else 200, {"Content-Type": JSON}, body)
    name = path.rpartition("/")[2]
    if failure := await _check(service, name):
        return Response(503, text, f"[-]{name} failed: {failure}\n".encode())
    verbose = f"[+]{name} ok\n" if "verbose" in parameters else ""
    return Response(200, text, f"{verbose}ok\n".encode())


async def _health(service: Service, excluded_alarms: list[str], *, is_local: bool) -> str:
    """Return etcd's message for why the node is unhealthy, or an empty string."""
    if service.driver.view.all_alarms() and "NOSPACE" not in excluded_alarms:
        return "ALARM NOSPACE"
    if not is_local and (reason := service.serving().why_unhealthy_for_etcd):
        has_leader = service.driver.view.status().leader is not None
        return f"RANGE ERROR:{reason}" if has_leader else "RAFT NO LEADER"
    failure = await _check(service, "serializable_read" if is_local else "linearizable_read")
    return failure and f"RANGE ERROR:{failure}"


async def _check(service: Service, name: str) -> str:
    """Return why the check fails, or an empty string."""
    status = service.driver.view.status()
    if name == "data_corruption":
        return "the state differs from another member's" if status.hash_mismatches else ""
    if name == "non_learner":
        return "" if status.is_voter else "not supported for learner"
    consistency = Consistency.LOCAL if name == "serializable_read" else Consistency.LINEARIZABLE
    try:
        await service.read(Range(b"", b""), HowToRead(consistency), Page, NODE)
    except Refused as refused:
        return refused.problem.detail
    return ""
