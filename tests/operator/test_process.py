"""The operator as a real process, killed at crash points, with a fake API server and nodes."""

import asyncio
import os
import signal
import ssl
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from raftkv_operator.kube.lease import LEASE_NAME
from tests.operator.fake_kubernetes import FakeKubernetes
from tests.operator.fake_node_server import serving_nodes
from tests.operator.kubeconfig import Kubeconfig
from tests.operator.world import World, new_world
from tests.support.certificates import Authority
from tests.support.timing import time_limit

pytestmark = pytest.mark.process

_TURN_SECONDS = 0.05  # interval of the fake controllers
_PATIENCE_SECONDS = time_limit(90.0)  # generous, for a loaded machine
_TOKEN = "hunter2"


class Real:
    """A world whose operator is a process."""

    def __init__(self, world: World, kubeconfig: Path) -> None:
        self.world = world
        self._kubeconfig = kubeconfig

    @asynccontextmanager
    async def operator(self, *options: str) -> AsyncIterator[asyncio.subprocess.Process]:
        """Run an operator process for the duration of the context."""
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "raftkv_operator", "--namespaces", "default",
            "--identity", "one", "--metrics-addr", "127.0.0.1:0", *options,
            env={**os.environ, "KUBECONFIG": str(self._kubeconfig)},
            stderr=asyncio.subprocess.DEVNULL,
        )  # fmt: skip
        try:
            yield process
        finally:
            if process.returncode is None:
                process.kill()
            await process.wait()

    async def until(self, what: str, fact: Callable[[], bool]) -> None:
        """Run the fake controllers until ``fact`` holds."""
        try:
            async with asyncio.timeout(_PATIENCE_SECONDS):
                while not fact():
                    self._turn()
                    await asyncio.sleep(_TURN_SECONDS)
        except TimeoutError:
            pytest.fail(f"not seen: {what}; {self.world.kubernetes.requests[-9:]}")

    async def until_dead(self, process: asyncio.subprocess.Process) -> int:
        await self.until("the end of the process", lambda: process.returncode is not None)
        assert process.returncode is not None
        return process.returncode

    def _turn(self) -> None:
        self.world.kubernetes.run_stateful_sets()
        self.world.sync_readiness()
        self.world.kubernetes.run_endpoint_slices()

    def is_serving(self, voters: int) -> bool:
        formed = self.world.nodes.formed
        status = self.world.status()
        conditions = {item["type"]: item["status"] for item in status.get("conditions", ())}
        return (
            len(formed) == 1
            and len(self.world.nodes.voters()) == voters
            and status.get("readyReplicas") == voters
            and conditions.get("Available") == "True"
            and conditions.get("Progressing") == "False"
        )


@asynccontextmanager
async def new_real(tmp_path: Path, pods: int) -> AsyncIterator[Real]:
    network = f"127.{100 + os.getpid() % 100}.{os.getpid() // 100 % 250}."
    async with new_world() as world:
        kubernetes: FakeKubernetes = world.kubernetes
        kubernetes.pod_network = network
        ca = Authority(tmp_path / "ca")
        issued = ca.issue("kubernetes")
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(issued.cert, issued.key)
        app = kubernetes.build_app()
        app.middlewares.append(_require_login)
        server = TestServer(app)
        await server.start_server(ssl=tls)
        kubeconfig = Kubeconfig(tmp_path, str(server.make_url("")).rstrip("/"), ca)
        kubeconfig.hand_out(_TOKEN)
        try:
            async with serving_nodes(world.nodes, network, pods):
                yield Real(world, kubeconfig.path)
        finally:
            await server.close()


@web.middleware
async def _require_login(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    if request.headers.get("Authorization") != f"Bearer {_TOKEN}":
        raise web.HTTPUnauthorized
    return await handler(request)


@pytest.mark.long
async def test_real_process_killed_again_and_again_forms_one_cluster(
    tmp_path: Path,
) -> None:
    """Bootstrap and scale up. Each process resumes where the previous one was killed."""
    async with new_real(tmp_path, pods=4) as real:
        real.world.apply_cluster(tls={"mode": "Disabled"})  # the fake nodes serve plain HTTP
        for point in ("after:apply-statefulset", "after:record-bootstrap", "after:bootstrap"):
            async with real.operator("--crash-at", point) as process:
                assert await real.until_dead(process) == -signal.SIGKILL, point
        recorded = real.world.status()["clusterID"]
        real.world.apply_cluster(replicas=4)
        async with real.operator("--crash-at", "before:promote-learner") as process:
            assert await real.until_dead(process) == -signal.SIGKILL
        async with real.operator() as process:
            await real.until("four voters", lambda: real.is_serving(4))
            process.send_signal(signal.SIGTERM)
            assert await real.until_dead(process) == 0
        assert real.world.status()["clusterID"] == recorded
        assert real.world.nodes.clusters() == {recorded}
        assert {cluster_id for _, cluster_id in real.world.nodes.bootstraps} == {recorded}
        lease = real.world.kubernetes.get("leases", LEASE_NAME)
        assert lease is not None
        assert lease["spec"]["holderIdentity"] == ""  # released
