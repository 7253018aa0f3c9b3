"""Builds and runs `application_client`, which sends its workloads with etcd's official client."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import msgspec

from benchmarks.probe import Probe
from benchmarks.samples import Metric
from benchmarks.systems import System, leader_first
from benchmarks.tool import output_of

_SOURCE: Final = Path(__file__).with_name("application_client")
_BUILD_SECONDS_MAX: Final = 600.0
# More frequent probes would take a measurable share of the processors.
_PROBE_SECONDS: Final = 0.02
_PIPE: Final = asyncio.subprocess.PIPE


class Reported(msgspec.Struct, frozen=True):
    """One line of the client's output."""

    name: str
    unit: str  # "ms" or "/s"
    value: float
    requests: int = 0

    def metric(self, part: str, suffix: str = "") -> Metric:
        return Metric(
            part, self.name + suffix, self.unit, "higher" if self.unit == "/s" else "lower"
        )


async def build_client(directory: Path) -> Path:
    client = directory / _SOURCE.name
    command = ["go", "build", "-buildvcs=false", "-o", str(client)]
    await output_of(command, _BUILD_SECONDS_MAX, _SOURCE)
    return client


@asynccontextmanager
async def running(command: Sequence[object]) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run the client until the end of the block, at the latest."""
    process = await asyncio.create_subprocess_exec(
        *map(str, command), stdin=_PIPE, stdout=_PIPE, stderr=_PIPE
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


async def run_client(
    command: Sequence[object], on_result: Callable[[Reported], object] = id
) -> list[Reported]:
    """Return the client's results. Raise RuntimeError after a failed request or an election."""
    found: list[Reported] = []
    async with running(command) as process:
        assert process.stdout is not None
        async for line in process.stdout:
            found.append(msgspec.json.decode(line, type=Reported))
            on_result(found[-1])
        _, errors = await process.communicate()
    if process.returncode != 0:
        raise RuntimeError("; ".join(errors.decode().splitlines()[-4:]))
    return [each for each in found if each.name]


async def run_probed(system: System, command: Sequence[object]) -> tuple[list[Reported], float]:
    """Run the client against all members. Also return their longest response to `/livez`, in ms."""
    nodes = await leader_first(system)
    probe = Probe(nodes, _PROBE_SECONDS)
    try:
        found = await run_client([*command, *map(system.load_url, nodes)])
    finally:
        peaks = probe.stop()
    return found, 1e3 * max(each.livez_seconds for each in peaks)
