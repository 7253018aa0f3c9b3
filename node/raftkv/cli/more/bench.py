"""`raftkv bench`: measure throughput and latency from this machine."""

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from random import Random
from typing import Final

import click

from raftkv.cli.support.errors import CommandError
from raftkv.cli.support.options import client_options, note_unused
from raftkv.cli.support.printing import one_line, print_json, print_results
from raftkv.cli.support.quantity_types import duration, size
from raftkv.cli.support.session import Session
from raftkv.cli.support.streams import OutputFormat
from raftkv.client import Client, ClientError, Consistency

_PREFIX: Final = b"raftkv-bench/"
_QUANTILES: Final = {"p50_ms": 0.5, "p95_ms": 0.95, "p99_ms": 0.99, "max_ms": 1.0}


@dataclass
class Measurements:
    seconds: dict[str, list[float]] = field(default_factory=lambda: {"put": [], "get": []})
    errors: Counter[str] = field(default_factory=Counter)


@dataclass(frozen=True)
class Workload:
    seconds: float
    reads_percent: int
    keys: int
    value_bytes: int
    consistency: Consistency


@click.command("bench")
@click.option(
    "--connections",
    "--concurrency",
    type=click.IntRange(1, 1000),
    default=16,
    show_default=True,
    help="Number of concurrent connections, each with one request in flight.",
)
@click.option(
    "--seconds",
    "--duration",
    type=duration(),
    default="5s",
    show_default=True,
    help="How long to measure, after a warm-up of up to 0.5 s.",
)
@click.option(
    "--reads",
    type=click.IntRange(0, 100),
    default=50,
    show_default=True,
    metavar="PERCENT",
    help="Percentage of requests that are reads; all others are writes.",
)
@click.option(
    "--keys",
    type=click.IntRange(1, 10_000),
    default=1000,
    show_default=True,
    help="Number of distinct keys.",
)
@click.option(
    "--value-bytes",
    "--value-size",
    type=size("0", "1MiB"),
    default=128,
    show_default=True,
    help="Size of the values.",
)
@click.option(
    "--consistency",
    type=click.Choice(["linearizable", "local"]),
    default="linearizable",
    show_default=True,
    help="Consistency of the reads.",
)
@client_options
def bench_command(
    session: Session,
    *,
    connections: int,
    seconds: float,
    reads: int,
    keys: int,
    value_bytes: int,
    consistency: Consistency,
) -> None:
    """Measure the throughput and latency of reads and writes.

    The benchmark writes keys under raftkv-bench/ and then deletes ALL keys with that prefix.
    One Python process sends every request, so above a few thousand requests per second the
    client is the bottleneck; run several instances to go higher.
    """
    if reads == 100:
        note_unused("without writes", "value_bytes")
    if reads == 0:
        note_unused("without reads", "consistency")
    workload = Workload(seconds, reads, keys, value_bytes, consistency)

    async def call(client: Client) -> Measurements:
        measured = Measurements()
        await client.put(_PREFIX + b"0", b"")  # fail early if there is no leader
        try:
            seeds = range(connections)
            workers = [_work(client, measured, Random(seed), workload) for seed in seeds]  # noqa: S311
            await asyncio.gather(*workers)
        finally:
            await client.delete_range(_PREFIX)
        return measured

    measured = session.run(call, prefer_leader=True)
    _print(measured, seconds, session.form)
    if not any(measured.seconds.values()):
        raise CommandError(f"no request succeeded: {next(iter(measured.errors), 'run too short')}")


async def _work(client: Client, measured: Measurements, random: Random, workload: Workload) -> None:
    """Send requests one after another and record their latencies."""
    loop = asyncio.get_running_loop()
    warm_at = loop.time() + min(0.5, workload.seconds / 4)
    ends_at = warm_at + workload.seconds
    value = random.randbytes(workload.value_bytes)
    while (started_at := loop.time()) < ends_at:
        kind = "get" if random.random() * 100 < workload.reads_percent else "put"
        key = _PREFIX + str(random.randrange(workload.keys)).encode()
        try:
            if kind == "get":
                await client.get(key, consistency=workload.consistency)
            else:
                await client.put(key, value)
        except ClientError as error:
            measured.errors[error.code] += 1
            await asyncio.sleep(0.01)
            continue
        if warm_at <= started_at and loop.time() <= ends_at:
            measured.seconds[kind].append(loop.time() - started_at)


def _print(measured: Measurements, seconds: float, form: OutputFormat) -> None:
    results = [
        {"operation": kind, "count": len(times), "per_second": round(len(times) / seconds, 1)}
        | {name: _quantile_ms(times, fraction) for name, fraction in _QUANTILES.items()}
        for kind, times in measured.seconds.items()
        if times
    ]
    if form is not OutputFormat.TABLE:
        print_json({"seconds": seconds, "results": results, "errors": dict(measured.errors)})
        return
    header = ("operation", "count", "per second", "p50 ms", "p95 ms", "p99 ms", "max ms")
    print_results(form, results, header, [tuple(each.values()) for each in results])
    for code, count in measured.errors.most_common():
        click.echo(f"{count} failed: {one_line(code)}")


def _quantile_ms(times: list[float], fraction: float) -> float:
    ordered = sorted(times)
    return round(1000 * ordered[min(len(ordered) - 1, int(fraction * len(ordered)))], 3)
