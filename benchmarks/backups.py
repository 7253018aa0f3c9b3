"""A verified backup of a full store under load: write latency, and the command's memory use.

Runs `raftkv backup run` against three nodes on loopback. A 2 GB store needs 30 GB of disk.
"""

import asyncio
import json
import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter
from typing import Final

import aiohttp

from benchmarks.large_store import WRITES_PER_SECOND, Latencies, writing
from benchmarks.samples import OURS, Metric, Recorder
from benchmarks.systems import RaftKV
from tests.process.cluster import NodeProcess

PART: Final = "A backup of a full store, RaftKV alone"
_VALUE_BYTES: Final = 32 * 1024
_CONCURRENT_PUTS: Final = 32
_BASELINE_SECONDS: Final = 10.0
_SAMPLE_SECONDS: Final = 0.05
# Anonymous memory only, because the kernel can reclaim file-backed pages at any time.
_OWN_MEMORY: Final = re.compile(r"RssAnon:\s+(\d+) kB")


async def run_all(directory: Path, megabytes: int, recorder: Recorder) -> None:
    """Fill a store, and back it up under load."""
    async with RaftKV(directory) as system, aiohttp.ClientSession() as session:
        leader = await system.leader()
        keys = megabytes * 10**6 // _VALUE_BYTES
        await _fill(session, leader, keys)
        # Otherwise the baseline would measure the write-back of the fill.
        await asyncio.to_thread(os.sync)
        async with writing(session, leader) as quiet:
            await asyncio.sleep(_BASELINE_SECONDS)
        with TemporaryDirectory(dir=directory) as place:
            async with writing(session, leader) as during:
                began = perf_counter()
                result, memory_bytes = await _back_up(leader, Path(place))
                seconds = perf_counter() - began
    if quiet.failed or during.failed:
        recorder.fault(OURS, f"{quiet.failed} and {during.failed} writes failed")
        return
    if int(str(result["keys"])) < keys:
        recorder.fault(OURS, f"the backup has {result['keys']} of {keys} keys")
        return
    size = f"{int(str(result['size_bytes'])) / 1e6:,.0f} MB"
    _add(recorder, f"`raftkv backup run` of {size}, with a test restore", "s", seconds)
    _add(recorder, "peak memory of the command", "MB", memory_bytes / 1e6)
    _add_writes(recorder, "before", quiet)
    _add_writes(recorder, "during the backup", during)


async def _fill(session: aiohttp.ClientSession, leader: NodeProcess, keys: int) -> None:
    numbers = iter(range(keys))

    async def put() -> None:
        for number in numbers:
            value = number.to_bytes(8, "big") * (_VALUE_BYTES // 8)
            async with session.put(f"{leader.url}/v1/kv/full/{number:09}", data=value) as response:
                if response.status != 201:
                    raise RuntimeError(f"key {number}: {response.status} {await response.text()}")

    async with asyncio.TaskGroup() as group:
        for _ in range(_CONCURRENT_PUTS):
            group.create_task(put())


async def _back_up(leader: NodeProcess, place: Path) -> tuple[dict[str, object], int]:
    """Run the command and return its output and peak memory."""
    (place / "scratch").mkdir()
    process = await asyncio.create_subprocess_exec(
        *_command(leader.url, place), stdout=asyncio.subprocess.PIPE
    )
    looking = asyncio.create_task(_peak_memory(process))
    printed, _ = await process.communicate()
    if process.returncode != 0:
        raise RuntimeError(f"raftkv backup run exited with {process.returncode}")
    return json.loads(printed), await looking


def _command(url: str, place: Path) -> Sequence[str]:
    where = ("--to", str(place / "store"), "--scratch", str(place / "scratch"))
    return (sys.executable, "-m", "raftkv", "backup", "run", *where, "--endpoint", url)


async def _peak_memory(process: asyncio.subprocess.Process) -> int:
    most = 0
    while process.returncode is None:
        try:
            text = Path(f"/proc/{process.pid}/status").read_text()  # noqa: ASYNC240 - procfs does not block
        except OSError:
            break
        if (found := _OWN_MEMORY.search(text)) is not None:
            most = max(most, int(found[1]) * 1024)
        await asyncio.sleep(_SAMPLE_SECONDS)
    return most


def _add_writes(recorder: Recorder, when: str, latencies: Latencies) -> None:
    at = f"{WRITES_PER_SECOND} writes/s {when}"
    _add(recorder, f"p99 of {at}", "ms", latencies.p99_ms())
    _add(recorder, f"longest of {at}", "ms", latencies.max_ms())


def _add(recorder: Recorder, what: str, unit: str, value: float) -> None:
    recorder.log(f"{what}: {value:.2f} {unit}")
    recorder.add(Metric(PART, what, unit, "lower", 2), OURS, value)
