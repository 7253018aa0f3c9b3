"""Both systems with each member on its own volume, warm and after a restart with an empty cache.

The workloads are those of `applications`. The kernel's counters show what reaches the leader's
device, so nothing else may use the volumes.
"""

import asyncio
import os
from collections.abc import Sequence
from pathlib import Path
from time import monotonic
from typing import Final, NamedTuple

from benchmarks import applications
from benchmarks.machine import inspect_machine
from benchmarks.samples import Metric, Recorder
from benchmarks.systems import System, SystemType

WARM: Final = "Separate volumes, warm"
COLD: Final = "Separate volumes, after a restart with an empty page cache"
DEVICE: Final = "Separate volumes: writes to the leader's device"
START: Final = Metric(COLD, "until all members are ready, ms", "", "lower", column="result")
_OBJECT_BYTES: Final = 3000
_SMALL_BYTES: Final = 256
_LONE_PUTS: Final = 1000
_PUTS: Final = 30_000
_SECTOR_BYTES: Final = 512
_SECONDS_MAX: Final = 300.0
#: The client's workloads, each after a restart. The puts shrink the objects, so they come late.
_COLD_WORKLOADS: Final = ("list,namespaces", "get", "put", "delete")


class Written(NamedTuple):
    """What a block device has written since it was attached."""

    operations: int  # without flushes, which a volume without a volatile cache ignores
    size_bytes: int


def parse_stat(text: str) -> Written:
    """Parse a block device's ``stat`` file. The kernel counts each flush as a write too."""
    fields = [int(field) for field in text.split()]
    return Written(fields[4] - fields[15], fields[6] * _SECTOR_BYTES)


def _written(path: Path) -> Written:
    device = path.stat().st_dev
    return parse_stat(
        Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text()
    )


async def run_all(  # noqa: PLR0917
    systems: Sequence[SystemType],
    directory: Path,
    volumes: Sequence[Path],
    kind: str,
    rounds: int,
    recorder: Recorder,
    objects: int = applications.OBJECTS,
) -> None:
    """Run all rounds, alternating the order of the systems. ``kind`` describes the volumes."""
    client = await applications.build_client(directory, recorder)
    if client is None:
        return
    disk = inspect_machine(volumes[0])
    recorder.note(
        f"**Separate volumes** are {kind}, with {disk.file_system} and a median fdatasync of "
        f"{disk.fdatasync_ms_median:.1f} ms. Each cold workload follows a restart of all members, "
        "with their files dropped from the page cache. Writes to the device include snapshots and "
        "the store, until everything is synced. A machine that evicts idle pages makes some warm "
        "reads cold, which can dominate a warm list."
    )
    for number in range(rounds):
        for system in systems if number % 2 == 0 else systems[::-1]:
            with recorder.guard(system.name, f"round {number + 1}"):
                async with system(directory, volumes=volumes) as running:
                    command = [str(client), f"-objects={objects}"]
                    for metric, value in await _round(running, command, objects, recorder):
                        recorder.add(metric, system.name, value)


async def _round(
    system: System, command: Sequence[str], objects: int, recorder: Recorder
) -> list[tuple[Metric, float]]:
    found: list[tuple[Metric, float]] = []
    elections = {WARM: 0.0, COLD: 0.0}

    async def run(part: str, workloads: str) -> None:
        async with asyncio.timeout(_SECONDS_MAX):
            only = [*command, f"-only={workloads}"]
            for metric, value in await applications.run_client(system, only, recorder, part):
                if metric.what == applications.ELECTIONS:
                    elections[part] += value
                else:
                    found.append((metric, value))

    async def count_writes(workload: str, what: str, puts: int, value_bytes: int) -> None:
        data = (await system.leader()).data
        await asyncio.to_thread(os.sync)
        before = _written(data)
        await run(WARM, workload)
        await asyncio.to_thread(os.sync)
        operations, size_bytes = (a - b for a, b in zip(_written(data), before, strict=True))
        for column, value in (
            ("operations per put", operations / puts),
            ("bytes per byte of values", size_bytes / (puts * value_bytes)),
        ):
            found.append((Metric(DEVICE, what, "", "lower", 2, column), value))

    await count_writes("create", "3 kB, 64 clients", objects, _OBJECT_BYTES)
    await count_writes("lone-put", "256 B, one client", _LONE_PUTS, _SMALL_BYTES)
    await run(WARM, "list,namespaces,get")
    for workloads in _COLD_WORKLOADS:
        found.append((START, 1e3 * await _restart_cold(system)))
        await run(COLD, workloads)
        if workloads == "put":
            await count_writes("put", "256 B, 64 clients", _PUTS, _SMALL_BYTES)
    for part, count in elections.items():
        found.append((Metric(part, applications.ELECTIONS, "", "lower", column="result"), count))
    return found


async def _restart_cold(system: System) -> float:
    """Restart all members as if their pods had moved, and return the seconds until they serve."""
    await system.stop()
    for node in system.nodes:
        await asyncio.to_thread(evict, node.data)
    began = monotonic()
    for node in system.nodes:
        node.start()
    await system.wait_ready(system.nodes, _SECONDS_MAX)
    return monotonic() - began


def evict(directory: Path) -> None:
    """Drop the files below ``directory`` from the page cache, which needs no privileges."""
    for path in directory.rglob("*"):
        if path.is_file():
            with path.open("rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
