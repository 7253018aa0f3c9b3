"""`python -m benchmarks.account`: break down the CPU time of a put by component.

Profiles the leader and followers with 1 and 64 clients. Time that the event loop spends in C is
attributed to the code it calls next. `make bench` includes the output,
`docs/benchmarks/account.json`, in the page.
"""

import asyncio
import json
import signal
import sys
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import msgspec

from benchmarks import wrk
from benchmarks.sampling import Sampled
from benchmarks.systems import RaftKV
from benchmarks.workloads import KEYS, PUT
from tests.process.cluster import NodeProcess, wait_until

_ROOT: Final = Path(__file__).parent.parent
_RESULT: Final = _ROOT / "docs" / "benchmarks" / "account.json"
_SECONDS: Final = 15.0
_WARM_UP_SECONDS: Final = 4.0
_REST: Final = "event loop and the rest"
#: The first that a module's path begins with.
_AREAS: Final = {
    "server/http/": "clients: HTTP in and out",
    "server/peers/transport.py": "peers: messages in and out",
    "server/peers/connection.py": "peers: messages in and out",
    "node/messages.py": "peers: messages in and out",
    "node/outbox.py": "peers: messages in and out",
    "raft/": "consensus",
    "node/": "node: requests that wait, turns",
    "server/driver.py": "node: requests that wait, turns",
    "server/disk_lanes.py": "log",
    "storage/": "log",
    "kv/": "store",
    "lmdb_store/": "store",
}


def area(module: str) -> str:
    """Return the component that a module belongs to."""
    return next((name for start, name in _AREAS.items() if module.startswith(start)), _REST)


def split(sampled: Sampled, puts: int) -> dict[str, float]:
    """Return microseconds per put for each component, and the total."""
    ticks: Counter[str] = Counter()
    for module, count in sampled.ticks.items():
        ticks[area(module)] += count
    whole = sampled.cpu_seconds / puts * 1e6
    names = [*dict.fromkeys(_AREAS.values()), _REST]
    return {name: whole * ticks[name] / max(1, ticks.total()) for name in names} | {"sum": whole}


async def _measure(directory: Path, clients: int) -> dict[str, dict[str, float]]:
    system = RaftKV(directory)
    results = {node.name: directory / f"{node.name}-{clients}.json" for node in system.nodes}
    for node in system.nodes:
        node.command = (sys.executable, "-m", "benchmarks.sampling", str(results[node.name]))
    async with system:
        leader = await system.leader()
        requests = directory / "requests.txt"
        wrk.write_requests(requests, PUT.requests(system.api, KEYS))

        async def load(seconds: float) -> int:
            result, _ = await wrk.run(
                [leader.url], requests, order="cycle", connections=clients, seconds=seconds
            )
            assert not result.faults(), result.faults()
            return result.requests

        await load(_WARM_UP_SECONDS)
        for node in system.nodes:
            node.send_signal(signal.SIGUSR2)
        puts = await load(_SECONDS)
        for node in system.nodes:
            node.send_signal(signal.SIGUSR2)
        found = {node.name: await _result(node, results[node.name]) for node in system.nodes}
        assert await system.leader() is leader, "the leader changed"
    suffix = "one client" if clients == 1 else f"{clients} clients"
    follower = next(node for node in system.nodes if node is not leader)
    return {
        f"leader, {suffix}": split(found[leader.name], puts),
        f"follower, {suffix}": split(found[follower.name], puts),
    }


async def _result(node: NodeProcess, path: Path) -> Sampled:
    async def poll() -> Sampled | None:
        try:
            return msgspec.json.decode(path.read_bytes(), type=Sampled)  # noqa: ASYNC240 - a small file
        except (FileNotFoundError, msgspec.DecodeError):
            return None

    return await wait_until(f"{node.name} wrote its account", poll, 10.0)


async def _run() -> None:
    scratch = _ROOT / ".bench"
    scratch.mkdir(exist_ok=True)
    with TemporaryDirectory(dir=scratch) as name:
        columns = await _measure(Path(name), 64) | await _measure(Path(name), 1)
    entries = [
        {"µs of CPU for a put of 256 B": column}
        | {what: round(value) for what, value in split_up.items()}
        for column, split_up in columns.items()
    ]
    _RESULT.write_text(json.dumps(entries, indent=2, ensure_ascii=False) + "\n")
    print(_RESULT.read_text())


if __name__ == "__main__":
    asyncio.run(_run())
