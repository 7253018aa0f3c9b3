"""Each member on its own volume, warm and after a restart with an empty page cache."""

import asyncio
import os
from pathlib import Path
from time import monotonic
from typing import Final

from benchmarks.applications import Reported, run_probed
from benchmarks.samples import Recorder
from benchmarks.systems import System

PART: Final = "Separate volumes"
_START_SECONDS_MAX: Final = 300.0
#: The client's workloads, each after a restart. The puts shrink the objects, so they come late.
_COLD_WORKLOADS: Final = ("list,namespaces", "get", "put", "delete")


async def run(cluster: System, client: Path, objects: int, recorder: Recorder) -> None:
    recorder.note(
        "Each member has a volume of its own. Each cold workload follows a restart of all members, "
        "with their files dropped from the page cache.",
        PART,
    )
    async with cluster as system:
        for workloads in ("create,lone-put", *_COLD_WORKLOADS):
            is_cold = workloads in _COLD_WORKLOADS
            start = [Reported("start", "ms", 1e3 * await _restart_cold(system))] if is_cold else []
            command = [client, f"-objects={objects}", f"-only={workloads}"]
            found, _ = await run_probed(system, command)
            for each in (*start, *found):
                recorder.add(each.metric(PART, ", cold" * is_cold), system.name, each.value)


async def _restart_cold(system: System) -> float:
    """Restart all members as if their pods had moved, and return the seconds until they serve."""
    await system.stop()
    for node in system.nodes:
        await asyncio.to_thread(evict, node.data)
    began = monotonic()
    for node in system.nodes:
        node.start()
    await system.wait_ready(system.nodes, _START_SECONDS_MAX)
    return monotonic() - began


def evict(directory: Path) -> None:
    """Drop the files below ``directory`` from the page cache, which needs no privileges."""
    for path in directory.rglob("*"):
        if path.is_file():
            with path.open("rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
