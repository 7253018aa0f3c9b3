"""Run the whole operator, including kopf, in the test's event loop."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, patch

from raftkv_operator.controller import runtime
from raftkv_operator.controller.failpoints import Failpoints
from raftkv_operator.model.objects import JsonObject
from tests.operator.examples import body
from tests.operator.slow_api import SlowApi


@asynccontextmanager
async def operating(api: SlowApi, *, namespaces: tuple[str, ...] = ()) -> AsyncIterator[None]:
    settings = runtime.Settings(
        namespaces=namespaces,
        own_namespace=None,
        lease_namespace="default",
        assigns_users=False,
        release=None,
        identity="one",
        metrics_host="127.0.0.1",
        metrics_port=0,
        resync_seconds=3600,
    )
    with (
        patch.object(runtime, "load_api_client", AsyncMock(return_value=api.access)),
        patch.object(runtime, "_allow_open_files"),
        # At its exit, kopf cancels all newer tasks, which here include the API server's.
        patch.object(asyncio, "all_tasks", set),
    ):
        task = asyncio.create_task(runtime.operate(settings, Failpoints()))
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])
    assert task.cancelled()


def create(api: SlowApi, name: str = "demo", **spec: object) -> JsonObject:
    item = body()
    del item["metadata"]["uid"]
    item["metadata"]["name"] = name
    item["spec"] |= spec
    return api.kubernetes.put("raftkvclusters", item)
