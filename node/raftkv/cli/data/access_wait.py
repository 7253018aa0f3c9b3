"""The --access-wait option of the commands that run as Kubernetes Jobs."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

import click

from raftkv.cli.support.quantity_types import duration
from raftkv.cli.support.session import Session
from raftkv.client import AccessError, Client

_ACCESS_RETRY_SECONDS: Final = 2.0

access_wait_option: Final = click.option(
    "--access-wait",
    type=duration(),
    default="0s",
    envvar="RAFTKV_ACCESS_WAIT",
    help="How long to retry if access is denied, in case a new grant is still propagating."
    "  [env: RAFTKV_ACCESS_WAIT]",
)


def run_with_access[Result](
    session: Session,
    wait_seconds: float,
    call: Callable[[Client], Awaitable[Result]],
    *,
    fail_fast: bool = False,
) -> Result:
    """Run ``call`` like `Session.run`, but retry it while access is denied."""

    async def retrying(client: Client) -> Result:
        deadline = time.monotonic() + wait_seconds
        while True:
            try:
                return await call(client)
            except AccessError:
                if (remaining := deadline - time.monotonic()) <= 0:
                    raise
            await asyncio.sleep(min(remaining, _ACCESS_RETRY_SECONDS))

    return session.run(retrying, fail_fast=fail_fast)
