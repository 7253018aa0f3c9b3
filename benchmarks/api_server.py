"""Latency of a Kubernetes API server that uses the system as its store.

Runs the real binary (`KUBE_APISERVER`, or `kube-apiserver` on the path) without kubelets, connected
to all three nodes. Clients run in a closed loop, and one more client watches.
"""

import asyncio
import json
import os
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from time import monotonic, time
from typing import Any, Final

import aiohttp

from benchmarks.samples import Metric, Recorder, percentile
from benchmarks.systems import System, SystemType
from raftkv.server.tls.certificates import read_ca, write_ca
from tests.process.ports import free_port

PART: Final = "Requests to a Kubernetes API server"
OBJECTS: Final = 1500
CLIENTS: Final = 16
_LISTS: Final = 10
_START_SECONDS_MAX: Final = 60.0
_SEEN_SECONDS_MAX: Final = 10.0
_TOKEN: Final = "benchmark"
_OF_DEFAULT: Final = "/api/v1/namespaces/default"
_MAPS: Final = f"{_OF_DEFAULT}/configmaps"


def binary() -> str | None:
    """Return the path of kube-apiserver, or None if it is not installed."""
    return shutil.which(os.environ.get("KUBE_APISERVER", "kube-apiserver"))


async def run_all(
    systems: Sequence[SystemType], directory: Path, rounds: int, recorder: Recorder
) -> None:
    """Run all rounds, alternating the order of the systems."""
    if binary() is None:
        recorder.log("kube-apiserver is not on the path, and KUBE_APISERVER does not name it")
        return
    for number in range(rounds):
        for system in systems if number % 2 == 0 else systems[::-1]:
            with recorder.guard(system.__name__, f"round {number + 1}"):
                async with system(directory) as running, _serving(running, directory) as session:
                    for what, waits in (await _use(session)).items():
                        _record(running, what, sorted(waits), recorder)


def _record(system: System, what: str, waits: Sequence[float], recorder: Recorder) -> None:
    p50, p99 = percentile(waits, 0.5) * 1e3, percentile(waits, 0.99) * 1e3
    recorder.log(f"{system.name:<8}{what:<44}p50 {p50:8.2f} ms  p99 {p99:8.2f} ms")
    recorder.add(Metric(PART, f"{what}, p50", "ms", "lower", 2), system.name, p50)
    recorder.add(Metric(PART, f"{what}, p99", "ms", "lower", 2), system.name, p99)


@asynccontextmanager
async def _serving(system: System, directory: Path) -> AsyncIterator[aiohttp.ClientSession]:
    """Start an API server and yield it once it responds."""
    with TemporaryDirectory(dir=directory) as name:
        place, port = Path(name), free_port()
        log = place / "log"
        with log.open("wb") as output:
            process = await asyncio.create_subprocess_exec(
                *_command(system, place, port), stdout=output, stderr=output, cwd=place
            )
        session = aiohttp.ClientSession(
            f"https://127.0.0.1:{port}",
            headers={"Authorization": f"Bearer {_TOKEN}"},
            connector=aiohttp.TCPConnector(ssl=False, limit=0),  # self-signed
        )
        try:
            async with asyncio.timeout(_START_SECONDS_MAX):
                while not await _is_ready(session):
                    if process.returncode is not None:
                        raise RuntimeError(f"kube-apiserver ended: {log.read_text()[-300:]}")
                    await asyncio.sleep(0.2)
            yield session
        finally:
            await session.close()
            if process.returncode is None:
                process.kill()
                await process.wait()


def _command(system: System, place: Path, port: int) -> list[str]:
    write_ca(place / "keys", ["127.0.0.1"], time())
    key = place / "key.pem"
    key.write_bytes(read_ca(place / "keys").issue("127.0.0.1", (), time()).pem)
    tokens = place / "tokens.csv"
    tokens.write_text(f"{_TOKEN},benchmark,1,system:masters\n")
    flags = {
        "etcd-servers": ",".join(node.url for node in system.nodes),
        "bind-address": "127.0.0.1",
        "secure-port": port,
        "cert-dir": place / "certificates",
        "token-auth-file": tokens,
        "authorization-mode": "AlwaysAllow",
        "service-cluster-ip-range": "10.96.0.0/16",
        "service-account-issuer": "https://kubernetes.default.svc",
        "service-account-key-file": key,
        "service-account-signing-key-file": key,
    }
    return [binary() or "kube-apiserver", *(f"--{flag}={value}" for flag, value in flags.items())]


async def _is_ready(session: aiohttp.ClientSession) -> bool:
    try:
        for path in ("/readyz", _OF_DEFAULT):
            async with session.get(path) as response:
                if response.status != 200:
                    return False
    except aiohttp.ClientError:
        return False
    return True


async def _use(session: aiohttp.ClientSession) -> dict[str, list[float]]:
    """Return the latencies for each kind of request."""
    sent: dict[str, float] = {}
    seen: dict[str, float] = {}
    names = [f"map-{number:05}" for number in range(OBJECTS)]

    async def ask(method: str, path: str, body: dict[str, Any] | None = None) -> None:
        async with session.request(method, path, json=body) as response:
            text = await response.text()
            if response.status not in (200, 201):
                raise RuntimeError(f"{method} {path}: {response.status} {text[:200]}")

    async def create(name: str) -> None:
        sent[name] = monotonic()
        await ask("POST", _MAPS, _config_map(name, "first"))

    watching = asyncio.create_task(_watch(session, seen))
    await asyncio.sleep(0.5)  # a watch that starts late still receives every event
    try:
        waits = {"create": await _each(names, create)}
        async with asyncio.timeout(_SEEN_SECONDS_MAX):
            while len(seen) < OBJECTS:
                await asyncio.sleep(0.01)
                if watching.done():
                    watching.result()
    finally:
        watching.cancel()
    waits["create, until the watch event"] = [seen[name] - sent[name] for name in names]
    waits["read"] = await _each(names, lambda name: ask("GET", f"{_MAPS}/{name}"))
    waits["update"] = await _each(
        names, lambda name: ask("PUT", f"{_MAPS}/{name}", _config_map(name, "second"))
    )
    waits[f"list {OBJECTS:,}"] = await _each([""] * _LISTS, lambda _: ask("GET", _MAPS), clients=1)
    waits["delete"] = await _each(names, lambda name: ask("DELETE", f"{_MAPS}/{name}"))
    return waits


def _config_map(name: str, text: str) -> dict[str, Any]:
    return {"metadata": {"name": name}, "data": {"text": text.ljust(1000, ".")}}


async def _each(
    names: Sequence[str], ask: Callable[[str], Awaitable[None]], *, clients: int = CLIENTS
) -> list[float]:
    """Send the requests from concurrent clients and return their latencies in seconds."""
    left, waits = iter(names), list[float]()

    async def client() -> None:
        for name in left:
            began = monotonic()
            await ask(name)
            waits.append(monotonic() - began)

    async with asyncio.TaskGroup() as group:
        for _ in range(clients):
            group.create_task(client())
    return waits


async def _watch(session: aiohttp.ClientSession, seen: dict[str, float]) -> None:
    """Record when the watch first reports each object."""
    async with session.get(_MAPS, params={"watch": "1"}, timeout=aiohttp.ClientTimeout()) as events:
        async for line in events.content:
            now = monotonic()
            seen.setdefault(json.loads(line)["object"]["metadata"]["name"], now)
    raise RuntimeError("the watch ended")
