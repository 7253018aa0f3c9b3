"""Holding and finalizing an upgrade: `/v1/upgrade`. See `raftkv.node.cluster.versions`."""

import time
from functools import partial
from typing import Final

import msgspec

from raftkv.node.cluster.versions import UpgradeStatus
from raftkv.node.events import FinalizeUpgrade, HoldUpgrade
from raftkv.node.waits import HandlerWait
from raftkv.server import problems as p
from raftkv.server.api.service import Service
from raftkv.server.api.settings import ADMIN
from raftkv.server.http import parameters as take
from raftkv.server.http.guards import refuse_guards
from raftkv.server.http.responses import json_response
from raftkv.server.problems import Refused
from raftkv.server.web.calls import JSON, Request, Response, Route
from raftkv.times import format_time, now_ms

# Long enough for the other members to probe this one, and to be probed in turn.
PROBES_SECONDS: Final = 2.5
TIMEOUT_SECONDS: Final = 5.0


def upgrade_status(service: Service) -> UpgradeStatus | None:
    """Return the state of the upgrade with its wall-clock deadline, or None without a cluster."""
    status = service.driver.view.upgrade()
    if status is None or status.finalizes_in_seconds is None:
        return status
    deadline = format_time(now_ms() + status.finalizes_in_seconds * 1000, "seconds")
    return msgspec.structs.replace(status, finalizes_at=deadline)


def _known_status(service: Service) -> UpgradeStatus:
    status = upgrade_status(service)
    if status is None:
        raise Refused(p.UNINITIALISED, "the node is starting, or is in no cluster")
    return status


async def _check_request(request: Request) -> None:
    take.parse_query(request.query, ())
    refuse_guards(request.headers)
    await request.refuse_body()


async def set_hold(service: Service, request: Request, *, is_held: bool) -> Response:
    """Start or end a hold. Respond once it is on disk, and the members that are up know of it."""
    await _check_request(request)
    driver, probed_at, is_posted = service.driver, time.monotonic() + PROBES_SECONDS, False

    def is_settled() -> bool:
        nonlocal is_posted
        status = _known_status(service)
        if not status.rollback_possible:
            return True
        is_set = is_posted and status.held == is_held
        if is_set and driver.view.is_hold_settled(needs_all_members=time.monotonic() < probed_at):
            return True
        # This is repeated, because the node may still learn of a later hold or its end.
        driver.post(HoldUpgrade(is_held))
        is_posted = True
        return False

    if not await service.until(is_settled, HandlerWait.UPGRADE, TIMEOUT_SECONDS):
        raise Refused(p.UNKNOWN, "the node could not save the change: is its disk full?")
    status = _known_status(service)
    if is_held and not status.rollback_possible:
        raise Refused(p.CONFLICT, "there is no upgrade to hold: the last one is finalized")
    return json_response(status, service.revision)


async def finalize(service: Service, request: Request) -> Response:
    """Finalize the upgrade, and respond once this node has applied that."""
    await _check_request(request)
    deadline = time.monotonic() + TIMEOUT_SECONDS

    def are_all_upgraded() -> bool:
        status = _known_status(service)
        return not (status.rollback_possible and status.waiting_for)

    def is_finalized() -> bool:
        status = _known_status(service)
        if status.rollback_possible and not status.waiting_for:
            service.driver.post(FinalizeUpgrade())
        return not status.rollback_possible

    if not await service.until(are_all_upgraded, HandlerWait.UPGRADE, PROBES_SECONDS):
        names = ", ".join(_known_status(service).waiting_for)
        raise Refused(p.CONFLICT, f"these members are down or not upgraded yet: {names}")
    if not await service.until(is_finalized, HandlerWait.UPGRADE, deadline - time.monotonic()):
        raise Refused(p.UNKNOWN, "the leader has not finalized the upgrade yet")
    return json_response(_known_status(service), service.revision)


ROUTES: Final = tuple(
    Route(
        "POST",
        f"/v1/upgrade/{action}",
        ADMIN,
        handler,
        summary,
        {200: {JSON: UpgradeStatus}},
        problems=(p.CONFLICT, p.UNINITIALISED, p.UNKNOWN),
        is_local=True,
    )
    for action, handler, summary in (
        ("hold", partial(set_hold, is_held=True), "keep the upgrade from being finalized"),
        ("resume", partial(set_hold, is_held=False), "end the hold on the upgrade"),
        ("finalize", finalize, "finalize the upgrade now, which rules out a rollback"),
    )
)
