"""Run etcd's load tool against both systems, to show what an existing etcd client would see.

All clients use gRPC, spread over the three nodes. Reads are linearizable and use one key.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks import etcd_tool
from benchmarks.samples import ETCD, GRPC, OURS, Metric, Recorder
from benchmarks.systems import System, SystemType, cpu_seconds
from benchmarks.workloads import KEY_BYTES, KEYS, VALUE_BYTES, key

PART: Final = "Both systems over gRPC"
_CLIENTS: Final = 64
_PROBE_REQUESTS: Final = 2000
_WATCHED_PUTS: Final = 300


async def run_all(
    systems: Sequence[SystemType],
    directory: Path,
    rounds: int,
    seconds: float,
    recorder: Recorder,
) -> None:
    """Run all rounds, alternating the order of the systems."""
    if etcd_tool.binary() is None:
        recorder.log("etcd's tool is missing: nothing to measure with")
        return
    for number in range(rounds):
        for system in systems if number % 2 == 0 else systems[::-1]:
            with recorder.guard(system.__name__, f"round {number + 1}"):
                async with system(directory) as running:
                    await _round(number, running, seconds, recorder)


async def _round(number: int, system: System, seconds: float, recorder: Recorder) -> None:
    urls = [node.url for node in system.nodes]
    name = GRPC if system.name == ETCD else OURS
    sizes = {"keys": KEYS, "key_bytes": KEY_BYTES, "value_bytes": VALUE_BYTES}
    loads: dict[str, Callable[..., Awaitable[etcd_tool.ToolResult]]] = {
        "put": partial(etcd_tool.puts, urls, clients=_CLIENTS, **sizes),
        "txn of one put": partial(etcd_tool.txns, urls, clients=_CLIENTS, **sizes),
        "range of one key": partial(etcd_tool.gets, urls, clients=_CLIENTS, key=key(0)),
    }
    await loads["put"](count=_PROBE_REQUESTS)  # warm up, or the probe would underestimate the count
    for what, ask in loads.items():
        total = etcd_tool.count_for(await ask(count=_PROBE_REQUESTS), seconds)
        before = cpu_seconds(system)
        result = await ask(count=total)
        used_us = (cpu_seconds(system) - before) / total * 1e6
        recorder.log(
            f"round {number + 1}  {name:<10}{what:<18}{result.per_second:>9,.0f}/s"
            f"  p99 {result.p99_ms:.1f} ms  CPU {used_us:.0f} us"
        )
        if recorder.faults(name, what, result.errors):
            continue
        for metric, value in (
            (Metric(PART, what, "/s", "higher"), result.per_second),
            (Metric(PART, f"{what}, p99", "ms", "lower", 1), result.p99_ms),
            (Metric(PART, f"{what}, CPU of all nodes", "µs", "lower"), used_us),
        ):
            recorder.add(metric, name, value)
    results = await etcd_tool.watches(urls, clients=_CLIENTS, count=_WATCHED_PUTS)
    for what, result in zip(
        ("a watched put", "from its response to an event"), results, strict=True
    ):
        recorder.log(
            f"round {number + 1}  {name:<10}{what:<29}"
            f"  p50 {result.p50_ms:.1f} ms  p99 {result.p99_ms:.1f} ms"
        )
        if not recorder.faults(name, what, result.errors):
            for share, value in (("p50", result.p50_ms), ("p99", result.p99_ms)):
                recorder.add(Metric(PART, f"{what}, {share}", "ms", "lower", 1), name, value)
