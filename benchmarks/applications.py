"""The workloads of typical etcd applications: lists, counts, watches and leases.

The Go program in `application_client` sends them with etcd's official client, to a new cluster in
each round. A round in which a request failed is discarded.
"""

import asyncio
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from benchmarks.probe import Probe
from benchmarks.samples import Metric, Recorder
from benchmarks.systems import System, SystemType, leader_first
from benchmarks.tool import output_of

PART: Final = "Application workloads"
OBJECTS: Final = 50_000
ELECTIONS: Final = "elections"
_SOURCE: Final = Path(__file__).with_name("application_client")
_BUILD_SECONDS_MAX: Final = 600.0
_ROUND_SECONDS_MAX: Final = 300.0
# More frequent probes would take a measurable share of the processors.
_PROBE_SECONDS: Final = 0.02


class Reported(msgspec.Struct, frozen=True):
    """One line of the client's output."""

    name: str
    unit: str  # "ms", "/s", or empty for the number of elections
    value: float
    longest_write_ms: float | None = None


async def run_all(
    systems: Sequence[SystemType],
    directory: Path,
    rounds: int,
    recorder: Recorder,
    objects: int = OBJECTS,
) -> None:
    """Run all rounds, alternating the order of the systems."""
    client = await build_client(directory, recorder)
    if client is None:
        return
    recorder.note(
        "**Application workloads** are sent by etcd's Go client to all members. The longest write "
        "is that of another client, which puts a small key every 5 ms. A separate process probes "
        f"`/livez` on every member every {_PROBE_SECONDS * 1e3:g} ms."
    )
    for number in range(rounds):
        for system in systems if number % 2 == 0 else systems[::-1]:
            with recorder.guard(system.name, f"round {number + 1}"):
                async with system(directory) as running, asyncio.timeout(_ROUND_SECONDS_MAX):
                    command = [str(client), f"-objects={objects}"]
                    for metric, value in await run_client(running, command, recorder):
                        recorder.add(metric, system.name, value)


async def build_client(directory: Path, recorder: Recorder) -> Path | None:
    """Build the Go program in ``directory`` and return its path, or None without Go."""
    if shutil.which("go") is None:
        recorder.log("go is not on the path, so the client cannot be built")
        return None
    client = directory / _SOURCE.name
    await output_of(
        ["go", "build", "-buildvcs=false", "-o", str(client)], _BUILD_SECONDS_MAX, _SOURCE
    )
    return client


async def run_client(
    system: System, command: Sequence[str], recorder: Recorder, part: str = PART
) -> list[tuple[Metric, float]]:
    """Run the client against all members, and return its figures for the table ``part``."""
    nodes = await leader_first(system)
    pipe = asyncio.subprocess.PIPE
    found: list[tuple[Metric, float]] = []
    probe = Probe(nodes, _PROBE_SECONDS)
    process = await asyncio.create_subprocess_exec(
        *command, *(f"127.0.0.1:{node.port}" for node in nodes), stdout=pipe, stderr=pipe
    )
    try:
        assert process.stdout is not None
        async for line in process.stdout:
            reported = msgspec.json.decode(line, type=Reported)
            figures = metrics_of(reported, max(each.livez_seconds for each in probe.take()), part)
            shown = "  ".join(f"{metric.column} {value:>7,.0f}" for metric, value in figures)
            recorder.log(f"{system.name:<8}{reported.name:<48}{reported.unit:<4}{shown}")
            found += figures
        _, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
        probe.stop()
    if process.returncode != 0:
        raise RuntimeError("; ".join(errors.decode().splitlines()[-4:]))
    return found


def metrics_of(
    reported: Reported, livez_seconds: float, part: str = PART
) -> list[tuple[Metric, float]]:
    """Return the cells of one workload's line in the table."""
    what = f"{reported.name}, {reported.unit}" if reported.unit else reported.name
    better = "higher" if reported.unit == "/s" else "lower"
    found = [(Metric(part, what, "", better, column="result"), reported.value)]
    if reported.unit:
        for column, value in (
            ("longest `/livez`", livez_seconds * 1e3),
            ("longest write", reported.longest_write_ms),
        ):
            if value is not None:
                found.append((Metric(part, what, "ms", "lower", column=column), value))
    return found
