"""The operator's reconcile loop as a process.

    python -m tests.observability.operator_process PORT FILE

It uses the real work queue, reconciler and metrics, with the unit tests' fake Kubernetes and fake
nodes over HTTP. FILE holds JSON and is reloaded before each observation: {"refuses": "SERVICE",
"is_silent": true, "has_old_backups": true, "is_growing": true}.
"""

import asyncio
import json
import random
import sys
from pathlib import Path

from aiohttp import web

from raftkv_operator.controller.metrics import build_app
from raftkv_operator.controller.work_queue import WorkQueue
from tests.operator.fake_kubernetes import RefusedError
from tests.operator.world import KEY, World, new_world

LOOK_SECONDS = 0.5


def follow(world: World, path: Path) -> None:
    """Apply the faults that the file lists, and let the rest of the world move on."""
    try:
        faults = json.loads(path.read_text())
    except OSError, ValueError:
        faults = {}
    world.kubernetes.rejections.clear()
    if service := faults.get("refuses"):
        refusal = RefusedError(403, "Forbidden", "no such right")
        world.kubernetes.rejections[f"PATCH services/{service}"] = refusal
        if world.kubernetes.get("services", service) is not None:
            world.kubernetes.remove("services", service)
    if faults.get("is_silent"):
        world.nodes.silent |= {pod["metadata"]["name"] for pod in world.kubernetes.of("pods")}
    else:
        world.nodes.silent.clear()
    wanted = {"to": "s3://backups", "continuous": True} if faults.get("has_old_backups") else None
    item = world.kubernetes.get("raftkvclusters", KEY.name)
    spec = {"backup": wanted, "replicas": 5 if faults.get("is_growing") else 3}
    if item is not None and any(item["spec"].get(name) != spec[name] for name in spec):
        world.apply_cluster(**spec)
    if not faults.get("is_growing"):
        world.kubernetes.run_stateful_sets()
    for item in (*world.kubernetes.of("cronjobs"), *world.kubernetes.of("deployments")):
        item["metadata"]["creationTimestamp"] = "2020-01-01T00:00:00Z"


async def run(port: int, path: Path) -> None:
    async with new_world() as world:
        world.may_lose_quorum = True
        world.apply_cluster()
        operator = world.operator()
        world.kube.on_request = operator.metrics.count_api_request
        await world.settle(operator)
        runner = web.AppRunner(build_app(operator.metrics), access_log=None)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", port).start()

        async def process(_key: object) -> float | None:
            return await operator.reconcile()

        queue = WorkQueue(
            process,
            resync_seconds=LOOK_SECONDS,
            on_error=operator.metrics.reconcile_errors_total.inc,
            rng=random.Random(1),
        )
        while True:
            follow(world, path)
            world.sync_readiness()
            world.kubernetes.run_endpoint_slices()
            await operator.see()
            queue.wake(KEY)
            await asyncio.sleep(LOOK_SECONDS)


if __name__ == "__main__":
    asyncio.run(run(int(sys.argv[1]), Path(sys.argv[2])))
